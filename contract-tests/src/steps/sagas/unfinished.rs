//! Changing a handler while a step may have taken effect, but isn't stored.

use alkstore::JobError;
use alkstore::worker::Outcome;

use super::*;
use crate::reference::ReferenceHarness;
use crate::transfer::{copy, records};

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

// Guarantees: DP8, DP9
pub(in crate::steps) async fn guards_see_a_step_that_is_being_retried<H: Harness>(h: &H) {
    let runs = open(h).await;
    // Inserts "check" if `is_new` says so, after asking `will_replay` about the given name.
    let version = |asked: &'static str, last: &'static str| {
        runs.worker(async move |run, _, log| {
            assert!(!run.will_replay(asked).await?);
            if asked != "check" && run.is_new("check").await? {
                log.step(&run, "check").await?;
                log.step(&run, "score").await?;
            }
            log.step(&run, last).await.map(drop)
        })
    };
    for (failed, after, path) in [
        ("charge", version("other", "charge"), "charge charge"),
        (
            "charge",
            version("charge", "charge"),
            "charge check score charge",
        ),
        (
            "check",
            version("other", "charge"),
            "check check score charge",
        ),
        ("check", version("check", "charge"), "check charge"),
        ("charge", version("charge", "pay"), "charge check score pay"),
    ] {
        runs.send(0).await;
        let before = timing_out(&runs, failed, failed == "check");
        runs.drain(&before, NOW).await;
        assert_eq!(runs.done(&after, MINUTE).await, 1);
        assert_eq!(runs.log.take().join(" "), path);
    }
}

// Guarantees: DP6, DP8
pub(in crate::steps) async fn a_workflow_runs_either_a_failed_step_or_its_replacement<
    H: Harness,
>(
    h: &H,
) {
    let runs = open(h).await;
    for (order, path) in [(["new", "old"], "old old"), (["old", "new"], "old new")] {
        runs.send(0).await;
        runs.drain(&timing_out(&runs, "old", false), NOW).await;
        let replaced = runs.worker(async move |run, _, log| {
            for name in order {
                let is_needed = match name {
                    "new" => run.is_new(name).await?,
                    _ => run.will_replay(name).await?,
                };
                if is_needed {
                    log.step(&run, name).await?;
                }
            }
            Ok(())
        });
        assert_eq!(runs.done(&replaced, MINUTE).await, 1);
        assert_eq!(runs.log.take().join(" "), path);
    }
}

// Guarantees: DP8, DP9
pub(in crate::steps) async fn is_new_does_not_excuse_renaming_a_step_that_is_being_retried<
    H: Harness,
