//! Requeuing and purging dead jobs.
//!
//! A requeue deletes the dead job and enqueues a copy in one transaction. The copy gets a new id,
//! so that an id always refers to a single lifecycle. See `docs/decisions/operating.md`.

use std::collections::BTreeMap;
use std::time::Duration;

use super::bulk::{Action, Bulk, BulkOpts, Spared};
use crate::engine::{
    Engine, Enqueue, EnqueueOutcome, ForgetSteps, Job, JobState, KeyedEnqueue, NewFanIn,
    OnConflict, RequeuedJob, RunAt, RunFilter, Scope, Topic,
};
use crate::error::Result;
use crate::options::whole_seconds;
use crate::queue::Queue;
use crate::saga::rollback::errors_after_requeue;
use crate::tx::Tx;

/// The result of a bulk requeue or purge.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[must_use = "jobs that matched may have been spared, and are still dead"]
#[non_exhaustive]
pub struct BulkOutcome {
    /// The number of jobs that were requeued or deleted.
    pub changed: u64,
    /// The matching jobs that are still dead, by id. They don't count towards the call's limit, and the list ends
    /// where the limit was reached. Decide about each, and then call [`Queue::requeue`] or [`Queue::purge`].
    pub spared: Vec<Spared>,
}

/// Whether requeued jobs keep their unique keys.
#[derive(Clone, Copy, PartialEq, Eq)]
enum UniqueKeys {
    Keep,
    Discard,
}

