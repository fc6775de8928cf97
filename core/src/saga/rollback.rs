//! Rolling a workflow back, in one transaction.
//!
//! The first compensation takes over the workflow's live children, and waits for them as the follow-up of
//! a fan-in. Each further one waits for its predecessor in the same way. So the workflow can end at
//! once, and whoever deletes it can roll it back without a worker.

use std::borrow::Cow;

use super::children::{DeadChildren, forward_request, unsettled_joins};
use super::compensation::Compensation;
use super::header;
use super::rules::{Deletion, OnDeletion, Phase};
use crate::engine::{
    ClaimId, EXPIRED, Engine, Job, JobError, JobState, Outcome, Rollback, RunAt, Settlement,
    StepKind, Topic, only,
};
use crate::error::{Result, storable};
use crate::payload;
use crate::store::Store;
use crate::tx::{HasConnection, Tx};

/// The start of a rolled-back workflow's last error, and so of its death notice's.
const ROLLED_BACK: &str = "the workflow was rolled back: ";

/// Why a worker rolls back the workflow that it has claimed.
#[derive(Debug, Clone)]
pub(crate) enum Cause {
    /// The job ends as cancelled.
    Cancelled,
    /// `add_compensation` saw the request, and stored nothing. Its encoded job runs too, because the
    /// effect may have come first, as a payment by signal does.
    CancelledWhileAdding { step: i64, compensation: Box<[u8]> },
    /// The job dies with this error.
    Failed(String),
}

impl Cause {
    pub(crate) fn failed(error: &str) -> Self {
        Self::Failed(storable(&[ROLLED_BACK, error].concat()))
    }
}

/// Returns when a dead job expired, if its handler may have been running at the time.
fn cut_off_at(dead: &Job) -> Option<i64> {
    let was_running = dead.worker_id.is_some() && dead.last_error.as_deref() == Some(EXPIRED);
    dead.died_at.filter(|_| was_running)
}

fn lease_end_after(job: &Job, last_heartbeat: i64) -> i64 {
    last_heartbeat.saturating_add(job.visibility_timeout_s)
}

/// Returns the error history for a dead job's replacement. It tells a later rollback about an attempt that
/// was cut off, and may still be running.
pub(crate) fn errors_after_requeue(dead: &Job) -> Cow<'_, [JobError]> {
    let Some(at) = cut_off_at(dead).filter(|_| dead.phase().owes()) else {
        return Cow::Borrowed(&dead.errors);
    };
    let mut errors = dead.errors.clone();
    let cut_off = JobError {
        attempt: dead.attempts,
        at,
        worker: dead.worker_id.clone(),
        message: EXPIRED.to_owned(),
    };
    cut_off.append_to(&mut errors);
    Cow::Owned(errors)
}

impl<E: Engine> Store<E> {
    /// Rolls back a claimed workflow and ends its job. Returns `false` if the claim was lost.
    pub(crate) async fn roll_back_claim(&self, claim: ClaimId<'_>, cause: &Cause) -> Result<bool> {
        let mut tx = self.begin_store_tx().await?;
        let job = tx.lock_job(claim.queue, claim.id).await?;
        let Some(mut job) = tx.if_claimed(job, claim).await? else {
            return tx.rollback().await.map(|()| false);
        };
        tx.roll_back(claim.queue, &job, None, Some(cause)).await?;
        if let Cause::Failed(error) = cause {
            // `find_job` doesn't say whether the queue has a policy. If we wrongly assume that it has,
            // the engine only does one needless lookup.
            job.has_policy = true;
            let death = Settlement::of(claim.queue, &job, Outcome::Dead { error });
            if !only(tx.settle(&[death]).await?)? {
                return tx.rollback().await.map(|()| false);
            }
        }
        tx.commit().await.map(|()| true)
    }

    /// Rolls back a dead workflow that is about to be purged. Returns whether it may be deleted.
    pub(crate) async fn release_dead(&self, queue: &str, id: i64) -> Result<bool> {
        let mut tx = self.begin_store_tx().await?;
        let may_delete = match tx.lock_job(queue, id).await? {
            Some(job) if job.state == JobState::Dead => {
                let lease_end = cut_off_at(&job).map(|at| lease_end_after(&job, at));
                tx.prepare_deletion(queue, &job, Deletion::Purge, lease_end)
                    .await?
            }
            _ => false,
        };
        tx.commit().await.map(|()| may_delete)
    }
}

