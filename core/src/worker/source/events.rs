//! Sources that deliver a stream's events.

use std::marker::PhantomData;
use std::time::Duration;

use serde::de::DeserializeOwned;

use super::Source;
use super::jobs::Slots;
use crate::engine::{Engine, Job};
use crate::error::Error;
use crate::headers::{EVENT_KEY, EVENT_OFFSET};
use crate::outlined::outlined;
use crate::queue::typed::TypedQueue;
use crate::stream::Stream;
use crate::stream::typed::TypedStream;
use crate::worker::consumer::forward::{DEFAULT_BACKLOG, ForwardPart};
use crate::worker::consumer::{ConsumerPart, Process, Rules, for_batches, for_events};
use crate::worker::handler::Handler;
use crate::worker::part::Part;
use crate::worker::untyped::{EventBatchHandler, EventHandler};
use crate::worker::{Attempt, Outcome, Received, ReceivedBatch, SkippedEvent, Worker};

/// # Consuming events
impl<E: Engine, T> TypedStream<E, T> {
    /// Returns a source that delivers events in order, starting after the named consumer's saved
    /// offset.
    ///
    /// Any number of instances can run the same consumer. With [`Worker::handle`], one is active
    /// and the others stand by. A standby takes over within a second of a shutdown, or within 17
    /// seconds of a crash.
    ///
    /// A failing event is retried with backoff indefinitely, unless you set a limit with
    /// [`Consumer::skip_after`] or [`Consumer::stop_after`].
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
            starts_at_end: false,
            input: PhantomData,
        }
    }

    /// Returns a source that processes events concurrently across all processes, while keeping each
    /// key's events in order. Events without a key are treated as sharing one key.
    ///
    /// Each event becomes a job in the queue that `jobs` was created from, with that handle's
    /// options. The consumer is named after the queue. Until the consumer is
    /// [deleted](Stream::delete_consumer), any policy on the queue also gets a
    /// [group limit](crate::Policy::group_limit()) of 1 and
    /// [`hold_on_dead`](crate::Policy::hold_on_dead()). A dead job therefore blocks its key until
    /// you requeue or purge it.
    ///
    /// [`Worker::run`] fails if `jobs` comes from an outbox, the engine doesn't support policies,
    /// or the worker has another consumer with the same name on this stream.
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
    #[doc(alias = "partition")]
    pub fn by_key(&self, jobs: Slots<E, T>) -> ByKey<E, T> {
        ByKey {
            stream: Stream::clone(self),
            jobs,
            max_backlog: DEFAULT_BACKLOG,
            starts_at_end: false,
        }
    }
}

/// A source that delivers a stream's events in order. Created by [`TypedStream::consumer`].
///
/// `M` is [`OneByOne`] or [`InBatches`], depending on what the handler receives.
#[derive(Debug)]
#[must_use = "a source does nothing until a worker handles it"]
pub struct Consumer<E, T, M = OneByOne> {
    stream: Stream<E>,
    name: String,
    pub(crate) rules: Rules,
    starts_at_end: bool,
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
    /// Passes up to `size` events to each handler call, which allows set-based SQL. [`Worker::run`]
    /// fails if `size` is 0.
    ///
    /// A batch takes the available events and never waits for more. It ends early with the event
    /// that brings its size to 4 MiB.
    ///
    /// If a batch fails or is snoozed, no attempt is used and its events are redelivered one by
    /// one. A consumer with an attempt limit also splits up its first batch after startup, because
    /// one of those events may have crashed the previous process.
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
            starts_at_end,
            ..
        } = self.per_commit(size);
        Consumer {
            stream,
            name,
            rules,
            starts_at_end,
            input: PhantomData,
        }
    }

    /// Shares one commit among up to `events` handler calls. Defaults to 1.
    ///
    /// The rules of [`Consumer::batches`] apply. Once 200 milliseconds have passed or shutdown has
    /// begun, the consumer commits as soon as the current call returns. With `handle_tx`, it also
    /// commits before an event with other headers, as [`Slots::per_commit`](crate::worker::Slots::per_commit) does.
    pub fn per_commit(mut self, events: usize) -> Self {
        self.rules.batch = Some(events);
        self
    }
}

impl<E: Engine, T, M> Consumer<E, T, M> {
    /// Makes a new consumer skip the events that the stream already has.
    ///
    /// The first worker or drain to start the consumer stores its position, and
    /// [`Stream::consumers`] lists it from then on. Every event that commits later is delivered.
    /// The option has no effect on a listed consumer, even at offset 0, but it applies again after
    /// [`Stream::delete_consumer`].
    ///
    /// On Postgres, appended events can't get their offsets while a transaction that has called
    /// `publish_tx` on the stream is open. Those still without one at the start are delivered too.
    ///
    /// If the engine doesn't support this option, the worker returns an error when it starts.
    ///
    /// ```
    /// # use alkstore::{Engine, Store, TypedStream};
    /// # fn example<E: Engine>(store: Store<E>, signups: TypedStream<E, String>) {
    /// let worker = store.worker("mail", ()).handle(signups.consumer("welcome").start_at_end(), async |_, address| {
    ///     println!("welcome, {address}");
    ///     Ok(())
    /// });
    /// # }
    /// ```
    #[doc(alias = "latest", alias = "auto_offset_reset")]
    pub fn start_at_end(mut self) -> Self {
        self.starts_at_end = true;
        self
    }

