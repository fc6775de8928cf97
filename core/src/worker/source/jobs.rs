//! The jobs of a queue as a source.

use std::marker::PhantomData;
use std::sync::Arc;
use std::time::Duration;

use serde::de::DeserializeOwned;

use super::Source;
use crate::engine::Engine;
use crate::queue::Queue;
use crate::queue::typed::TypedQueue;
use crate::worker::handler::Handler;
use crate::worker::jobs::batch::run_batch;
use crate::worker::jobs::prefetch::Prefetch;
use crate::worker::jobs::slots::Start;
use crate::worker::jobs::{Claiming, QueuePart};
use crate::worker::run::Part;
use crate::worker::{Attempt, AttemptBatch, Outcome, Outcomes, Worker};

impl<E: Engine, T> TypedQueue<E, T> {
    /// Returns the jobs as a source, of which a worker runs up to `slots` at the same time. A worker refuses 0.
    ///
    /// For quick handlers it claims ahead: by the number of jobs that the slots finish during a few claims, up to 200, and up
    /// to 8 MiB of payloads. If the handlers become slow, jobs that have waited for 200 to 400 milliseconds
    /// are released without an attempt. It does not in a queue with a limit or a rate, nor if this handle allows one attempt
    /// only, which a crash would take from jobs that never ran.
    ///
    /// ```
    /// # use alkstore::{Engine, MINUTE, Store, TypedQueue};
    /// # fn example<E: Engine>(store: Store<E>, clicks: TypedQueue<E, u64>) {
    /// let worker = store.worker("counter", ()).handle(clicks.slots(8).run_limit(MINUTE), async |_, _click| Ok(()));
    /// # }
    /// ```
    pub fn slots(&self, slots: usize) -> Slots<E, T> {
        let (queue, claiming) = self.source(slots, 1);
        Slots {
            queue,
            claiming,
            payload: PhantomData,
        }
    }

    /// Returns the jobs as a source whose handler gets up to `size` in one call. It claims ahead as [`TypedQueue::slots`]
    /// does. A worker refuses 0.
    ///
    /// The handler answers for all jobs or for each, see [`Outcomes`]. If it fails or panics as a whole, it gets the same jobs
    /// one by one, and only those that fail then use an attempt. The last attempt of a job that has failed before is a batch
    /// of its own too. So one bad job kills no other.
    ///
    /// In a transaction, the effects commit only if all jobs are done. Otherwise the others end by their results, and the
    /// handler gets those that were done again.
    ///
    /// ```
    /// # use alkstore::{Engine, SECOND, Store, TypedQueue};
    /// # fn example<E: Engine>(store: Store<E>, pages: TypedQueue<E, u64>) {
    /// let worker = store.worker("indexer", ()).handle(pages.batches(100).wait(SECOND), async |_, pages| {
    ///     println!("indexing {} pages", pages.len());
    ///     Ok(())
    /// });
    /// # }
    /// ```
    pub fn batches(&self, size: usize) -> Batches<E, T> {
        let (queue, claiming) = self.source(1, size);
        Batches {
            queue,
            claiming,
            payload: PhantomData,
        }
    }

    fn source(&self, slots: usize, jobs_per_slot: usize) -> (Queue<E>, Claiming) {
        let prefetch = match self.settings.max_attempts {
            1 => Prefetch::Jobs(0),
            _ => Prefetch::Auto,
        };
        let claiming = Claiming {
            slots,
            jobs_per_slot,
            wait: Duration::ZERO,
            prefetch: Some(prefetch),
            run_limit: None,
        };
        (Queue::clone(self), claiming)
    }
}

/// The jobs of a queue, one for each call of a handler, see [`TypedQueue::slots`].
#[derive(Debug)]
#[must_use = "a source does nothing until a worker handles it"]
pub struct Slots<E, T> {
    pub(crate) queue: Queue<E>,
    pub(crate) claiming: Claiming,
    payload: PhantomData<fn() -> T>,
}

