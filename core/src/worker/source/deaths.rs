//! The deaths in a queue as a source.

use std::time::Duration;

use serde::de::DeserializeOwned;

use super::Source;
use super::jobs::Slots;
use crate::backoff::Backoff;
use crate::engine::{DeathNotices, Engine};
use crate::error::Result;
use crate::options::QueueOpts;
use crate::queue::Queue;
use crate::queue::deaths::Death;
use crate::queue::typed::TypedQueue;
use crate::worker::handler::Handler;
use crate::worker::{Attempt, Outcome, Shared, Worker, caught};

/// First and longest pause after a failure.
const PAUSES: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(5));

impl<E: Engine, T> TypedQueue<E, T> {
    /// Returns the deaths in this queue as a source: by failure, lapse or expiry, in any process. A cancel is no death.
    ///
    /// From the first start of a worker with it until [`Queue::delete_death_notices`], each death leaves one notice in its own
    /// commit, also while no such worker runs. A purge or a requeue of the job does not take that back.
    ///
    /// Notices are ordinary jobs of the queue `NAME:deaths`, with the headers of the dead job. Their own deaths leave none. A
    /// notice whose payload is no `T` fails as its job did; a handle of [`serde_json::Value`] takes other types.
    ///
    /// [`Worker::run`] fails for a queue of notices, for a name of more than 248 bytes, and if the database cannot store notices.
    ///
    /// ```
    /// # use alkstore::{Engine, Store, TypedQueue};
    /// # fn example<E: Engine>(store: Store<E>, charges: TypedQueue<E, u64>, releases: TypedQueue<E, u64>) {
    /// let worker = store.worker("shop", ()).handle_tx(charges.deaths(), async move |tx, _, dead| {
    ///     println!("job {} has died: {}", dead.id, dead.error);
    ///     releases.job(&dead.payload).send_tx(tx).await?;
    ///     Ok(())
    /// });
    /// # }
    /// ```
    pub fn deaths(&self) -> Deaths<E, T> {
        Deaths {
            queue: self.clone(),
            opts: QueueOpts::default(),
            slots: 1,
            run_limit: None,
        }
    }
}

/// The deaths in a queue, see [`TypedQueue::deaths`].
#[derive(Debug)]
#[must_use = "a source does nothing until a worker handles it"]
pub struct Deaths<E, T> {
    queue: TypedQueue<E, T>,
    opts: QueueOpts,
    slots: usize,
    run_limit: Option<Duration>,
}

impl<E: Engine, T> Deaths<E, T> {
    /// Sets the options of the notices, which are the default ones and not those of the queue. Each start of a worker stores
    /// them for later notices.
    pub fn opts(mut self, opts: QueueOpts) -> Self {
        self.opts = opts;
        self
    }

    /// Sets the number of notices that a worker handles at the same time. Default 1.
    pub fn slots(mut self, slots: usize) -> Self {
        self.slots = slots;
        self
    }

    /// Sets the time limit of an attempt, as [`Slots::run_limit`] does.
    pub fn run_limit(mut self, limit: Duration) -> Self {
        self.run_limit = Some(limit);
        self
    }

    /// Returns a handle on the queue of the notices, for example to requeue dead ones or to assert about them.
    ///
    /// # Errors
    ///
    /// [`Error::InvalidArgument`](crate::Error::InvalidArgument) for the options, or for a queue that cannot have notices.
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
            worker.refusal = Some(Box::new(move || self.notices().map(drop)));
            return;
        };
        let watched = DeathNotices::new(self.queue.shared_name(), notices.settings);
        worker.death_notices.push(watched);
        let mut jobs: Slots<E, Death<T>> = notices.slots(self.slots);
        jobs.options.run_limit = self.run_limit;
        jobs.add_to(worker, handler);
    }
}

impl<E: Engine> Shared<E> {
    /// Stores the queues whose deaths the worker handles. It writes only what is not there.
    pub(crate) async fn store_death_notices(&self) -> Result<()> {
        if self.death_notices.is_empty() {
            return Ok(());
        }
        let engine = self.store.live()?;
        let stored = engine.list_death_notices().await?;
        for notices in self
            .death_notices
            .iter()
            .filter(|notices| !stored.contains(notices))
        {
            engine.put_death_notices(notices).await?;
        }
        Ok(())
    }

    /// Does the same again after each transient error, unless the worker stops.
    pub(crate) async fn await_death_notices(&self) -> Result<()> {
        let mut pauses = Backoff::new(PAUSES.0, PAUSES.1);
        let warn = |error: &str| tracing::warn!(error, "storing notices of deaths failed");
        loop {
            let stored = tokio::select! {
                biased;
                stored = caught(self.store_death_notices()) => stored,
                () = self.stop.cancelled() => return Ok(()),
            };
            if stored.as_ref().is_err_and(|error| !error.is_transient()) {
                return stored;
            }
            if self.or_pause(stored, &mut pauses, warn).await?.is_some() || self.stop.is_cancelled()
            {
                return Ok(());
            }
        }
    }
}
