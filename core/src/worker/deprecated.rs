//! Deprecated methods for registering handlers and draining a worker.
//!
//! Queues registered this way only prefetch if `prefetch` or `prefetch_auto` is set on the worker.

#![allow(deprecated, reason = "this module defines the deprecated names")]

use std::sync::Arc;
use std::time::Duration;

use futures::{FutureExt as _, TryFutureExt as _};
use serde::de::DeserializeOwned;

use super::consumer::Rules;
use super::drain::ConsumerDelays;
use super::handler::Handler;
use super::jobs::state::Prefetch;
use super::{
    Attempt, AttemptBatch, Consumer, Failure, Outcome, Received, ReceivedBatch, Slots, Source,
    Summary, Worker,
};
use crate::clock::Clock;
use crate::engine::{Engine, StreamEvent};
use crate::error::{Error, Result};
use crate::name;
use crate::options::QueueOpts;
use crate::outbox::Outbox;
use crate::queue::typed::TypedQueue;
use crate::stream::Stream;
use crate::tx::Tx;

impl<E: Engine, S: Clone + Send + Sync + 'static> Worker<E, S> {
    /// Runs the jobs of a queue, up to `slots` at the same time.
    #[doc(hidden)]
    #[deprecated(note = "use `handle(queue.slots(n), handler)`")]
    pub fn queue<T, F, Fut, O>(self, queue: &TypedQueue<E, T>, slots: usize, handler: F) -> Self
    where
        T: DeserializeOwned + Send + 'static,
        F: Fn(Attempt<S>, T) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<O, Failure>> + Send + 'static,
        O: Into<Outcome> + 'static,
    {
        self.handle(slots_of(queue, slots), shared(handler))
    }

    /// Delivers the messages of an outbox, up to `slots` at the same time.
    #[doc(hidden)]
    #[deprecated(note = "use `handle(outbox.typed().slots(n), handler)`")]
    pub fn outbox<T, F, Fut, O>(self, outbox: &Outbox<E>, slots: usize, handler: F) -> Self
    where
        T: DeserializeOwned + Send + 'static,
        F: Fn(Attempt<S>, T) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<O, Failure>> + Send + 'static,
        O: Into<Outcome> + 'static,
    {
        self.queue(&outbox.clone().typed(), slots, handler)
    }

    /// Runs the jobs of a queue in transactions.
    #[doc(hidden)]
    #[deprecated(note = "use `handle_tx(queue.slots(n), handler)`")]
    pub fn queue_tx<T, H>(self, queue: &TypedQueue<E, T>, slots: usize, handler: H) -> Self
    where
        T: DeserializeOwned + Send + 'static,
        H: for<'t> TxHandler<'t, E, Attempt<S>, T> + 'static,
    {
        self.in_tx(slots_of(queue, slots), handler, |attempt, payload| {
            (attempt, payload)
        })
    }

    /// Like [`Worker::queue_tx`], but infers a closure's argument types.
    #[doc(hidden)]
    #[deprecated(note = "use `handle_tx(queue.slots(n), handler)`")]
    pub fn queue_tx_fn<T, H, O>(self, queue: &TypedQueue<E, T>, slots: usize, handler: H) -> Self
    where
        T: DeserializeOwned + Send + 'static,
        H: AsyncFn(&mut Tx<E>, Attempt<S>, T) -> std::result::Result<O, Failure>,
        H: for<'t> TxHandler<'t, E, Attempt<S>, T> + 'static,
    {
        self.queue_tx(queue, slots, handler)
    }

    /// Runs up to `n` jobs of a queue in one call of the handler, which returns a result for each.
    #[doc(hidden)]
    #[deprecated(note = "use `handle(queue.batches(n), handler)`")]
    pub fn batch<T, F, Fut, O>(self, queue: &TypedQueue<E, T>, n: usize, handler: F) -> Self
    where
        T: DeserializeOwned + Send + 'static,
        F: Fn(Vec<(Attempt<S>, T)>) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Vec<Result<O, Failure>>> + Send + 'static,
        O: Into<Outcome> + Send + 'static,
    {
        let mut batches = queue.batches(n);
        batches.options.prefetch = None;
        let call = move |batch: AttemptBatch<S>, payloads: Vec<T>| {
            handler(batch.attempts.into_iter().zip(payloads).collect()).map(Ok)
        };
        self.handle(batches, shared(call))
    }

    /// Processes the events of a stream in order, each in a transaction.
    #[doc(hidden)]
    #[deprecated(note = "use `handle_tx(stream.consumer(name), handler)`")]
    pub fn stream<T, H>(self, stream: &Stream<E>, consumer: &str, handler: H) -> Self
    where
        T: DeserializeOwned + Send + 'static,
        H: for<'t> TxHandler<'t, E, Received<S>, T> + 'static,
    {
        self.stream_with(stream, consumer, ConsumerOpts::default(), handler)
    }

    /// Like [`Worker::stream`], but a closure only needs to annotate its payload type.
    #[doc(hidden)]
    #[deprecated(note = "use `handle_tx(stream.consumer(name), handler)`")]
    pub fn stream_fn<T, H, O>(self, stream: &Stream<E>, consumer: &str, handler: H) -> Self
    where
        T: DeserializeOwned + Send + 'static,
        H: AsyncFn(&mut Tx<E>, Received<S>, T) -> std::result::Result<O, Failure>,
        H: for<'t> TxHandler<'t, E, Received<S>, T> + 'static,
    {
        self.stream(stream, consumer, handler)
    }

    /// Like [`Worker::stream`], with options.
    #[doc(hidden)]
    #[deprecated(
        note = "use `handle_tx(stream.consumer(name), handler)`, with the settings of `Consumer`"
    )]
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
        let consumer = self.with_opts(stream.clone().typed().consumer(consumer), opts);
        self.in_tx(consumer, handler, |event, payload| (event, payload))
    }

    /// Like [`Worker::stream_with`], but calls the handler once per batch.
    #[doc(hidden)]
    #[deprecated(note = "use `handle_tx(stream.consumer(name).batches(n), handler)`")]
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
        let consumer = self.with_opts(stream.clone().typed().consumer(consumer).batches(1), opts);
        self.in_tx(
            consumer,
            handler,
            |batch: ReceivedBatch<S>, payloads: Vec<T>| {
                (
                    batch.state,
                    batch.events.into_iter().zip(payloads).collect(),
                )
            },
        )
    }

    /// Processes a stream's events concurrently, keeping each key's events in order.
    #[doc(hidden)]
    #[deprecated(note = "use `handle(stream.by_key(queue.slots(n)), handler)`")]
    pub fn stream_by_key<T, F, Fut, O>(
        self,
        stream: &Stream<E>,
        queue: &TypedQueue<E, T>,
        slots: usize,
        handler: F,
    ) -> Self
    where
        T: DeserializeOwned + Send + 'static,
        F: Fn(Attempt<S>, T) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = std::result::Result<O, Failure>> + Send + 'static,
        O: Into<Outcome> + 'static,
    {
        self.handle(by_key(stream, queue, slots), shared(handler))
    }

    /// Like [`Worker::stream_by_key`], but runs the handler in a transaction.
    #[doc(hidden)]
    #[deprecated(note = "use `handle_tx(stream.by_key(queue.slots(n)), handler)`")]
    pub fn stream_by_key_tx<T, H>(
        self,
        stream: &Stream<E>,
        queue: &TypedQueue<E, T>,
        slots: usize,
        handler: H,
    ) -> Self
    where
        T: DeserializeOwned + Send + 'static,
        H: for<'t> TxHandler<'t, E, Attempt<S>, T> + 'static,
    {
        let events = by_key(stream, queue, slots);
        self.in_tx(events, handler, |attempt, payload| (attempt, payload))
    }

    /// Sets the backlog limit for by-key consumers that don't set their own.
    #[doc(hidden)]
    #[deprecated(note = "use `ByKey::max_backlog`")]
    pub fn max_backlog(mut self, jobs: u32) -> Self {
        self.max_backlog = jobs;
        self
    }

    /// Sets the timeout for job attempts, for sources that don't set their own.
    #[doc(hidden)]
    #[deprecated(note = "use `run_limit` of the source, as in `queue.slots(n).run_limit(limit)`")]
    pub fn run_limit(mut self, limit: Duration) -> Self {
        self.limits.attempt = Some(limit);
        self
    }

    /// Prefetches up to this many jobs per queue registered with a deprecated method. Default 0.
    #[doc(hidden)]
    #[deprecated(note = "workers prefetch jobs automatically")]
    pub fn prefetch(mut self, jobs: usize) -> Self {
        self.prefetch = Prefetch::Jobs(jobs);
        self
    }

    /// Enables adaptive prefetch, as in [`TypedQueue::slots`], for queues registered with a
    /// deprecated method.
    #[doc(hidden)]
    #[deprecated(note = "workers prefetch jobs automatically")]
    pub fn prefetch_auto(mut self) -> Self {
        self.prefetch = Prefetch::Auto;
        self
    }

    /// Registers a [`TxHandler`]. `convert` maps the source's arguments to the handler's.
    fn in_tx<W, H, A, T>(
        mut self,
        source: W,
        handler: H,
        convert: fn(W::Context, W::Input) -> (A, T),
    ) -> Self
    where
        W: Source<E, S, Answer = Outcome>,
        H: for<'t> TxHandler<'t, E, A, T> + 'static,
        A: 'static,
        T: 'static,
    {
        let handler = Handler::InTx(Box::new(move |tx, context, input| {
            let (context, input) = convert(context, input);
            Box::pin(handler.call(tx, context, input).map_ok(Into::into))
        }));
        source.add_to(&mut self, handler);
        self
    }

    fn with_opts<T, M>(
        &mut self,
        mut consumer: Consumer<E, T, M>,
        opts: ConsumerOpts,
    ) -> Consumer<E, T, M> {
        consumer.rules = Rules {
            max_attempts: opts.max_attempts,
            skip_to: opts.skip_to.clone().zip(opts.skip_opts.settings().ok()),
            batch: opts.batch,
            run_limit: None,
        };
        if opts.check_skips().is_err() {
            self.config_error = Some(Box::new(move || opts.check_skips()));
        }
        consumer
    }
}

