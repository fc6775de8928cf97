//! Queues: jobs and their claims.

mod claim;
mod handle;
mod insert;
mod sweep;
mod unique;

use std::time::Duration;

use alkstore::engine::{
    BoundedClaim, CancelOutcome, CancelTarget, ClaimId, Enqueue, KeyedEnqueue, NewFanIn, NewSignal,
    NewStep, Outcome, Progress, Queues, RequeuedJob, Results, Rollback, RunAddress, RunEnd,
    RunFilter, RunIds, RunPage, SavedStep, Scope, Settlement, SweepStep,
};
use alkstore::{
    EndedMember, Enqueued, FanIn, Job, JobState, Policy, Result, Signal, Step, StepKind,
};

pub(super) use unique::TakenKey;

use super::database::Work;
use super::rules::Rules;
use super::{Fault, Reference, ReferenceConn, workflow};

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

    async fn expire_job(&self, queue: &str, id: i64) -> Result<()> {
        self.write(Scope::AutoCommit, |work| work.expire_job(queue, id))
            .await
    }

    fn has_policies(&self) -> bool {
        true
    }

    fn has_group_rates(&self) -> bool {
        true
    }

    async fn set_policy(&self, queue: &str, policy: Policy) -> Result<()> {
        self.write(Scope::AutoCommit, |work| work.set_policy(queue, policy))
            .await
    }

    async fn read_policy(&self, queue: &str) -> Result<Policy> {
        self.read(Scope::AutoCommit, |work| work.policy(queue))
            .await
    }

    async fn shift_rate(&self, queue: &str, by_us: i64) -> Result<()> {
        self.write(Scope::AutoCommit, |work| {
            if let Some((_, next)) = work.state.policies.get_mut(queue) {
                *next -= by_us;
            }
            let groups = work
                .state
                .rated
                .iter_mut()
                .filter(|((name, _), _)| name == queue);
            groups.for_each(|(_, next)| *next -= by_us);
        })
        .await
    }

    async fn save_progress(&self, reports: &[Progress<'_>]) -> Result<Results<bool>> {
        self.write(Scope::AutoCommit, |work| {
            for report in reports {
                if let Some(job) = work.state.jobs.get_mut(&report.claim.id)
                    && work.rules.holds(job, &report.claim)
                    && !work.rules.breaks(Fault::ProgressLost)
                {
                    job.progress = Some(report.value.to_vec());
                }
            }
            Results::from_elem(false, reports.len())
        })
        .await
    }

    async fn ended_jobs(&self, queue: &str, ids: &[i64]) -> Result<Vec<i64>> {
        self.read(Scope::AutoCommit, |work| {
            let has_ended = |id: &i64| {
                work.state.jobs.get(id).is_none_or(|job| {
                    job.queue != queue || job.state == JobState::Dead || work.rules.has_expired(job)
                })
            };
            ids.iter().copied().filter(has_ended).collect()
        })
        .await
    }

    fn has_fan_ins(&self) -> bool {
        true
    }

    async fn enqueue_fan_in(
        &self,
        scope: Scope<'_, ReferenceConn>,
        fan_in: &NewFanIn<'_>,
    ) -> Result<Vec<i64>> {
        self.write(scope, |work| work.enqueue_fan_in(fan_in)).await
    }

    async fn find_fan_in(&self, scope: Scope<'_, ReferenceConn>, id: i64) -> Result<Option<FanIn>> {
        self.read(scope, |work| work.find_fan_in(id)).await
    }

    async fn list_fan_ins(&self, after: i64, limit: i64) -> Result<Vec<FanIn>> {
        self.read(Scope::AutoCommit, |work| {
            work.fan_ins()
                .filter(|fan_in| fan_in.id > after)
                .take(to_usize(limit))
                .collect()
        })
        .await
    }

    async fn list_ended_members(
        &self,
        scope: Scope<'_, ReferenceConn>,
        id: i64,
        after: i64,
        limit: i64,
    ) -> Result<Vec<EndedMember>> {
        self.read(scope, |work| work.ended_members(id, after, to_usize(limit)))
            .await
    }

    async fn cancel_members(
        &self,
        scope: Scope<'_, ReferenceConn>,
        fan_in: &FanIn,
    ) -> Result<Vec<i64>> {
        self.write(scope, |work| {
            let mut members = work.live_members(fan_in.id);
            if !work.rules.breaks(Fault::CancelLeavesMembers) {
                members.retain(|id| work.cancel_job(&fan_in.member_queue, *id));
            }
            members
        })
        .await
    }

    fn has_runs(&self) -> bool {
        true
    }

    fn apply_statement(&self) -> Option<String> {
        Some("APPLY ?".to_owned())
    }

    async fn begin_run(&self, claim: &ClaimId<'_>) -> Result<bool> {
        self.write(Scope::AutoCommit, |work| work.hold_run(claim).is_some())
            .await
    }

    async fn save_step(
        &self,
        scope: Scope<'_, ReferenceConn>,
        step: &NewStep<'_>,
    ) -> Result<SavedStep> {
        self.write(scope, |work| work.save_step(step)).await
    }

    async fn suspend_run(&self, claim: &ClaimId<'_>, number: i64) -> Result<bool> {
        self.write(Scope::AutoCommit, |work| work.suspend_run(claim, number))
            .await
    }

    async fn send_signal(
        &self,
        scope: Scope<'_, ReferenceConn>,
        signal: &NewSignal<'_>,
    ) -> Result<bool> {
        self.write(scope, |work| work.send_signal(signal)).await
    }

    async fn requeue_run(
        &self,
        scope: Scope<'_, ReferenceConn>,
        run_id: i64,
        job: i64,
    ) -> Result<()> {
        self.write(scope, |work| work.requeue_run(run_id, job))
            .await
    }

    async fn list_steps(&self, page: RunPage) -> Result<Vec<Step>> {
        self.read(Scope::AutoCommit, |work| {
            workflow::page(&work.state.steps, page, Step::page_bytes)
        })
        .await
    }

    async fn list_signals(&self, page: RunPage) -> Result<Vec<Signal>> {
        let size = |signal: &Signal| signal.value.len();
        self.read(Scope::AutoCommit, |work| {
            workflow::page(&work.state.signals, page, size)
        })
        .await
    }

    fn has_run_control(&self) -> bool {
        true
    }

    async fn locate_run(
        &self,
        scope: Scope<'_, ReferenceConn>,
        queue: &str,
        address: RunAddress<'_>,
    ) -> Result<Option<RunIds>> {
        self.read(scope, |work| work.locate_run(queue, address))
            .await
    }

    async fn record_requeues(
        &self,
        scope: Scope<'_, ReferenceConn>,
        jobs: &[RequeuedJob<'_>],
    ) -> Result<()> {
        self.write(scope, |work| {
            jobs.iter().for_each(|job| work.record_requeue(job))
        })
        .await
    }

    async fn request_cancel(
        &self,
        scope: Scope<'_, ReferenceConn>,
        target: CancelTarget<'_>,
    ) -> Result<CancelOutcome> {
        self.write(scope, |work| work.request_cancel(target)).await
    }

    async fn end_run(&self, claim: &ClaimId<'_>, end: RunEnd<'_>) -> Result<bool> {
        self.write(Scope::AutoCommit, |work| work.end_run(claim, end))
            .await
    }

    async fn count_signals(&self, run_ids: &[i64]) -> Result<Vec<u64>> {
        self.read(Scope::AutoCommit, |work| {
            let count =
                |&id: &i64| work.state.signals.range((id, 0)..=(id, i64::MAX)).count() as u64;
            run_ids.iter().map(count).collect()
        })
        .await
    }

    fn has_sagas(&self) -> bool {
        true
    }

    fn has_long_retries(&self) -> bool {
        true
    }

    async fn outline_run(&self, scope: Scope<'_, ReferenceConn>, run_id: i64) -> Result<Vec<Step>> {
        use StepKind::{Cancelled, Compensation, Join, Pivot};
        self.read(scope, |work| {
            work.steps_of(run_id)
                .filter(|step| matches!(step.kind, Join | Compensation | Pivot | Cancelled))
                .cloned()
                .collect()
        })
        .await
    }

    async fn find_runs(
        &self,
        scope: Scope<'_, ReferenceConn>,
        filter: RunFilter<'_>,
    ) -> Result<Vec<i64>> {
        self.read(scope, |work| work.find_runs(filter)).await
    }

    async fn roll_back_run(
        &self,
        scope: Scope<'_, ReferenceConn>,
        rollback: &Rollback<'_>,
    ) -> Result<()> {
        self.write(scope, |work| work.roll_back_run(rollback)).await
    }

    async fn drop_rerun(
        &self,
        scope: Scope<'_, ReferenceConn>,
        queue: &str,
        key: &str,
    ) -> Result<()> {
        self.write(scope, |work| work.drop_rerun(queue, key)).await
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

fn to_usize(limit: i64) -> usize {
    usize::try_from(limit).unwrap_or(usize::MAX)
}
