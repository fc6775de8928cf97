//! Handlers in transactions whose argument types are inferred.
//!
//! The compiler infers them only from a bound on a function trait, which would exclude other implementations of
//! [`TxHandler`].

use serde::de::DeserializeOwned;

use crate::engine::Engine;
use crate::queue::typed::TypedQueue;
use crate::stream::Stream;
use crate::tx::Tx;
use crate::worker::{Attempt, Failure, Received, TxHandler, Worker};

impl<E: Engine, S: Clone + Send + Sync + 'static> Worker<E, S> {
    /// Does the same as [`Worker::queue_tx`], for a closure without types.
    ///
    /// ```
    /// # use alkstore::{Engine, Store, TypedQueue};
    /// # fn example<E: Engine>(store: Store<E>, signups: TypedQueue<E, String>) {
    /// let worker = store.worker("w", ()).queue_tx_fn(&signups, 4, async |tx, _attempt, name| {
    ///     tx.append_tx("users", Some(&name), "signed up").await?;
    ///     Ok(())
    /// });
    /// # }
    /// ```
    pub fn queue_tx_fn<T, H, O>(self, queue: &TypedQueue<E, T>, slots: usize, handler: H) -> Self
    where
        T: DeserializeOwned + Send + 'static,
        H: AsyncFn(&mut Tx<E>, Attempt<S>, T) -> Result<O, Failure>,
        H: for<'t> TxHandler<'t, E, Attempt<S>, T> + 'static,
    {
        self.queue_tx(queue, slots, handler)
    }

    /// Does the same as [`Worker::stream`], for a closure that names only the type of its payload.
    ///
    /// ```
    /// # use alkstore::{Engine, EnqueueOpts, Store, Stream};
    /// # fn example<E: Engine>(store: Store<E>, users: Stream<E>) {
    /// let worker = store.worker("w", ()).stream_fn(&users, "greeter", async |tx, _event, name: String| {
    ///     tx.enqueue_tx("mail", EnqueueOpts::default(), &name).await?;
    ///     Ok(())
    /// });
    /// # }
    /// ```
    pub fn stream_fn<T, H, O>(self, stream: &Stream<E>, consumer: &str, handler: H) -> Self
    where
        T: DeserializeOwned + Send + 'static,
        H: AsyncFn(&mut Tx<E>, Received<S>, T) -> Result<O, Failure>,
        H: for<'t> TxHandler<'t, E, Received<S>, T> + 'static,
    {
        self.stream(stream, consumer, handler)
    }
}
