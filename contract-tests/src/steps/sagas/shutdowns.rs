//! Changing a handler after a shutdown has cut off one of its steps.

use alkstore::{JobError, StopToken};

use super::*;

/// The step gives up when it is told to stop, is dropped, or outlives the worker, as it would if it blocked its
/// thread. None of these uses an attempt.
// Guarantees: DP9
pub(in crate::steps) async fn a_step_that_a_shutdown_cut_off_cannot_be_renamed_by_mistake<
    H: Harness,
>(
    h: &H,
) {
    let runs = open(h).await;
    for ending in ["gives up", "is dropped", "outlives"] {
        let id = runs.send(0).await;
        let (stop, end) = (StopToken::new(), StopToken::new());
        let tokens = (stop.clone(), end.clone());
        let worker = runs.worker(async move |run, _, log| {
            let (stop, end) = tokens.clone();
            let step = async move {
                let charge = async || {
                    log.add("charge");
                    stop.cancel();
                    run.cancel.cancelled().await;
                    if ending != "gives up" {
                        end.cancelled().await;
                    }
                    fail("interrupted")
                };
                run.step("charge", charge).await
            };
            match ending {
                "outlives" => tokio::spawn(step).await?,
                _ => step.await,
            }
        });
        let worker = worker.grace(NOW).abort_after(SECOND / 4);
        let summary = crate::support::within(h, Box::pin(worker.run(stop))).await;
        end.cancel();
        assert_eq!(summary.unwrap().released, 1, "{ending}");
        assert_eq!(runs.queue.get_job(id).await.unwrap().unwrap().attempts, 0);

        let renamed = runs.play(&[Do("pay")], NOW).await;
        assert_failed(&renamed, &[JobError::REFUSED_CHANGE, r#"step "charge""#]);
        assert_eq!(runs.done(&runs.deploy(&[Do("charge")]), HOUR).await, 1);
        assert_eq!(runs.log.take(), ["charge", "charge"], "{ending}");
    }
}
