//! Streams in a transaction.

use serde::Serialize;

use super::events::Events;
use super::read;
use crate::engine::{After, Engine, StreamEvent, only};
use crate::error::Result;
use crate::name;
use crate::tx::{HasConnection, Tx};

/// # Low-level stream operations
///
/// Most applications use [`EventBuilder::send_tx`](crate::EventBuilder::send_tx) and
/// [`Worker::handle_tx`](crate::worker::Worker::handle_tx).
impl<E: Engine, T: HasConnection<E::Conn>> Tx<E, T> {
    /// Publishes an event in this transaction and returns its offset. Subscribers are woken on
    /// commit.
    ///
    /// On Postgres, this and [`Tx::publish_with_key_tx`] lock the stream until the transaction
    /// ends, so call them last, just before the commit. The stream's other publishers wait for that
    /// lock, and locking a row after it can deadlock with them. If you don't need the offset, use
    /// [`EventBuilder::send_tx`](crate::EventBuilder::send_tx), which doesn't lock the stream.
    ///
    /// # Errors
    ///
    /// [`Error::InvalidName`](crate::Error::InvalidName),
    /// [`Error::ReservedName`](crate::Error::ReservedName); [`Error::Codec`](crate::Error::Codec);
    /// [`Error::Database`](crate::Error::Database).
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the transaction can only be rolled back.
    ///
    /// ```
    /// # use alkstore::{Engine, Result, Tx};
    /// # async fn example<E: Engine>(tx: &mut Tx<E>) -> Result<()> {
    /// let offset = tx.publish_tx("orders", &"created").await?;
    /// # Ok(()) }
    /// ```
    pub async fn publish_tx<P>(&mut self, stream: &str, payload: &P) -> Result<i64>
    where
        P: Serialize + Sync + ?Sized,
    {
        self.publish_with_key_tx(stream, None, payload).await
    }

    /// Publishes an event with a key and returns its offset.
    ///
    /// Like [`Tx::publish_tx`], this locks the stream on Postgres until the transaction ends, so
    /// call it last.
    ///
    /// # Errors
    ///
    /// Same as for [`Tx::publish_tx`]; also [`Error::InvalidName`](crate::Error::InvalidName) for a
    /// key that is empty or contains NUL.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the transaction can only be rolled back.
    ///
    /// ```
    /// # use alkstore::{Engine, Result, Tx};
    /// # async fn example<E: Engine>(tx: &mut Tx<E>) -> Result<()> {
    /// tx.publish_with_key_tx("orders", Some("customer-7"), &"created").await?;
    /// # Ok(()) }
    /// ```
    pub async fn publish_with_key_tx<P>(
        &mut self,
        stream: &str,
        key: Option<&str>,
        payload: &P,
    ) -> Result<i64>
    where
        P: Serialize + Sync + ?Sized,
    {
        let events = Events::one(&self.store, stream, key, payload)?;
        only(events.publish_tx(self).await?)
    }

    /// Saves the offset of a consumer, and locks it until the transaction ends.
    ///
    /// Returns `false` and changes nothing if `offset` is below 1 or isn't greater than the saved
    /// offset. The latter means that another instance has processed the event, so you should roll
    /// back.
    ///
    /// If you commit only when this returns `true`, the transaction's writes happen exactly once,
    /// however many instances are running.
    ///
    /// # Errors
    ///
    /// [`Error::InvalidName`](crate::Error::InvalidName),
    /// [`Error::ReservedName`](crate::Error::ReservedName);
    /// [`Error::Database`](crate::Error::Database).
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the transaction can only be rolled back.
    ///
    /// ```
    /// # use alkstore::{Engine, Result, Store, StreamEvent};
    /// # async fn example<E: Engine>(store: Store<E>, event: StreamEvent) -> Result<()> {
    /// let mut tx = store.begin_tx().await?;
    /// if tx.save_offset_tx(&event.stream, "billing", event.offset).await? {
    ///     // The event's effects go here, on tx.connection().
    ///     tx.commit().await
    /// } else {
    ///     tx.rollback().await
    /// }
    /// # }
    /// ```
    pub async fn save_offset_tx(
        &mut self,
        stream: &str,
        consumer: &str,
        offset: i64,
    ) -> Result<bool> {
        name::check_shared(stream)?;
        name::check_local(consumer)?;
        self.run(async |engine, scope| engine.save_offset(scope, stream, consumer, offset).await)
            .await
    }

