//! Changing a handler in one release.

use alkstore::JobError;

use super::*;

const OLD: Script = &[
    Owe("refund"),
    Do("survey"),
    Do("charge"),
    Sleep("wait"),
    Pivot("ship"),
];

/// Inserts "check" into [`OLD`], removes "survey" and renames "charge".
fn changed<E: Engine>(runs: &Runs<E>) -> Worker<E, ()> {
    let undo = runs.undo();
    runs.worker(async move |mut run, _, log| {
        run.add_compensation("refund", undo.job(&"refund".to_owned()))
            .await?;
        if run.will_replay("survey").await? {
            log.step(&run, "survey").await?;
        }
        if run.is_new("check").await? {
            log.step(&run, "check").await?;
        }
        let is_old = run.will_replay("charge").await?;
        log.step(&run, if is_old { "charge" } else { "pay" })
            .await?;
        run.sleep("wait", DAY).await?;
        run.point_of_no_return("ship", async || Ok(log.add("ship")))
            .await
            .map(drop)
    })
}

/// The old code takes each workflow to another point. After the deploy, it runs once more, as in a revert.
// Guarantees: DP8
pub(in crate::steps) async fn one_release_inserts_removes_and_renames_steps<H: Harness>(h: &H) {
    let runs = open(h).await;
    let paths: [(Script, &str, bool); 4] = [
        (&[Fail], "check pay ship", true),
        (&[Owe("refund"), Fail], "check pay ship", true),
        (
            &[Owe("refund"), Do("survey"), Fail],
            "survey check pay ship",
            true,
        ),
        (OLD, "survey charge ship", false),
    ];
    for (before, path, is_on_new_path) in paths {
        let id = runs.start(before).await;
        runs.done(&changed(&runs), MINUTE).await;
        let reverted = runs.play(OLD, 2 * DAY).await;
        if is_on_new_path {
            assert_failed(&reverted, &[JobError::REFUSED_CHANGE]);
            assert_eq!(runs.done(&changed(&runs), MINUTE).await, 1);
        }
        assert!(runs.is_gone(id).await);
        assert_eq!(runs.log.all().join(" "), path);
    }
}

// Guarantees: DP8
pub(in crate::steps) async fn is_new_keeps_its_first_answer_and_is_asked_before_all<H: Harness>(
    h: &H,
) {
    let runs = open(h).await;
    runs.start(&[Do("charge"), Fail]).await;
    let worker = runs.worker(async |run, _, log| {
        assert!(!run.is_new("before").await?);
        log.step(&run, "charge").await?;
        assert!(!run.is_new("before").await?);
        assert!(run.is_new("after").await?);
        assert_eq!(run.all_of(1, [run.is_new("after")]).await?, [true]);
        run.all_of(1, [run.is_new("unknown")]).await.map(drop)
    });
    let drained = runs.drain(&worker, 10 * SECOND).await;
    assert_failed(&drained, &["unknown", "ask before `all`"]);
}

