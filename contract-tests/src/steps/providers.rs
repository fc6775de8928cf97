//! Branches whose provider throttles, refuses or hangs.

use super::*;

fn through_box(failure: Failure) -> Failure {
    Box::<dyn std::error::Error + Send + Sync>::from(failure).into()
}

/// The provider answers three calls an hour.
// Guarantees: CS11
pub(super) async fn a_throttled_branch_keeps_its_place<H: Harness>(h: &H) {
    let runs = open(h).await;
    let worker = runs.worker(async |run, is_plain, log| {
        let call = async || match log.add("call") {
            ..=3 => Ok(()),
            _ => Err(Failure::retry_after(HOUR, "429")),
        };
        let branches = (0..9).map(async |seller| {
            let name = format!("pay {seller}");
            match is_plain {
                1 => run.step(&name, call).await,
                _ => run.try_step(&name, StepRetry::attempts(3), call).await?,
            }
        });
        run.all_of(2, branches).await.map(drop)
    });
    for is_plain in [0, 1] {
        runs.send(is_plain).await;
        for (time, calls, done) in [(MINUTE, 5, 0), (HOUR, 5, 0), (HOUR, 3, 1)] {
            assert_eq!(runs.drain(&worker, time).await.done, done);
            assert_eq!(runs.log.take().len(), calls);
        }
    }
}

/// The second branch's try is due first, and the replay must count the first branch's place.
// Guarantees: CS11
pub(super) async fn a_throttled_branch_keeps_its_place_on_replay<H: Harness>(h: &H) {
    let runs = open(h).await;
    runs.send(0).await;
    let worker = runs.worker(async |run, _, log| {
        let branches = [("a", DAY), ("b", HOUR), ("c", HOUR)].map(async |(name, delay)| {
            let call =
                async || Err::<(), _>(Failure::retry_after(delay, log.add(name).to_string()));
            run.try_step(name, HOURLY, call).await
        });
        run.all_of(2, branches).await.map(drop)
    });
    runs.done(&worker, HOUR).await;
    assert_eq!(runs.log.all(), ["a", "b", "b"]);
}

// Guarantees: CS11
pub(super) async fn only_a_saga_starts_no_branch_after_a_refusal<H: Harness>(h: &H) {
    let runs = open(h).await;
    let refunds = runs.children();
    let worker = runs.worker(async move |run, is_saga, log| {
        if is_saga == 1 {
            run.add_compensation("refund", refunds.job(&7)).await?;
        }
        let branches = ["1A", "1B", "1C"].map(async |seat: &str| match seat {
            "1B" => {
                run.step(seat, async || Err(Failure::permanent("taken")))
                    .await
            }
            _ => log.step(&run, seat).await,
        });
        run.all_of(1, branches).await.map(drop)
    });
    for (is_saga, booked) in [(0, "1A 1C"), (1, "1A")] {
        runs.send(is_saga).await;
        assert_eq!(runs.drain(&worker, NOW).await.dead, 1);
        assert_eq!(runs.log.take().join(" "), booked);
    }
    assert_eq!(runs.finish_child().await, 7);
}

/// Each try is far shorter than the run limit, but together they exceed it.
// Guarantees: CS1, CS5
pub(super) async fn a_branchs_failed_try_starts_the_run_limit_afresh<H: Harness>(h: &H) {
    let runs = open(h).await;
    let id = runs.send(0).await;
    let source = runs.queue.slots(1).run_limit(3 * SECOND);
    let worker = runs.store.worker("w", ()).abort_after(SECOND / 100);
    let worker = worker.handle(source, async |run, _| {
        let branches = (0..5).map(async |host| {
            let hang = std::future::pending::<Result<(), Failure>>;
            run.try_step(
                &format!("ping {host}"),
                HOURLY.timeout(SECOND * 7 / 10),
                hang,
            )
            .await
        });
        run.all_of(1, branches).await.map(drop)
    });
    runs.done(&worker, NOW).await;
    assert_eq!(runs.kinds(id).await, [StepKind::Retry; 5]);
}

// Guarantees: K21
pub(super) async fn a_boxed_failure_keeps_its_delay_and_not_yet<H: Harness>(h: &H) {
    let runs = open(h).await;
    let id = runs.send(0).await;
    let worker = runs.worker(async |run, _, log| {
        let call = async || match log.add("call") {
            1 => Err(through_box(Failure::not_yet("running"))),
            2 => Err(through_box(Failure::retry_after(DAY, "429"))),
            _ => Ok(()),
        };
        run.try_step("poll", HOURLY, call).await?
    });
    assert_eq!(runs.done(&worker, DAY).await, 0);
    let errors = runs.job(id).await.errors;
    assert!(
        errors.len() == 1 && errors[0].message.ends_with("429"),
        "{errors:?}"
    );
    assert_eq!(runs.done(&worker, HOUR).await, 1);
}
