//! Dead jobs: running them again, and deleting them.

use super::jobs::JobPage;
use crate::engine::{
    Engine, Enqueue, EnqueueOutcome, Job, JobState, KeyedEnqueue, NewFanIn, OnConflict, RunAt,
    Scope, Topic,
};
use crate::error::Result;
use crate::queue::Queue;

/// Number of dead jobs that are read at a time, and of those that one commit requeues or deletes.
const PAGE: usize = 100;
/// Number of bytes after which such a page ends.
const PAGE_BYTES: usize = 1 << 20;

impl<E: Engine> Queue<E> {
    /// Enqueues a dead job again and returns the id of the new job, which has the payload, the headers and
    /// the options of the dead one, its place in its group, and no used attempt.
    /// The dead job is gone with the same commit. A [follow-up](crate::JobBuilder::then) keeps its fan-in, and a member does not.
    /// A [run](crate::worker::Attempt::step) keeps its steps, their keys and its signals.
    ///
    /// Returns `None` if there is no dead job with this id, or if a live job has its unique key. Then
    /// nothing changes. A job that holds up its group is requeued without its key instead.
    ///
    /// # Errors
    ///
    /// [`Error::Database`](crate::Error::Database).
    ///
    /// # Cancel safety
    ///
    /// A dropped call has requeued the job or has not.
    ///
    /// ```
    /// # use alkstore::{Engine, Queue, Result};
    /// # async fn example<E: Engine>(mail: Queue<E>, dead: i64) -> Result<()> {
    /// match mail.requeue(dead).await? {
    ///     Some(id) => println!("runs again as {id}"),
    ///     None => println!("no dead job has this id"),
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn requeue(&self, id: i64) -> Result<Option<i64>> {
        Ok(self.requeue_dead(&[id]).await?.pop())
    }

    /// Requeues the dead jobs that satisfy `filter`, as [`Queue::requeue`] does, up to `limit`. Returns their
    /// number. Jobs that die during the call are left alone.
    ///
    /// # Errors
    ///
    /// [`Error::Database`](crate::Error::Database). The jobs up to then are requeued.
    ///
    /// # Cancel safety
    ///
    /// A dropped call has requeued some of the jobs.
    ///
    /// ```
    /// # use alkstore::{Engine, Queue, Result};
    /// # async fn example<E: Engine>(mail: Queue<E>) -> Result<()> {
    /// // The mail server was down.
    /// let refused = |job: &alkstore::Job| {
    ///     job.last_error.as_deref().is_some_and(|error| error.contains("connection refused"))
    /// };
    /// let requeued = mail.requeue_where(refused, 10_000).await?;
    /// # Ok(()) }
    /// ```
    pub async fn requeue_where(
        &self,
        filter: impl Fn(&Job) -> bool + Send,
        limit: u64,
    ) -> Result<u64> {
        let (mut requeued, mut after, mut first_new) = (0, None, i64::MAX);
        while requeued < limit {
            let JobPage { jobs, next } = self
                .jobs_within(JobState::Dead, after, PAGE, PAGE_BYTES)
                .await?;
            let is_old = |job: &&Job| job.id < first_new && filter(job);
            let left = usize::try_from(limit - requeued).unwrap_or(usize::MAX);
            let (unique, plain): (Vec<_>, Vec<_>) = jobs
                .iter()
                .filter(is_old)
                .take(left)
                .partition(|job| job.unique_key.is_some());
            let plain: Vec<_> = plain.iter().map(|job| job.id).collect();
            let mut new = self.requeue_dead(&plain).await?;
            for job in unique {
                // Alone, because one taken key would hold up all.
                new.extend(self.requeue_dead(&[job.id]).await?);
            }
            requeued += new.len() as u64;
            first_new = new.into_iter().fold(first_new, i64::min);
            // The jobs after the first new one died during this call.
            let is_last = jobs.last().is_none_or(|job| job.id >= first_new);
            if next.is_none() || is_last {
                break;
            }
            after = next;
        }
        Ok(requeued)
    }

    /// Deletes the dead jobs that satisfy `filter`, up to `limit`, and returns their number. To delete dead
    /// jobs after some time, give the queue a retention and call [`Queue::sweep_expired`].
    ///
    /// # Errors
    ///
    /// [`Error::Database`](crate::Error::Database). The jobs up to then are deleted.
    ///
    /// # Cancel safety
    ///
    /// A dropped call has deleted some of the jobs.
    ///
    /// ```
    /// # use alkstore::{Engine, Queue, Result};
    /// # async fn example<E: Engine>(mail: Queue<E>) -> Result<()> {
    /// let purged = mail.purge_dead(|job| job.last_error.as_deref() == Some("expired"), 1000).await?;
    /// # Ok(()) }
    /// ```
    pub async fn purge_dead(
        &self,
        filter: impl Fn(&Job) -> bool + Send,
        limit: u64,
    ) -> Result<u64> {
        let (mut purged, mut after) = (0, None);
        while purged < limit {
            let page = self
                .jobs_within(JobState::Dead, after, PAGE, PAGE_BYTES)
                .await?;
            let ids = page.jobs.iter().filter(|job| filter(job)).map(|job| job.id);
            let left = usize::try_from(limit - purged).unwrap_or(usize::MAX);
            let ids: Vec<_> = ids.take(left).collect();
            if !ids.is_empty() {
                let (engine, queue) = (self.live()?, self.shared_name());
                let purge = engine.take_dead(Scope::AutoCommit, queue, &ids);
                purged += purge.await?.len() as u64;
            }
            after = page.next;
            if after.is_none() {
                break;
            }
        }
        Ok(purged)
    }
}

