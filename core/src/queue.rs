//! Queues: durable jobs, each claimed by one worker at a time.

pub(crate) mod backoff;
pub(crate) mod builder;
mod cancel;
pub(crate) mod deaths;
mod deprecated;
pub(crate) mod fan_in;
pub(crate) mod handle;
pub(crate) mod request;
pub(crate) mod run;
mod sweep;
mod tx;
pub(crate) mod typed;

use std::iter::once;
use std::sync::Arc;

use serde::Serialize;

use crate::engine::{
    BoundedClaim, ClaimRequest, Engine, Job, JobSettings, Outcome, Scope, Swept, Topic,
};
use crate::error::Result;
use crate::name;
use crate::options::{EnqueueOpts, QueueOpts};
use crate::queue::handle::JobHandle;
use crate::queue::request::{Request, Sent};
use crate::queue::sweep::Sweep;
use crate::store::Store;
use crate::wake::WakeReceiver;

impl<E: Engine> Store<E> {
    /// Returns a handle on a queue. It creates nothing: a queue is a name.
    ///
    /// # Errors
    ///
    /// [`Error::InvalidName`](crate::Error::InvalidName),
    /// [`Error::ReservedName`](crate::Error::ReservedName);
    /// [`Error::InvalidArgument`](crate::Error::InvalidArgument) for a visibility timeout or
    /// maximum number of attempts below 1, and for a negative backoff base or retention.
    ///
    /// ```
    /// # use alkstore::{Engine, QueueOpts, Result, Store};
    /// # async fn example<E: Engine>(store: Store<E>) -> Result<()> {
    /// let receipts = store.queue("receipts", QueueOpts::default())?.typed::<u64>();
    /// receipts.job(&7).send().await?;
    /// # Ok(()) }
    /// ```
    pub fn queue(&self, name: &str, opts: QueueOpts) -> Result<Queue<E>> {
        name::check_shared(name)?;
        Ok(Queue::new(self.clone(), name, opts.settings()?))
    }
}

/// A handle on a queue. Cheap to clone.
#[derive(Debug)]
pub struct Queue<E> {
    store: Store<E>,
    name: Arc<str>,
    pub(crate) settings: JobSettings,
}

impl<E: Engine> Clone for Queue<E> {
    fn clone(&self) -> Self {
        Self {
            store: self.store.clone(),
            name: Arc::clone(&self.name),
            settings: self.settings,
        }
    }
}

impl<E: Engine> Queue<E> {
    pub(crate) fn new(store: Store<E>, name: &str, settings: JobSettings) -> Self {
        Self {
            store,
            name: name.into(),
            settings,
        }
    }

    /// Returns the queue's name; that of the outbox for the queue of an outbox.
    #[must_use]
    pub fn name(&self) -> &str {
        name::outbox_of(&self.name).unwrap_or(&self.name)
    }

    /// Enqueues a job in a commit of its own and returns its id. This is the contract's call, in seconds: services use
    /// [`TypedQueue::job`](crate::TypedQueue::job).
    ///
    /// # Errors
    ///
    /// [`Error::Codec`](crate::Error::Codec);
    /// [`Error::InvalidArgument`](crate::Error::InvalidArgument) for `max_attempts` below 1;
    /// [`Error::Database`](crate::Error::Database).
    ///
    /// # Cancel safety
    ///
    /// A dropped call has enqueued the job or has not.
    ///
    /// ```
    /// # use alkstore::{Engine, EnqueueOpts, Queue, Result};
    /// # async fn example<E: Engine>(queue: Queue<E>) -> Result<()> {
    /// let id = queue.enqueue(&[1, 2, 3], EnqueueOpts::default().priority(5)).await?;
    /// # Ok(()) }
    /// ```
    pub async fn enqueue<P>(&self, payload: &P, opts: EnqueueOpts) -> Result<i64>
    where
        P: Serialize + Sync + ?Sized,
    {
        opts.check()?;
        let request = Request::of(&self.name, self.settings, &opts);
        let jobs = request.prepare(&self.store, once(payload))?;
        Sent::of(jobs.send(&self.store).await?)
    }

