//! The worker's options, and the registration of its handlers.

pub(crate) mod check;
mod closures;
mod keyed;
#[cfg(feature = "tower")]
pub(crate) mod tower;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use serde::de::DeserializeOwned;
use tracing::Span;

use super::consumer::{ConsumerOpts, ConsumerPart, process, process_set};
use super::handler::{Attempt, AttemptResult, Failure, Outcome, Received, TxHandler};
use super::jobs::QueuePart;
use super::jobs::attempt::Around;
use super::jobs::batch::run_batch;
use super::jobs::prefetch::Prefetch;
use super::jobs::slots::Start;
use super::run::{Limits, Part, PrepareSpan, Shared, run};
use super::summary::Summary;
use super::upkeep::activity::Unrecorded;
use super::upkeep::claims::Claims;
use crate::engine::{Engine, Job, StreamEvent};
use crate::error::Result;
use crate::headers::Headers;
use crate::name;
use crate::outbox::Outbox;
use crate::queue::Queue;
use crate::queue::typed::TypedQueue;
use crate::stop::StopToken;
use crate::store::Store;
use crate::stream::Stream;
use check::check;

impl<E: Engine> Store<E> {
    /// Creates a worker. Its handlers share `state`, a cheap clone for each attempt, as in a web
    /// framework.
    ///
    /// `label` shows who works on a job: jobs are claimed by the label and a random part, which is new
    /// for each run.
    ///
    /// ```
    /// # use alkstore::{Engine, Result, StopToken, Store};
    /// # async fn example<E: Engine>(store: Store<E>, stop: StopToken) -> Result<()> {
    /// store.worker("timer", ()).schedules().run(stop).await?;
    /// # Ok(()) }
    /// ```
    pub fn worker<S: Clone + Send + Sync + 'static>(&self, label: &str, state: S) -> Worker<E, S> {
        Worker {
            store: self.clone(),
            label: label.to_owned(),
            state,
            parts: Vec::new(),
            limits: Limits {
                attempt: None,
                grace: Duration::from_secs(20),
                abort: Duration::from_secs(5),
            },
            prefetch: Prefetch::Jobs(0),
            max_backlog: super::consumer::forward::DEFAULT_BACKLOG,
            records_activity: true,
            around: None,
            prepare_span: None,
        }
    }
}

/// Maximum number of slots of a queue. More have no effect.
const MAX_SLOTS: usize = 1 << 28;

/// Number of jobs for transactions that are claimed together even if they run one by one.
const MIN_TX_SLOTS: usize = 8;

/// The background work of a service, see [`Store::worker`].
#[must_use = "a worker does nothing until it runs"]
pub struct Worker<E: Engine, S> {
    store: Store<E>,
    label: String,
    state: S,
    pub(crate) parts: Vec<Part<E>>,
    limits: Limits,
    prefetch: Prefetch,
    pub(crate) max_backlog: u32,
    pub(crate) records_activity: bool,
    around: Option<Around>,
    prepare_span: Option<PrepareSpan>,
}

impl<E: Engine, S> fmt::Debug for Worker<E, S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let queues: Vec<_> = queues(&self.parts).map(Queue::name).collect();
        f.debug_struct("Worker")
            .field("label", &self.label)
            .field("queues", &queues)
            .finish_non_exhaustive()
    }
}

