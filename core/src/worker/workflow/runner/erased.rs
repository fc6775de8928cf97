//! The operations that an `Attempt` can call without knowing the engine's type.

use std::any::Any;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;

use super::WorkflowRunner;
use super::all::Branch;
use crate::command::StepAddress;
use crate::engine::workflow::lacks_runs;
use crate::engine::{Engine, Scope, locked};
use crate::error::Result;
use crate::faults::Write;
use crate::outlined::outlined;
use crate::saga::compensation::Compensation;
use crate::store::StoreId;
use crate::worker::Failure;
use crate::worker::jobs::claimed::CLAIM_LOST;
use crate::worker::workflow::continuation;
use crate::worker::workflow::replay::{Halt, Lookup, ReplayState, StepError, StepGuard};
use crate::worker::workflow::retry::StepRetry;
use crate::worker::workflow::rules::Call;

/// How long after a successful write a step may start without rechecking the claim. We can't rely
/// on heartbeats, which may take much longer to notice a cancel or an expired lease.
const CONFIRMED_FOR: Duration = Duration::from_secs(1);

type StepFuture<'s, T> = BoxFuture<'s, Result<T, StepError>>;

/// A type-erased [`WorkflowRunner`], so that `Attempt` needn't be generic over the engine.
pub(crate) trait Runner: Any + Send + Sync {
    /// Returns a completed step's stored value, or a guard for running the step.
    fn find<'s>(&'s self, name: &'s str, call: Call) -> StepFuture<'s, Lookup<'s>>;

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

    fn will_replay<'s>(&'s self, name: &'s str) -> StepFuture<'s, bool>;

    fn is_new<'s>(&'s self, name: &'s str) -> StepFuture<'s, bool>;

    /// Runs up to `limit` branches at a time.
    fn all<'s>(&'s self, limit: usize, branches: Vec<Branch<'s>>) -> StepFuture<'s, ()>;

    /// Returns what a checkpoint needs to store this step. Fails if the engine lacks commands.
    fn address_of(&self, step: &StepGuard<'_>) -> Result<StepAddress>;

    /// Returns the value that a checkpoint has stored, given the result of the step's body.
    fn read_checkpoint<'s>(
        &'s self,
        step: StepGuard<'s>,
        result: Result<(), Failure>,
    ) -> StepFuture<'s, Vec<u8>>;

    fn store_id(&self) -> StoreId;

    fn add_compensation<'s>(&'s self, step: StepGuard<'s>, value: &'s [u8]) -> StepFuture<'s, ()>;

    /// Halts if the handler's compensation differs from the stored one.
    fn replay_compensation(
        &self,
        name: &str,
        stored: &[u8],
        given: &Compensation,
    ) -> Result<(), StepError>;

    /// Like [`Runner::begin`], but also stores the pivot as unfinished.
    fn begin_pivot<'s>(&'s self, step: &'s mut StepGuard<'_>) -> StepFuture<'s, ()>;

    fn finish_pivot<'s>(&'s self, step: StepGuard<'s>, value: &'s [u8]) -> StepFuture<'s, ()>;

    /// Halts if this failure of the pivot's body rolls the workflow back.
    fn fail_pivot(&self, step: StepGuard<'_>, failure: Failure) -> StepError;

    fn payload_limit(&self) -> usize;

    /// Like [`Runner::save`], for a wait that lasts until this unix second.
    fn wait_until<'s>(
        &'s self,
        step: StepGuard<'s>,
        second: i64,
    ) -> StepFuture<'s, Option<Vec<u8>>>;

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

impl<E: Engine> WorkflowRunner<E> {
    async fn confirm_claim(&self, name: &str) -> Result<(), StepError> {
        self.check_can_run(name)?;
        if self.is_recently_confirmed() {
            return Ok(());
        }
        let _writing = self.lock_writes().await;
        let store = self.store();
        let claim = self.claimed.claim_id();
        let confirm = || async { store.engine_if_open()?.begin_run(&claim).await };
        let requested = self.tracker.shared.now();
        let is_claim_valid = if !self.replay.has_begun() {
            self.with_retries(|| async {
                store
                    .with_fault_point(Write::StartWorkflow, pin!(confirm()))
                    .await
            })
            .await?
        } else if self.is_recently_confirmed() {
            // A sibling has written while we waited for the lock.
            return self.check_can_run(name);
        } else {
            // Not a fault injection point: this call depends on real time, so the crash
            // explorer couldn't reproduce it.
            self.with_retries(confirm).await?
        };
        if !is_claim_valid {
            return Err(self.end_with(CLAIM_LOST.into()));
        }
        self.record_write(requested);
        self.check_can_run(name)
    }