impl<E: Engine> Queue<E> {
    /// Requeues dead jobs in one commit and returns the ids of the new ones. Does nothing if a live job has
    /// the key of one of them.
    async fn requeue_dead(&self, ids: &[i64]) -> Result<Vec<i64>> {
        match self.requeue_with(ids, true).await? {
            Requeued::As(new) => return Ok(new),
            Requeued::KeyIsTaken { is_grouped }
                if is_grouped && self.policy().await?.hold_on_dead => {}
            Requeued::KeyIsTaken { .. } => return Ok(Vec::new()),
        }
        // The job that has the key may wait behind this one, which would hold up the group for ever.
        Ok(match self.requeue_with(ids, false).await? {
            Requeued::As(new) => new,
            Requeued::KeyIsTaken { .. } => Vec::new(),
        })
    }

    async fn requeue_with(&self, ids: &[i64], keeps_keys: bool) -> Result<Requeued> {
        if ids.is_empty() {
            return Ok(Requeued::As(Vec::new()));
        }
        let queue = self.shared_name();
        let mut tx = self.store().begin_tx().await?;
        let dead = tx.run(async |engine, scope| engine.take_dead(scope, queue, ids).await);
        let dead = dead.await?;
        let headers = dead.iter().map(|job| job.headers.encode());
        let headers = headers.collect::<Result<Vec<_>>>()?;
        let (mut plain, mut unique, mut new) = (Vec::new(), Vec::new(), Vec::new());
        // The runs of the follow-ups, the plain jobs and the unique ones, which is the order of `new`.
        let mut runs: [Vec<_>; 3] = Default::default();
        for (dead, headers) in dead.iter().zip(&headers) {
            let job = again(queue, dead, headers.as_deref());
            match dead.unique_key.as_ref().filter(|_| keeps_keys) {
                None if dead.fan_in.is_some() => {
                    let fan_in = NewFanIn {
                        follow_up: job,
                        member_queue: queue,
                        members: &[],
                        requeued: dead.fan_in,
                        run_id: None,
                    };
                    runs[0].push(dead.run_id);
                    let ids =
                        tx.run(async |engine, scope| engine.enqueue_fan_in(scope, &fan_in).await);
                    new.extend(ids.await?);
                }
                None => {
                    plain.push(job);
                    runs[1].push(dead.run_id);
                }
                Some(key) => {
                    unique.push(KeyedEnqueue {
                        job,
                        key,
                        on_conflict: OnConflict::Keep,
                        unique_for_s: 0,
                        longest_s: None,
                        gives_way: false,
                    });
                    runs[2].push(dead.run_id);
                }
            }
        }
        tx.wakes.add(Topic::queue(queue));
        let inserted = tx.run(async |engine, scope| engine.enqueue_jobs(scope, &plain).await);
        new.extend(inserted.await?);
        let inserted = tx.run(async |engine, scope| engine.enqueue_keyed(scope, &unique).await);
        for enqueued in inserted.await? {
            if enqueued.outcome != EnqueueOutcome::New {
                tx.rollback().await?;
                return Ok(Requeued::KeyIsTaken {
                    is_grouped: dead.iter().all(|job| job.group.is_some()),
                });
            }
            new.push(enqueued.id);
        }
        for (run_id, &job) in std::iter::zip(runs.concat(), &new) {
            if let Some(run_id) = run_id {
                tx.run(async |engine, scope| engine.requeue_run(scope, run_id, job).await)
                    .await?;
            }
        }
        tx.commit().await?;
        Ok(Requeued::As(new))
    }
}

enum Requeued {
    As(Vec<i64>),
    KeyIsTaken { is_grouped: bool },
}

/// Creates the job that runs a dead one again.
fn again<'a>(queue: &'a str, dead: &'a Job, headers: Option<&'a str>) -> Enqueue<'a> {
    let lifetime = |expires_at: i64| expires_at.saturating_sub(dead.created_at);
    Enqueue {
        queue,
        payload: &dead.payload,
        run_at: RunAt::Now,
        priority: dead.priority,
        expires: dead.expires_at.map(lifetime),
        settings: dead.settings(),
        group: dead.group.as_deref(),
        requeued_to: dead.group.as_ref().and(dead.place.or(Some(dead.id))),
        headers,
    }
}
