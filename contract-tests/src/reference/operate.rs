//! Lists, dead jobs and paused queues.

use std::collections::{BTreeMap, BTreeSet};

use alkstore::engine::{
    ActivityRow, AttemptCounts, ConsumerInfo, DeathNotices, JobCounts, JobList, JobPosition,
    LockInfo, Operate, ScheduleInfo, Scope, StreamInfo, Topic,
};
use alkstore::{Job, JobState, Result};

use super::database::Work;
use super::{Fault, Reference, ReferenceConn};

impl Operate for Reference {
    async fn ping(&self) -> Result<()> {
        self.read(Scope::AutoCommit, |_| ()).await
    }

    async fn facts(&self) -> Result<BTreeMap<&'static str, i64>> {
        let jobs = self.read(Scope::AutoCommit, |work| work.state.jobs.len());
        Ok([("jobs", i64::try_from(jobs.await?).unwrap_or(i64::MAX))].into())
    }

    async fn list_queues(&self, limit: i64) -> Result<Vec<String>> {
        self.read(Scope::AutoCommit, |work| {
            let state = &work.state;
            let queues = state
                .jobs
                .values()
                .chain(state.done.values())
                .map(|job| &job.queue)
                .chain(state.policies.keys());
            let queues: BTreeSet<_> = queues.chain(&state.paused).collect();
            first(limit, queues.into_iter().cloned())
        })
        .await
    }

    async fn count_jobs(&self, queues: &[&str], limit: i64) -> Result<Vec<JobCounts>> {
        self.read(Scope::AutoCommit, |work| {
            queues
                .iter()
                .map(|queue| work.count_jobs(queue, limit))
                .collect()
        })
        .await
    }

    async fn list_jobs(
        &self,
        queue: &str,
        list: JobList,
        after: JobPosition,
        limit: i64,
    ) -> Result<Vec<Job>> {
        self.read(Scope::AutoCommit, |work| {
            let is_listed = |job: &&Job| {
                job.queue == queue
                    && is_in(list, job)
                    && !(job.state == JobState::Pending && work.state.opened.contains_key(&job.id))
                    && list.position(job) > after
            };
            let mut jobs: Vec<_> = work.state.jobs.values().filter(is_listed).collect();
            jobs.sort_by_key(|job| list.position(job));
            first(limit, jobs.into_iter().cloned())
        })
        .await
    }

    async fn take_dead(
        &self,
        scope: Scope<'_, ReferenceConn>,
        queue: &str,
        ids: &[i64],
    ) -> Result<Vec<Job>> {
        let is_requeue = matches!(scope, Scope::InTx(_));
        self.write(scope, |work| {
            let jobs = Vec::from_iter(ids.iter().filter_map(|id| work.take_dead(queue, *id)));
            if is_requeue && !work.rules.breaks(Fault::RequeueLosesSteps) {
                (work.state.requeued).extend(jobs.iter().filter_map(|job| job.run_id));
            }
            jobs
        })
        .await
    }

    async fn pause_queue(&self, queue: &str, paused: bool) -> Result<bool> {
        self.write(Scope::AutoCommit, |work| {
            if paused {
                return work.state.paused.insert(match work.rules.fault {
                    Some(Fault::PausesFoldCase) => queue.to_lowercase(),
                    _ => queue.into(),
                });
            }
            let was_paused = work.state.paused.remove(queue);
            if was_paused && !work.rules.breaks(Fault::ResumeWakesNobody) {
                work.wakes.add(Topic::queue(queue));
            }
            was_paused
        })
        .await
    }

    fn has_death_notices(&self) -> bool {
        true
    }

    async fn put_death_notices(&self, notices: &DeathNotices) -> Result<()> {
        self.write(Scope::AutoCommit, |work| {
            (work.state.death_notices).insert(notices.queue.clone(), notices.settings);
        })
        .await
    }

    async fn delete_death_notices(&self, queue: &str) -> Result<bool> {
        self.write(Scope::AutoCommit, |work| {
            work.rules.breaks(Fault::NoticesNeverEnd)
                || work.state.death_notices.remove(queue).is_some()
        })
        .await
    }

    async fn list_death_notices(&self) -> Result<Vec<DeathNotices>> {
        self.read(Scope::AutoCommit, |work| {
            let all = work.state.death_notices.iter();
            all.map(|(queue, settings)| DeathNotices::new(queue, *settings))
                .collect()
        })
        .await
    }

    async fn shorten_claims(&self, queue: &str) -> Result<()> {
        self.write(Scope::AutoCommit, |work| {
            for job in work
                .state
                .jobs
                .values_mut()
                .filter(|job| job.queue == queue)
            {
                let lease_s = job.visibility_timeout_s;
                let ahead = job.claimed_at.filter(|at| *at > work.rules.now);
                let deadline = ahead.and_then(|at| at.checked_add(lease_s));
                if deadline.is_some() && deadline == job.claim_expires_at {
                    job.claim_expires_at = Some(work.rules.after(lease_s));
                    work.wakes.add(Topic::queue(queue));
                }
            }
        })
        .await
    }

    async fn list_streams(&self, after: &str, limit: i64) -> Result<Vec<StreamInfo>> {
        self.read(Scope::AutoCommit, |work| {
            let streams = work.state.streams.iter().map(|(name, stream)| {
                let mut info = StreamInfo::default();
                info.name.clone_from(name);
                info.head = stream.head;
                info.first = stream.events.keys().next().copied();
                info
            });
            first(limit, streams.filter(|stream| *stream.name > *after))
        })
        .await
    }

    async fn list_consumers(
        &self,
        stream: &str,
        consumer: &str,
        limit: i64,
    ) -> Result<Vec<ConsumerInfo>> {
        self.read(Scope::AutoCommit, |work| {
            let saved = work.state.offsets.iter();
            let later = saved.filter(|((s, c), _)| (&**s, &**c) > (stream, consumer));
            let consumers = later.map(|(key @ (stream, consumer), offset)| {
                let mut info = ConsumerInfo::default();
                info.stream.clone_from(stream);
                info.consumer.clone_from(consumer);
                info.offset = *offset;
                info.by_key = work.state.by_key.contains(key);
                info.attempts = work.state.attempts.get(key).copied().unwrap_or(0);
                let failure = work.state.failures.get(key);
                info.failure = failure
                    .filter(|(after, _)| after == offset)
                    .map(|(_, failure)| failure.clone());
                info
            });
            first(limit, consumers)
        })
        .await
    }

    async fn delete_consumer(&self, stream: &str, consumer: &str) -> Result<bool> {
        let key = (stream.to_owned(), consumer.to_owned());
        self.write(Scope::AutoCommit, |work| {
            work.state.attempts.remove(&key);
            work.state.failures.remove(&key);
            work.state.by_key.remove(&key);
            work.state.offsets.remove(&key).is_some()
        })
        .await
    }

    async fn list_locks(&self, after: &str, limit: i64) -> Result<Vec<LockInfo>> {
        self.read(Scope::AutoCommit, |work| {
            let locks = work.state.locks.iter().filter(|(name, _)| ***name > *after);
            first(limit, locks.filter_map(|(name, lock)| lock.info(name)))
        })
        .await
    }

    async fn list_schedules(&self, after: &str, limit: i64) -> Result<Vec<ScheduleInfo>> {
        self.read(Scope::AutoCommit, |work| {
            let schedules = work.state.schedules.values();
            first(
                limit,
                schedules
                    .filter(|schedule| *schedule.name > *after)
                    .cloned(),
            )
        })
        .await
    }

    async fn record_activity(&self, worker: &str, queues: &[(&str, AttemptCounts)]) -> Result<()> {
        self.write(Scope::AutoCommit, |work| {
            work.state.activity.record(work.rules.now, worker, queues)
        })
        .await
    }

    async fn list_activity(&self, limit: i64) -> Result<Vec<ActivityRow>> {
        self.read(Scope::AutoCommit, |work| {
            work.state.activity.list(work.rules.now, limit)
        })
        .await
    }

    async fn active_workers(&self, queue: &str, max_age_s: i64) -> Result<Vec<String>> {
        let mut rows = self.list_activity(i64::MAX).await?;
        rows.retain(|row| row.queue == queue && row.age_s <= max_age_s);
        Ok(rows.into_iter().filter_map(|row| row.worker).collect())
    }
}

