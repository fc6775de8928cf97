//! The source that delivers dead job notices. See `docs/decisions/deaths.md`.

use std::time::Duration;

use serde::de::DeserializeOwned;

use super::Source;
use super::jobs::Slots;
use crate::engine::{DeathNotices, Engine};
use crate::error::Result;
use crate::options::QueueOpts;
use crate::queue::Queue;
use crate::queue::deaths::Death;
use crate::queue::definition::{DEFAULT_LEASE, DEFAULT_RETRY_TIME};
use crate::queue::typed::TypedQueue;
use crate::worker::handler::Handler;
use crate::worker::{Attempt, Outcome, Worker};

/// # Handling dead jobs
impl<E: Engine, T> TypedQueue<E, T> {
    /// Returns a source that delivers a notice for each job that dies in this queue.
    ///
    /// This covers jobs that die in any process, whether from a failure, an expired lease or the
    /// job's own expiry. Cancelled jobs produce no notice.
    ///
    /// Notices are enabled when a worker with this source first starts. They stay enabled until you
    /// call [`Queue::delete_death_notices`], even while no worker is running. Each notice is
    /// enqueued in the commit that marks the job as dead, and remains if the job is later purged or
    /// requeued.
    ///
    /// Notices are ordinary jobs in the queue `NAME:deaths`, and carry the dead job's headers. A
    /// notice that dies produces no further notice. If the dead job's payload doesn't decode as
    /// `T`, the notice fails too. Use a handle typed as [`serde_json::Value`] to accept other
    /// types.
    ///
    /// A notice has no unique key or group. An outbox's notices go to a second outbox. Don't give your own
    /// queues or outboxes a name that ends in `:deaths`.
    ///
    /// If a running job expires, its notice may be handled before the job's handler has stopped. A job that
    /// expires while a crashed worker holds it may go unnoticed until the lease expires too. While the queue
    /// is paused or has no handler, the worker with this source finds expired jobs in its next sweep.
    ///
    /// [`Worker::run`] fails if this queue is itself a notice queue, its name is longer than 248
    /// bytes, or the database can't store notices.
    ///
    /// ```
    /// # use alkstore::{Engine, Store, TypedQueue};
    /// # fn example<E: Engine>(store: Store<E>, charges: TypedQueue<E, u64>, alerts: TypedQueue<E, u64>) {
    /// let worker = store.worker("shop", ()).handle_tx(charges.deaths(), async move |tx, _, dead| {
    ///     println!("job {} has died: {}", dead.id, dead.error);
    ///     alerts.job(&dead.payload).send_tx(tx).await?;
    ///     Ok(())
    /// });
    /// # }
    /// ```
    #[doc(alias = "dead_letter")]
    pub fn deaths(&self) -> Deaths<E, T> {
        Deaths {
            queue: self.clone(),
            opts: (QueueOpts::default().lease(DEFAULT_LEASE)).retry_for(DEFAULT_RETRY_TIME),
            slots: 1,
            run_limit: None,
        }
    }
}

/// A source of dead job notices. Created by [`TypedQueue::deaths`].
#[derive(Debug)]
#[must_use = "a source does nothing until a worker handles it"]
pub struct Deaths<E, T> {
    queue: TypedQueue<E, T>,
    opts: QueueOpts,
    slots: usize,
    run_limit: Option<Duration>,
}

impl<E: Engine, T> Deaths<E, T> {
    /// Sets the notices' queue options. The defaults are those of a [`QueueDef`](crate::QueueDef), not the
    /// original queue's options. They are stored whenever a worker starts, and apply to later notices.
    pub fn opts(mut self, opts: QueueOpts) -> Self {
        self.opts = opts;
        self
    }

    /// Sets the number of notices that a worker handles at the same time. Default 1.
    pub fn slots(mut self, slots: usize) -> Self {
        self.slots = slots;
        self
    }

    /// Sets a timeout for each attempt. See [`Slots::run_limit`].
    pub fn run_limit(mut self, limit: Duration) -> Self {
        self.run_limit = Some(limit);
        self
    }

    /// Returns a handle to the notice queue, for example to requeue dead notices or inspect them in
    /// a test.
    ///
    /// # Errors
    ///
    /// Returns [`Error::InvalidArgument`](crate::Error::InvalidArgument) if the options are invalid
    /// or the queue can't have notices.
    ///
    /// # Sending missed notices
    ///
    /// Jobs that died before notices were enabled have none. You can send them while the dead jobs are kept:
    ///
    /// 1. Start the worker, and check that `alkstore deaths` lists the queue. Note the time.
    /// 2. Requeue any dead notices, and wait until the notice queue has no unfinished jobs.
    /// 3. List the jobs that died up to the time you noted. alkstore doesn't record which of them had a
    ///    notice, so compare them with your own data. That is easiest if the handler stores `dead.id`.
    /// 4. Load each remaining job with `get_job`, and call `send_notice` once for it. Get `notices` from a
    ///    source with the same [`opts`](Deaths::opts) as your worker's.
    ///
    /// ```
    /// # use alkstore::{Death, Engine, Job, JobState, Result, TypedQueue};
    /// #
    /// async fn send_notice<E: Engine>(
    ///     notices: &TypedQueue<E, Death<u64>>,
    ///     dead: Job,
    /// ) -> Result<i64> {
    ///     assert_eq!(dead.state, JobState::Dead);
    ///     let mut death =
    ///         Death::new(dead.payload_as()?, dead.last_error.unwrap_or_default());
    ///     (death.id, death.attempts) = (dead.id, dead.attempts);
    ///     let notice = dead
    ///         .headers
    ///         .iter()
    ///         .fold(notices.job(&death), |job, (name, value)| {
    ///             job.header(name, value)
    ///         });
    ///     notice.send().await
    /// }
    /// ```
    pub fn notices(&self) -> Result<TypedQueue<E, Death<T>>> {
        let settings = self.opts.settings()?;
        crate::queue::deaths::check(&DeathNotices::new(self.queue.shared_name(), settings))?;
        Ok(Queue::notices(&self.queue, settings).typed())
    }
}

impl<E, S, T> Source<E, S> for Deaths<E, T>
where
    E: Engine,
    S: Clone + Send + Sync + 'static,
    T: DeserializeOwned + Send + 'static,
{
    type Context = Attempt<S>;
    type Input = Death<T>;
    type Answer = Outcome;

    fn add_to(self, worker: &mut Worker<E, S>, handler: Handler<E, Attempt<S>, Death<T>, Outcome>) {
        let Ok(notices) = self.notices() else {
            worker.config_error = Some(Box::new(move || self.notices().map(drop)));
            return;
        };
        let watched = DeathNotices::new(self.queue.shared_name(), notices.settings);
        worker.death_notices.push(watched);
        let mut jobs: Slots<E, Death<T>> = notices.slots(self.slots);
        jobs.options.run_limit = self.run_limit;
        jobs.add_to(worker, handler);
    }
}