/// # Requeuing and purging dead jobs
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
    /// without running again. Unlike [`Queue::requeue_where`], this spares no saga or child.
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
        Ok(
            match self.requeue_dead(&[id], RequeueOpts::default()).await? {
                Requeued::As(mut new_ids) => new_ids.remove(&id),
                Requeued::KeyIsTaken { .. } => None,
            },
        )
    }

    /// Requeues up to `limit` dead jobs that match `filter`.
    ///
    /// See [`Queue::requeue`] for what each job keeps. Jobs are requeued in the order of their ids.
    /// One that dies again during the call is not requeued a second time.
    ///
    /// These jobs are [spared](BulkOutcome::spared), and stay dead:
    ///
    /// - a job whose unique key is taken, and that key's later jobs;
    /// - a saga that was rolled back, or whose handler returned `Ok` without a point of no return;
    /// - a saga's child that could take effect after its parent's compensations;
    /// - a unique job, if a newer one with its key has succeeded and is still kept;
    /// - a job that others may have moved on without: see [`Queue::requeue_accepting_risks`].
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
    /// println!("requeued {}, spared {:?}", requeued.changed, requeued.spared);
    /// # Ok(()) }
    /// ```
    pub async fn requeue_where(
        &self,
        filter: impl Fn(&Job) -> bool + Send,
        limit: u64,
    ) -> Result<BulkOutcome> {
        self.change_matching(
            BulkOpts {
                limit,
                ..BulkOpts::new(Action::Requeue)
            },
            filter,
        )
        .await
    }

    /// Like [`Queue::requeue_where`], but the new jobs keep retrying for at least `time`, as with
    /// [`QueueOpts::retry_for`](crate::QueueOpts::retry_for). A job with a backoff of zero gets the default backoff,
    /// and an expiry period is extended to `time` if it is shorter.
    ///
    /// # Errors
    ///
    /// Same as [`Queue::requeue_where`], and
    /// [`Error::InvalidArgument`](crate::Error::InvalidArgument) if `time` is zero.
    ///
    /// # Cancel safety
    ///
    /// Same as [`Queue::requeue_where`].
    ///
    /// ```
    /// # use alkstore::{DAY, Engine, Queue, Result};
    /// # async fn example<E: Engine>(mail: Queue<E>) -> Result<()> {
    /// // The mail server is still down.
    /// let requeued = mail.requeue_with_retries(|_| true, 10_000, DAY).await?;
    /// println!("requeued {}, spared {:?}", requeued.changed, requeued.spared);
    /// # Ok(()) }
    /// ```
    pub async fn requeue_with_retries(
        &self,
        filter: impl Fn(&Job) -> bool + Send,
        limit: u64,
        time: Duration,
    ) -> Result<BulkOutcome> {
        let opts = BulkOpts {
            limit,
            retry_for: Some(time),
            ..BulkOpts::new(Action::Requeue)
        };
        self.change_matching(opts, filter).await
    }

    /// Like [`Queue::requeue_where`], or [`Queue::requeue_with_retries`] if `retry_for` is given, but also requeues
    /// the jobs that others may have moved on without:
    ///
    /// - a workflow's [child](crate::SpareReason::CalledChild), whose parent gets the failure;
    /// - a unique job [whose key was used again](crate::SpareReason::KeyWasReused);
    /// - the jobs of a queue with a [death handler](crate::SpareReason::DeathHandler).
    ///
    /// Check first that nobody has done their work in another way, or made up for it.
    ///
    /// # Errors
    ///
    /// Same as [`Queue::requeue_with_retries`].
    ///
    /// # Cancel safety
    ///
    /// Same as [`Queue::requeue_where`].
    ///
    /// ```
    /// # use alkstore::{Engine, Queue, Result};
    /// # async fn example<E: Engine>(mail: Queue<E>) -> Result<()> {
    /// // This queue's death handler only sends an alert.
    /// let requeued = mail.requeue_accepting_risks(|_| true, 10_000, None).await?;
    /// println!("requeued {}, spared {:?}", requeued.changed, requeued.spared);
    /// # Ok(()) }
    /// ```
    pub async fn requeue_accepting_risks(
        &self,
        filter: impl Fn(&Job) -> bool + Send,
        limit: u64,
        retry_for: Option<Duration>,
    ) -> Result<BulkOutcome> {
        let opts = BulkOpts {
            limit,
            retry_for,
            accepts_risks: true,
            ..BulkOpts::new(Action::Requeue)
        };
        self.change_matching(opts, filter).await
    }

    /// Deletes one dead job. Returns `false` if there is no dead job with this id.
    ///
    /// A workflow that owes [compensations](crate::worker::Attempt::add_compensation) is rolled back, **even
    /// if it is [in doubt](crate::SagaState::InDoubt).** Unlike [`Queue::purge_dead`], this spares nothing.
    ///
    /// # Errors
    ///
    /// [`Error::Database`](crate::Error::Database) if a database call fails.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the job may or may not have been deleted. A saga may have been rolled back, but not
    /// yet deleted. It is safe to call this again.
    ///
    /// ```
    /// # use alkstore::{Engine, Queue, Result};
    /// # async fn example<E: Engine>(orders: Queue<E>, dead: i64) -> Result<()> {
    /// // The carrier has confirmed that the order never shipped.
    /// orders.purge(dead).await?;
    /// # Ok(()) }
    /// ```
    pub async fn purge(&self, id: i64) -> Result<bool> {
        let is_target = |job: &Job| job.state == JobState::Dead;
        let Some(job) = self.get_exact_job(id).await?.filter(is_target) else {
            return Ok(false);
        };
        Ok(!self.delete_dead(&[job]).await?.is_empty())
    }

    /// Deletes up to `limit` dead jobs that match `filter`, lowest ids first.
    ///
    /// A workflow that owes [compensations](crate::worker::Attempt::add_compensation) is rolled back. These jobs are
    /// [spared](BulkOutcome::spared), and only [`Queue::purge`] deletes them:
    ///
    /// - a saga that may have done its work, because it is [in doubt](crate::SagaState::InDoubt) or its handler
    ///   returned `Ok` without a point of no return;
    /// - a compensation.
    ///
    /// To delete dead jobs by age, set `dead_letter_retention` in the queue's options.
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
    /// println!("purged {}, spared {:?}", purged.changed, purged.spared);
    /// # Ok(()) }
    /// ```
    pub async fn purge_dead(
        &self,
        filter: impl Fn(&Job) -> bool + Send,
        limit: u64,
    ) -> Result<BulkOutcome> {
        self.change_matching(
            BulkOpts {
                limit,
                ..BulkOpts::new(Action::Purge)
            },
            filter,
        )
        .await
    }

    pub(super) async fn change_matching(
        &self,
        opts: BulkOpts,
        filter: impl Fn(&Job) -> bool + Send,
    ) -> Result<BulkOutcome> {
        let mut is_selected = move |job: &Job| filter(job);
        let mut bulk = Bulk::start(self, opts).await?;
        let is_narrowed = bulk.narrow_to_lowest_ids(&mut is_selected).await?;
        let mut choose = move |job: &Job| (is_narrowed || is_selected(job)).into();
        while let Some(page) = bulk.next_page().await? {
            bulk.apply(page, &mut choose).await?;
        }
        Ok(BulkOutcome {
            changed: bulk.totals.changed,
            spared: bulk.spared(),
        })
    }

    /// Rolls back the jobs that owe, and then deletes and returns those that are still dead.
    pub(super) async fn delete_dead(&self, jobs: &[Job]) -> Result<Vec<Job>> {
        let (store, queue) = (self.store(), self.shared_name());
        let mut ids = Vec::new();
        for job in jobs {
            if !job.phase().owes() || store.release_dead(queue, job.id).await? {
                ids.push(job.id);
            }
        }
        let engine = self.engine_if_open()?;
        engine.take_dead(Scope::AutoCommit, queue, &ids).await
    }

    /// Requeues dead jobs in one transaction and returns the new ids. A unique key conflict leaves
    /// all of them dead, unless they are blocking their groups.
    pub(super) async fn requeue_dead(
        &self,
        ids: &[i64],
        opts: RequeueOpts<'_>,
    ) -> Result<Requeued> {
        match self.requeue_with(ids, UniqueKeys::Keep, opts).await? {
            // The key's holder may be waiting behind this dead job in the same group. Refusing would
            // then block the group forever, so requeue without the key. We do refuse a restart,
            // because the job that holds the key may do the same work.
            Requeued::KeyIsTaken { is_grouped: true }
                if opts.restart.is_none() && self.policy().await?.hold_on_dead =>
            {
                self.requeue_with(ids, UniqueKeys::Discard, opts).await
            }
            requeued => Ok(requeued),
        }
    }

    async fn requeue_with(
        &self,
        ids: &[i64],
        keys: UniqueKeys,
        RequeueOpts {
            retry_for,
            needs_unused_key,
            restart,
        }: RequeueOpts<'_>,
    ) -> Result<Requeued> {
        let queue = self.shared_name();
        let mut tx = self.store().begin_store_tx().await?;
        let mut last_with_key = Vec::new();
        if tx.store.engine().has_runs() {
            let filter = RunFilter::LastWithKey { queue, ids };
            last_with_key =
                (tx.run(async |engine, scope| engine.find_runs(scope, filter).await)).await?;
        }
        let dead = tx.run(async |engine, scope| engine.take_dead(scope, queue, ids).await);
        let mut dead = dead.await?;
        dead.sort_unstable_by_key(|job| job.id);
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
            let mut job = to_enqueue(queue, dead, headers.as_deref());
            if let Some(time) = retry_for {
                job.settings.extend_retries(time)?;
                job.expires = job
                    .expires
                    .map(|lifetime| lifetime.max(whole_seconds(time)));
            }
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
                    unique.push(KeyedEnqueue::new(job, key, OnConflict::Keep));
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
        Ok(Requeued::As(
            origins.iter().map(|dead| dead.id).zip(new).collect(),
        ))
    }
}

