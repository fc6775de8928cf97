//! The jobs that no bulk operation may change, because an operator has to decide about each.
//!
//! A filter such as "all dead jobs" doesn't express a wish to refund an order that may have shipped, or to charge
//! for one that was refunded. So the library, the CLI and the dashboard only change such a job by its id.
//! Where a whole outage's jobs can have the same [risk](SkipReason::is_risk), the operator can accept it for all of them.

use serde::Serialize;

use super::{Action, Bulk, SkipReason};
use crate::engine::{Engine, Job, JobState, RunFilter, Scope};
use crate::error::Result;
use crate::name::RESERVED_PREFIX;
use crate::operate::dead_saga::DeadSaga;
use crate::operate::requeue::{key_holder, needed_key};
use crate::saga::rules::{Deletion, OnDeletion};

/// A job that matched a bulk call's filter, but was left alone.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Spared {
    /// The job's id.
    pub id: i64,
    /// Why it was left alone.
    pub reason: SpareReason,
}

/// Why a bulk call has [spared](Spared) a job.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum SpareReason {
    /// The saga is [in doubt](crate::SagaState::InDoubt), so its compensations could undo an order that has
    /// shipped. Purges and cancels spare it.
    InDoubt,
    /// The saga's handler has returned `Ok` without a point of no return, so it may have done its work. Purges and
    /// requeues spare it.
    RefusedSuccess,
    /// The saga was [rolled back](crate::SagaState::RolledBack), and can't run again. Requeues spare it.
    RolledBack,
    /// The job's parent is a saga that was rolled back or is being cancelled, so the job could take effect after the
    /// compensations. Requeues spare it.
    CancelledChild,
    /// The job is a [compensation](Job::compensates), whose effect is still owed. Purges and cancels spare it.
    Compensation,
    /// A live job has the same unique key, or an earlier dead one has to run first. Requeue it once that job has
    /// finished.
    KeyIsTaken,
    /// A newer job with the same unique key has succeeded, so this one could repeat its work. Requeues spare it.
    /// That is only known while the queue [keeps](crate::Policy::keep_done) the newer job.
    Superseded,
    /// A workflow has [called](crate::worker::Attempt::call) or [joined](crate::worker::Attempt::join) the job and
    /// gets its failure, so it may have done the work in another way. Requeues spare it, unless they
    /// [accept the risk](crate::Queue::requeue_accepting_risks).
    CalledChild,
    /// Another job has had the same unique key since, and may have done the work. This also applies if the database
    /// has no record of that, as for a job that died before version 0.2. Requeues spare it, unless they accept the risk.
    KeyWasReused,
    /// The queue has a [death handler](crate::worker::Deaths), which may have acted on the job's death, for example
    /// with a refund. Requeues and restarts spare it, unless they accept the risk.
    DeathHandler,
}

impl SpareReason {
    /// Returns `None` for lost races, and for the reasons that only restarts have.
    pub(super) fn of(reason: SkipReason) -> Option<Self> {
        Some(match reason {
            SkipReason::InDoubt => Self::InDoubt,
            SkipReason::RefusedSuccess => Self::RefusedSuccess,
            SkipReason::RolledBack => Self::RolledBack,
            SkipReason::CancelledChild => Self::CancelledChild,
            SkipReason::Compensation | SkipReason::DeadCompensation => Self::Compensation,
            SkipReason::KeyIsTaken => Self::KeyIsTaken,
            SkipReason::Superseded => Self::Superseded,
            SkipReason::CalledChild => Self::CalledChild,
            SkipReason::KeyWasReused => Self::KeyWasReused,
            SkipReason::DeathHandler => Self::DeathHandler,
            SkipReason::Busy
            | SkipReason::NotDelayed
            | SkipReason::NotDead
            | SkipReason::NoFailedStep
            | SkipReason::NeedsReview
            | SkipReason::Refused => return None,
        })
    }
}

