//! Storing compensations and the pivot. See [`crate::saga`].

use std::sync::atomic::Ordering;
use std::time::Duration;

use super::{Runner as _, WorkflowRunner};
use crate::engine::{Engine, SavedStep, StepKind};
use crate::operate::restart::{has_cut_off_child, has_live_child};
use crate::outlined::outlined;
use crate::saga::header;
use crate::saga::rollback::Cause;
use crate::saga::rules::{Ending, OnCompensation, OnEnding, Phase};
use crate::worker::jobs::claimed::{CLAIM_LOST, Verdict};
use crate::worker::workflow::replay::{Halt, StepError, StepGuard, failure, in_step};
use crate::worker::{Failure, Outcome};

const TOO_LATE: &str = "the point of no return has begun, so nothing would run this compensation; \
    add it earlier";
const LIVE_GRANDCHILDREN: &str = "this workflow is a saga's child and still has live children, which could take effect \
    after the parent's compensations; let them finish first, or fail permanently to roll back";
/// How often a pivot checks whether the lease of a deleted or expired grandchild has ended.
const LEASE_POLL_INTERVAL: Duration = Duration::from_secs(15);
const SECOND_PIVOT: &str = "the workflow already has a point of no return; use `step` after it, \
    and don't rename it while workflows are running";

impl<E: Engine> WorkflowRunner<E> {
    pub(super) async fn store_compensation(
        &self,
        mut step: StepGuard<'_>,
        value: &[u8],
    ) -> Result<(), StepError> {
        let pivot = self.replay.upcoming_pivot();
        let phase = match self.replay.phase().on_compensation(pivot) {
            OnCompensation::Store(phase) => phase,
            OnCompensation::Skip => {
                step.skip();
                return Ok(());
            }
            OnCompensation::Refuse => return Err(failure(step.name, &TOO_LATE).into()),
        };
        // If the handler drops this future, the step may still be stored. Assume that it was.
        self.replay.set_phase(phase);
        self.claimed.has_new_debt.store(true, Ordering::Relaxed);
        self.claimed.warn_if_lease_is_short(&self.tracker.shared);
        let saved = self.save_in_phase(&mut step, Some(value), phase).await?;
        self.apply_saved(step, Some(value), saved).map(drop)
    }

    /// Stores the pivot before its body runs, unless an earlier attempt did.
    pub(super) async fn store_pivot(&self, step: &mut StepGuard<'_>) -> Result<(), StepError> {
        if step.is_stored() {
            return self.begin(step.name).await;
        }
        let Some(phase) = self.replay.phase().begin_pivot() else {
            return Err(failure(step.name, &SECOND_PIVOT).into());
        };
        if self.is_sagas_child() {
            self.check_grandchildren(step.name).await?;
        }
        self.check_can_run(step.name)?;
        self.replay.set_phase(phase);
        let requested = self.tracker.shared.now();
        self.save_in_phase(step, None, phase).await?;
        self.record_write(requested);
        // The save may have been slow, in which case this verifies the claim again.
        self.begin(step.name).await
    }

    async fn check_grandchildren(&self, name: &str) -> Result<(), StepError> {
        let store = self.store();
        for id in self.replay.fan_ins() {
            if self.with_retries(|| has_live_child(store, id)).await? {
                return Err(failure(name, &LIVE_GRANDCHILDREN).into());
            }
            // That resolves itself when the lease ends, so it must not use up attempts.
            if self.with_retries(|| has_cut_off_child(store, id)).await? {
                let snooze = Outcome::Snooze(LEASE_POLL_INTERVAL);
                return Err(self.replay.halt(Halt::End(Ok(snooze))));
            }
        }
        Ok(())
    }

    pub(super) async fn complete_pivot(
        &self,
        mut step: StepGuard<'_>,
        value: &[u8],
    ) -> Result<(), StepError> {
        let saved = self
            .save_in_phase(&mut step, Some(value), Phase::Committed)
            .await?;
        self.replay.set_phase(Phase::Committed);
        self.apply_saved(step, Some(value), saved).map(drop)
    }

    pub(super) fn pivot_failed(&self, step: StepGuard<'_>, failure: Failure) -> StepError {
        let failure = in_step(step.name, failure);
        // The body may have given up only because we told it to stop.
        if self.claimed.token().is_cancelled() {
            return self.end_with(failure.message().into());
        }
        let on_refusal = self.replay.phase().on_ending(Ending::PivotRefused);
        if failure.is_permanent() && on_refusal == OnEnding::RollBack {
            return self
                .replay
                .halt(Halt::RollBack(Cause::failed(failure.message())));
        }
        step.allow_another_call();
        failure.into()
    }

    /// Replaces the last attempt's failure with a rollback if a request came during that attempt. A
    /// dead job has no next claim that would see the request.
    pub(super) async fn apply_late_request(&self, verdict: Verdict) -> Verdict {
        let has_request = || async {
            let run_id = self.claimed.job.run_or_own_id();
            let read = || self.store().has_pending_request(run_id);
            // If the read fails, the job dies, and the request takes effect after a requeue.
            matches!(
                self.tracker.retry_while_leased(&self.claimed, read).await,
                Ok(true)
            )
        };
        let has_failed = matches!(
            verdict,
            Verdict::Returned(Err(_) | Ok(Outcome::Retry { .. }))
        );
        let would_roll_back = has_failed
            // Such a handler may have shipped in a plain step.
            && !self.replay.has_reported_success()
            && self.claimed.is_last_attempt()
            && self.replay.phase().on_ending(Ending::Cancellation) == OnEnding::RollBack
            && !self.claimed.is_interrupted();
        if would_roll_back && outlined(has_request()).await {
            return Verdict::RolledBack(Cause::Cancelled);
        }
        verdict
    }

    /// Saves a step together with the header for `phase`. Halts if that fails or a request is pending.
    async fn save_in_phase(
        &self,
        step: &mut StepGuard<'_>,
        value: Option<&[u8]>,
        phase: Phase,
    ) -> Result<SavedStep, StepError> {
        let headers = header::for_phase(&self.claimed.job, phase);
        let headers = headers.map_err(|error| self.fail(step.name, &error))?;
        let mut new = self.new_step(step, value, None);
        new.headers = headers.as_deref();
        new.changes_job = true;
        match self.save_without_tx(&new).await? {
            SavedStep::CancelRequested => {
                let cause = match (new.kind, value) {
                    (StepKind::Compensation, Some(value)) => Cause::CancelledWhileAdding {
                        step: new.number,
                        compensation: value.into(),
                    },
                    _ => Cause::Cancelled,
                };
                Err(self.replay.halt(Halt::RollBack(cause)))
            }
            // After a server change, the claim may still hold. A replay checks the children again,
            // and costs no attempt.
            SavedStep::ClaimLost if value.is_none() && new.claim.is_stamped() => Err(self
                .replay
                .halt(Halt::End(Ok(Outcome::Snooze(Duration::ZERO))))),
            SavedStep::ClaimLost => Err(self.end_with(CLAIM_LOST.into())),
            saved => Ok(saved),
        }
    }
}
