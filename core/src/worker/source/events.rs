//! The events of a stream as a source.

use std::marker::PhantomData;
use std::sync::Arc;
use std::time::Duration;

use serde::de::DeserializeOwned;

use super::Source;
use super::jobs::Slots;
use crate::engine::{Engine, Job};
use crate::error::Error;
use crate::headers::{EVENT_KEY, EVENT_OFFSET};
use crate::queue::typed::TypedQueue;
use crate::stream::Stream;
use crate::stream::typed::TypedStream;
use crate::worker::consumer::forward::ForwardPart;
use crate::worker::consumer::{ConsumerPart, Process, Rules, process, process_set};
use crate::worker::handler::Handler;
use crate::worker::run::Part;
use crate::worker::{Attempt, Outcome, Received, ReceivedBatch, SkippedEvent, Worker};

impl<E: Engine, T> TypedStream<E, T> {
    /// Returns the events as a source: one after another, from the saved offset of the consumer with this name.
    ///
    /// Any number of instances may handle it. Without a transaction one of them works, and the others stand by: they take over
    /// within a second after its stop, and within 17 seconds after its death. An event that fails is tried again after a pause,
    /// for as long as it takes, unless [`Consumer::skip_after`] or [`Consumer::stop_after`] sets a limit.
    ///
    /// ```
    /// # use alkstore::{Engine, Store, TypedStream};
    /// # fn example<E: Engine>(store: Store<E>, orders: TypedStream<E, u64>) {
    /// let worker = store.worker("billing", ()).handle_tx(orders.consumer("invoices"), async |tx, event, order| {
    ///     // sqlx::query("INSERT INTO invoices …").execute(tx.connection()).await?;
    ///     println!("order {order} at {}", event.offset);
    ///     Ok(())
    /// });
    /// # }
    /// ```
    pub fn consumer(&self, name: &str) -> Consumer<E, T> {
        Consumer {
            stream: Stream::clone(self),
            name: name.to_owned(),
            rules: Rules::default(),
            input: PhantomData,
        }
    }

    /// Returns the events as a source that runs side by side over all processes, with those of each key in order. Events
    /// without a key are treated as if they shared one.
    ///
    /// Each event becomes one job in the queue of `jobs`, with that handle's options. The consumer has the name of the queue.
    /// Until it is [deleted](Stream::delete_consumer), it adds a [group limit](crate::Policy::group_limit()) of 1 and
    /// [`hold_on_dead`](crate::Policy::hold_on_dead()) to every policy of the queue, so a dead job holds up its key until it
    /// is requeued or purged.
    ///
    /// [`Worker::run`] fails for an outbox, if the engine lacks policies, or if the worker has another consumer of the stream with the
    /// queue's name.
    ///
    /// ```
    /// # use alkstore::{Engine, Store, TypedQueue, TypedStream};
    /// # fn example<E: Engine>(store: Store<E>, orders: TypedStream<E, u64>, sync: TypedQueue<E, u64>) {
    /// let worker = store.worker("sync", ()).handle(orders.by_key(sync.slots(8)), async |attempt, order| {
    ///     println!("order {order} of {:?} at {:?}", attempt.event_key(), attempt.event_offset());
    ///     Ok(())
    /// });
    /// # }
    /// ```
    pub fn by_key(&self, jobs: Slots<E, T>) -> ByKey<E, T> {
        ByKey {
            stream: Stream::clone(self),
            jobs,
            max_backlog: None,
            allows_outbox: false,
        }
    }
}

/// The events of a stream in their order, see [`TypedStream::consumer`]. `M` says how many a call of the handler gets.
#[derive(Debug)]
#[must_use = "a source does nothing until a worker handles it"]
pub struct Consumer<E, T, M = OneByOne> {
    stream: Stream<E>,
    name: String,
    pub(crate) rules: Rules,
    input: PhantomData<fn() -> (T, M)>,
}

