//! A workflow's database reads and writes.
//!
//! Database errors halt the attempt instead of being returned, so that the handler can't mistake an
//! outage for a failed step.

mod checkpoint;
pub(super) mod children;
mod saga;
mod transaction;
mod tries;

use std::any::Any;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::Poll;
use std::time::{Duration, Instant};

use futures::future::{BoxFuture, OptionFuture};

use super::continuation::Continuation;
use super::replay::{Halt, Lookup, ReplayState, StepError, StepGuard, failure};
use super::retry::StepRetry;
use crate::command::StepAddress;
use crate::engine::run::{lacks_run_control, lacks_runs, lacks_sagas};
use crate::engine::{Engine, NewStep, SavedStep, Scope, StepKind};
use crate::error::{Error, Result};
use crate::faults::Write;
use crate::lock::dropped::locks_dropped_by;
use crate::store::{Store, StoreId};
use crate::telemetry;
use crate::worker::jobs::claimed::{CLAIM_LOST, ClaimedJob};
use crate::worker::jobs::tracker::Tracker;
use crate::worker::untyped::Decode;
use crate::worker::{AttemptResult, Failure, Outcome};

/// How long after a successful write a step may start without rechecking the claim. We can't rely
/// on heartbeats, which may take much longer to notice a cancel or an expired lease.
const CONFIRMED_FOR: Duration = Duration::from_secs(1);

type StepFuture<'s, T> = BoxFuture<'s, Result<T, StepError>>;

/// A type-erased [`WorkflowRunner`], so that `Attempt` needn't be generic over the engine.
pub(crate) trait Runner: Any + Send + Sync {
    /// Returns a completed step's stored value, or a guard for running the step.
    fn find<'s>(&'s self, name: &'s str, kind: StepKind) -> StepFuture<'s, Lookup<'s>>;

    /// Prepares for a step with external side effects. Marks the job as a workflow, so that a
    /// requeue or replacement can't change the idempotency key or payload. Also verifies the claim,
    /// unless a recent write did.
    fn begin<'s>(&'s self, name: &'s str) -> StepFuture<'s, ()>;

    /// Returns the job's current attempt number, which each completed step resets.
    fn attempts(&self) -> i64;

    fn replay(&self) -> &ReplayState;

    /// Saves a step's value or a wait, and halts if the wait isn't over. Returns the signal's
    /// payload if one was consumed.
    fn save<'s>(
        &'s self,
        step: StepGuard<'s>,
        value: Option<&'s [u8]>,
        timeout: Option<Duration>,
    ) -> StepFuture<'s, Option<Vec<u8>>>;

    /// Like [`Runner::find`], but may repeat a call whose checkpoint can still commit.
    fn find_checkpoint<'s>(&'s self, name: &'s str) -> StepFuture<'s, Lookup<'s>>;

    /// Returns what a checkpoint needs to store this step. Fails if the engine lacks commands.
    fn address_of(&self, step: &StepGuard<'_>) -> Result<StepAddress>;

    /// Returns the value that a checkpoint has stored, given the result of the step's body.
    fn read_checkpoint<'s>(
        &'s self,
        step: StepGuard<'s>,
        result: Result<(), Failure>,
    ) -> StepFuture<'s, Vec<u8>>;

    /// Fails if the engine can't retry steps or continue workflows.
    fn check_control(&self) -> Result<()>;

    /// Fails if the engine can't store compensations.
    fn check_sagas(&self) -> Result<()>;

    fn store_id(&self) -> StoreId;

    fn add_compensation<'s>(&'s self, step: StepGuard<'s>, value: &'s [u8]) -> StepFuture<'s, ()>;

    /// Like [`Runner::begin`], but also stores the pivot as unfinished.
    fn begin_pivot<'s>(&'s self, step: &'s mut StepGuard<'_>) -> StepFuture<'s, ()>;

    fn finish_pivot<'s>(&'s self, step: StepGuard<'s>, value: &'s [u8]) -> StepFuture<'s, ()>;

    /// Halts if this failure of the pivot's body rolls the workflow back.
    fn fail_pivot(&self, step: StepGuard<'_>, failure: Failure) -> StepError;

    fn payload_limit(&self) -> usize;

    /// Saves a sleep until this unix second, and halts if it isn't over.
    fn sleep_until<'s>(&'s self, step: StepGuard<'s>, second: i64) -> StepFuture<'s, ()>;

    /// Saves a failed try. Returns the stored failure if it is final, and otherwise halts.
    fn fail_try<'s>(
        &'s self,
        step: StepGuard<'s>,
        retry: StepRetry,
        failure: Failure,
    ) -> StepFuture<'s, Failure>;

    /// Halts the attempt so that the workflow starts over, or says why it can't.
    fn continue_with(&self, payload: Vec<u8>) -> StepFuture<'_, ()>;
}