impl<E: Engine, S: Clone + Send + Sync + 'static> Worker<E, S> {
    /// Runs the jobs of a queue, up to `slots` at the same time.
    ///
    /// The handler returns [`Done`](super::Done), another [`Outcome`], or an error. An attempt may run
    /// again on another worker if its claim is lost, so make handlers idempotent or use
    /// [`Worker::queue_tx`]. A closure that captures something clones it for each attempt and returns an
    /// `async move` block.
    ///
    /// ```
    /// # use alkstore::worker::{Done, Outcome};
    /// # use alkstore::{Engine, Result, StopToken, Store, TypedQueue};
    /// # use std::time::Duration;
    /// # async fn example<E: Engine>(store: Store<E>, mail: TypedQueue<E, String>) -> Result<()> {
    /// let worker = store.worker("mailer", ()).queue(&mail, 8, async |attempt, to| {
    ///     if to.is_empty() {
    ///         return Ok(Outcome::Fail { error: "no recipient".to_owned() });
    ///     }
    ///     println!("attempt {} for {to}", attempt.attempts);
    ///     Ok(Outcome::Done)
    /// });
    /// worker.run(StopToken::new()).await?;
    /// # Ok(()) }
    /// ```
    pub fn queue<T, F, Fut, O>(self, queue: &TypedQueue<E, T>, slots: usize, handler: F) -> Self
    where
        T: DeserializeOwned + Send + 'static,
        F: Fn(Attempt<S>, T) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<O, Failure>> + Send + 'static,
        O: Into<Outcome> + 'static,
    {
        let start = self.start(handler);
        self.add((**queue).clone(), None, (slots, slots), 1, start)
    }

    /// Delivers the messages of an outbox, up to `slots` at the same time, as [`Worker::queue`] runs
    /// jobs.
    ///
    /// ```
    /// # use alkstore::worker::Done;
    /// # use alkstore::{Engine, Outbox, Result, StopToken, Store};
    /// # async fn send(invoice: &str) -> std::io::Result<()> { Ok(()) }
    /// # async fn example<E: Engine>(store: Store<E>, invoices: Outbox<E>) -> Result<()> {
    /// let worker = store.worker("sender", ());
    /// let worker = worker.outbox(&invoices, 2, async |_message, invoice: String| {
    ///     send(&invoice).await?;
    ///     Ok(Done)
    /// });
    /// worker.run(StopToken::new()).await?;
    /// # Ok(()) }
    /// ```
    pub fn outbox<T, F, Fut, O>(self, outbox: &Outbox<E>, slots: usize, handler: F) -> Self
    where
        T: DeserializeOwned + Send + 'static,
        F: Fn(Attempt<S>, T) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<O, Failure>> + Send + 'static,
        O: Into<Outcome> + 'static,
    {
        let start = self.start(handler);
        let (queue, name) = outbox.parts();
        self.add(
            queue.clone(),
            Some(Arc::clone(name)),
            (slots, slots),
            1,
            start,
        )
    }

    fn start<T, F, Fut, O>(&self, handler: F) -> Start<E>
    where
        T: DeserializeOwned + Send + 'static,
        F: Fn(Attempt<S>, T) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<O, Failure>> + Send + 'static,
        O: Into<Outcome> + 'static,
    {
        let (state, handler) = (self.state.clone(), Arc::new(handler));
        Arc::new(move |jobs| match jobs.first() {
            Some(job) => Box::pin(Arc::clone(job).run(state.clone(), Arc::clone(&handler))),
            None => Box::pin(std::future::ready(None)),
        })
    }

    /// Runs the jobs of a queue in transactions, up to `slots` at the same time.
    ///
    /// The effects of the handler commit together with the ack, so they happen exactly once, even if
    /// the worker was suspended and has lost the claim. Every result but [`Done`](super::Done) rolls
    /// back. No transaction is open while the worker waits for jobs. On SQLite a transaction holds the
    /// only writer: do slow work, such as requests to other services, in a plain handler.
    ///
    /// The handlers of a store's workers use up to four fifths of its connections, and take turns beyond
    /// that. A job keeps its claim while it waits, and the wait does not count against [`Worker::run_limit`].
    ///
    /// ```
    /// # use alkstore::worker::{Attempt, Done, Failure};
    /// # use alkstore::{Engine, EnqueueOpts, Result, StopToken, Store, Tx, TypedQueue};
    /// async fn charge<E: Engine>(
    ///     tx: &mut Tx<E>,
    ///     _attempt: Attempt<()>,
    ///     bill: u64,
    /// ) -> Result<Done, Failure> {
    ///     // sqlx::query("UPDATE accounts …").execute(tx.connection()).await?;
    ///     tx.enqueue_tx("receipts", EnqueueOpts::default(), &bill).await?;
    ///     Ok(Done)
    /// }
    ///
    /// # async fn example<E: Engine>(store: Store<E>, bills: TypedQueue<E, u64>) -> Result<()> {
    /// store.worker("biller", ()).queue_tx(&bills, 4, charge).run(StopToken::new()).await?;
    /// # Ok(()) }
    /// ```
    pub fn queue_tx<T, H>(self, queue: &TypedQueue<E, T>, slots: usize, handler: H) -> Self
    where
        T: DeserializeOwned + Send + 'static,
        H: for<'t> TxHandler<'t, E, Attempt<S>, T> + 'static,
    {
        let (state, handler) = (self.state.clone(), Arc::new(handler));
        let start: Start<E> = Arc::new(move |jobs| match jobs.first() {
            Some(job) => Box::pin(Arc::clone(job).run_tx(state.clone(), Arc::clone(&handler))),
            None => Box::pin(std::future::ready(None)),
        });
        // Further jobs would wait for their turn here, while another worker could run them.
        let turns = self.store.turns().max_transactions();
        let slots = (slots.min(turns.max(MIN_TX_SLOTS)), slots.min(turns));
        let mut worker = self.add((**queue).clone(), None, slots, 1, start);
        if let Some(Part::Queue(part)) = worker.parts.last_mut() {
            part.in_tx = true;
        }
        worker
    }

    /// Runs up to `n` jobs of a queue in one call of the handler. It returns a result for each job, in
    /// order. Each job is an attempt with a span of its own; the handler runs in none of them.
    ///
    /// ```
    /// # use alkstore::worker::Done;
    /// # use alkstore::{Engine, Result, StopToken, Store, TypedQueue};
    /// # async fn example<E: Engine>(store: Store<E>, pages: TypedQueue<E, u64>) -> Result<()> {
    /// let worker = store.worker("indexer", ()).batch(&pages, 100, async |pages| {
    ///     println!("indexing {} pages", pages.len());
    ///     pages.iter().map(|_| Ok(Done)).collect()
    /// });
    /// worker.run(StopToken::new()).await?;
    /// # Ok(()) }
    /// ```
    pub fn batch<T, F, Fut, O>(self, queue: &TypedQueue<E, T>, n: usize, handler: F) -> Self
    where
        T: DeserializeOwned + Send + 'static,
        F: Fn(Vec<(Attempt<S>, T)>) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Vec<Result<O, Failure>>> + Send + 'static,
        O: Into<Outcome> + Send + 'static,
    {
        let shared = Arc::new((self.state.clone(), handler));
        let start: Start<E> = Arc::new(move |jobs| {
            let shared = Arc::clone(&shared);
            Box::pin(async move { run_batch(jobs, &shared.0, &shared.1).await })
        });
        self.add((**queue).clone(), None, (1, 1), n, start)
    }

    /// Processes the events of a stream in order, from the saved offset of `consumer`, each in a
    /// transaction.
    ///
    /// The effects of the handler commit together with the offset, so they happen exactly once, with
    /// any number of instances. An event that fails is tried again after a pause, for as long as it
    /// takes; [`Worker::stream_with`] sets a limit.
    ///
    /// ```
    /// # use alkstore::worker::{Done, Failure, Received};
    /// # use alkstore::{Engine, Result, StopToken, Store, Stream, Tx};
    /// async fn project<E: Engine>(
    ///     tx: &mut Tx<E>,
    ///     event: Received<()>,
    ///     order: u64,
    /// ) -> Result<Done, Failure> {
    ///     // sqlx::query("INSERT INTO invoices …").execute(tx.connection()).await?;
    ///     println!("order {order} at {}", event.offset);
    ///     Ok(Done)
    /// }
    ///
    /// # async fn example<E: Engine>(store: Store<E>, orders: Stream<E>) -> Result<()> {
    /// store.worker("billing", ()).stream(&orders, "billing", project).run(StopToken::new()).await?;
    /// # Ok(()) }
    /// ```
    pub fn stream<T, H>(self, stream: &Stream<E>, consumer: &str, handler: H) -> Self
    where
        T: DeserializeOwned + Send + 'static,
        H: for<'t> TxHandler<'t, E, Received<S>, T> + 'static,
    {
        self.stream_with(stream, consumer, ConsumerOpts::default(), handler)
    }

    /// Processes the events of a stream as [`Worker::stream`] does, with options for batches and for
    /// events that fail.
    pub fn stream_with<T, H>(
        mut self,
        stream: &Stream<E>,
        consumer: &str,
        opts: ConsumerOpts,
        handler: H,
    ) -> Self
    where
        T: DeserializeOwned + Send + 'static,
        H: for<'t> TxHandler<'t, E, Received<S>, T> + 'static,
    {
        let (state, handler) = (self.state.clone(), Arc::new(handler));
        let name: Arc<str> = consumer.into();
        self.parts.push(Part::Consumer(ConsumerPart {
            stream: stream.clone(),
            consumer: consumer.to_owned(),
            opts,
            process: Box::new(move |shared, step| {
                let (state, handler) = (state.clone(), Arc::clone(&handler));
                Box::pin(process(shared, Arc::clone(&name), step, state, handler))
            }),
        }));
        self
    }

    /// Processes the events of a stream as [`Worker::stream_with`] does, with one call of the handler for
    /// each batch, so that it can use set-based SQL.
    ///
    /// The handler gets between one and [`ConsumerOpts::batch()`] events in order, and runs in the span of
    /// the first. A call is never cut short, so choose a number that it handles quickly. After a failure
    /// it gets the same events one at a time.
    ///
    /// ```
    /// # use alkstore::worker::{ConsumerOpts, Done, Failure};
    /// # use alkstore::{Engine, Result, StopToken, Store, Stream, StreamEvent, Tx};
    /// async fn add<E: Engine>(tx: &mut Tx<E>, _: (), events: Vec<(StreamEvent, i64)>) -> Result<Done, Failure> {
    ///     let cents: i64 = events.iter().map(|(_, cents)| cents).sum();
    ///     // sqlx::query("UPDATE totals …").bind(cents).execute(tx.connection()).await?;
    ///     Ok(Done)
    /// }
    ///
    /// # async fn example<E: Engine>(store: Store<E>, orders: Stream<E>) -> Result<()> {
    /// let opts = ConsumerOpts::default().batch(500);
    /// store.worker("totals", ()).stream_batch(&orders, "totals", opts, add).run(StopToken::new()).await?;
    /// # Ok(()) }
    /// ```
    pub fn stream_batch<T, H>(
        mut self,
        stream: &Stream<E>,
        consumer: &str,
        opts: ConsumerOpts,
        handler: H,
    ) -> Self
    where
        T: DeserializeOwned + Send + 'static,
        H: for<'t> TxHandler<'t, E, S, Vec<(StreamEvent, T)>> + 'static,
    {
        let (state, handler) = (self.state.clone(), Arc::new(handler));
        let name: Arc<str> = consumer.into();
        self.parts.push(Part::Consumer(ConsumerPart {
            stream: stream.clone(),
            consumer: consumer.to_owned(),
            opts,
            process: Box::new(move |shared, step| {
                let (state, handler) = (state.clone(), Arc::clone(&handler));
                Box::pin(process_set(shared, Arc::clone(&name), step, state, handler))
            }),
        }));
        self
    }

    fn add(
        mut self,
        queue: Queue<E>,
        outbox: Option<Arc<str>>,
        (slots, at_once): (usize, usize),
        jobs_per_slot: usize,
        start: Start<E>,
    ) -> Self {
        self.parts.push(Part::Queue(QueuePart {
            queue,
            outbox,
            slots: slots.min(MAX_SLOTS),
            at_once: at_once.min(MAX_SLOTS),
            jobs_per_slot,
            in_tx: false,
            start,
        }));
        self
    }

    /// Fires the schedules as well, see [`Store::run_schedules`].
    pub fn schedules(mut self) -> Self {
        self.parts.push(Part::Schedules);
        self
    }

    /// Sweeps the worker's queues and outboxes at about this interval, see
    /// [`Queue::sweep_expired`](crate::Queue::sweep_expired).
    pub fn sweep(mut self, interval: Duration) -> Self {
        self.parts.push(Part::Sweep(interval));
        self
    }

    /// Sets the time that running attempts have to end after a stop. Default 20 seconds. After it their
    /// tokens are cancelled.
    pub fn grace(mut self, grace: Duration) -> Self {
        self.limits.grace = grace;
        self
    }

    /// Sets the time that cancelled attempts have to end before their futures are dropped. Default 5
    /// seconds.
    pub fn abort_after(mut self, time: Duration) -> Self {
        self.limits.abort = time;
        self
    }

    /// Sets the time limit of an attempt at a job; none by default. Over it the attempt's token is
    /// cancelled, and the attempt has failed if it does not end then. A handler that blocks its thread cannot be
    /// dropped: its heartbeats end, and its claim lapses.
    pub fn run_limit(mut self, limit: Duration) -> Self {
        self.limits.attempt = Some(limit);
        self
    }

    /// Claims up to this number of further jobs of each queue while all slots are busy. Default 0.
    ///
    /// With short handlers, a worker otherwise waits for the commit of a claim most of the time. The claims
    /// of waiting jobs are kept alive, and a stop releases them at once. Other workers cannot run these
    /// jobs meanwhile, so it is not for handlers that take long. They go back after a pause of the queue, and
    /// when it gets a limit or a rate.
    ///
    /// ```
    /// # use alkstore::worker::Done;
    /// # use alkstore::{Engine, Result, StopToken, Store, TypedQueue};
    /// # async fn example<E: Engine>(store: Store<E>, clicks: TypedQueue<E, u64>) -> Result<()> {
    /// let worker = store.worker("counter", ()).queue(&clicks, 8, async |_, _click| Ok(Done));
    /// worker.prefetch(100).run(StopToken::new()).await?;
    /// # Ok(()) }
    /// ```
    pub fn prefetch(mut self, jobs: usize) -> Self {
        self.prefetch = Prefetch::Jobs(jobs);
        self
    }

    /// Claims ahead as [`Worker::prefetch`] does, by the number of jobs that the slots of each queue finish
    /// during a few claims: up to 200 for quick handlers, and none for slow ones. If the handlers become slow,
    /// jobs that have waited for 200 to 400 milliseconds are released without an attempt.
    ///
    /// ```
    /// # use alkstore::{Engine, Result, StopToken, Store, TypedQueue, worker::Done};
    /// # async fn example<E: Engine>(store: Store<E>, clicks: TypedQueue<E, u64>) -> Result<()> {
    /// let worker = store.worker("counter", ()).queue(&clicks, 8, async |_, _| Ok(Done));
    /// worker.prefetch_auto().run(StopToken::new()).await?;
    /// # Ok(()) }
    /// ```
    pub fn prefetch_auto(mut self) -> Self {
        self.prefetch = Prefetch::Auto;
        self
    }

    /// Wraps each attempt at a job, to carry the context of a tenant, to report errors or to measure.
    /// A panic of the handler arrives as an error.
    ///
    /// ```
    /// # use alkstore::{Engine, Result, StopToken, Store};
    /// # async fn example<E: Engine>(store: Store<E>) -> Result<()> {
    /// let worker = store.worker("mailer", ()).around(|job, attempt| async move {
    ///     let result = attempt.await;
    ///     if let Err(failure) = &result {
    ///         println!("job {} failed: {}", job.id, failure.message());
    ///     }
    ///     result
    /// });
    /// worker.run(StopToken::new()).await?;
    /// # Ok(()) }
    /// ```
    pub fn around<F, Fut>(mut self, wrapper: F) -> Self
    where
        F: Fn(Arc<Job>, BoxFuture<'static, AttemptResult>) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = AttemptResult> + Send + 'static,
    {
        self.around = Some(Arc::new(move |job, attempt| {
            Box::pin(wrapper(job, attempt))
        }));
        self
    }

    /// Calls a function with the span of each attempt before it is entered, and with the headers of the job or
    /// event and the number of the attempt. There it can be linked to the trace that the headers name.
    ///
    /// ```
    /// # use alkstore::{Engine, Headers, Result, StopToken, Store};
    /// # fn set_parent(span: &tracing::Span, traceparent: &str) {}
    /// # async fn example<E: Engine>(store: Store<E>) -> Result<()> {
    /// let worker = store.worker("mailer", ()).prepare_span(|span, headers, _attempt| {
    ///     if let Some(traceparent) = headers.get("traceparent") {
    ///         set_parent(span, traceparent);
    ///     }
    /// });
    /// worker.run(StopToken::new()).await?;
    /// # Ok(()) }
    /// ```
    pub fn prepare_span(
        mut self,
        prepare: impl Fn(&Span, &Headers, i64) + Send + Sync + 'static,
    ) -> Self {
        self.prepare_span = Some(Arc::new(prepare));
        self
    }

    /// Works until `stop` is cancelled, and returns the number of attempts by their end.
    ///
    /// After a stop the worker claims no more jobs. Attempts that do not end in time are dropped, and
    /// their jobs are released in one call: they are ready at once on other workers, and the attempts do
    /// not count. The work runs on tasks of its own.
    ///
    /// # Errors
    ///
    /// [`Error::InvalidArgument`](crate::Error::InvalidArgument) for zero slots, attempts, batch size, backlog or time
    /// between sweeps, for a trim without a limit,
    /// and for a queue that was added twice; [`Error::InvalidName`](crate::Error::InvalidName) and
    /// [`Error::ReservedName`](crate::Error::ReservedName) for the label and the names of consumers;
    /// [`Error::Database`](crate::Error::Database) if the store is closed or without a Tokio runtime;
    /// [`Error::Closed`](crate::Error::Closed) if the database is gone. The worker repeats calls that fail for
    /// other reasons.
    ///
    /// # Cancel safety
    ///
    /// A dropped call stops without a grace: attempts have the time of [`Worker::abort_after`], and
    /// their jobs are released. [`Store::close`] waits for that.
    pub async fn run(self, stop: impl Into<StopToken>) -> Result<Summary> {
        let stop = stop.into();
        let background = self.store.background();
        if background.wait_for_spawner(&stop).await.is_none() {
            return Ok(Summary::default());
        }
        let shared = self.shared(&stop)?;
        run(Arc::new(shared), self.parts).await
    }

    /// Validates the worker, and returns the state of a run.
    pub(crate) fn shared(&self, stop: &StopToken) -> Result<Shared<E>> {
        check(self)?;
        name::check_local(&self.label)?;
        let worker = format!("{}-{:08x}", self.label, fastrand::u32(..));
        name::check_local(&worker)?;
        Ok(Shared {
            activity: self.records_activity.then(Unrecorded::default),
            reporter: super::upkeep::report::Reporter::new(&self.store),
            expiries: Arc::default(),
            claims: Arc::new(Claims::new(self.store.clone())?),
            store: self.store.clone(),
            worker,
            stop: stop.child(),
            dropped: StopToken::new(),
            cancel: StopToken::new(),
            limits: self.limits,
            prefetch: self.prefetch,
            max_backlog: self.max_backlog.into(),
            consumers: self.parts.iter().filter_map(Part::consumer).collect(),
            suspect_event: tokio::sync::Mutex::default(),
            around: self.around.clone(),
            prepare_span: self.prepare_span.clone(),
            queues: queues(&self.parts).cloned().collect(),
        })
    }
}

fn queues<E: Engine>(parts: &[Part<E>]) -> impl Iterator<Item = &Queue<E>> {
    parts.iter().filter_map(|part| match part {
        Part::Queue(part) => Some(&part.queue),
        _ => None,
    })
}
