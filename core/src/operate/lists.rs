//! Lists of streams, consumers, locks and schedules.

use crate::engine::{ConsumerInfo, Engine, LockInfo, ScheduleInfo, StreamInfo};
use crate::error::Result;
use crate::name;
use crate::store::Store;
use crate::stream::Stream;

/// # Listing streams, locks and schedules
///
/// These methods return one page at a time: up to `limit` entries whose names sort after `after`,
/// in ascending byte order. Pass an empty string for the first page.
impl<E: Engine> Store<E> {
    /// Lists up to `limit` streams whose names sort after `after`.
    ///
    /// # Errors
    ///
    /// [`Error::Database`](crate::Error::Database) if the database call fails.
    ///
    /// # Cancel safety
    ///
    /// This method only reads, so it is cancel safe.
    ///
    /// ```
    /// # use alkstore::{Engine, Result, Store};
    /// # async fn example<E: Engine>(store: Store<E>) -> Result<()> {
    /// for stream in store.streams("", 100).await? {
    ///     println!("{}: {} events so far", stream.name, stream.head);
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn streams(&self, after: &str, limit: usize) -> Result<Vec<StreamInfo>> {
        check_after(after)?;
        self.engine_if_open()?
            .list_streams(after, number(limit))
            .await
    }

    /// Lists up to `limit` locks whose names sort after `after`. Includes both held locks and locks
    /// that expired without being released.
    ///
    /// # Errors
    ///
    /// [`Error::Database`](crate::Error::Database) if the database call fails.
    ///
    /// # Cancel safety
    ///
    /// This method only reads, so it is cancel safe.
    ///
    /// ```
    /// # use alkstore::{Engine, Result, Store};
    /// # async fn example<E: Engine>(store: Store<E>) -> Result<()> {
    /// for lock in store.locks("", 100).await? {
    ///     println!("{} was acquired by {}", lock.name, lock.owner);
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn locks(&self, after: &str, limit: usize) -> Result<Vec<LockInfo>> {
        check_after(after)?;
        self.engine_if_open()?
            .list_locks(after, number(limit))
            .await
    }

    /// Lists up to `limit` interval and cron schedules whose names sort after `after`.
    ///
    /// Use [`ScheduleInfo::next_boundaries`] to see when a schedule will fire.
    ///
    /// # Errors
    ///
    /// [`Error::Database`](crate::Error::Database) if the database call fails.
    ///
    /// # Cancel safety
    ///
    /// This method only reads, so it is cancel safe.
    ///
    /// ```
    /// # use alkstore::{Engine, Result, Store};
    /// # async fn example<E: Engine>(store: Store<E>) -> Result<()> {
    /// for schedule in store.schedules("", 100).await? {
    ///     println!("{} fires next at {}", schedule.name, schedule.next_at);
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn schedules(&self, after: &str, limit: usize) -> Result<Vec<ScheduleInfo>> {
        check_after(after)?;
        self.engine_if_open()?
            .list_schedules(after, number(limit))
            .await
    }
}

/// # Managing consumers
impl<E: Engine> Stream<E> {
    /// Lists up to `limit` consumers whose names sort after `after`, with their saved offsets.
    ///
    /// A new consumer appears at offset 0 as soon as its worker starts.
    ///
    /// # Errors
    ///
    /// [`Error::Database`](crate::Error::Database) if the database call fails.
    ///
    /// # Cancel safety
    ///
    /// This method only reads, so it is cancel safe.
    ///
    /// ```
    /// # use alkstore::{Engine, Result, Stream};
    /// # async fn example<E: Engine>(orders: Stream<E>) -> Result<()> {
    /// for consumer in orders.consumers("", 100).await? {
    ///     println!("{} is at {}", consumer.consumer, consumer.offset);
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn consumers(&self, after: &str, limit: usize) -> Result<Vec<ConsumerInfo>> {
        check_after(after)?;
        let engine = self.engine_if_open()?;
        let mut consumers = engine
            .list_consumers(self.name(), after, number(limit))
            .await?;
        consumers.retain(|consumer| consumer.stream == self.name());
        Ok(consumers)
    }

    /// Deletes the saved offset of a consumer that you no longer run. Returns `false` if there was
    /// no saved offset.
    ///
    /// A worker that is still running the consumer stops it at its next event, logs an error and counts
    /// it in [`Summary::stopped`](crate::worker::Summary::stopped). A worker that starts later sees a new
    /// consumer, which reads from the first event.
    ///
    /// A by-key consumer enforces an ordering policy on its queue. Once the consumer is deleted,
    /// `set_policy` can remove that ordering.
    ///
    /// # Errors
    ///
    /// - [`Error::InvalidName`](crate::Error::InvalidName) if `consumer` is not a valid name.
    /// - [`Error::Database`](crate::Error::Database) if the database call fails.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the offset may or may not have been deleted.
    ///
    /// ```
    /// # use alkstore::{Engine, Result, Stream};
    /// # async fn example<E: Engine>(orders: Stream<E>) -> Result<()> {
    /// orders.delete_consumer("billing-v1").await?;
    /// # Ok(()) }
    /// ```
    pub async fn delete_consumer(&self, consumer: &str) -> Result<bool> {
        crate::name::check_local(consumer)?;
        self.engine_if_open()?
            .delete_consumer(self.name(), consumer)
            .await
    }
}

/// Converts a limit to the `i64` that engines take, saturating on overflow.
pub(super) fn number(limit: usize) -> i64 {
    i64::try_from(limit).unwrap_or(i64::MAX)
}

/// Validates a pagination cursor, which is either a name or empty for the first page.
fn check_after(after: &str) -> Result<()> {
    match after {
        "" => Ok(()),
        name => name::check_local(name),
    }
}
