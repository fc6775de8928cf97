//! Requeuing and purging dead jobs.
//!
//! A requeue deletes the dead job and enqueues a copy in one transaction. The copy gets a new id,
//! so that an id always refers to a single lifecycle. See `docs/decisions/operating.md`.

use super::jobs::JobPage;
use crate::engine::{
    Engine, Enqueue, EnqueueOutcome, ForgetSteps, Job, JobState, KeyedEnqueue, NewFanIn,
    OnConflict, RequeuedJob, RunAt, RunFilter, Scope, Topic,
};
use crate::error::Result;
use crate::queue::Queue;
use crate::runtime::yield_between_chunks;
use crate::saga::rollback::errors_after_requeue;
use crate::saga::rules::Deletion;
use crate::tx::Tx;

/// Maximum number of dead jobs per read, and therefore per commit.
const PAGE: usize = 100;
/// A page ends early once it reaches this size.
const PAGE_BYTES: usize = 1 << 20;

/// Whether requeued jobs keep their unique keys.
#[derive(Clone, Copy, PartialEq, Eq)]
enum UniqueKeys {
    Keep,
    Discard,
}

impl<E: Engine> Queue<E> {
    /// Atomically replaces a dead job with a new one, and returns the new job's id.
    ///
    /// The new job keeps the payload, headers, options, error history and position in its group,
    /// and its attempt count starts over.
    ///
    /// A [workflow](crate::worker::Attempt::step) also keeps its steps, step
    /// keys and signals. A [follow-up](crate::JobBuilder::then) stays attached to its fan-in, but a
    /// requeued member is no longer part of one. [`Queue::workflow`] still finds the job by its
    /// original id. A workflow that was [rolled back](crate::SagaState::RolledBack) ends as cancelled,
    /// without running again.
    ///
    /// Returns `None` and changes nothing if there is no dead job with this id, or if a live job
    /// holds the same unique key. As an exception, a dead job that is blocking its group is
    /// requeued without its key when the key is taken.
    ///
    /// # Errors
    ///
    /// [`Error::Database`](crate::Error::Database) if the database call fails.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the job may or may not have been requeued.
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
    #[doc(alias = "redrive")]
    pub async fn requeue(&self, id: i64) -> Result<Option<i64>> {
        Ok(self.requeue_dead(&[id], None).await?.into_ids().pop())
    }