/// The workflow side of one attempt.
pub(crate) struct WorkflowRunner<E: Engine> {
    tracker: Arc<Tracker<E>>,
    claimed: Arc<ClaimedJob>,
    replay: ReplayState,
    /// Checks that the handler could decode a continuation's payload.
    decode: Decode,
}

impl<E: Engine> Runner for WorkflowRunner<E> {
    fn find<'s>(&'s self, name: &'s str, kind: StepKind) -> StepFuture<'s, Lookup<'s>> {
        Box::pin(async move {
            let running = self.start_step(name, kind)?;
            running.check_no_open_checkpoint()?;
            self.look_up(running).await
        })
    }

    fn begin<'s>(&'s self, name: &'s str) -> StepFuture<'s, ()> {
        Box::pin(async move {
            self.check_can_run(name)?;
            let store = self.store();
            let claim = self.claimed.claim_id();
            let confirm = || async { store.engine_if_open()?.begin_run(&claim).await };
            let confirmed_at = self
                .replay
                .confirmed_at()
                .unwrap_or(self.claimed.claimed_at);
            let requested = self.tracker.shared.now();
            let is_claim_valid = if !self.replay.has_begun() {
                self.with_retries(|| async {
                    store
                        .with_fault_point(Write::StartWorkflow, pin!(confirm()))
                        .await
                })
                .await?
            } else if requested - confirmed_at > CONFIRMED_FOR {
                // Not a fault injection point: this call depends on real time, so the crash
                // explorer couldn't reproduce it.
                self.with_retries(confirm).await?
            } else {
                return Ok(());
            };
            if !is_claim_valid {
                return Err(self.end_with(CLAIM_LOST.into()));
            }
            self.record_write(requested);
            self.check_can_run(name)
        })
    }

    fn attempts(&self) -> i64 {
        self.claimed.attempts()
    }

    fn replay(&self) -> &ReplayState {
        &self.replay
    }

    fn save<'s>(
        &'s self,
        mut step: StepGuard<'s>,
        value: Option<&'s [u8]>,
        timeout: Option<Duration>,
    ) -> StepFuture<'s, Option<Vec<u8>>> {
        Box::pin(async move {
            let saved = self
                .save_without_tx(&self.new_step(&mut step, value, timeout))
                .await?;
            self.apply_or_cancel(step, value, saved).await
        })
    }

    fn find_checkpoint<'s>(&'s self, name: &'s str) -> StepFuture<'s, Lookup<'s>> {
        Box::pin(async move { self.look_up(self.start_step(name, StepKind::Step)?).await })
    }

    fn address_of(&self, step: &StepGuard<'_>) -> Result<StepAddress> {
        self.checkpoint_address(step)
    }

    fn read_checkpoint<'s>(
        &'s self,
        step: StepGuard<'s>,
        result: Result<(), Failure>,
    ) -> StepFuture<'s, Vec<u8>> {
        Box::pin(self.finish_checkpoint(step, result))
    }

    fn check_control(&self) -> Result<()> {
        self.store()
            .engine()
            .has_run_control()
            .then_some(())
            .ok_or_else(lacks_run_control)
    }

    fn check_sagas(&self) -> Result<()> {
        let has_sagas = self.store().engine().has_sagas();
        has_sagas.then_some(()).ok_or_else(lacks_sagas)
    }

    fn store_id(&self) -> StoreId {
        self.store().id()
    }

    fn add_compensation<'s>(&'s self, step: StepGuard<'s>, value: &'s [u8]) -> StepFuture<'s, ()> {
        Box::pin(self.store_compensation(step, value))
    }

    fn begin_pivot<'s>(&'s self, step: &'s mut StepGuard<'_>) -> StepFuture<'s, ()> {
        Box::pin(self.store_pivot(step))
    }

    fn finish_pivot<'s>(&'s self, step: StepGuard<'s>, value: &'s [u8]) -> StepFuture<'s, ()> {
        Box::pin(self.complete_pivot(step, value))
    }

    fn fail_pivot(&self, step: StepGuard<'_>, failure: Failure) -> StepError {
        self.pivot_failed(step, failure)
    }

    fn payload_limit(&self) -> usize {
        self.store().payload_limit()
    }

    fn sleep_until<'s>(&'s self, mut step: StepGuard<'s>, second: i64) -> StepFuture<'s, ()> {
        Box::pin(async move {
            let read_clock = || async {
                self.store()
                    .engine_if_open()?
                    .read_clock(Scope::AutoCommit)
                    .await
            };
            let now = self.with_retries(read_clock).await?;
            let mut sleep = self.new_step(&mut step, None, None);
            sleep.timeout_s = Some(second.saturating_sub(now).max(0));
            let saved = self.save_without_tx(&sleep).await?;
            self.apply_or_cancel(step, None, saved).await.map(drop)
        })
    }

    fn fail_try<'s>(
        &'s self,
        step: StepGuard<'s>,
        retry: StepRetry,
        failure: Failure,
    ) -> StepFuture<'s, Failure> {
        Box::pin(self.store_failed_try(step, retry, failure))
    }

    fn continue_with(&self, payload: Vec<u8>) -> StepFuture<'_, ()> {
        Box::pin(async move {
            self.check_control()?;
            (self.decode)(&payload)?;
            let next = Continuation::new(&self.claimed.job, payload)?;
            self.load_steps().await?;
            self.replay.check_can_continue()?;
            if let Some(id) = self.live_fan_in().await? {
                return Err(
                    format!("fan-in {id} still has live children; cancel them first").into(),
                );
            }
            Err(self.replay.halt(Halt::Continue(Arc::new(next))))
        })
    }
}