/// Marks a [`Consumer`] whose handler gets one event.
#[derive(Debug)]
#[non_exhaustive]
pub struct OneByOne;

/// Marks a [`Consumer`] whose handler gets a batch of events.
#[derive(Debug)]
#[non_exhaustive]
pub struct InBatches;

impl<E: Engine, T> Consumer<E, T> {
    /// Gives the handler up to `size` events in one call, so that it can use set-based SQL. A worker refuses 0.
    ///
    /// A batch has the events that are already there, and never waits to fill. It ends with the event that reaches 4 MiB. If it
    /// fails or is postponed, it uses no attempt, and the handler gets its events one by one. With a limit of attempts so it
    /// does those of the first batch after a start, because one of them may have ended the process.
    ///
    /// ```
    /// # use alkstore::{Engine, Store, TypedStream};
    /// # fn example<E: Engine>(store: Store<E>, payments: TypedStream<E, i64>) {
    /// let worker = store.worker("totals", ()).handle_tx(payments.consumer("totals").batches(500), async |tx, _, cents| {
    ///     let cents: i64 = cents.iter().sum();
    ///     // sqlx::query("UPDATE totals …").bind(cents).execute(tx.connection()).await?;
    ///     Ok(())
    /// });
    /// # }
    /// ```
    pub fn batches(self, size: usize) -> Consumer<E, T, InBatches> {
        let Self {
            stream,
            name,
            rules,
            ..
        } = self.per_commit(size);
        Consumer {
            stream,
            name,
            rules,
            input: PhantomData,
        }
    }

    /// Lets up to `events` calls of the handler share a commit, by the rules of [`Consumer::batches`]. Default 1. A commit also
    /// follows the call that ends after 200 milliseconds, or after a stop.
    pub fn per_commit(mut self, events: usize) -> Self {
        self.rules.batch = Some(events);
        self
    }
}

impl<E: Engine, T, M> Consumer<E, T, M> {
    /// Skips an event after this number of attempts, and enqueues a copy of it in a queue, with that handle's options.
    ///
    /// Attempts count as for [`Consumer::stop_after`].
    ///
    /// ```
    /// # use alkstore::{Engine, QueueOpts, Result, Store, TypedStream};
    /// # fn example<E: Engine>(store: Store<E>, orders: TypedStream<E, u64>) -> Result<()> {
    /// let skipped = store.queue("skipped orders", QueueOpts::default())?.typed();
    /// let invoices = orders.consumer("invoices").skip_after(10, &skipped);
    /// # Ok(()) }
    /// ```
    pub fn skip_after(mut self, attempts: u32, queue: &TypedQueue<E, SkippedEvent>) -> Self {
        self.rules.max_attempts = Some(attempts);
        self.rules.skip_to = Some((queue.shared_name().to_string(), queue.settings));
        self
    }

    /// Stops the consumer at an event after this number of attempts, until the worker's next start. A worker refuses 0.
    ///
    /// The attempts are stored, so the limit also holds for an event that ends the process. Such an event gets at least 3
    /// attempts, and may get one more than the limit from each instance. An attempt that is postponed, or cut off by a stop of
    /// the worker, does not count.
    pub fn stop_after(mut self, attempts: u32) -> Self {
        (self.rules.max_attempts, self.rules.skip_to) = (Some(attempts), None);
        self
    }

    /// Sets the time limit of a call of the handler; none by default. Over it the call is dropped, and has failed.
    pub fn run_limit(mut self, limit: Duration) -> Self {
        self.rules.run_limit = Some(limit);
        self
    }

    fn add<S>(self, worker: &mut Worker<E, S>, in_tx: bool, process: Process<E>) {
        let Self {
            stream,
            name: consumer,
            rules,
            ..
        } = self;
        worker.parts.push(Part::Consumer(ConsumerPart {
            stream,
            consumer,
            rules,
            in_tx,
            process,
            put_off: Default::default(),
        }));
    }
}