    /// Requeues up to `limit` dead jobs that match `filter`, and returns how many were requeued.
    ///
    /// See [`Queue::requeue`] for what each job keeps. Jobs are requeued in the order of their ids.
    /// One that dies again during the call is not requeued a second time.
    ///
    /// # Errors
    ///
    /// [`Error::Database`](crate::Error::Database) if a database call fails. Jobs that were already
    /// requeued stay requeued.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, some of the jobs may have been requeued.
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
        let mut requeued = 0;
        let mut after = None;
        let mut first_new = i64::MAX;
        while requeued < limit {
            let JobPage { jobs, next } = self
                .jobs_within(JobState::Dead, after, PAGE, PAGE_BYTES)
                .await?;
            let is_old = |job: &&Job| job.id < first_new && filter(job);
            let left = usize::try_from(limit - requeued).unwrap_or(usize::MAX);
            let matches = Vec::from_iter(jobs.iter().filter(is_old).take(left));
            // Only consecutive plain jobs share a transaction. A key conflict would roll back the
            // whole batch, and `requeue_with` inserts follow-ups first, which would change the order.
            let is_plain = |job: &Job| job.unique_key.is_none() && job.fan_in.is_none();
            let batches = matches.chunk_by(|job, next| is_plain(job) && is_plain(next));
            let mut new = Vec::new();
            for batch in Vec::from_iter(batches) {
                let ids = Vec::from_iter(batch.iter().map(|job| job.id));
                new.extend(self.requeue_dead(&ids, None).await?.into_ids());
                yield_between_chunks().await;
            }
            requeued += new.len() as u64;
            first_new = new.into_iter().fold(first_new, i64::min);
            // Jobs from `first_new` on were enqueued during this call. Stop there, or jobs that
            // keep dying would be requeued over and over.
            let is_last = jobs.last().is_none_or(|job| job.id >= first_new);
            if next.is_none() || is_last {
                break;
            }
            after = next;
            yield_between_chunks().await;
        }
        Ok(requeued)
    }

    /// Deletes up to `limit` dead jobs that match `filter`, and returns how many were deleted.
    ///
    /// A workflow that owes [compensations](crate::worker::Attempt::add_compensation) is rolled back, even
    /// if it is [in doubt](crate::SagaState::InDoubt).
    ///
    /// To delete dead jobs by age, set `dead_letter_retention` in the queue's options and call
    /// [`Queue::sweep_expired`].
    ///
    /// # Errors
    ///
    /// [`Error::Database`](crate::Error::Database) if a database call fails. Jobs that were already
    /// deleted stay deleted.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, some of the jobs may have been deleted.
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
        let mut purged = 0;
        let mut after = None;
        while purged < limit {
            let page = self
                .jobs_within(JobState::Dead, after, PAGE, PAGE_BYTES)
                .await?;
            let left = usize::try_from(limit - purged).unwrap_or(usize::MAX);
            let matches = Vec::from_iter(page.jobs.iter().filter(|job| filter(job)).take(left));
            let mut ids = Vec::new();
            for job in matches {
                let release = self
                    .store()
                    .release_dead(self.shared_name(), job.id, |_| Deletion::Purge);
                if !job.phase().owes() || Box::pin(release).await? {
                    ids.push(job.id);
                }
            }
            if !ids.is_empty() {
                let engine = self.engine_if_open()?;
                let queue = self.shared_name();
                let purge = engine.take_dead(Scope::AutoCommit, queue, &ids);
                purged += purge.await?.len() as u64;
            }
            after = page.next;
            if after.is_none() {
                break;
            }
            yield_between_chunks().await;
        }
        Ok(purged)
    }
}

impl<E: Engine> Queue<E> {
    /// Requeues dead jobs in one transaction and returns the new ids. A unique key conflict leaves
    /// all of them dead, unless they are blocking their groups.
    pub(super) async fn requeue_dead(
        &self,
        ids: &[i64],
        restart: Option<Restarting<'_>>,
    ) -> Result<Requeued> {
        match self.requeue_with(ids, UniqueKeys::Keep, restart).await? {
            // The key's holder may be waiting behind this dead job in the same group. Refusing would
            // then block the group forever, so requeue without the key. We do refuse a restart,
            // because the job that holds the key may do the same work.
            Requeued::KeyIsTaken { is_grouped: true }
                if restart.is_none() && self.policy().await?.hold_on_dead =>
            {
                self.requeue_with(ids, UniqueKeys::Discard, restart).await
            }
            requeued => Ok(requeued),
        }
    }