impl Work<'_> {
    fn count_jobs(&self, queue: &str, limit: i64) -> JobCounts {
        let (rules, state) = (self.rules, &self.state);
        let jobs = || state.jobs.values().filter(|job| job.queue == queue);
        let pending = || {
            jobs().filter(|job| {
                job.state == JobState::Pending
                    && !rules.has_expired(job)
                    && !state.opened.contains_key(&job.id)
            })
        };
        let ready = || pending().filter(|job| rules.is_ready(job));
        let count = |jobs: usize| i64::try_from(jobs).unwrap_or(i64::MAX).min(limit);
        let claimed = || jobs().filter(|job| job.state == JobState::Processing);
        let oldest = ready().map(|job| job.run_at).min();
        JobCounts {
            ready: count(ready().count()),
            delayed: count(pending().filter(|job| !rules.is_ready(job)).count()),
            processing: count(claimed().filter(|job| !rules.claim_lapsed(job)).count()),
            lapsed: count(claimed().filter(|job| rules.claim_lapsed(job)).count()),
            dead: count(jobs().filter(|job| job.state == JobState::Dead).count()),
            oldest_ready_s: oldest.map(|run_at| rules.now.saturating_sub(run_at).max(0)),
            is_paused: state.paused.contains(queue),
        }
    }

    fn take_dead(&mut self, queue: &str, id: i64) -> Option<Job> {
        self.use_stale_job(Fault::TakeDeadIsNotLocked, id);
        let job = self.state.jobs.get(&id)?;
        let is_taken = job.queue == queue
            && (job.state == JobState::Dead || self.rules.breaks(Fault::TakeDeadTakesLive));
        if !is_taken {
            return None;
        }
        let job = self.exported(job);
        self.wake_after_end(queue);
        if !self.rules.breaks(Fault::TakeDeadKeepsJob) {
            self.state.jobs.remove(&id);
        }
        if let Some(key) = &job.unique_key
            && !self.rules.breaks(Fault::TakeDeadKeepsKey)
        {
            let name = (queue.to_owned(), key.clone());
            self.free_ended_key(&name, id);
        }
        Some(job)
    }
}

fn is_in(list: JobList, job: &Job) -> bool {
    match (list, job.state) {
        (JobList::Ready, JobState::Pending) => {
            job.expires_at.is_none() && job.run_at <= job.created_at
        }
        (JobList::Delayed, JobState::Pending) => {
            job.expires_at.is_none() && job.run_at > job.created_at
        }
        (JobList::Expiring, JobState::Pending) => job.expires_at.is_some(),
        (JobList::Processing, JobState::Processing) | (JobList::Dead, JobState::Dead) => true,
        _ => false,
    }
}

pub(super) fn first<T>(limit: i64, entries: impl Iterator<Item = T>) -> Vec<T> {
    entries.take(usize::try_from(limit).unwrap_or(0)).collect()
}