impl<E, S, T> Source<E, S> for Consumer<E, T>
where
    E: Engine,
    S: Clone + Send + Sync + 'static,
    T: DeserializeOwned + Send + 'static,
{
    type Context = Received<S>;
    type Input = T;
    type Answer = Outcome;

    fn add_to(self, worker: &mut Worker<E, S>, handler: Handler<E, Received<S>, T, Outcome>) {
        let (in_tx, state, handler) = (handler.is_in_tx(), worker.state.clone(), Arc::new(handler));
        let process: Process<E> = Box::new(move |part, shared, step| {
            Box::pin(process(
                part,
                shared,
                step,
                state.clone(),
                Arc::clone(&handler),
            ))
        });
        self.add(worker, in_tx, process);
    }
}

impl<E, S, T> Source<E, S> for Consumer<E, T, InBatches>
where
    E: Engine,
    S: Clone + Send + Sync + 'static,
    T: DeserializeOwned + Send + 'static,
{
    type Context = ReceivedBatch<S>;
    type Input = Vec<T>;
    type Answer = Outcome;

    fn add_to(
        self,
        worker: &mut Worker<E, S>,
        handler: Handler<E, ReceivedBatch<S>, Vec<T>, Outcome>,
    ) {
        let (in_tx, state, handler) = (handler.is_in_tx(), worker.state.clone(), Arc::new(handler));
        let process: Process<E> = Box::new(move |part, shared, step| {
            Box::pin(process_set(
                part,
                shared,
                step,
                state.clone(),
                Arc::clone(&handler),
            ))
        });
        self.add(worker, in_tx, process);
    }
}

/// The events of a stream, in order for each key, see [`TypedStream::by_key`].
#[derive(Debug)]
#[must_use = "a source does nothing until a worker handles it"]
pub struct ByKey<E, T> {
    stream: Stream<E>,
    jobs: Slots<E, T>,
    max_backlog: Option<u32>,
    /// The deprecated registrations do. A new policy then ends the order until the next start.
    pub(crate) allows_outbox: bool,
}

impl<E, T> ByKey<E, T> {
    /// Sets the number of live jobs in the queue at which further events stay in their stream, as long as a job waits for a
    /// slot. So no key holds up the others. Default 10,000; a worker refuses 0.
    pub fn max_backlog(mut self, jobs: u32) -> Self {
        self.max_backlog = Some(jobs);
        self
    }
}

impl<E, S, T> Source<E, S> for ByKey<E, T>
where
    E: Engine,
    S: Clone + Send + Sync + 'static,
    T: DeserializeOwned + Send + 'static,
{
    type Context = Attempt<S>;
    type Input = T;
    type Answer = Outcome;

    fn add_to(self, worker: &mut Worker<E, S>, handler: Handler<E, Attempt<S>, T, Outcome>) {
        let (stream, queue, max_backlog) = (self.stream, self.jobs.queue.clone(), self.max_backlog);
        if queue.name() != &**queue.shared_name() && !self.allows_outbox {
            let outbox = queue.name().to_owned();
            worker.refusal = Some(Box::new(move || {
                Err(Error::InvalidArgument {
                    argument: "jobs",
                    value: outbox.clone(),
                    reason: "a consumer by key needs a queue, not an outbox".into(),
                })
            }));
        }
        worker.parts.push(Part::Forward(ForwardPart {
            stream,
            queue,
            max_backlog,
        }));
        self.jobs.add_to(worker, handler);
    }
}

impl Job {
    /// Returns the offset of the event, for a job of [`TypedStream::by_key`].
    #[must_use]
    pub fn event_offset(&self) -> Option<i64> {
        self.headers.get(EVENT_OFFSET)?.parse().ok()
    }

    /// Returns the key of the event as it was published, for a job of [`TypedStream::by_key`].
    #[must_use]
    pub fn event_key(&self) -> Option<&str> {
        self.headers.get(EVENT_KEY)
    }
}
