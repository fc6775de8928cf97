//! Running the branches of `all` concurrently, in the handler's task. See [`rules`](crate::worker::workflow::rules).

use std::future::poll_fn;
use std::task::Poll;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use tokio::time::sleep;

use super::WorkflowRunner;
use crate::engine::Engine;
use crate::outlined::outlined;
use crate::worker::Failure;
use crate::worker::workflow::replay::{AllGuard, Halt, StepError};
use crate::worker::workflow::rules::AllEnding;

/// A branch without its value, which it sends through a channel so that all branches have one type.
pub(crate) type Branch<'a> = BoxFuture<'a, Result<(), Failure>>;

/// How long the check for renames waits for a branch to reach a stored step, unless the lease is shorter. The
/// branch may be waiting for one that the check has dropped, which looks the same as a slow call outside a step.
const MAX_CHECK_STALL: Duration = Duration::from_secs(30);

impl<E: Engine> WorkflowRunner<E> {
    pub(super) async fn run_all(
        &self,
        limit: usize,
        branches: Vec<Branch<'_>>,
    ) -> Result<(), StepError> {
        let all = self.replay.begin_all(branches.len())?;
        self.load_steps().await?;
        let has_stalled = self.run_branches(&all, limit, branches).await;
        if let Some((positions, after)) = all.steps_to_sort() {
            outlined(self.move_failures_last(&positions, after)).await?;
        }
        match all.end() {
            AllEnding::Halted => Err(StepError::Halted),
            AllEnding::Checked(error) => {
                self.check_branches(error.as_ref(), has_stalled)?;
                Err(self.replay.halt(Halt::Checked))
            }
            AllEnding::Unfinished(failure) => Err(failure.into()),
            AllEnding::Suspend(next) => {
                (self.injector()).inspect(|injector| injector.set_step(Some(&next.name)));
                Err(self.suspend_at(next.number, next.at))
            }
            AllEnding::Finished(result) => Ok(result?),
        }
    }

    /// Returns once no branch is running or may start, or the attempt has halted and no step is running.
    /// Returns `true` if it gave up on the check for renames instead.
    async fn run_branches(
        &self,
        all: &AllGuard<'_>,
        limit: usize,
        branches: Vec<Branch<'_>>,
    ) -> bool {
        let mut queued = branches.into_iter().enumerate();
        // Polls only the branches that were woken, so the cost doesn't grow with the square of their number.
        let mut started = FuturesUnordered::new();
        let mut stall = None;
        poll_fn(|context| {
            loop {
                let next = queued
                    .by_ref()
                    .take(all.places(limit).saturating_sub(started.len()));
                started
                    .extend(next.map(|(position, branch)| self.run_branch(all, position, branch)));
                match started.poll_next_unpin(context) {
                    _ if all.is_drained() => return Poll::Ready(false),
                    Poll::Ready(Some(())) => stall = None,
                    Poll::Ready(None) => return Poll::Ready(false),
                    Poll::Pending => break all.notify_polled(),
                }
            }
            let Some(awaited) = all.awaited_steps() else {
                return Poll::Pending;
            };
            stall.take_if(|(before, _)| *before != awaited);
            let (_, timer) = stall.get_or_insert_with(|| (awaited, self.stall_timer()));
            timer.poll_unpin(context).map(|()| true)
        })
        .await
    }

    /// Runs in the background, because a test may have paused the handler's Tokio clock.
    fn stall_timer(&self) -> BoxFuture<'static, ()> {
        let limit = self.claimed.lease().min(MAX_CHECK_STALL);
        let timer = (self.tracker.shared.background).run(async move { sleep(limit).await });
        Box::pin(timer.map(drop))
    }

    /// Drops a branch as soon as it can't go on, because it may hold a mutex that a sibling needs.
    async fn run_branch(&self, all: &AllGuard<'_>, position: usize, mut branch: Branch<'_>) {
        poll_fn(|context| {
            match all.in_branch(position, self.injector(), || branch.as_mut().poll(context)) {
                (Poll::Ready(result), _) => all.end_branch(position, result),
                (Poll::Pending, false) => return Poll::Pending,
                (Poll::Pending, true) => {}
            }
            Poll::Ready(())
        })
        .await;
    }
}