impl<E: Engine> WorkflowRunner<E> {
    pub(super) fn new(
        tracker: &Arc<Tracker<E>>,
        claimed: &Arc<ClaimedJob>,
        decode: Decode,
    ) -> Self {
        Self {
            tracker: Arc::clone(tracker),
            claimed: Arc::clone(claimed),
            replay: ReplayState::new(claimed.job.phase()),
            decode,
        }
    }

    fn store(&self) -> &Store<E> {
        &self.tracker.shared.store
    }

    /// Runs a handler until it returns or a step halts it.
    pub(super) async fn run(&self, handler: impl Future<Output = AttemptResult>) -> AttemptResult {
        // The `Option` lets us choose the moment at which the pinned handler is dropped.
        let mut handler = pin!(OptionFuture::from(Some(handler)));
        let result = self.replay.run(handler.as_mut()).await;
        if matches!(result, Ok(Outcome::Snooze(_))) && self.replay.is_suspending() {
            for lock in locks_dropped_by(|| handler.set(None.into())) {
                self.report_released_lock(&lock);
            }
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

    fn report_released_lock(&self, lock: &str) {
        tracing::error!(
            lock,
            "a workflow released a lock by suspending; use a group to run workflows one at a time"
        );
        if let Some(injector) = self.store().fault_injector() {
            injector.report_mistake(format!(
                "a workflow released the lock {lock:?} by suspending inside `run_locked`; use a \
                 group to run workflows one at a time"
            ));
        }
    }

    fn start_step<'s>(&'s self, name: &'s str, kind: StepKind) -> Result<StepGuard<'s>, StepError> {
        let store = self.store();
        if !store.engine().has_runs() {
            return Err(failure(name, &lacks_runs()).into());
        }
        self.replay.start(
            name,
            kind,
            store.fault_injector().map(|injector| &**injector),
        )
    }

    async fn look_up<'s>(&'s self, running: StepGuard<'s>) -> Result<Lookup<'s>, StepError> {
        self.load_steps().await?;
        let step = match running.find()? {
            Lookup::Open(step) => step,
            stored => return Ok(stored),
        };
        // A step may complete in a single poll. Yield, so that concurrent steps overlap and
        // are rejected consistently on every engine.
        yield_once().await;
        if let Some(injector) = self.store().fault_injector()
            && matches!(
                step.kind,
                StepKind::Sleep | StepKind::Signal | StepKind::Join
            )
            && !step.is_stored()
        {
            Box::pin(injector.before_write(Write::Wait)).await;
        }
        self.check_not_cancelled(step.name)?;
        self.finish_backoff(step).await
    }

    async fn load_steps(&self) -> Result<(), StepError> {
        if !self.replay.is_loaded() {
            let (steps, is_snapshot) = match self.claimed.job.run_id {
                Some(_) => {
                    self.with_retries(|| self.store().read_steps(&self.claimed.job))
                        .await?
                }
                None => Default::default(),
            };
            self.claimed.is_workflow.store(true, Ordering::Relaxed);
            self.replay.load(steps, is_snapshot);
        }
        Ok(())
    }

    /// A successful write proves that the claim held when the write was sent.
    fn record_write(&self, sent_at: Instant) {
        let key = self.claimed.key();
        self.tracker.update(|state| state.step_saved(key, sent_at));
        self.replay.record_write(sent_at);
    }

    fn new_step<'s, 'g: 's>(
        &'s self,
        step: &mut StepGuard<'g>,
        value: Option<&'s [u8]>,
        timeout: Option<Duration>,
    ) -> NewStep<'s> {
        let is_fresh = self.claimed.job.attempts == 1 && self.claimed.job.last_error.is_none();
        // Saving a step marks the job as a workflow and resets its attempts. If neither is needed,
        // the engine can leave the job's row alone.
        let is_job_up_to_date =
            self.replay.has_progressed() || (self.replay.has_begun() && is_fresh);
        NewStep {
            claim: self.claimed.claim_id(),
            run_id: self.claimed.job.run_or_own_id(),
            number: step.number(),
            name: step.name,
            kind: step.kind,
            value,
            timeout_s: timeout.map(|time| self.store().seconds_for(time)),
            fan_in: step.fan_in,
            // The engines' fast paths only insert, so they can't overwrite a retry.
            changes_job: !is_job_up_to_date || step.next_try_at.is_some(),
            error: None,
            headers: None,
        }
    }