#[derive(Clone, Copy, Default)]
pub(super) struct RequeueOpts<'a> {
    pub(super) retry_for: Option<Duration>,
    /// Whether the caller relies on no other job having had the key.
    pub(super) needs_unused_key: bool,
    pub(super) restart: Option<Restarting<'a>>,
}

/// What a restart adds to a requeue.
#[derive(Clone, Copy)]
pub(super) struct Restarting<'a> {
    pub(super) steps: ForgetSteps<'a>,
    /// Whether one of those steps shows that the job was never a member.
    pub(super) is_standalone: bool,
}

pub(super) enum Requeued {
    /// The new id for each dead job's id.
    As(BTreeMap<i64, i64>),
    KeyIsTaken {
        is_grouped: bool,
    },
}

/// Returns the unique key that must be free for a dead job to be requeued, if the engine can look keys up.
pub(super) async fn needed_key<'j, E: Engine>(
    queue: &Queue<E>,
    dead: &'j Job,
) -> Result<Option<&'j str>> {
    let key = dead.unique_key.as_deref();
    let blocks_group = key.is_some() && dead.group.is_some() && queue.policy().await?.hold_on_dead;
    let can_look_up = queue.engine_if_open()?.has_runs();
    Ok(key.filter(|_| can_look_up && !blocks_group))
}

/// Returns the live job whose unique key keeps a dead job from being requeued.
pub async fn key_holder<E: Engine>(queue: &Queue<E>, dead: &Job) -> Result<Option<i64>> {
    match needed_key(queue, dead).await? {
        Some(key) => {
            queue
                .engine_if_open()?
                .find_unique(Scope::AutoCommit, queue.shared_name(), key)
                .await
        }
        None => Ok(None),
    }
}

/// Gives each new job the original id, workflow and error history of the dead job that it replaces.
async fn carry_over<E: Engine>(tx: &mut Tx<E>, dead: &[&Job], new: &[i64]) -> Result<()> {
    let mut requeued = Vec::new();
    let errors = Vec::from_iter(dead.iter().map(|dead| errors_after_requeue(dead)));
    for ((dead, &job), errors) in dead.iter().zip(new).zip(&errors) {
        let run_id = dead.run_or_own_id();
        let is_plain = dead.run_id.is_none() || dead.is_plain_requeue;
        if !is_plain {
            tx.run(async |engine, scope| engine.requeue_run(scope, run_id, job).await)
                .await?;
        }
        requeued.push(RequeuedJob {
            run_id,
            job,
            is_plain,
            errors,
        });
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