fn by_key<E: Engine, T>(
    stream: &Stream<E>,
    queue: &TypedQueue<E, T>,
    slots: usize,
) -> super::ByKey<E, T> {
    let mut events = stream.clone().typed().by_key(slots_of(queue, slots));
    events.allows_outbox = true;
    events
}

fn slots_of<E: Engine, T>(queue: &TypedQueue<E, T>, slots: usize) -> Slots<E, T> {
    let mut slots = queue.slots(slots);
    slots.options.prefetch = None;
    slots
}

/// Makes a handler cloneable.
fn shared<C, I, R>(handler: impl Fn(C, I) -> R) -> impl Fn(C, I) -> R + Clone {
    let handler = Arc::new(handler);
    move |context, input| handler(context, input)
}

/// Options of [`Worker::stream_with`] and [`Worker::stream_batch`].
#[doc(hidden)]
#[deprecated(note = "use the settings of `Consumer`")]
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ConsumerOpts {
    /// Maximum number of attempts per event. The default, `None`, means unlimited.
    pub max_attempts: Option<u32>,
    /// Queue that gets a [`SkippedEvent`](super::SkippedEvent) after the last attempt. Without it
    /// the consumer stops.
    pub skip_to: Option<String>,
    /// Queue options of the jobs in `skip_to`. Default: those of [`QueueOpts::default`].
    pub skip_opts: QueueOpts,
    /// Maximum number of events in a transaction; `None`, the default, is one.
    pub batch: Option<usize>,
}