    /// Claims the next job, if one is ready, as [`Queue::claim_batch`] does.
    ///
    /// # Errors
    ///
    /// As for [`Queue::claim_batch`].
    ///
    /// # Cancel safety
    ///
    /// If a dropped call has claimed the job, the library releases it. If the runtime ends before
    /// that, the claim lapses.
    ///
    /// ```
    /// # use alkstore::{Engine, Queue, Result};
    /// # async fn example<E: Engine>(queue: Queue<E>) -> Result<()> {
    /// while let Some(job) = queue.claim_one("worker-1").await? {
    ///     job.ack().await?;
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn claim_one(&self, worker: &str) -> Result<Option<JobHandle<E>>> {
        name::check_local(worker)?;
        let request = self.request(worker, 1);
        let job = self.store.claim_jobs(request).await?.pop();
        Ok(job.map(|job| JobHandle::new(self.store.clone(), job)))
    }

    pub(crate) fn request<'r>(&'r self, worker: &'r str, limit: i64) -> BoundedClaim<'r> {
        BoundedClaim::from(ClaimRequest {
            queue: &self.name,
            worker,
            limit,
        })
    }

    /// Claims up to `n` jobs, by priority from high to low, then `run_at`, then id. The queue's
    /// [`Policy`](crate::Policy) may allow fewer, and its groups take turns.
    ///
    /// A claim is exclusive until its deadline, `visibility_timeout_s` from now; after that the job
    /// can be claimed again. Each claim adds one to the job's attempts. Zero or a negative `n` claims
    /// nothing.
    ///
    /// # Errors
    ///
    /// [`Error::InvalidName`](crate::Error::InvalidName) for the worker;
    /// [`Error::Database`](crate::Error::Database).
    ///
    /// # Cancel safety
    ///
    /// If a dropped call has claimed jobs, the library releases them. If the runtime ends before
    /// that, the claims lapse.
    ///
    /// ```
    /// # use alkstore::{Engine, Queue, Result};
    /// # async fn example<E: Engine>(queue: Queue<E>) -> Result<()> {
    /// let jobs = queue.claim_batch("worker-1", 100).await?;
    /// let done = queue.ack_batch(&jobs).await?;
    /// # Ok(()) }
    /// ```
    pub async fn claim_batch(&self, worker: &str, n: i64) -> Result<Vec<JobHandle<E>>> {
        name::check_local(worker)?;
        self.store.live()?;
        if n <= 0 {
            return Ok(Vec::new());
        }
        let claimed = self.store.claim_jobs(self.request(worker, n)).await?;
        let handle = |job| JobHandle::new(self.store.clone(), job);
        Ok(claimed.into_iter().map(handle).collect())
    }

    /// Acks claims in one commit and returns the number of jobs that were acked. Each claim is checked by
    /// itself, as [`JobHandle::ack`] does.
    ///
    /// # Errors
    ///
    /// [`Error::Database`](crate::Error::Database); then no job was acked.
    ///
    /// # Cancel safety
    ///
    /// A dropped call has acked all valid claims or none.
    ///
    /// ```
    /// # use alkstore::{Engine, Queue, Result};
    /// # async fn example<E: Engine>(queue: Queue<E>) -> Result<()> {
    /// let jobs = queue.claim_batch("worker-1", 10).await?;
    /// assert_eq!(queue.ack_batch(&jobs).await?, jobs.len());
    /// # Ok(()) }
    /// ```
    pub async fn ack_batch<'h, I>(&self, claims: I) -> Result<usize>
    where
        I: IntoIterator<Item = &'h JobHandle<E>>,
        E: 'h,
    {
        let ends: Vec<_> = claims
            .into_iter()
            .filter(|handle| handle.queue == *self.name)
            .map(|handle| handle.settlement(Outcome::Done))
            .collect();
        self.store.live()?;
        if ends.is_empty() {
            return Ok(0);
        }
        let landed = self.store.settle_claims(&ends).await?;
        Ok(landed.into_iter().filter(|landed| *landed).count())
    }

