//! Streams with one payload type, and the builder of their events.

use std::borrow::Cow;
use std::marker::PhantomData;
use std::ops::Deref;

use serde::Serialize;
use smallvec::SmallVec;

use super::Stream;
use super::events::Events;
use crate::engine::{Engine, only};
use crate::error::Result;
use crate::headers::Headers;
use crate::name::Names;
use crate::store::Store;
use crate::tx::{HasConnection, Tx};

/// A stream whose events all have payloads of type `T`. Cheap to clone.
///
/// [`TypedStream::event`] and [`TypedStream::each`] send events, and [`TypedStream::consumer`] and [`TypedStream::by_key`]
/// give them to a worker. It dereferences to the [`Stream`], which reads, rewinds and trims.
///
/// ```
/// # use alkstore::{Engine, Result, Store, Tx};
/// # async fn example<E: Engine>(store: Store<E>, tx: &mut Tx<E>) -> Result<()> {
/// let payments = store.stream("payments")?.typed::<i64>();
/// payments.event(&250).key("ada").send_tx(tx).await?;
/// # Ok(()) }
/// ```
#[derive(Debug)]
pub struct TypedStream<E, T> {
    stream: Stream<E>,
    payload: PhantomData<fn() -> T>,
}

impl<E: Engine, T> Clone for TypedStream<E, T> {
    fn clone(&self) -> Self {
        self.stream.clone().typed()
    }
}

impl<E, T> Deref for TypedStream<E, T> {
    type Target = Stream<E>;

    fn deref(&self) -> &Stream<E> {
        &self.stream
    }
}

impl<E: Engine> Stream<E> {
    /// Sets the payload type of the stream's events.
    #[must_use]
    pub fn typed<T>(self) -> TypedStream<E, T> {
        TypedStream {
            stream: self,
            payload: PhantomData,
        }
    }
}

impl<E: Engine, T> TypedStream<E, T> {
    /// Starts an event.
    pub fn event<'a>(&'a self, payload: &'a T) -> EventBuilder<'a, E, T> {
        EventBuilder::new(self, SmallVec::from_buf([payload]))
    }

    /// Starts an event for each payload. One call sends all or none, in this order.
    ///
    /// ```
    /// # use alkstore::{Engine, Result, TypedStream};
    /// # #[derive(serde::Serialize)] struct Order { customer: String }
    /// # async fn example<E: Engine>(orders: TypedStream<E, Order>, imported: Vec<Order>) -> Result<()> {
    /// let offsets = orders.each(&imported).key_by(|order| &order.customer).send().await?;
    /// # Ok(()) }
    /// ```
    pub fn each<'a>(
        &'a self,
        payloads: impl IntoIterator<Item = &'a T>,
    ) -> EventBuilder<'a, E, T, Vec<i64>> {
        EventBuilder::new(self, payloads.into_iter().collect())
    }
}

/// Events that are not sent yet, see [`TypedStream::event`] and [`TypedStream::each`]. `R` is the result of `send`.
#[derive(Debug)]
#[must_use = "an event is not added until `send` or `send_tx` is awaited"]
pub struct EventBuilder<'a, E, T, R = i64> {
    stream: &'a Stream<E>,
    payloads: SmallVec<[&'a T; 1]>,
    keys: Names<'a>,
    headers: Headers,
    result: PhantomData<fn() -> R>,
}

impl<'a, E: Engine, T, R> EventBuilder<'a, E, T, R> {
    fn new(stream: &'a Stream<E>, payloads: SmallVec<[&'a T; 1]>) -> Self {
        Self {
            stream,
            payloads,
            keys: Names::Same(None),
            headers: Headers::new(),
            result: PhantomData,
        }
    }

    /// Sets the key, by which [`TypedStream::by_key`] orders events. It does not affect the offset.
    pub fn key(mut self, key: &'a str) -> Self {
        self.keys = Names::Same(Some(key));
        self
    }

    /// Sets a header.
    pub fn header(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
        self.headers.insert(name, value);
        self
    }
}

impl<E: Engine, T: Serialize + Sync, R> EventBuilder<'_, E, T, R> {
    /// Appends the events with the commit of a transaction, with a statement for each. They get their offsets after it, so
    /// on Postgres transactions on one stream do not wait for each other.
    ///
    /// An event follows all that were committed before this call, and precedes all that are sent after its commit. The events
    /// of one transaction keep their order, but those of concurrent ones may lie between them. A transaction that reads its
    /// own events locks the stream as [`Tx::publish_tx`] does.
    ///
    /// # Errors
    ///
    /// As for [`EventBuilder::send`].
    ///
    /// # Cancel safety
    ///
    /// After a dropped call the transaction can only be rolled back.
    pub async fn send_tx<C: HasConnection<E::Conn>>(mut self, tx: &mut Tx<E, C>) -> Result<()> {
        let events = self.prepare(&tx.store)?;
        events.append_tx(tx).await
    }

    fn prepare(&mut self, store: &Store<E>) -> Result<Events<'_>> {
        let keys = std::mem::replace(&mut self.keys, Names::Same(None));
        Events::new(
            store,
            self.stream.name(),
            keys,
            &self.headers,
            self.payloads.iter().copied(),
        )
    }
}

impl<E: Engine, T: Serialize + Sync> EventBuilder<'_, E, T> {
    /// Publishes the event in a commit of its own, and returns its offset.
    ///
    /// # Errors
    ///
    /// [`Error::InvalidName`](crate::Error::InvalidName) for a key that is empty or contains NUL;
    /// [`Error::InvalidArgument`](crate::Error::InvalidArgument) for headers of more than 16 KiB;
    /// [`Error::Codec`](crate::Error::Codec), [`Error::PayloadTooLarge`](crate::Error::PayloadTooLarge);
    /// [`Error::Database`](crate::Error::Database).
    ///
    /// # Cancel safety
    ///
    /// A dropped call has published the event or has not.
    pub async fn send(mut self) -> Result<i64> {
        let store = self.stream.store();
        only(self.prepare(store)?.publish(store).await?)
    }
}

impl<'a, E: Engine, T: Serialize + Sync> EventBuilder<'a, E, T, Vec<i64>> {
    /// Gives each event a [key](Self::key) of its own.
    pub fn key_by<K: Into<Cow<'a, str>>>(mut self, key: impl FnMut(&'a T) -> K) -> Self {
        self.keys = Names::of(&self.payloads, key);
        self
    }

    /// Publishes the events in one commit, and returns their offsets in the same order.
    ///
    /// # Errors
    ///
    /// As for a single event.
    ///
    /// # Cancel safety
    ///
    /// A dropped call has published all events or none.
    pub async fn send(mut self) -> Result<Vec<i64>> {
        let store = self.stream.store();
        Ok(self.prepare(store)?.publish(store).await?.into_vec())
    }
}
