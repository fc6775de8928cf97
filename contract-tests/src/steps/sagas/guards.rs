//! Changing a handler in one release.

use alkstore::JobError;
use alkstore::worker::Outcome;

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
fn timing_out<E: Engine>(runs: &Runs<E>, name: &'static str, is_guarded: bool) -> Worker<E, ()> {
    runs.worker(async move |run, _, log| {
        assert!(!is_guarded || run.is_new(name).await?);
        let body = async || {
            log.add(name);
            fail("timed out")
        };
        run.step(name, body).await
    })
}

// Guarantees: DP9
pub(in crate::steps) async fn a_step_that_is_being_retried_cannot_be_renamed_by_mistake<
    H: Harness,
>(
    h: &H,
) {
    let runs = open(h).await;
    runs.send(0).await;
    runs.drain(&timing_out(&runs, "charge", false), NOW).await;
    // The second refusal only has the first one's error to go by.
    for renamed in [
        &[Do("pay")],
        &[Do("pay")],
        &[Pivot("pay")],
        &[Sleep("wait")],
    ] {
        let drained = runs.play(renamed, HOUR).await;
        assert_failed(&drained, &[JobError::REFUSED_CHANGE, r#"step "charge""#]);
    }
    assert_eq!(runs.done(&runs.deploy(&[Do("charge")]), HOUR).await, 1);
    assert_eq!(runs.log.all(), ["charge", "charge"]);
}

// Guarantees: DP9
pub(in crate::steps) async fn a_guard_or_a_revert_passes_a_step_that_is_being_retried<
    H: Harness,
>(
    h: &H,
) {
    let runs = open(h).await;
    let renamed = runs.worker(async |run, _, log| {
        assert!(!run.will_replay("charge").await?);
        log.step(&run, "pay").await.map(drop)
    });
    let inserted = runs.worker(async |run, _, log| {
        assert!(run.is_new("check").await?);
        log.step(&run, "check").await?;
        log.step(&run, "score").await?;
        log.step(&run, "charge").await.map(drop)
    });
    let reverted = runs.deploy(&[Do("charge")]);
    for (before, after, path) in [
        (timing_out(&runs, "charge", false), renamed, "charge pay"),
        (
            timing_out(&runs, "charge", false),
            inserted,
            "charge check score charge",
        ),
        (timing_out(&runs, "check", true), reverted, "check charge"),
    ] {
        runs.send(0).await;
        runs.drain(&before, NOW).await;
        assert_eq!(runs.done(&after, MINUTE).await, 1);
        assert_eq!(runs.log.take().join(" "), path);
    }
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

/// The wait leaves the job's error as it is, so the next attempt finds the failed step again.
// Guarantees: DP9
pub(in crate::steps) async fn a_guarded_wait_passes_a_step_that_is_being_retried<H: Harness>(
    h: &H,
) {
    let runs = open(h).await;
    runs.send(0).await;
    runs.drain(&timing_out(&runs, "charge", false), NOW).await;
    let inserted = runs.worker(async |mut run, _, log| {
        if run.is_new("review").await? {
            run.sleep("review", HOUR).await?;
            log.step(&run, "notify").await?;
        }
        log.step(&run, "charge").await.map(drop)
    });
    assert_eq!(runs.done(&inserted, DAY).await, 1);
    assert_eq!(runs.log.all(), ["charge", "notify", "charge"]);
}

// Guarantees: DP9
pub(in crate::steps) async fn a_rename_is_refused_however_the_step_has_failed<H: Harness>(h: &H) {
    let runs = open(h).await;
    for failure in ["reworded", "outcome", "dropped", "panic", "branch"] {
        let version = |name: &'static str, is_down: bool| {
            runs.worker(async move |run, _, log| {
                let hangs = tokio::sync::Notify::new();
                let charge = run.step(name, async || {
                    log.add(name);
                    match failure {
                        _ if !is_down => Ok(()),
                        "dropped" => {
                            hangs.notify_one();
                            std::future::pending().await
                        }
                        "panic" => std::panic::resume_unwind(Box::new("a bug")),
                        _ => fail("timed out"),
                    }
                });
                if failure == "branch" {
                    let other = run.step("other", async || Ok(()));
                    return run.all((other, charge)).await.map(drop);
                }
                let charged = tokio::select! {
                    result = charge => result,
                    () = hangs.notified() => fail("too slow"),
                };
                charged.map_err(|_| "the payment failed".into())
            })
        };
        runs.send(0).await;
        let before = version("charge", true).around(move |_, attempt| async move {
            match attempt.await {
                Err(error) if failure == "outcome" => Ok(Outcome::Retry {
                    after: 10 * SECOND,
                    error: error.into(),
                }),
                result => result,
            }
        });
        until_idle(before).await;
        let drained = runs.drain(&version("pay", false), HOUR).await;
        assert_failed(&drained, &[JobError::REFUSED_CHANGE, r#"step "charge""#]);
        assert_eq!(runs.done(&version("charge", false), HOUR).await, 1);
        assert_eq!(runs.log.take(), ["charge", "charge"], "{failure}");
    }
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
// Guarantees: DP8, DP9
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
        ("review", timing_out(&runs, "charge", false)),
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

// Guarantees: DP9
pub(in crate::steps) async fn a_childs_unfinished_step_is_not_its_parents<H: Harness>(h: &H) {
    let runs = open(h).await;
    runs.send(0).await;
    let worker = runs.worker(async |run, _, log| {
        log.step(&run, "read").await?;
        if run.claims == 1 {
            fail(r#"the child job died: timed out (step "print" is unfinished)"#)?;
        }
        log.step(&run, "record").await.map(drop)
    });
    assert_eq!(runs.drain(&worker, HOUR).await.done, 1);
}

// Guarantees: DP9
pub(in crate::steps) async fn a_step_that_has_died_cannot_be_renamed_by_mistake<H: Harness>(h: &H) {
    let runs = open(h).await;
    let id = runs.send(0).await;
    let outage = runs
        .drain(&timing_out(&runs, "charge", false), 3 * DAY)
        .await;
    assert_eq!(outage.dead, 1);
    runs.requeue(id).await;

    let renamed = runs.play(&[Do("pay")], NOW).await;
    assert_failed(&renamed, &[JobError::REFUSED_CHANGE, r#"step "charge""#]);
    assert_eq!(runs.done(&runs.deploy(&[Do("charge")]), HOUR).await, 1);
    assert!(runs.log.all().iter().all(|step| step == "charge"));
}

// Guarantees: DP9
pub(in crate::steps) async fn a_step_that_has_expired_cannot_be_renamed_by_mistake<H: Harness>(
    h: &H,
) {
    let runs = open(h).await;
    let id = runs.queue.job(&0).expires(HOUR).send().await.unwrap();
    // The error history only keeps the start of this error.
    let worker = runs.worker(async |run, _, log| {
        let body = async || {
            log.add("charge");
            fail("timed out")
        };
        let charged = run.step("charge", body).await;
        charged.map_err(|_| "failed ".repeat(100).into())
    });
    runs.drain(&worker, NOW).await;
    runs.play(&[Do("pay")], 5 * MINUTE).await;
    runs.clock.advance(HOUR);
    assert_eq!(runs.queue.sweep_expired().await.unwrap().expired, 1);
    runs.requeue(id).await;

    let renamed = runs.play(&[Do("pay")], NOW).await;
    assert_failed(&renamed, &[JobError::REFUSED_CHANGE, r#"step "charge""#]);
    assert_eq!(runs.log.all(), ["charge"]);
}

// Guarantees: DP9
pub(in crate::steps) async fn an_expiry_does_not_bring_back_an_error_from_before_a_restart<
    H: Harness,
>(
    h: &H,
) {
    let runs = open(h).await;
    let version = |is_down: bool| {
        runs.worker(async move |run, _, log| {
            log.step(&run, "quote").await?;
            let charge = async || match is_down {
                true => fail("declined").map_err(Failure::permanent),
                false => Ok(()),
            };
            run.step("charge", charge).await
        })
    };
    let id = runs.queue.job(&0).expires(HOUR).send().await.unwrap();
    runs.drain(&version(true), NOW).await;
    let restart = runs.queue.workflow(id).plan_restart("quote").await;
    restart.unwrap().unwrap().run().await.unwrap().unwrap();
    runs.clock.advance(2 * HOUR);
    assert_eq!(runs.queue.sweep_expired().await.unwrap().expired, 1);
    runs.requeue(id).await;
    assert_eq!(runs.done(&version(false), NOW).await, 1);
}

// Guarantees: DP9
pub(in crate::steps) async fn no_unfinished_branch_can_be_renamed_by_mistake<H: Harness>(h: &H) {
    let runs = open(h).await;
    let version = |names: [&'static str; 3], is_down: bool| {
        runs.worker(async move |run, _, log| {
            let begun = tokio::sync::Barrier::new(names.len());
            let (log, begun) = (&log, &begun);
            let steps = names.map(|name| {
                run.step(name, async move || {
                    log.add(name);
                    begun.wait().await;
                    if is_down { fail("timed out") } else { Ok(()) }
                })
            });
            run.all_of(3, steps).await.map(drop)
        })
    };
    runs.send(0).await;
    runs.drain(&version(["a", "b", "c"], true), NOW).await;
    runs.log.take();
    for renamed in [["a", "b", "x"], ["a", "x", "c"], ["x", "b", "c"]] {
        let drained = runs.drain(&version(renamed, false), HOUR).await;
        assert_failed(&drained, &[JobError::REFUSED_CHANGE]);
    }
    assert_eq!(runs.done(&version(["a", "b", "c"], false), HOUR).await, 1);
    let mut ran = runs.log.all();
    ran.sort();
    assert_eq!(ran, ["a", "b", "c"]);
}

/// The step either gives up when it is told to stop, or is dropped. Neither uses an attempt.
// Guarantees: DP9
pub(in crate::steps) async fn a_step_that_a_shutdown_cut_off_cannot_be_renamed_by_mistake<
    H: Harness,
>(
    h: &H,
) {
    let runs = open(h).await;
    for gives_up in [true, false] {
        let id = runs.send(0).await;
        let stop = alkstore::StopToken::new();
        let shutdown = stop.clone();
        let worker = runs.worker(async move |run, _, log| {
            let charge = async || {
                log.add("charge");
                shutdown.cancel();
                run.cancel.cancelled().await;
                if !gives_up {
                    std::future::pending::<()>().await;
                }
                fail("interrupted")
            };
            run.step("charge", charge).await
        });
        let worker = worker.grace(NOW).abort_after(SECOND / 4);
        let summary = crate::support::within(h, Box::pin(worker.run(stop))).await;
        assert_eq!(summary.unwrap().released, 1);
        assert_eq!(runs.queue.get_job(id).await.unwrap().unwrap().attempts, 0);

        let renamed = runs.play(&[Do("pay")], NOW).await;
        assert_failed(&renamed, &[JobError::REFUSED_CHANGE, r#"step "charge""#]);
        assert_eq!(runs.done(&runs.deploy(&[Do("charge")]), HOUR).await, 1);
        assert_eq!(runs.log.take(), ["charge", "charge"]);
    }
}
