//! Shutdown in the middle of a workflow.

use alkstore::{JobState, StopToken, Tx};

use super::sources::Calls;
use super::{Running, job, jobs};
use crate::Harness;
use crate::support::{never, within};

/// On shutdown the current step finishes, and the job is released before the next step starts.
/// The next worker resumes there, in the same attempt.
// Guarantees: K4
pub(super) async fn shutdown_releases_a_workflow_between_steps<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = jobs(&store);
    for in_tx in [false, true] {
        let id = queue.job(&0).max_attempts(1).send().await.unwrap();
        let steps = Calls::default();
        let started = StopToken::new();
        let finish = StopToken::new();
        let worker = || {
            let worker = store.worker("w", (steps.clone(), started.clone(), finish.clone()));
            worker.handle(queue.slots(1), async move |attempt, _| {
                let (steps, started, finish) = &attempt.state;
                let first = attempt.step("first", async || {
                    started.cancel();
                    finish.cancelled().await;
                    Ok(steps.add(&[1]))
                });
                first.await?;
                if in_tx {
                    attempt
                        .step_tx("second", async |_: &mut Tx<H::Engine>| Ok(steps.add(&[2])))
                        .await?;
                } else {
                    attempt.step("second", async || Ok(steps.add(&[2]))).await?;
                }
                Ok(())
            })
        };
        let mut running = Running::start(worker());
        within(h, started.cancelled()).await;
        running.stop.cancel();
        never(h, &mut running.task).await;
        finish.cancel();
        let summary = running.stop(h).await;
        assert_eq!(steps.all(), [[1]], "in_tx: {in_tx}");
        assert_eq!((summary.released, summary.done, summary.dead), (1, 0, 0));
        let released = job(&queue, id).await;
        assert_eq!((released.state, released.attempts), (JobState::Pending, 0));

        assert_eq!(worker().drain_now().await.unwrap().done, 1);
        assert_eq!(steps.all(), [[1], [2]], "in_tx: {in_tx}");
    }
}