>(
    h: &H,
) {
    let runs = open(h).await;
    let version = |guarded: &'static str, next: Option<&'static str>| {
        runs.worker(async move |run, _, log| {
            if run.is_new(guarded).await? {
                log.step(&run, guarded).await?;
            }
            if let Some(next) = next {
                log.step(&run, next).await?;
            }
            Ok(())
        })
    };
    for (is_guarded, renamed) in [
        (false, version("check", Some("pay"))),
        (true, version("pay", Some("ship"))),
        (true, version("pay", None)),
        (true, runs.deploy(&[Do("pay")])),
    ] {
        runs.send(0).await;
        let before = timing_out(&runs, "charge", is_guarded);
        runs.drain(&before, NOW).await;
        let drained = runs.drain(&renamed, HOUR).await;
        assert_failed(&drained, &[JobError::REFUSED_CHANGE, r#"step "charge""#]);
        assert_eq!(runs.done(&version("charge", None), HOUR).await, 1);
        assert_eq!(runs.log.take(), ["charge", "charge"]);
    }
}

/// The sibling is stored after the list, which doesn't show that the handler has passed the unfinished step.
// Guarantees: DP9
pub(in crate::steps) async fn a_stored_sibling_does_not_excuse_a_rename<H: Harness>(h: &H) {
    let runs = open(h).await;
    runs.send(0).await;
    let branches = runs.worker(async |run, _, log| {
        let is_first = run.claims == 1;
        let check = async || {
            if is_first {
                fail("timed out").map(|()| 0)
            } else {
                Ok(0)
            }
        };
        let charge = async || {
            log.add("charge");
            fail("timed out")
        };
        run.all((run.step("check", check), run.step("charge", charge)))
            .await
            .map(drop)
    });
    assert_eq!(runs.drain(&branches, 15 * SECOND).await.retried, 2);
    let renamed = runs.play(&[Do("check"), Do("pay")], HOUR).await;
    assert_failed(&renamed, &[JobError::REFUSED_CHANGE, r#"step "charge""#]);
    assert_eq!(runs.log.all(), ["charge", "charge"]);
}

// Guarantees: DP9
pub(in crate::steps) async fn a_rename_is_refused_however_the_step_has_failed<H: Harness>(h: &H) {
    let runs = open(h).await;
    for failure in [
        "reworded", "outcome", "dropped", "panic", "branch", "snooze",
    ] {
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
                Err(_) if failure == "snooze" => Ok(Outcome::Snooze(10 * SECOND)),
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

// Guarantees: DP9
pub(in crate::steps) async fn a_childs_unfinished_step_is_not_its_parents<H: Harness>(h: &H) {
    let runs = open(h).await;
    runs.send(0).await;
    let worker = runs.worker(async |run, _, log| {
        log.step(&run, "read").await?;
        match run.claims {
            1 => fail(r#"the child job died: timed out (step "print" is unfinished)"#)?,
            2 => fail(r#"step "print": timed out"#)?,
            _ => {}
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
    runs.drain(&timing_out(&runs, "charge", false), NOW).await;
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
    let version = |renamed: Option<usize>, is_down: bool| {
        runs.worker(async move |run, _, log| {
            let prefix = |index| if Some(index) == renamed { "new" } else { "old" };
            let names = Vec::from_iter((0..20).map(|index| format!("{}-{index}", prefix(index))));
            let begun = tokio::sync::Barrier::new(names.len());
            let mut steps = Vec::new();
            for name in &names {
                steps.push(run.step(name, async || {
                    log.add(&name[..3]);
                    begun.wait().await;
                    if is_down { fail("timed out") } else { Ok(()) }
                }));
            }
            run.all_of(names.len(), steps).await.map(drop)
        })
    };
    runs.send(0).await;
    runs.drain(&version(None, true), NOW).await;
    runs.log.take();
    for renamed in [19, 9, 0] {
        let drained = runs.drain(&version(Some(renamed), false), HOUR).await;
        assert_failed(&drained, &[JobError::REFUSED_CHANGE]);
    }
    assert_eq!(runs.done(&version(None, false), HOUR).await, 1);
    assert_eq!(runs.log.all(), ["old"; 20]);
}

/// The attempt can write nothing once the job has expired.
// Guarantees: DP9
pub(in crate::steps) async fn a_step_that_an_expiry_cut_off_cannot_be_renamed_by_mistake<
    H: Harness,
>(
    h: &H,
) {
    let runs = open(h).await;
    let id = runs.queue.job(&0).expires(HOUR).send().await.unwrap();
    let (clock, queue) = (runs.clock.clone(), runs.queue.clone());
    let worker = runs.worker(async move |run, _, log| {
        let charge = async || {
            log.add("charge");
            clock.advance(2 * HOUR);
            assert_eq!(queue.sweep_expired().await?.expired, 1);
            Ok(())
        };
        run.step("charge", charge).await
    });
    until_idle(worker).await;
    runs.requeue(id).await;

    let renamed = runs.play(&[Do("pay")], NOW).await;
    assert_failed(&renamed, &[JobError::REFUSED_CHANGE, r#"step "charge""#]);
    assert_eq!(runs.done(&runs.deploy(&[Do("charge")]), MINUTE).await, 1);
    assert_eq!(runs.log.all(), ["charge", "charge"]);
}

// Guarantees: DP9
pub(in crate::steps) async fn a_restart_forgets_that_a_step_was_unfinished<H: Harness>(h: &H) {
    let runs = open(h).await;
    let id = runs.send(0).await;
    runs.drain(&timing_out(&runs, "charge", false), NOW).await;
    runs.play(&[Do("charge"), Sleep("wait")], MINUTE).await;
    runs.end_delay(id).await;
    runs.kill_next().await;
    let restart = runs.queue.workflow(id).plan_restart("charge").await;
    let restart = restart.unwrap().unwrap().accept_risks();
    restart.run().await.unwrap().unwrap();
    assert_eq!(runs.done(&runs.deploy(&[Do("invoice")]), NOW).await, 1);
}

// Guarantees: DP9
pub(in crate::steps) async fn an_export_lists_a_step_while_it_is_unfinished<H: Harness>(h: &H) {
    let runs = open(h).await;
    let id = runs.send(0).await;
    runs.drain(&timing_out(&runs, "charge", false), NOW).await;
    let job = runs.queue.get_job(id).await.unwrap().unwrap();
    assert_eq!(runs.store.steps(&job).await.unwrap(), []);

    let reference = ReferenceHarness::new().await;
    let other = reference.open_with_stopped_clock(&runs.clock).await;
    copy(&runs.store, &other).await;
    let other = Runs::of(other, &runs.clock);
    let renamed = other.play(&[Do("pay")], MINUTE).await;
    assert_failed(&renamed, &[JobError::REFUSED_CHANGE, r#"step "charge""#]);

    runs.play(&[Do("charge"), Sleep("wait")], MINUTE).await;
    let is_step = |record: &&alkstore::Record| matches!(record, alkstore::Record::Step(_));
    assert_eq!(records(&runs.store).await.iter().filter(is_step).count(), 2);
}

/// The second release no longer asks about the failed step, so the first must have cleared the record.
// Guarantees: DP8, DP9
pub(in crate::steps) async fn inserted_branches_before_a_failed_step_can_be_withdrawn<
    H: Harness,
>(
    h: &H,
) {
    let runs = open(h).await;
    let version = |is_withdrawn: bool| {
        runs.worker(async move |run, _, log| {
            let has_checks = match is_withdrawn {
                true => run.will_replay("checks").await?,
                false => !run.will_replay("charge").await? && run.is_new("checks").await?,
            };
            if has_checks {
                run.step("checks", async || Ok(())).await?;
                run.all((log.step(&run, "credit"), log.step(&run, "fraud")))
                    .await?;
                if !is_withdrawn {
                    fail("outage")?;
                }
                log.step(&run, "notify").await?;
            }
            log.step(&run, "charge").await.map(drop)
        })
    };
    let id = runs.send(0).await;
    runs.drain(&timing_out(&runs, "charge", false), NOW).await;
    assert_eq!(runs.drain(&version(false), MINUTE).await.dead, 1);
    runs.requeue(id).await;
    assert_eq!(runs.done(&version(true), HOUR).await, 1);
    assert_eq!(
        runs.log.all(),
        ["charge", "credit", "fraud", "notify", "charge"]
    );
}

// Guarantees: DP9
pub(in crate::steps) async fn only_a_steps_own_permanent_failure_frees_its_name<H: Harness>(h: &H) {
    let runs = open(h).await;
    for is_own in [true, false] {
        let id = runs.send(0).await;
        runs.drain(&timing_out(&runs, "charge", false), NOW).await;
        let worker = runs.worker(async move |run, _, _| {
            let charge = async || match is_own {
                true => fail("declined").map_err(Failure::permanent),
                false => fail("timed out"),
            };
            run.step("charge", charge).await.map_err(Failure::permanent)
        });
        assert_eq!(runs.drain(&worker, MINUTE).await.dead, 1);
        runs.requeue(id).await;
        let renamed = runs.play(&[Do("pay")], NOW).await;
        assert_eq!(
            (renamed.done, renamed.retried),
            if is_own { (1, 0) } else { (0, 1) }
        );
    }
}
