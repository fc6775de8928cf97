//! The jobs of a queue as a source.

use std::marker::PhantomData;
use std::sync::Arc;
use std::time::Duration;

use serde::de::DeserializeOwned;

use super::Source;
use crate::engine::Engine;
use crate::payload;
use crate::queue::Queue;
use crate::queue::typed::TypedQueue;
use crate::worker::handler::Handler;
use crate::worker::jobs::executor::batch::BatchExecutor;
use crate::worker::jobs::executor::{Execute, transaction};
use crate::worker::jobs::state::Prefetch;
use crate::worker::jobs::{QueuePart, SourceOptions};
use crate::worker::run::Part;
use crate::worker::{Attempt, AttemptBatch, Outcome, Outcomes, Worker, steps};

impl<E: Engine, T> TypedQueue<E, T> {
    /// Returns the jobs as a source, of which a worker runs up to `slots` at the same time. A worker refuses 0.
    ///
    /// For quick handlers the worker prefetches: it claims as many extra jobs as the slots finish
    /// during a few claims, up to 200 jobs and 8 MiB of payloads. If the handlers slow down, jobs
    /// that have waited for 200 to 400 milliseconds are released without using an attempt.
    ///
    /// A job on its last attempt is never prefetched, because a crash would kill it untried.
    /// Prefetch is off if the queue has a limit or a rate, or this handle allows only one attempt.
    ///
    /// ```
    /// # use alkstore::{Engine, MINUTE, Store, TypedQueue};
    /// # fn example<E: Engine>(store: Store<E>, clicks: TypedQueue<E, u64>) {
    /// let worker = store.worker("counter", ()).handle(clicks.slots(8).run_limit(MINUTE), async |_, _click| Ok(()));
    /// # }
    /// ```
    pub fn slots(&self, slots: usize) -> Slots<E, T> {
        let (queue, options) = self.source(slots, 1);
        Slots {
            queue,
            options,
            payload: PhantomData,
        }
    }

    /// Returns the jobs as a source whose handler gets up to `size` in one call. It claims ahead as [`TypedQueue::slots`]
    /// does. A worker refuses 0.
    ///
    /// The handler returns one result for all jobs or one for each; see [`Outcomes`]. If a call
    /// fails or panics as a whole, its jobs are rerun one by one, and only those that fail again
    /// use an attempt. If it exceeds the [run limit](Batches::run_limit), jobs on their last
    /// attempt are rerun in the same way, and the others use an attempt. A job that has failed
    /// before always makes its last attempt alone. If the process crashes, every job in the batch
    /// uses an attempt.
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
        let (queue, options) = self.source(1, size);
        Batches {
            queue,
            options,
            payload: PhantomData,
        }
    }

    fn source(&self, slots: usize, batch_size: usize) -> (Queue<E>, SourceOptions) {
        let prefetch = match self.settings.max_attempts {
            1 => Prefetch::Jobs(0),
            _ => Prefetch::Auto,
        };
        let options = SourceOptions {
            slots,
            batch_size,
            batch_wait: Duration::ZERO,
            prefetch: Some(prefetch),
            run_limit: None,
        };
        (Queue::clone(self), options)
    }
}

/// The jobs of a queue, one for each call of a handler, see [`TypedQueue::slots`].
#[derive(Debug)]
#[must_use = "a source does nothing until a worker handles it"]
pub struct Slots<E, T> {
    pub(crate) queue: Queue<E>,
    pub(crate) options: SourceOptions,
    payload: PhantomData<fn() -> T>,
}

impl<E, T> Slots<E, T> {
    /// Sets the time limit of an attempt; none by default. Over it the attempt's token is cancelled, and the attempt has
    /// failed if it does not end within [`Worker::abort_after`]. A handler that blocks its thread cannot be dropped: its
    /// lease is no longer renewed.
    pub fn run_limit(mut self, limit: Duration) -> Self {
        self.options.run_limit = Some(limit);
        self
    }

    /// Claims jobs only for free slots, so that no job waits here while another worker could run it.
    pub fn no_prefetch(mut self) -> Self {
        self.options.prefetch = Some(Prefetch::Jobs(0));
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
        let in_tx = handler.is_in_tx();
        let state = worker.state.clone();
        let handler = Arc::new(handler);
        let execute: Execute<E> = Arc::new(move |tracker, jobs| {
            let job = &jobs[0];
            let mut attempt = Attempt::of(state.clone(), job);
            let handler = Arc::clone(&handler);
            if in_tx {
                return Box::pin(transaction::execute(tracker, job, attempt, handler));
            }
            Box::pin(steps::execute(tracker, job, |steps| async move {
                attempt.steps = steps;
                let payload = payload::decode(&attempt.payload)?;
                handler.call(None, attempt, payload).await
            }))
        });
        worker.parts.push(Part::Queue(QueuePart {
            queue: self.queue,
            options: self.options,
            in_tx,
            execute,
        }));
    }
}

/// The jobs of a queue, several for each call of a handler, see [`TypedQueue::batches`].
#[derive(Debug)]
#[must_use = "a source does nothing until a worker handles it"]
pub struct Batches<E, T> {
    queue: Queue<E>,
    pub(crate) options: SourceOptions,
    payload: PhantomData<fn() -> T>,
}

impl<E, T> Batches<E, T> {
    /// Lets a batch fill for up to this time after the claim of its first job, also under a rate. By default the handler gets
    /// the jobs that are ready. A stop releases a batch that has not begun, and a drain does not wait. Nor does a job that
    /// would use up half of the time until its expiry. A batch also starts early if it can't grow: the queue is at
    /// its limit, or further jobs are waiting behind the batch's own jobs in their groups.
    ///
    /// The jobs are processing meanwhile, so [`OnConflict::Replace`](crate::OnConflict::Replace) leaves them as they are. One
    /// that is cancelled does not start.
    pub fn wait(mut self, time: Duration) -> Self {
        self.options.batch_wait = time;
        self
    }

    /// Sets the number of batches that run at the same time. Default 1.
    pub fn slots(mut self, slots: usize) -> Self {
        self.options.slots = slots;
        self
    }

    /// Sets the time limit of an attempt, as [`Slots::run_limit`] does.
    pub fn run_limit(mut self, limit: Duration) -> Self {
        self.options.run_limit = Some(limit);
        self
    }

    /// Claims jobs only for free slots, so that no job waits here while another worker could run it.
    pub fn no_prefetch(mut self) -> Self {
        self.options.prefetch = Some(Prefetch::Jobs(0));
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
        let in_tx = handler.is_in_tx();
        let state = worker.state.clone();
        let executor = Arc::new(BatchExecutor {
            handler,
            context: Box::new(move |jobs| AttemptBatch {
                state: state.clone(),
                attempts: Vec::from_iter(jobs.iter().map(|job| Attempt::of(state.clone(), job))),
            }),
            waits_to_fill: !self.options.batch_wait.is_zero(),
        });
        let execute: Execute<E> = Arc::new(move |tracker, jobs| {
            let executor = Arc::clone(&executor);
            Box::pin(async move { executor.execute(tracker, jobs).await })
        });
        worker.parts.push(Part::Queue(QueuePart {
            queue: self.queue,
            options: self.options,
            in_tx,
            execute,
        }));
    }
}
