//! Queues: jobs and their claims.

mod claim;
mod handle;
mod insert;
mod sweep;
mod unique;

use std::time::Duration;

use alkstore::engine::{
    BoundedClaim, ClaimId, Enqueue, KeyedEnqueue, Outcome, Queues, Results, Scope, Settlement,
    SweepStep,
};
use alkstore::{Enqueued, Job, JobState, Result};

pub(super) use unique::TakenKey;

use super::database::Work;
use super::rules::Rules;
use super::{Fault, Reference, ReferenceConn};

impl Queues for Reference {
    async fn enqueue_jobs(
        &self,
        scope: Scope<'_, ReferenceConn>,
        jobs: &[Enqueue<'_>],
    ) -> Result<Results<i64>> {
        let ids = self.write_rows(scope, Fault::JobBatchCommitsInChunks, jobs, |work, jobs| {
            work.insert_jobs(jobs)
        });
        ids.await.map(Results::from)
    }

    async fn claim_bounded(&self, claims: &[BoundedClaim<'_>]) -> Result<Vec<Vec<Job>>> {
        self.write(Scope::AutoCommit, |work| {
            claims.iter().map(|claim| work.claim(claim)).collect()
        })
        .await
    }

    async fn settle_claims(
        &self,
        scope: Scope<'_, ReferenceConn>,
        ends: &[Settlement<'_>],
    ) -> Result<Results<bool>> {
        let in_tx = matches!(scope, Scope::InTx(_));
        if in_tx && self.database.fault == Some(Fault::AckTxLandsAtOnce) {
            let mut committed = self.database.committed();
            ends.iter()
                .for_each(|end| drop(committed.jobs.remove(&end.claim.id)));
        }
        let ended = self.write(scope, |work| {
            if in_tx && work.rules.breaks(Fault::AckTxIgnoresDeadline) {
                work.rules.fault = Some(Fault::LapsedHandleActs);
            }
            if in_tx
                && work.rules.breaks(Fault::AckTxLocksNothing)
                && ends.iter().all(|end| matches!(end.outcome, Outcome::Done))
            {
                self.database.writer.release();
            }
            work.settle_claims(ends)
        });
        ended.await.map(Results::from)
    }

    async fn enqueue_keyed(
        &self,
        scope: Scope<'_, ReferenceConn>,
        jobs: &[KeyedEnqueue<'_>],
    ) -> Result<Results<Enqueued>> {
        if self.database.fault == Some(Fault::UniqueBatchCommitsEachJob)
            && matches!(scope, Scope::AutoCommit)
        {
            let mut inserted = Results::new();
            for job in jobs {
                inserted.push(
                    self.write(Scope::AutoCommit, |work| work.enqueue_keyed(job))
                        .await?,
                );
            }
            return Ok(inserted);
        }
        let inserted = self.write(scope, |work| {
            jobs.iter().map(|job| work.enqueue_keyed(job)).collect()
        });
        inserted.await
    }

    async fn extend_claims(&self, claims: &[ClaimId<'_>], extend: i64) -> Result<Results<bool>> {
        self.write(Scope::AutoCommit, |work| {
            let limit = match work.rules.fault {
                Some(Fault::HeartbeatsStopEarly) => 1000,
                _ => usize::MAX,
            };
            let extended = claims
                .iter()
                .enumerate()
                .map(|(n, claim)| n < limit && work.extend_claim(claim, extend));
            extended.collect()
        })
        .await
    }

    async fn refund_attempt(&self, claim: &ClaimId<'_>) -> Result<bool> {
        self.write(Scope::AutoCommit, |work| work.refund_attempt(claim))
            .await
    }

    async fn next_ready(&self, queue: &str) -> Result<Option<Duration>> {
        self.read(Scope::AutoCommit, |work| work.next_ready(queue))
            .await
    }

    async fn empty_queues(&self, queues: &[&str]) -> Result<Vec<String>> {
        self.read(Scope::AutoCommit, |work| {
            let live = || {
                work.state
                    .jobs
                    .values()
                    .filter(|job| job.state != JobState::Dead)
            };
            let empty = queues
                .iter()
                .filter(|queue| live().all(|job| job.queue != **queue));
            empty.map(|queue| (*queue).to_owned()).collect()
        })
        .await
    }

    async fn cancel_job(&self, queue: &str, id: i64) -> Result<bool> {
        self.write(Scope::AutoCommit, |work| work.cancel_job(queue, id))
            .await
    }

    async fn cancel_job_in(
        &self,
        scope: Scope<'_, ReferenceConn>,
        queue: &str,
        id: i64,
    ) -> Result<bool> {
        self.write(scope, |work| {
            work.rules.breaks(Fault::CancelTxKeepsJob) || work.cancel_job(queue, id)
        })
        .await
    }

    async fn find_unique(
        &self,
        scope: Scope<'_, ReferenceConn>,
        queue: &str,
        key: &str,
    ) -> Result<Option<i64>> {
        self.read(scope, |work| work.find_unique(queue, key)).await
    }

    async fn find_job(
        &self,
        scope: Scope<'_, ReferenceConn>,
        queue: &str,
        id: i64,
    ) -> Result<Option<Job>> {
        self.read(scope, |work| work.find_job(queue, id)).await
    }

    async fn read_jobs(
        &self,
        scope: Scope<'_, ReferenceConn>,
        queue: &str,
        after: i64,
        limit: i64,
    ) -> Result<Vec<Job>> {
        self.read(scope, |work| {
            let live =
                work.state.jobs.values().filter(|job| {
                    job.queue == queue && job.id > after && job.state != JobState::Dead
                });
            live.take(to_usize(limit)).cloned().collect()
        })
        .await
    }

    async fn sweep_jobs(&self, queue: &str) -> Result<SweepStep> {
        self.write(Scope::AutoCommit, |work| work.sweep_jobs(queue))
            .await
    }

    async fn clear_expired(&self, queue: &str) -> Result<Option<Duration>> {
        let seconds_left = self.read(Scope::AutoCommit, |work| {
            let expiry = work.next_expiry(queue)?;
            let is_paused = work.state.paused.contains(queue);
            (!is_paused).then(|| expiry.saturating_sub(work.rules.now))
        });
        match seconds_left.await? {
            None => Ok(None),
            Some(seconds @ 1..) => Ok(Some(Duration::from_secs(seconds.unsigned_abs()))),
            Some(_) => {
                self.write(Scope::AutoCommit, |work| {
                    let now = work.rules.now;
                    let limit = to_usize(alkstore::engine::MAX_EXPIRED_PER_CLAIM);
                    work.move_expired_if(queue, limit, |job| job.claim_expires_at < Some(now));
                    work.settle_keys();
                    work.wake_after_end(queue);
                    Some(Duration::ZERO)
                })
                .await
            }
        }
    }

    fn apply_statement(&self) -> Option<String> {
        Some("APPLY ?".to_owned())
    }
}

impl Work<'_> {
    fn find_job(&self, queue: &str, id: i64) -> Option<Job> {
        let job = self.state.jobs.get(&id).or(self
            .state
            .done
            .get(&id)
            .filter(|job| self.is_kept(queue, job)))?;
        let found = match self.rules.fault {
            Some(Fault::FindCrossesQueues) => true,
            Some(Fault::DeadAreInvisible) => job.queue == queue && job.state != JobState::Dead,
            _ => job.queue == queue,
        };
        found.then(|| job.clone())
    }
}

impl Rules {
    /// Moves a live job to dead.
    fn move_to_dead(self, job: &mut Job, error: &str, died: &mut Vec<Job>) {
        job.state = JobState::Dead;
        job.joined_at = None;
        job.last_error = Some(error.into());
        if self.breaks(Fault::DeadForgetsWorker) {
            job.worker_id = None;
        }
        let now = self.narrowed(Fault::DiedAtNarrowed, self.now);
        job.died_at = (!self.breaks(Fault::DiedAtForgotten)).then_some(now);
        died.push(job.clone());
        (job.claim_expires_at, job.member_of) = (None, None);
    }
}

impl Work<'_> {
    /// Returns the time until a pending job is ready or a claim lapses.
    fn next_ready(&self, queue: &str) -> Option<Duration> {
        let rules = self.rules;
        if self.state.paused.contains(queue) && !rules.breaks(Fault::NextReadyIgnoresPause) {
            return None;
        }
        let of_queue = self.state.jobs.values().filter(|job| job.queue == queue);
        let next = of_queue.filter_map(|job| match (job.state, job.claim_expires_at) {
            (JobState::Pending, _) if rules.breaks(Fault::NextReadyForgetsDelayed) => None,
            (JobState::Pending, _) => Some(job.run_at),
            (JobState::Waiting, _) if !rules.is_ready(job) => Some(job.run_at),
            // The claim still holds in the second of its deadline.
            (JobState::Processing, Some(deadline)) => {
                let lapses = !rules.breaks(Fault::NextReadyForgetsLapses);
                lapses.then(|| deadline.saturating_add(1))
            }
            _ => None,
        });
        let to_open = [self.jobs_to_open(queue), self.due_follow_ups(queue)].concat();
        let to_open = to_open.first().map(|_| rules.now);
        let grouped = self.state.jobs.values().filter(|job| {
            (job.group.is_some() || job.state == JobState::Waiting)
                && job.queue == queue
                && job.state != JobState::Dead
        });
        let next = next
            .chain(to_open)
            .chain(grouped.filter_map(|job| job.expires_at));
        let until = |next: i64| {
            let seconds = u64::try_from(next.saturating_sub(rules.now)).unwrap_or(0);
            Duration::from_secs(seconds).saturating_sub(rules.subsec)
        };
        let ready = next.map(until).chain(self.next_rated(queue)).min();
        let claimable = ready.map(|ready| ready.max(self.closed_for(queue)));
        claimable
            .into_iter()
            .chain(self.next_expiry(queue).map(until))
            .min()
    }

    /// Returns when a worker should next clear expired jobs.
    fn next_expiry(&self, queue: &str) -> Option<i64> {
        let live = (self.state.jobs.values())
            .filter(|job| job.queue == queue && job.state != JobState::Dead);
        let clear_at = |job: &Job| {
            let lease_expiry = job
                .claim_expires_at
                .map_or(i64::MIN, |last| last.saturating_add(1));
            Some(job.expires_at?.max(lease_expiry))
        };
        live.filter_map(clear_at).min()
    }
}

pub(super) fn to_usize(limit: i64) -> usize {
    usize::try_from(limit).unwrap_or(usize::MAX)
}
