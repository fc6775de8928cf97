//! Sources of work, and the two ways to give one a handler.

pub(crate) mod deaths;
pub(crate) mod events;
pub(crate) mod jobs;

use futures::TryFutureExt as _;

use super::handler::{Handler, TxFn};
use super::{Failure, Worker};
use crate::engine::Engine;
use crate::tx::Tx;

/// Jobs or events with the settings of their handler, for a worker with the state `S`.
///
/// | source | context | input | the handler returns `Ok` of |
/// |---|---|---|---|
/// | [`TypedQueue::slots`](crate::TypedQueue::slots), [`TypedStream::by_key`](crate::TypedStream::by_key) | [`Attempt`](super::Attempt) | `T` | `()` or an [`Outcome`](super::Outcome) |
/// | [`TypedQueue::deaths`](crate::TypedQueue::deaths) | `Attempt` | [`Death<T>`](crate::Death) | the same |
/// | [`TypedQueue::batches`](crate::TypedQueue::batches) | [`AttemptBatch`](super::AttemptBatch) | `Vec<T>` | the same, or a `Vec` with a result for each job |
/// | [`TypedStream::consumer`](crate::TypedStream::consumer) | [`Received`](super::Received) | `T` | `()` or an `Outcome` |
/// | [`Consumer::batches`](super::Consumer::batches) | [`ReceivedBatch`](super::ReceivedBatch) | `Vec<T>` | `()` or an `Outcome` |
///
/// Only this crate implements it.
#[diagnostic::on_unimplemented(
    message = "`{Self}` is not a source of work",
    label = "write `queue.slots(8)`, `queue.batches(100)` or `stream.consumer(\"name\")`",
    note = "a handle gets these methods by `.typed::<T>()`"
)]
pub trait Source<E: Engine, S>: Sized {
    /// The handler's argument that has the state, and tells about the job or event.
    type Context: Send + 'static;
    /// The handler's argument with the decoded payload.
    type Input: Send + 'static;
    /// The type to which the handler's result converts.
    type Answer: Send + 'static;

    #[doc(hidden)]
    fn add_to(
        self,
        worker: &mut Worker<E, S>,
        handler: Handler<E, Self::Context, Self::Input, Self::Answer>,
    );
}

impl<E: Engine, S> Worker<E, S> {
    /// Runs a handler **at least once** for each job or event of a [`Source`].
    ///
    /// It runs again if its process dies or loses its lease before the end is stored. So make it idempotent, or use
    /// [`Worker::handle_tx`]. An error or a panic is retried after a back-off.
    ///
    /// Each call gets a clone of the handler, with clones of all that it has captured.
    ///
    /// ```
    /// # use alkstore::worker::Outcome;
    /// # use alkstore::{Engine, MINUTE, Result, StopToken, Store, TypedQueue};
    /// # async fn example<E: Engine>(store: Store<E>, mail: TypedQueue<E, String>) -> Result<()> {
    /// let worker = store.worker("mailer", ()).handle(mail.slots(8).run_limit(MINUTE), async |attempt, to| {
    ///     if to.is_empty() {
    ///         return Ok(Outcome::Fail { error: "no recipient".to_owned() });
    ///     }
    ///     println!("attempt {} for {to}", attempt.attempts);
    ///     Ok(Outcome::Done)
    /// });
    /// worker.run(StopToken::new()).await?;
    /// # Ok(()) }
    /// ```
    pub fn handle<W, F, Fut, O>(mut self, source: W, handler: F) -> Self
    where
        W: Source<E, S>,
        F: FnOnce(W::Context, W::Input) -> Fut + Clone + Send + Sync + 'static,
        Fut: Future<Output = Result<O, Failure>> + Send + 'static,
        O: Into<W::Answer> + 'static,
    {
        let handler = Handler::Plain(Box::new(move |context, input| {
            Box::pin(handler.clone()(context, input).map_ok(Into::into))
        }));
        source.add_to(&mut self, handler);
        self
    }

    /// Runs a handler in a transaction, whose effects happen **exactly once** for each job or event of a [`Source`].
    ///
    /// They commit together with the ack or the consumer's offset, and only if no other worker has taken over. Every result
    /// but `Done` rolls back, also [`Outcome::Fail`](super::Outcome::Fail) and [`Outcome::Snooze`](super::Outcome::Snooze).
    /// On SQLite a transaction holds the only writer: do slow work, such as requests to other services, in
    /// [`Worker::handle`].
    ///
    /// No transaction is open while the worker waits for work. The handlers of a store's workers use up to four fifths of its
    /// connections, and take turns beyond that. A job keeps its claim while it waits, and the wait does not count against its
    /// `run_limit`.
    ///
    /// ```
    /// # use alkstore::{Engine, Result, StopToken, Store, TypedQueue};
    /// # async fn example<E: Engine>(store: Store<E>, bills: TypedQueue<E, u64>, receipts: TypedQueue<E, u64>) -> Result<()> {
    /// let worker = store.worker("biller", ()).handle_tx(bills.slots(4), async move |tx, _attempt, bill| {
    ///     // sqlx::query("UPDATE accounts …").execute(tx.connection()).await?;
    ///     receipts.job(&bill).send_tx(tx).await?;
    ///     Ok(())
    /// });
    /// worker.run(StopToken::new()).await?;
    /// # Ok(()) }
    /// ```
    pub fn handle_tx<W, F, O>(mut self, source: W, handler: F) -> Self
    where
        W: Source<E, S>,
        F: AsyncFnOnce(&mut Tx<E>, W::Context, W::Input) -> Result<O, Failure>
            + Clone
            + Send
            + Sync
            + 'static,
        F: for<'t> TxFn<'t, E, W::Context, W::Input, O>,
        O: Into<W::Answer> + 'static,
    {
        let handler = Handler::InTx(Box::new(move |tx, context, input| {
            Box::pin(
                handler
                    .clone()
                    .call_in(tx, context, input)
                    .map_ok(Into::into),
            )
        }));
        source.add_to(&mut self, handler);
        self
    }
}