    async fn requeue_with(
        &self,
        ids: &[i64],
        keys: UniqueKeys,
        restart: Option<Restarting<'_>>,
    ) -> Result<Requeued> {
        if ids.is_empty() {
            return Ok(Requeued::As(Vec::new()));
        }
        let queue = self.shared_name();
        let mut tx = self.store().begin_store_tx().await?;
        let mut last_with_key = Vec::new();
        if tx.store.engine().has_sagas() {
            let filter = RunFilter::LastWithKey { queue, ids };
            last_with_key =
                (tx.run(async |engine, scope| engine.find_runs(scope, filter).await)).await?;
        }
        let dead = tx.run(async |engine, scope| engine.take_dead(scope, queue, ids).await);
        let mut dead = dead.await?;
        dead.sort_unstable_by_key(|job| job.id);
        let needs_unused_key = restart.is_some_and(|restart| restart.needs_unused_key);
        if needs_unused_key && last_with_key.len() < dead.len() {
            tx.rollback().await?;
            return Ok(Requeued::KeyIsTaken { is_grouped: false });
        }
        let is_standalone = restart.is_some_and(|restart| restart.is_standalone);
        let headers = dead.iter().map(|job| {
            let is_last_with_key = last_with_key.contains(&job.id);
            (job.headers_after_requeue(is_last_with_key, is_standalone)).encode()
        });
        let headers = headers.collect::<Result<Vec<_>>>()?;
        let mut plain = Vec::new();
        let mut unique = Vec::new();
        let mut new = Vec::new();
        let mut follow_up_origins = Vec::new();
        let mut plain_origins = Vec::new();
        let mut unique_origins = Vec::new();
        for (dead, headers) in dead.iter().zip(&headers) {
            let job = to_enqueue(queue, dead, headers.as_deref());
            match dead
                .unique_key
                .as_ref()
                .filter(|_| keys == UniqueKeys::Keep)
            {
                None if dead.fan_in.is_some() => {
                    let fan_in = NewFanIn {
                        follow_up: job,
                        member_queue: queue,
                        members: &[],
                        requeued: dead.fan_in,
                        run_id: None,
                    };
                    follow_up_origins.push(dead);
                    let ids =
                        tx.run(async |engine, scope| engine.enqueue_fan_in(scope, &fan_in).await);
                    new.extend(ids.await?);
                }
                None => {
                    plain.push(job);
                    plain_origins.push(dead);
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
                    unique_origins.push(dead);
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
        // This must match the order in which `new` was filled.
        let origins = [follow_up_origins, plain_origins, unique_origins].concat();
        carry_over(&mut tx, &origins, &new).await?;
        // If someone else has requeued the workflow first, its steps are in use.
        if let Some(Restarting { steps, .. }) = restart.filter(|_| !new.is_empty()) {
            tx.run(async |engine, scope| engine.forget_steps(scope, steps).await)
                .await?;
        }
        tx.commit().await?;
        Ok(Requeued::As(new))
    }
}

/// What a restart adds to a requeue.
#[derive(Clone, Copy)]
pub(super) struct Restarting<'a> {
    pub(super) steps: ForgetSteps<'a>,
    /// Whether one of those steps shows that the job was never a member.
    pub(super) is_standalone: bool,
    /// Whether the plan relies on no other job having had the key.
    pub(super) needs_unused_key: bool,
}

pub(super) enum Requeued {
    As(Vec<i64>),
    KeyIsTaken { is_grouped: bool },
}

impl Requeued {
    fn into_ids(self) -> Vec<i64> {
        match self {
            Self::As(ids) => ids,
            Self::KeyIsTaken { .. } => Vec::new(),
        }
    }
}

/// Gives each new job the original id, workflow and error history of the dead job that it replaces.
async fn carry_over<E: Engine>(tx: &mut Tx<E>, dead: &[&Job], new: &[i64]) -> Result<()> {
    // An engine that wraps a newer one can report a plain requeue, but can't record one. The job
    // would lose its signals.
    let can_record = tx.store.engine().has_run_control();
    let keeps_errors = tx.store.engine().has_repairs();
    let mut requeued = Vec::new();
    let errors = Vec::from_iter(dead.iter().map(|dead| errors_after_requeue(dead)));
    for ((dead, &job), errors) in dead.iter().zip(new).zip(&errors) {
        let run_id = dead.run_or_own_id();
        let is_plain = dead.run_id.is_none() || (dead.is_plain_requeue && can_record);
        if !is_plain {
            tx.run(async |engine, scope| engine.requeue_run(scope, run_id, job).await)
                .await?;
        }
        if is_plain || keeps_errors {
            requeued.push(RequeuedJob {
                run_id,
                job,
                is_plain,
                errors,
            });
        }
    }
    tx.run(async |engine, scope| engine.record_requeues(scope, &requeued).await)
        .await
}

/// Builds the replacement for a dead job. Its expiry period, if any, starts over.
fn to_enqueue<'a>(queue: &'a str, dead: &'a Job, headers: Option<&'a str>) -> Enqueue<'a> {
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
