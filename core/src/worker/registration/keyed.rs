//! Parallel consumers: a stream that is forwarded into a queue, with a group for each key.

use serde::de::DeserializeOwned;

use crate::engine::{Engine, Job};
use crate::headers::{EVENT_KEY, EVENT_OFFSET};
use crate::queue::Queue;
use crate::queue::typed::TypedQueue;
use crate::stream::Stream;
use crate::worker::consumer::forward::ForwardPart;
use crate::worker::run::Part;
use crate::worker::{Attempt, Failure, Outcome, TxHandler, Worker};

impl<E: Engine, S: Clone + Send + Sync + 'static> Worker<E, S> {
    /// Processes the events of a stream side by side over all processes, and those of each key in order.
    /// Events without a key are treated as if they shared one.
    ///
    /// Each event becomes one job of `queue`, with the handle's options, and runs as in [`Worker::queue`].
    /// The consumer has the name of the queue. Until it is [deleted](Stream::delete_consumer), it adds a
    /// [group limit](crate::Policy::group_limit()) of 1 and [`hold_on_dead`](crate::Policy::hold_on_dead())
    /// to every policy of the queue, so a dead job holds up its key until it is requeued or purged.
    ///
    /// [`Worker::run`] fails if the engine lacks policies, or if the worker has another consumer of the
    /// stream with the queue's name.
    ///
    /// ```
    /// # use alkstore::{Engine, QueueOpts, Result, StopToken, Store, Stream, worker::Done};
    /// # async fn example<E: Engine>(store: Store<E>, orders: Stream<E>) -> Result<()> {
    /// let sync = store.queue("sync", QueueOpts::default())?.typed::<u64>();
    /// let worker = store.worker("sync", ()).stream_by_key(&orders, &sync, 8, async |attempt, order| {
    ///     println!("order {order} of {:?} at {:?}", attempt.event_key(), attempt.event_offset());
    ///     Ok(Done)
    /// });
    /// worker.run(StopToken::new()).await?;
    /// # Ok(()) }
    /// ```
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
        Fut: Future<Output = Result<O, Failure>> + Send + 'static,
        O: Into<Outcome> + 'static,
    {
        self.forward(stream, queue).queue(queue, slots, handler)
    }

    /// Processes a stream as [`Worker::stream_by_key`] does, with the transactions of [`Worker::queue_tx`]:
    /// the effects of each event happen exactly once.
    ///
    /// ```
    /// # use alkstore::worker::{Attempt, Done, Failure};
    /// # use alkstore::{Engine, Result, StopToken, Store, Stream, Tx, TypedQueue};
    /// async fn book<E: Engine>(tx: &mut Tx<E>, attempt: Attempt<()>, cents: i64) -> Result<Done, Failure> {
    ///     tx.append_tx("booked", attempt.event_key(), &cents).await?;
    ///     Ok(Done)
    /// }
    ///
    /// # async fn example<E: Engine>(store: Store<E>, payments: Stream<E>, ledger: TypedQueue<E, i64>) -> Result<()> {
    /// store.worker("ledger", ()).stream_by_key_tx(&payments, &ledger, 8, book).run(StopToken::new()).await?;
    /// # Ok(()) }
    /// ```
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
        self.forward(stream, queue).queue_tx(queue, slots, handler)
    }

    /// Sets the number of live jobs in a queue of [`Worker::stream_by_key`] at which further events stay in
    /// their stream, as long as a job waits for a slot. So no key holds up the others. Default 10,000; a worker refuses 0.
    pub fn max_backlog(mut self, jobs: u32) -> Self {
        self.max_backlog = jobs;
        self
    }

    fn forward(mut self, stream: &Stream<E>, queue: &Queue<E>) -> Self {
        let (stream, queue) = (stream.clone(), queue.clone());
        self.parts
            .push(Part::Forward(ForwardPart { stream, queue }));
        self
    }
}

impl Job {
    /// Returns the offset of the event, for a job of [`Worker::stream_by_key`].
    #[must_use]
    pub fn event_offset(&self) -> Option<i64> {
        self.headers.get(EVENT_OFFSET)?.parse().ok()
    }

    /// Returns the key of the event as it was published, for a job of [`Worker::stream_by_key`].
    #[must_use]
    pub fn event_key(&self) -> Option<&str> {
        self.headers.get(EVENT_KEY)
    }
}