    async fn save_without_tx(&self, step: &NewStep<'_>) -> Result<SavedStep, StepError> {
        let requested = self.tracker.shared.now();
        let saved = self.with_retries(|| self.store().save_step(*step)).await?;
        Ok(self.record_save(step.kind, saved, requested))
    }

    /// Counts a saved step. A completed one also proves that the claim was valid when it was sent.
    fn record_save(&self, kind: StepKind, saved: SavedStep, requested: Instant) -> SavedStep {
        if matches!(saved, SavedStep::Ended(_)) {
            self.record_write(requested);
        }
        let outcome = match (&saved, kind) {
            (SavedStep::Waits(_), StepKind::Retry) => "retried",
            (SavedStep::Ended(_), StepKind::Failed) => "failed",
            (SavedStep::Ended(_), StepKind::Cancelled) => "cancelled",
            (SavedStep::Ended(_), _) => "done",
            _ => return saved,
        };
        telemetry::step_stored(&self.claimed.job.queue, outcome);
        saved
    }

    /// Acts on a save's result. Returns any signal payload if the step completed, or else halts.
    fn apply_saved(
        &self,
        step: StepGuard<'_>,
        given: Option<&[u8]>,
        saved: SavedStep,
    ) -> Result<Option<Vec<u8>>, StepError> {
        match saved {
            SavedStep::Ended(signal) => {
                let bytes = given.or(signal.as_deref()).map_or(0, <[u8]>::len);
                self.replay.record_completion(step.name, bytes);
                self.claimed.reset_attempts();
                match self.store().fault_injector() {
                    Some(injector) if injector.take_restart() => Err(self
                        .replay
                        .halt(Halt::End(Ok(Outcome::Snooze(Duration::ZERO))))),
                    _ => Ok(signal),
                }
            }
            SavedStep::Waits(deadline) => Err(self.suspend(step, deadline)),
            SavedStep::ClaimLost | SavedStep::Joined | SavedStep::CancelRequested => {
                Err(self.end_with(CLAIM_LOST.into()))
            }
        }
    }

    /// Like [`Self::apply_saved`], for a step that may be a wait and can therefore be cancelled.
    async fn apply_or_cancel(
        &self,
        step: StepGuard<'_>,
        given: Option<&[u8]>,
        saved: SavedStep,
    ) -> Result<Option<Vec<u8>>, StepError> {
        if saved == SavedStep::CancelRequested {
            return Err(Box::pin(self.cancel_wait(step)).await?.into());
        }
        self.apply_saved(step, given, saved)
    }

    fn suspend(&self, mut step: StepGuard<'_>, deadline: i64) -> StepError {
        let seconds = deadline.saturating_sub(self.claimed.job.claimed_at.unwrap_or(deadline));
        let halt = Halt::Suspend {
            step: step.number(),
            duration: Duration::from_secs(seconds.max(0).unsigned_abs()),
        };
        step.drop_keeping_fault_label();
        self.replay.halt(halt)
    }

    /// Retries an idempotent call while the lease lasts, and halts if it still fails.
    async fn with_retries<T, F>(&self, call: impl Fn() -> F) -> Result<T, StepError>
    where
        F: Future<Output = Result<T>>,
    {
        let result = self.tracker.retry_while_leased(&self.claimed, call).await;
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

/// Returns `Pending` once and wakes the task immediately.
async fn yield_once() {
    let mut has_waited = false;
    poll_fn(|context| {
        if std::mem::replace(&mut has_waited, true) {
            Poll::Ready(())
        } else {
            context.waker().wake_by_ref();
            Poll::Pending
        }
    })
    .await;
}