impl ConsumerOpts {
    /// Processes up to `n` available events per transaction. [`Worker::run`] fails if `n` is 0.
    #[must_use]
    pub fn batch(mut self, n: usize) -> Self {
        self.batch = Some(n);
        self
    }

    /// Sets the maximum number of attempts at an event.
    #[must_use]
    pub fn max_attempts(mut self, attempts: u32) -> Self {
        self.max_attempts = Some(attempts);
        self
    }

    /// Skips an event after the last attempt, and enqueues it as a
    /// [`SkippedEvent`](super::SkippedEvent) in this queue.
    #[must_use]
    pub fn skip_to(mut self, queue: &str) -> Self {
        self.skip_to = Some(queue.to_owned());
        self
    }

    /// Sets the queue options for skipped events' jobs. [`Worker::run`] fails if you change these
    /// without setting [`skip_to`](Self::skip_to()).
    #[must_use]
    pub fn skip_opts(mut self, opts: QueueOpts) -> Self {
        self.skip_opts = opts;
        self
    }

    fn check_skips(&self) -> Result<()> {
        match &self.skip_to {
            None if self.skip_opts != QueueOpts::default() => {
                return Err(Error::InvalidArgument {
                    argument: "skip_to",
                    value: "None".to_owned(),
                    reason: "`skip_opts` needs a queue".into(),
                });
            }
            Some(queue) if self.max_attempts.is_none() => {
                tracing::warn!(queue, "`skip_to` has no effect: set `max_attempts` too");
            }
            _ => {}
        }
        self.skip_opts.settings()?;
        self.skip_to.as_deref().map_or(Ok(()), name::check_shared)
    }
}