impl<E: Engine, T: HasConnection<E::Conn>> Tx<E, T> {
    /// Deletes a live job that the engine has spared because it owes. Returns `false` if there is no
    /// such job, if it is in doubt, or if it has been claimed since it was `listed`.
    pub(crate) async fn cancel_saga(
        &mut self,
        queue: &str,
        id: i64,
        listed: Option<&Job>,
    ) -> Result<bool> {
        let is_target = |job: &Job| {
            let is_live = job.state != JobState::Dead && !job.state.is_kept();
            is_live && listed.is_none_or(|listed| listed.claims == job.claims)
        };
        let Some(job) = self.lock_job(queue, id).await?.filter(is_target) else {
            return Ok(false);
        };
        let now = self.run(async |engine, scope| engine.read_clock(scope).await);
        let now = now.await?;
        let lease_end = job.claim_expires_at.filter(|end| *end >= now);
        if !self
            .prepare_deletion(queue, &job, Deletion::Cancel, lease_end)
            .await?
        {
            return Ok(false);
        }
        self.wakes.add(Topic::queue(queue));
        self.run(async |engine, scope| engine.cancel_job_in(scope, queue, id).await)
            .await
    }

    /// Returns whether a locked job may be deleted, after rolling it back if necessary. Its handler may
    /// be running a step until `lease_end`, and no compensation must overtake that.
    async fn prepare_deletion(
        &mut self,
        queue: &str,
        job: &Job,
        deletion: Deletion,
        lease_end: Option<i64>,
    ) -> Result<bool> {
        match job.phase().on_deletion(deletion) {
            OnDeletion::Keep => Ok(false),
            OnDeletion::Delete => Ok(true),
            OnDeletion::RollBackFirst => self
                .roll_back(queue, job, lease_end, None)
                .await
                .map(|()| true),
        }
    }

    pub(crate) async fn lock_job(&mut self, queue: &str, id: i64) -> Result<Option<Job>> {
        self.run(async |engine, mut scope| {
            engine.lock_run(scope.reborrow(), queue, id).await?;
            engine.find_job(scope, queue, id).await
        })
        .await
    }

    /// Enqueues a locked job's compensations, the first of them to run after `lease_end`. A deletion
    /// has no `cause`.
    async fn roll_back(
        &mut self,
        queue: &str,
        job: &Job,
        lease_end: Option<i64>,
        cause: Option<&Cause>,
    ) -> Result<()> {
        let cut_off = job.errors.iter().rfind(|error| error.message == EXPIRED);
        let lease_end = lease_end.max(cut_off.map(|error| lease_end_after(job, error.at)));
        let start = lease_end.map_or(RunAt::Now, |end| RunAt::At(end.saturating_add(1)));
        let headers = header::for_phase(job, Phase::RolledBack)?;
        let woken = self.run(async |engine, mut scope| {
            let outline = engine
                .outline_run(scope.reborrow(), job.run_or_own_id())
                .await?;
            let owed = (outline.iter().rev())
                .filter(|step| step.kind == StepKind::Compensation && job.phase().owes())
                .map(|step| payload::decode(step.value.as_deref().unwrap_or_default()));
            let mut owed = owed.collect::<Result<Vec<Compensation>>>()?;
            // An earlier try at the save may have committed after all.
            if let Some(Cause::CancelledWhileAdding { step, compensation }) = cause
                && outline.iter().all(|stored| stored.number != *step)
            {
                owed.insert(0, payload::decode(compensation)?);
            }

            let joins = Vec::from_iter(unsettled_joins(&outline));
            let reached =
                forward_request(engine, scope.reborrow(), &joins, DeadChildren::Lock).await?;
            let mut jobs = Vec::from_iter(owed.iter().map(Compensation::to_enqueue));
            if let Some(first) = jobs.first_mut() {
                first.run_at = start;
            }
            let rollback = Rollback {
                queue,
                job: job.id,
                headers: headers.as_deref().unwrap_or_default(),
                compensations: &engine.enqueue_jobs(scope.reborrow(), &jobs).await?,
                joins: &joins,
                requeued_children: &reached.requeued,
                cancels: cause.is_some_and(|cause| !matches!(cause, Cause::Failed(_))),
            };
            engine.roll_back_run(scope, &rollback).await?;
            drop(jobs);
            let first_queue = owed.into_iter().next().map(|first| first.queue);
            Ok(Vec::from_iter(
                reached.queues.into_iter().chain(first_queue),
            ))
        });
        for queue in woken.await?.iter().map(String::as_str).chain([queue]) {
            self.wakes.add(Topic::queue(queue));
        }
        Ok(())
    }
}