    /// Returns the current state of a job, live, dead or kept as done.
    ///
    /// # Errors
    ///
    /// [`Error::Database`](crate::Error::Database).
    ///
    /// # Cancel safety
    ///
    /// Nothing changes.
    ///
    /// ```
    /// # use alkstore::{Engine, JobState, Queue, Result};
    /// # async fn example<E: Engine>(queue: Queue<E>, id: i64) -> Result<()> {
    /// if let Some(job) = queue.get_job(id).await? && job.state == JobState::Dead {
    ///     println!("died of {:?}", job.last_error);
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn get_job(&self, id: i64) -> Result<Option<Job>> {
        let found = self.live()?.find_job(Scope::AutoCommit, &self.name, id);
        Ok(found.await?.map(|job| self.named(job)))
    }

    /// Moves expired live jobs to dead storage and deletes dead and done jobs after their retention. Dead
    /// jobs are not deleted by themselves after it: call this from time to time, or use
    /// [`Worker::sweep`](crate::worker::Worker::sweep).
    ///
    /// The sweep works in bounded steps with a commit each, so that other writers are not held up.
    /// After the clock was set back, it also shortens claims without a heartbeat to one lease.
    ///
    /// # Errors
    ///
    /// [`Error::Database`](crate::Error::Database). Completed steps stay done, and another call
    /// continues.
    ///
    /// # Cancel safety
    ///
    /// A dropped call has completed some of its steps.
    ///
    /// ```
    /// # use alkstore::{Engine, Queue, Result};
    /// # async fn example<E: Engine>(queue: Queue<E>) -> Result<()> {
    /// let swept = queue.sweep_expired().await?;
    /// println!("{} expired, {} purged", swept.expired, swept.purged);
    /// # Ok(()) }
    /// ```
    pub async fn sweep_expired(&self) -> Result<Swept> {
        self.store.live()?.shorten_claims(&self.name).await?;
        let mut sweep = Sweep::new(self);
        while sweep.step().await? {
            tokio::task::yield_now().await;
        }
        Ok(sweep.swept)
    }

    /// Returns a receiver of this queue's wakes. Each enqueue and retry wakes it, and under a policy each end
    /// of a job.
    ///
    /// A delayed job wakes it at the enqueue, not when the job is ready, and a lapsed claim does not
    /// wake it. So wait with a timeout: [`recv_timeout`](WakeReceiver::recv_timeout).
    ///
    /// # Errors
    ///
    /// [`Error::Database`](crate::Error::Database).
    ///
    /// # Cancel safety
    ///
    /// A dropped call leaves nothing behind.
    ///
    /// ```
    /// # use std::time::Duration;
    /// # use alkstore::{Engine, Queue, Result};
    /// # async fn example<E: Engine>(queue: Queue<E>) -> Result<()> {
    /// let mut wakes = queue.listen().await?;
    /// loop {
    ///     while let Some(job) = queue.claim_one("worker-1").await? {
    ///         job.ack().await?;
    ///     }
    ///     wakes.recv_timeout(Duration::from_secs(5)).await?;
    /// }
    /// # }
    /// ```
    pub async fn listen(&self) -> Result<WakeReceiver> {
        self.store.live()?.listen(Topic::queue(&self.name)).await
    }
}

impl<E: Engine> Queue<E> {
    /// Returns live jobs with ids greater than `after`, ascending.
    pub(crate) async fn read_live(&self, after: i64, limit: i64) -> Result<Vec<Job>> {
        let engine = self.store.live()?;
        let scope = Scope::AutoCommit;
        engine.read_jobs(scope, &self.name, after, limit).await
    }

    /// Returns the queue's name in the database.
    pub(crate) fn shared_name(&self) -> &Arc<str> {
        &self.name
    }

    /// Sets the job's queue to [`Queue::name`].
    pub(crate) fn named(&self, mut job: Job) -> Job {
        if let Some(outbox) = name::outbox_of(&self.name) {
            outbox.clone_into(&mut job.queue);
        }
        job
    }

    pub(crate) fn store(&self) -> &Store<E> {
        &self.store
    }

    pub(crate) fn live(&self) -> Result<&E> {
        self.store.live()
    }
}
