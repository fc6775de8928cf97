//! A workflow's database reads and writes.
//!
//! Database errors halt the attempt instead of being returned, so that the handler can't mistake an
//! outage for a failed step.

pub(super) mod all;
mod checkpoint;
pub(super) mod children;
mod erased;
mod lookup;
mod order;
mod saga;
mod save;
mod strict;
mod transaction;
mod tries;
mod unfinished;

use std::sync::{Arc, OnceLock};

use tokio::sync::{Mutex, MutexGuard};

pub(crate) use self::erased::Runner;
use super::Steps;
use super::replay::{Halt, ReplayState, StepError, failure};
use crate::engine::Engine;
use crate::error::{Error, Result};
use crate::faults::FaultInjector;
use crate::outlined::outlined;
use crate::store::Store;
use crate::worker::jobs::claimed::{ClaimedJob, Verdict};
use crate::worker::jobs::executor::attempt::{renew_limit, with_limit_paused};
use crate::worker::jobs::executor::plain::Caller;
use crate::worker::jobs::tracker::Tracker;
use crate::worker::untyped::{Decode, JobHandler};
use crate::worker::{AttemptResult, Failure, Outcome};

/// The workflow side of one attempt.
pub(crate) struct WorkflowRunner<E: Engine> {
    tracker: Arc<Tracker<E>>,
    claimed: Arc<ClaimedJob>,
    replay: Arc<ReplayState>,
    /// Checks that the handler could decode a continuation's payload.
    decode: Decode,
    /// Whether `all` makes sure that no stored step was renamed, before a branch starts a new one.
    checks_branches: bool,
    /// Runs the handler again after that check, which has dropped its branches.
    successor: OnceLock<Arc<Self>>,
    write_lock: Mutex<()>,
}

impl<E: Engine> Caller<E> for WorkflowRunner<E> {
    fn new(tracker: &Arc<Tracker<E>>, job: &Arc<ClaimedJob>, handler: &JobHandler<E>) -> Self {
        Self::start(tracker, job, handler.decode)
    }

    async fn call(self: Arc<Self>, handler: Arc<JobHandler<E>>) -> AttemptResult {
        self.call_handler(&handler).await
    }

    fn verdict(&self, result: AttemptResult) -> impl Future<Output = Verdict> + Send {
        let runner = self.latest();
        runner.conclude(runner.replay.verdict(result))
    }
}

/// The job keeps the state for longer.
impl<E: Engine> Drop for WorkflowRunner<E> {
    fn drop(&mut self) {
        self.replay.end_attempt();
    }
}

impl<E: Engine> WorkflowRunner<E> {
    fn start(tracker: &Arc<Tracker<E>>, claimed: &Arc<ClaimedJob>, decode: Decode) -> Self {
        Self {
            tracker: Arc::clone(tracker),
            claimed: Arc::clone(claimed),
            replay: Arc::new(ReplayState::new(claimed.job.phase())),
            decode,
            checks_branches: true,
            successor: OnceLock::new(),
            write_lock: Mutex::default(),
        }
    }

    /// Lets one branch of `all` write at a time. Take this before a transaction and its permit. Otherwise a sibling
    /// could hold this lock while it waits for that transaction, as it would for SQLite's only writer.
    pub(crate) async fn lock_writes(&self) -> MutexGuard<'_, ()> {
        self.write_lock.lock().await
    }

    fn injector(&self) -> Option<&FaultInjector> {
        self.store().fault_injector().map(|injector| &**injector)
    }

    fn store(&self) -> &Store<E> {
        &self.tracker.shared.store
    }

    /// Returns the runner of the handler's latest call.
    fn latest(&self) -> &Self {
        self.successor.get().map_or(self, Arc::as_ref)
    }

    /// Calls the handler. If that ends in [`Halt::Checked`], calls it once more within the same attempt.
    async fn call_handler(self: &Arc<Self>, handler: &JobHandler<E>) -> AttemptResult {
        let mut runner = self;
        loop {
            let mut context = self.claimed.context();
            context.steps = Steps(Some(Arc::<Self>::downgrade(runner)));
            let call = async move {
                let payload = (handler.decode)(&context.payload)?;
                handler.call(None, context, payload).await
            };
            let result = runner.run(call).await;
            if !(runner.checks_branches && runner.replay.has_only_checked()) {
                return result;
            }
            // The dropped handler may have held a lock, which the next call needs.
            let released = self.store().background().cleanups().ended();
            outlined(with_limit_paused(&self.tracker, &self.claimed, released)).await;
            renew_limit(&self.tracker, &self.claimed);
            let mut successor = Self::start(&self.tracker, &self.claimed, self.decode);
            successor.checks_branches = false;
            runner = self.successor.get_or_init(|| Arc::new(successor));
        }
    }

    /// Runs a handler until it returns or a step halts it.
    async fn run(&self, handler: impl Future<Output = AttemptResult>) -> AttemptResult {
        let mut result = self.replay.run(handler).await;
        // A saga's `Ok` has become an error, which a refusal replaces too.
        if self.replay.has_reported_success()
            && self.may_have_history()
            && self.check_ending().is_err()
        {
            result = self.replay.attempt_result(None);
        }
        if matches!(result, Ok(Outcome::Done)) || result.as_ref().is_err_and(Failure::is_cancelled)
        {
            self.report_skipped_steps();
        }
        result
    }

    fn report_skipped_steps(&self) {
        let steps = self.replay.skipped_after_cancellation();
        if !steps.is_empty() {
            tracing::warn!(
                queue = self.claimed.job.queue,
                workflow = self.claimed.job.run_or_own_id(),
                ?steps,
                "a cancelled workflow skipped steps, so its clean-up may be incomplete"
            );
        }
    }

    /// Retries an idempotent call while the lease lasts, and halts if it still fails.
    async fn with_retries<T: Send, F>(
        &self,
        call: impl Fn() -> F + Send + Sync,
    ) -> Result<T, StepError>
    where
        F: Future<Output = Result<T>> + Send,
    {
        // Boxing keeps the caller's future small, which matters when many branches wait for the write lock.
        let result = outlined(self.tracker.retry_while_leased(&self.claimed, call)).await;
        result.map_err(|error| {
            // A closed store or pool stops the worker, which mustn't cost the workflow an attempt.
            if self.tracker.shared.is_final(&error) {
                self.replay.halt(Halt::Shutdown)
            } else {
                self.end_with(error.into())
            }
        })
    }

    fn check_not_cancelled(&self, name: &str) -> Result<(), StepError> {
        if self.claimed.token().is_cancelled() {
            return Err(self.end_with(failure(name, &"the attempt was cancelled before it")));
        }
        Ok(())
    }

    /// The check before a step's body, repeated after every wait. A step that began during
    /// shutdown could be cut off, and the next worker would repeat its effects.
    fn check_can_run(&self, name: &str) -> Result<(), StepError> {
        if self.replay.has_halted() {
            return Err(StepError::Halted);
        }
        self.check_not_cancelled(name)?;
        if self.tracker.shared.stop.is_cancelled() {
            return Err(self.replay.halt(Halt::Shutdown));
        }
        Ok(())
    }

    fn fail(&self, name: &str, error: &Error) -> StepError {
        self.end_with(if error.is_locked() {
            Failure::interrupted(error)
        } else {
            failure(name, error)
        })
    }

    fn end_with(&self, failure: Failure) -> StepError {
        self.replay.halt(Halt::End(Err(failure)))
    }
}