    fn is_recently_confirmed(&self) -> bool {
        let confirmed_at = (self.replay.confirmed_at()).unwrap_or(self.claimed.claimed_at);
        self.replay.has_begun() && self.tracker.shared.now() - confirmed_at <= CONFIRMED_FOR
    }
}

impl<E: Engine> Runner for WorkflowRunner<E> {
    fn find<'s>(&'s self, name: &'s str, call: Call) -> StepFuture<'s, Lookup<'s>> {
        Box::pin(async move {
            let running = self.start_step(name, call)?;
            if call != Call::SqlStep {
                running.check_no_open_checkpoint()?;
            }
            self.look_up(running).await
        })
    }

    fn begin<'s>(&'s self, name: &'s str) -> StepFuture<'s, ()> {
        Box::pin(async move {
            self.confirm_claim(name).await?;
            self.replay.note_body(name);
            *locked(&self.claimed.replay) = Some(Arc::<ReplayState>::clone(&self.replay));
            if self.claimed.job.expires_at.is_some() {
                outlined(self.update_list()).await?;
                self.confirm_claim(name).await?;
            }
            Ok(())
        })
    }

    fn will_replay<'s>(&'s self, name: &'s str) -> StepFuture<'s, bool> {
        Box::pin(async move {
            self.load_steps().await?;
            Ok(self.replay.will_replay(name))
        })
    }

    fn is_new<'s>(&'s self, name: &'s str) -> StepFuture<'s, bool> {
        Box::pin(async move {
            self.load_steps().await?;
            Ok(self.replay.is_new(name)?)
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
            let _writing = self.lock_writes().await;
            let saved = self
                .save_without_tx(&self.new_step(&mut step, value, timeout))
                .await?;
            self.apply_or_cancel(step, value, saved).await
        })
    }

    fn all<'s>(&'s self, limit: usize, branches: Vec<Branch<'s>>) -> StepFuture<'s, ()> {
        Box::pin(self.run_all(limit, branches))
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

    fn store_id(&self) -> StoreId {
        self.store().id()
    }

    fn add_compensation<'s>(&'s self, step: StepGuard<'s>, value: &'s [u8]) -> StepFuture<'s, ()> {
        Box::pin(self.store_compensation(step, value))
    }

    fn replay_compensation(
        &self,
        name: &str,
        stored: &[u8],
        given: &Compensation,
    ) -> Result<(), StepError> {
        self.check_compensation(name, stored, given)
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

    fn wait_until<'s>(
        &'s self,
        mut step: StepGuard<'s>,
        second: i64,
    ) -> StepFuture<'s, Option<Vec<u8>>> {
        Box::pin(async move {
            let read_clock = || async {
                self.store()
                    .engine_if_open()?
                    .read_clock(Scope::AutoCommit)
                    .await
            };
            let now = self.with_retries(read_clock).await?;
            let mut wait = self.new_step(&mut step, None, None);
            wait.timeout_s = Some(second.saturating_sub(now).max(0));
            let saved = self.save_without_tx(&wait).await?;
            self.apply_or_cancel(step, None, saved).await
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
            if !self.store().engine().has_runs() {
                return Err(lacks_runs().into());
            }
            (self.decode)(&payload)?;
            let next = continuation::next(&self.claimed.job, payload)?;
            self.load_steps().await?;
            self.replay.check_can_continue()?;
            self.check_ending()?;
            if let Some(id) = self.live_fan_in().await? {
                return Err(
                    format!("fan-in {id} still has live children; cancel them first").into(),
                );
            }
            Err(self.replay.halt(Halt::Continue(Arc::new(next))))
        })
    }
}