/// If "quote" were stored first, `is_new` would be false in the next attempt, and "check" would never run.
// Guarantees: DP8
pub(in crate::steps) async fn nothing_may_come_between_is_new_and_its_step<H: Harness>(h: &H) {
    let runs = open(h).await;
    let version = |between: &'static str| {
        runs.worker(async move |mut run, _, log| {
            let needs_check = run.is_new("check").await?;
            match between {
                "step" => log.step(&run, "quote").await.map(drop)?,
                "wait" => run.sleep("quote", SECOND).await?,
                _ => {}
            }
            if needs_check && between == "all" {
                run.all((log.step(&run, "check"), log.step(&run, "quote")))
                    .await?;
            } else if needs_check {
                log.step(&run, "check").await?;
            }
            log.step(&run, "charge").await.map(drop)
        })
    };
    for between in ["step", "wait", "all"] {
        runs.send(0).await;
        let drained = runs.drain(&version(between), DAY).await;
        assert_failed(&drained, &[JobError::REFUSED_CHANGE, r#"is_new("check")"#]);
        assert_eq!(runs.done(&version("nothing"), HOUR).await, 1);
        assert_eq!(runs.log.take(), ["check", "charge"], "{between}");
    }
}

// Guarantees: DP1, DP8
pub(in crate::steps) async fn is_new_lets_a_compensation_precede_a_stored_one<H: Harness>(h: &H) {
    let runs = open(h).await;
    runs.start(&[Owe("refund"), Fail]).await;
    let undo = runs.undo();
    let worker = runs.worker(async move |run, _, _| {
        for name in ["release", "refund"] {
            if name == "refund" || run.is_new(name).await? {
                run.add_compensation(name, undo.job(&name.to_owned()))
                    .await?;
            }
        }
        Err(Failure::permanent("fraud"))
    });
    assert_eq!(runs.drain(&worker, MINUTE).await.dead, 1);
    assert_eq!(runs.compensate(NOW).await, ["release", "refund"]);
}

/// Returns a worker whose only step takes effect, and then fails.
pub(super) fn timing_out<E: Engine>(
    runs: &Runs<E>,
    name: &'static str,
    is_guarded: bool,
) -> Worker<E, ()> {
    runs.worker(async move |run, _, log| {
        assert!(!is_guarded || run.is_new(name).await?);
        let body = async || {
            log.add(name);
            fail("timed out")
        };
        run.step(name, body).await
    })
}

/// The new code stores only its compensation. If the old code went on from there, the new one could never
/// run its step.
// Guarantees: DP8
pub(in crate::steps) async fn older_code_cannot_pass_an_inserted_compensation<H: Harness>(h: &H) {
    let runs = open(h).await;
    let (id, undo) = (runs.send(0).await, runs.undo());
    let new = runs.worker(async move |mut run, _, log| {
        log.step(&run, "charge").await?;
        if run.is_new("release").await? {
            run.add_compensation("release", undo.job(&"release".to_owned()))
                .await?;
            if run.claims == 1 {
                fail("outage")?;
            }
            log.step(&run, "reserve").await?;
        }
        run.sleep("wait", DAY).await?;
        run.point_of_no_return("ship", async || Ok(())).await
    });
    runs.drain(&new, NOW).await;
    let old = runs.play(&[Do("charge"), Sleep("wait")], MINUTE).await;
    assert_failed(&old, &[r#"stored step "release""#]);
    runs.done(&new, MINUTE).await;

    // A restart keeps the compensation, but the step before it must run again.
    runs.end_delay(id).await;
    runs.kill_next().await;
    let restart = runs.queue.workflow(id).plan_restart("charge").await;
    let restart = restart.unwrap().unwrap().accept_risks();
    restart.run().await.unwrap().unwrap();
    assert_eq!(
        runs.done(&runs.deploy(&[Do("charge"), Pivot("ship")]), NOW)
            .await,
        1
    );
    assert_eq!(runs.log.all(), ["charge", "reserve", "charge", "ship"]);
}

/// Otherwise the handler would ship an order that a cancellation then refunds.
// Guarantees: DP1
pub(in crate::steps) async fn a_handler_that_has_lost_its_compensation_starts_nothing<
    H: Harness,
>(
    h: &H,
) {
    let runs = open(h).await;
    let saga: Script = &[Owe("refund"), Do("charge"), Pivot("ship")];
    for reverted in [&[Do("charge"), Do("ship")][..], &[Do("charge")]] {
        runs.start(&[Owe("refund"), Do("charge"), Fail]).await;
        let drained = runs.play(reverted, DAY).await;
        assert_failed(&drained, &[r#"stored step "refund""#]);
        assert_eq!(runs.done(&runs.deploy(saga), MINUTE).await, 1);
        assert_eq!(runs.log.all(), ["charge", "ship"]);
    }

    runs.start(&[Do("check"), Owe("refund"), Fail]).await;
    let has_other_guard = runs.worker(async |run, _, log| {
        assert!(run.will_replay("check").await?);
        log.step(&run, "check").await?;
        log.step(&run, "ship").await.map(drop)
    });
    assert_failed(
        &runs.drain(&has_other_guard, DAY).await,
        &[r#"stored step "refund""#],
    );
}

/// The workflow is inside the block when its `is_new` becomes `will_replay`.
// Guarantees: DP8
pub(in crate::steps) async fn an_inserted_block_can_be_withdrawn<H: Harness>(h: &H) {
    let runs = open(h).await;
    let version = |first: &'static str, is_withdrawn: bool| {
        let undo = runs.undo();
        runs.worker(async move |mut run, _, log| {
            let has_review = match is_withdrawn {
                true => run.will_replay(first).await?,
                false => run.is_new(first).await?,
            };
            if has_review {
                if first == "release" {
                    run.add_compensation(first, undo.job(&first.to_owned()))
                        .await?;
                }
                run.sleep("review", HOUR).await?;
                log.step(&run, "approve").await?;
            }
            run.add_compensation("refund", undo.job(&"refund".to_owned()))
                .await?;
            log.step(&run, "charge").await?;
            run.point_of_no_return("ship", async || Ok(())).await
        })
    };
    for (first, before) in [
        ("review", runs.deploy(&[Owe("refund"), Fail])),
        ("release", runs.deploy(&[Owe("refund"), Fail])),
    ] {
        runs.send(0).await;
        runs.drain(&before, NOW).await;
        runs.log.take();
        assert_eq!(runs.done(&version(first, false), MINUTE).await, 0);
        assert_eq!(runs.done(&version(first, true), DAY).await, 1);
        assert_eq!(runs.log.take(), ["approve", "charge"]);
    }
}