impl<E, T> Slots<E, T> {
    /// Sets the time limit of an attempt; none by default. Over it the attempt's token is cancelled, and the attempt has
    /// failed if it does not end within [`Worker::abort_after`]. A handler that blocks its thread cannot be dropped: its
    /// lease is no longer renewed.
    pub fn run_limit(mut self, limit: Duration) -> Self {
        self.claiming.run_limit = Some(limit);
        self
    }

    /// Claims jobs only for free slots, so that no job waits here while another worker could run it.
    pub fn no_prefetch(mut self) -> Self {
        self.claiming.prefetch = Some(Prefetch::Jobs(0));
        self
    }
}

impl<E, S, T> Source<E, S> for Slots<E, T>
where
    E: Engine,
    S: Clone + Send + Sync + 'static,
    T: DeserializeOwned + Send + 'static,
{
    type Context = Attempt<S>;
    type Input = T;
    type Answer = Outcome;

    fn add_to(self, worker: &mut Worker<E, S>, handler: Handler<E, Attempt<S>, T, Outcome>) {
        let (in_tx, state, handler) = (handler.is_in_tx(), worker.state.clone(), Arc::new(handler));
        let start: Start<E> = Arc::new(move |jobs| match jobs.first() {
            Some(job) if in_tx => {
                Box::pin(Arc::clone(job).run_tx(state.clone(), Arc::clone(&handler)))
            }
            Some(job) => Box::pin(Arc::clone(job).run(state.clone(), Arc::clone(&handler))),
            None => Box::pin(std::future::ready(None)),
        });
        let part = QueuePart::new(
            self.queue,
            self.claiming,
            in_tx.then(|| worker.store.turns()),
            start,
        );
        worker.parts.push(Part::Queue(part));
    }
}

/// The jobs of a queue, several for each call of a handler, see [`TypedQueue::batches`].
#[derive(Debug)]
#[must_use = "a source does nothing until a worker handles it"]
pub struct Batches<E, T> {
    queue: Queue<E>,
    pub(crate) claiming: Claiming,
    payload: PhantomData<fn() -> T>,
}

impl<E, T> Batches<E, T> {
    /// Lets a batch fill for up to this time after the claim of its first job, also under a rate. By default the handler gets
    /// the jobs that are ready. A stop releases a batch that has not begun, and a drain does not wait. Nor does a job that
    /// would use up half of the time until its expiry.
    ///
    /// The jobs are processing meanwhile, so [`OnConflict::Replace`](crate::OnConflict::Replace) leaves them as they are. One
    /// that is cancelled does not start.
    pub fn wait(mut self, time: Duration) -> Self {
        self.claiming.wait = time;
        self
    }

    /// Sets the number of batches that run at the same time. Default 1.
    pub fn slots(mut self, slots: usize) -> Self {
        self.claiming.slots = slots;
        self
    }

    /// Sets the time limit of an attempt, as [`Slots::run_limit`] does.
    pub fn run_limit(mut self, limit: Duration) -> Self {
        self.claiming.run_limit = Some(limit);
        self
    }

    /// Claims jobs only for free slots, so that no job waits here while another worker could run it.
    pub fn no_prefetch(mut self) -> Self {
        self.claiming.prefetch = Some(Prefetch::Jobs(0));
        self
    }
}

impl<E, S, T> Source<E, S> for Batches<E, T>
where
    E: Engine,
    S: Clone + Send + Sync + 'static,
    T: DeserializeOwned + Send + 'static,
{
    type Context = AttemptBatch<S>;
    type Input = Vec<T>;
    type Answer = Outcomes;

    fn add_to(
        self,
        worker: &mut Worker<E, S>,
        handler: Handler<E, AttemptBatch<S>, Vec<T>, Outcomes>,
    ) {
        let (in_tx, shared) = (
            handler.is_in_tx(),
            Arc::new((worker.state.clone(), handler)),
        );
        let fills = !self.claiming.wait.is_zero();
        let start: Start<E> = Arc::new(move |jobs| {
            let shared = Arc::clone(&shared);
            Box::pin(async move { run_batch(jobs, fills, &shared.0, &shared.1).await })
        });
        let part = QueuePart::new(
            self.queue,
            self.claiming,
            in_tx.then(|| worker.store.turns()),
            start,
        );
        worker.parts.push(Part::Queue(part));
    }
}