/// A handler that runs in a transaction. Implemented for functions and async closures with these
/// arguments: the transaction, the [`Attempt`] or [`Received`] event, and the payload.
#[doc(hidden)]
#[deprecated(note = "`Worker::handle_tx` takes functions and closures")]
#[diagnostic::on_unimplemented(
    message = "`{Self}` is not a transactional handler",
    label = "write `async |tx: &mut Tx<_>, attempt: {A}, payload: {T}| {{ …; Ok(()) }}`",
    note = "a handler function must return `Result<(), alkstore::worker::Failure>`; `?` converts \
            other errors to `Failure`"
)]
pub trait TxHandler<'t, E: Engine, A, T>: Send + Sync {
    /// Result of an attempt.
    type Output: Into<Outcome>;
    /// Future of an attempt, which may borrow the transaction.
    type Future: Future<Output = std::result::Result<Self::Output, Failure>> + Send + 't;

    /// Runs an attempt.
    fn call(&self, tx: &'t mut Tx<E>, attempt: A, payload: T) -> Self::Future;
}

impl<'t, E, A, T, F, Fut, O> TxHandler<'t, E, A, T> for F
where
    E: Engine,
    F: Fn(&'t mut Tx<E>, A, T) -> Fut + Send + Sync,
    Fut: Future<Output = std::result::Result<O, Failure>> + Send + 't,
    O: Into<Outcome>,
{
    type Output = O;
    type Future = Fut;

    fn call(&self, tx: &'t mut Tx<E>, attempt: A, payload: T) -> Fut {
        self(tx, attempt, payload)
    }
}

impl<E: Engine, S: Clone + Send + Sync + 'static> Worker<E, S> {
    /// Runs everything that is ready, and returns the counts. Stream consumers ignore any delay in
    /// an `Outcome`.
    ///
    /// # Errors
    ///
    /// Same as for [`Worker::drain_now`].
    ///
    /// # Cancel safety
    ///
    /// Same as for [`Worker::drain_now`].
    #[doc(hidden)]
    #[deprecated(note = "use `drain_now`")]
    pub async fn drain(&self) -> Result<Summary> {
        self.drain_through(&Clock::new(), Duration::ZERO).await
    }

    /// Runs everything that becomes ready within `time`, and returns the counts.
    ///
    /// Advances `clock` without checking that the store uses it. Stream consumers ignore any delay
    /// in an `Outcome`.
    ///
    /// # Errors
    ///
    /// Same as for [`Worker::drain_now`].
    ///
    /// # Cancel safety
    ///
    /// Same as for [`Worker::drain_for`].
    #[doc(hidden)]
    #[deprecated(note = "use `drain_for`")]
    pub async fn drain_through(&self, clock: &Clock, time: Duration) -> Result<Summary> {
        Ok(self
            .drain_with(clock, time, ConsumerDelays::Ignore)
            .await?
            .summary)
    }
}