    /// Skips an event after this many attempts, and enqueues a copy in `queue` with that handle's
    /// options.
    ///
    /// See [`Consumer::stop_after`] for how attempts are counted.
    ///
    /// ```
    /// # use alkstore::{Engine, QueueDef, Result, Store, TypedStream, worker::SkippedEvent};
    /// const SKIPPED: QueueDef<SkippedEvent> = QueueDef::new("skipped orders");
    ///
    /// # fn example<E: Engine>(store: Store<E>, orders: TypedStream<E, u64>) -> Result<()> {
    /// let invoices = orders.consumer("invoices").skip_after(10, &store.queue_of(SKIPPED));
    /// # Ok(()) }
    /// ```
    #[doc(alias = "dead_letter")]
    pub fn skip_after(mut self, attempts: u32, queue: &TypedQueue<E, SkippedEvent>) -> Self {
        self.rules.max_attempts = Some(attempts);
        self.rules.skip_to = Some((queue.shared_name().to_string(), queue.settings));
        self.rules.skip_database = queue.store().engine().database_id();
        self
    }

    /// Stops the consumer once an event has used this many attempts. It tries the event again when
    /// the worker restarts. [`Worker::run`] fails if `attempts` is 0.
    ///
    /// Attempts are persisted, so the limit also applies to an event that crashes the process. Such
    /// an event gets at least 3 attempts, and may exceed the limit by one attempt per instance.
    /// Attempts that are snoozed or interrupted by shutdown don't count.
    pub fn stop_after(mut self, attempts: u32) -> Self {
        self.rules.max_attempts = Some(attempts);
        (self.rules.skip_to, self.rules.skip_database) = (None, None);
        self
    }

    /// Sets a timeout for each handler call. There is none by default. A call that times out is
    /// dropped and counts as a failure. If it blocks its thread instead, another instance takes over
    /// as after a freeze.
    #[doc(alias = "timeout")]
    pub fn run_limit(mut self, limit: Duration) -> Self {
        self.rules.run_limit = Some(limit);
        self
    }

    fn add<S>(self, worker: &mut Worker<E, S>, in_tx: bool, process: Process<E>) {
        let Self {
            stream,
            name: consumer,
            rules,
            starts_at_end,
            ..
        } = self;
        let part = Part::Consumer(ConsumerPart {
            stream,
            consumer,
            rules,
            starts_at_end,
            in_tx,
            run: |part, shared| outlined(part.run(shared)),
            process,
            pulse: Default::default(),
            last_save: Default::default(),
            postponed: Default::default(),
        });
        worker.parts.push(part);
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
        let handler = EventHandler::new(handler, worker.state.clone());
        self.add(worker, handler.in_tx, for_events(handler));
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
        let handler = EventBatchHandler::new(handler, worker.state.clone());
        self.add(worker, handler.in_tx, for_batches(handler));
    }
}

/// A source that delivers each key's events in order. Created by [`TypedStream::by_key`].
#[derive(Debug)]
#[must_use = "a source does nothing until a worker handles it"]
pub struct ByKey<E, T> {
    stream: Stream<E>,
    jobs: Slots<E, T>,
    max_backlog: u32,
    starts_at_end: bool,
}

impl<E, T> ByKey<E, T> {
    /// Makes a new consumer skip the events that the stream already has. The rules of
    /// [`Consumer::start_at_end`] apply.
    ///
    /// ```
    /// # use alkstore::{Engine, TypedQueue, TypedStream};
    /// # fn example<E: Engine>(orders: TypedStream<E, u64>, sync: TypedQueue<E, u64>) {
    /// let new_orders = orders.by_key(sync.slots(8)).start_at_end();
    /// # }
    /// ```
    pub fn start_at_end(mut self) -> Self {
        self.starts_at_end = true;
        self
    }

    /// Pauses turning events into jobs once the queue has this many live jobs.
    ///
    /// The limit only applies while jobs are waiting for a slot or the queue is paused, so a stuck
    /// key can't block other keys. Defaults to 10,000. [`Worker::run`] fails if `jobs` is 0.
    pub fn max_backlog(mut self, jobs: u32) -> Self {
        self.max_backlog = jobs;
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
        let stream = self.stream;
        let queue = self.jobs.queue.clone();
        let max_backlog = self.max_backlog;
        // The engine orders the queue that is named after the consumer, and an outbox is stored under another name.
        if queue.name() != &**queue.shared_name() {
            let outbox = queue.name().to_owned();
            worker.config_error = Some(Box::new(move || {
                Err(Error::InvalidArgument {
                    argument: "jobs",
                    value: outbox.clone(),
                    reason: "`by_key` needs a queue, not an outbox".into(),
                })
            }));
        }
        let part = Part::Forward(ForwardPart {
            stream,
            queue,
            max_backlog,
            starts_at_end: self.starts_at_end,
            run: |part, leases| outlined(part.run(leases)),
        });
        worker.parts.push(part);
        self.jobs.add_to(worker, handler);
    }
}

/// # Jobs created from stream events
impl Job {
    /// Returns the event's offset, if this job was created by [`TypedStream::by_key`].
    #[must_use]
    pub fn event_offset(&self) -> Option<i64> {
        self.headers.get(EVENT_OFFSET)?.parse().ok()
    }

    /// Returns the event's original key, if this job was created by [`TypedStream::by_key`].
    #[must_use]
    pub fn event_key(&self) -> Option<&str> {
        self.headers.get(EVENT_KEY)
    }
}