    /// Returns the saved offset of a consumer, or 0 if it has saved none, and locks it until the
    /// transaction ends: other transactions that read or save it wait.
    ///
    /// # Errors
    ///
    /// [`Error::InvalidName`](crate::Error::InvalidName),
    /// [`Error::ReservedName`](crate::Error::ReservedName);
    /// [`Error::Database`](crate::Error::Database).
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the transaction can only be rolled back.
    ///
    /// ```
    /// # use alkstore::{Engine, Result, Tx};
    /// # async fn example<E: Engine>(tx: &mut Tx<E>) -> Result<()> {
    /// let offset = tx.get_offset_tx("orders", "billing").await?;
    /// # Ok(()) }
    /// ```
    pub async fn get_offset_tx(&mut self, stream: &str, consumer: &str) -> Result<i64> {
        name::check_shared(stream)?;
        name::check_local(consumer)?;
        self.run(async |engine, scope| engine.find_offset(scope, stream, consumer).await)
            .await
    }

    /// Returns up to `limit` events with an offset greater than `offset`, ascending, as this
    /// transaction sees them. Zero or a negative limit reads nothing.
    ///
    /// # Errors
    ///
    /// [`Error::InvalidName`](crate::Error::InvalidName),
    /// [`Error::ReservedName`](crate::Error::ReservedName);
    /// [`Error::Database`](crate::Error::Database).
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the transaction can only be rolled back.
    ///
    /// ```
    /// # use alkstore::{Engine, Result, Tx};
    /// # async fn example<E: Engine>(tx: &mut Tx<E>) -> Result<()> {
    /// let events = tx.read_since_tx("orders", 0, 100).await?;
    /// # Ok(()) }
    /// ```
    pub async fn read_since_tx(
        &mut self,
        stream: &str,
        offset: i64,
        limit: i64,
    ) -> Result<Vec<StreamEvent>> {
        name::check_shared(stream)?;
        self.read(stream, After::Offset(offset), limit).await
    }

    /// Returns up to `limit` events after the saved offset of `consumer`, ascending, and locks that
    /// offset until the transaction ends. Another instance that reads in a transaction waits, and
    /// continues from the offset that this one has saved.
    ///
    /// # Errors
    ///
    /// [`Error::InvalidName`](crate::Error::InvalidName),
    /// [`Error::ReservedName`](crate::Error::ReservedName);
    /// [`Error::Database`](crate::Error::Database).
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the transaction can only be rolled back.
    ///
    /// ```
    /// # use alkstore::{Engine, Result, Tx};
    /// # async fn example<E: Engine>(mut tx: Tx<E>) -> Result<()> {
    /// let events = tx.read_from_consumer_tx("orders", "billing", 100).await?;
    /// for event in &events {
    ///     // The event's effects go here, on tx.connection().
    ///     tx.save_offset_tx("orders", "billing", event.offset).await?;
    /// }
    /// tx.commit().await
    /// # }
    /// ```
    pub async fn read_from_consumer_tx(
        &mut self,
        stream: &str,
        consumer: &str,
        limit: i64,
    ) -> Result<Vec<StreamEvent>> {
        name::check_shared(stream)?;
        name::check_local(consumer)?;
        self.read(stream, After::SavedBy(consumer), limit).await
    }

    async fn read(
        &mut self,
        stream: &str,
        after: After<'_>,
        limit: i64,
    ) -> Result<Vec<StreamEvent>> {
        self.run(async |engine, scope| read(engine, scope, stream, after, limit).await)
            .await
    }
}