impl<E: Engine> Bulk<'_, E> {
    pub(super) async fn reason_to_spare(&self, job: &Job) -> Result<Option<SkipReason>> {
        let is_compensation = job.compensates().is_some();
        Ok(match self.opts.action {
            Action::RunNow => None,
            Action::Cancel if is_compensation => Some(SkipReason::Compensation),
            Action::Cancel => (job.phase().on_deletion(Deletion::Cancel) == OnDeletion::Keep)
                .then_some(SkipReason::InDoubt),
            Action::Purge if self.opts.is_history => None,
            Action::Purge => match DeadSaga::of(job) {
                Some(DeadSaga::InDoubt) => Some(SkipReason::InDoubt),
                Some(DeadSaga::RefusedSuccess { .. }) => Some(SkipReason::RefusedSuccess),
                _ => is_compensation.then_some(SkipReason::DeadCompensation),
            },
            Action::Requeue | Action::Restart => match DeadSaga::read(self.queue, job).await? {
                Some(DeadSaga::CancelledChild) => Some(SkipReason::CancelledChild),
                Some(DeadSaga::RefusedSuccess { .. }) => Some(SkipReason::RefusedSuccess),
                Some(DeadSaga::RolledBack) => Some(SkipReason::RolledBack),
                // A restart has a stricter rule for children and keys, `Restart::only_retries`.
                _ if self.opts.action == Action::Restart => self.risk_of_death(job),
                _ if self.is_superseded(job).await? => Some(SkipReason::Superseded),
                _ if self.opts.accepts_risks => None,
                // The requeue only rolls it back.
                Some(DeadSaga::Requested) => None,
                Some(DeadSaga::CalledChild { .. }) => Some(SkipReason::CalledChild),
                _ if self.has_reused_key(job).await? => Some(SkipReason::KeyWasReused),
                _ => self.risk_of_death(job),
            },
        })
    }

    fn risk_of_death(&self, job: &Job) -> Option<SkipReason> {
        // A compensation's effect is owed, whatever the handler has done.
        let is_handled = job.state == JobState::Dead && job.compensates().is_none();
        (self.has_death_handler && is_handled && !self.opts.accepts_risks)
            .then_some(SkipReason::DeathHandler)
    }

    /// Returns whether the job may only be requeued if it was the last one with its key.
    pub(super) async fn needs_unused_key(&self, dead: &Job) -> Result<bool> {
        let key = needed_key(self.queue, dead).await?;
        Ok(!self.opts.accepts_risks
            && key.is_some_and(names_one_piece_of_work)
            && DeadSaga::read(self.queue, dead).await? != Some(DeadSaga::Requested))
    }

    /// Returns `false` while a live job has the key, because that is reported as [`SkipReason::KeyIsTaken`].
    async fn has_reused_key(&self, dead: &Job) -> Result<bool> {
        if !self.needs_unused_key(dead).await? {
            return Ok(false);
        }
        let (queue, ids) = (self.queue.shared_name(), &[dead.id]);
        let engine = self.queue.engine_if_open()?;
        let last = engine.find_runs(Scope::AutoCommit, RunFilter::LastWithKey { queue, ids });
        Ok(last.await?.is_empty() && key_holder(self.queue, dead).await?.is_none())
    }

    /// A dead job frees its key, so the application may have sent the same work again.
    async fn is_superseded(&self, dead: &Job) -> Result<bool> {
        let engine = self.queue.engine_if_open()?;
        let key = (dead.unique_key.as_deref()).filter(|key| names_one_piece_of_work(key));
        let Some(key) = key.filter(|_| engine.has_runs()) else {
            return Ok(false);
        };
        let queue = self.queue.shared_name();
        let latest = engine.find_runs(Scope::AutoCommit, RunFilter::LatestKept { queue, key });
        let Some(id) = latest.await?.pop() else {
            return Ok(false);
        };
        // Compare the original ids, because requeueing an older job gives it a higher one.
        let is_newer = |job: &Job| job.run_or_own_id() > dead.run_or_own_id();
        let latest = self.queue.get_exact_job(id).await?;
        Ok(latest.is_some_and(|job| job.state == JobState::Done && is_newer(&job)))
    }
}

/// A schedule's ticks share a reserved key, but each is different work.
fn names_one_piece_of_work(key: &str) -> bool {
    !key.starts_with(RESERVED_PREFIX)
}
