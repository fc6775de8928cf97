//! Lists of streams, consumers, locks and schedules.

use crate::engine::{ConsumerInfo, Engine, LockInfo, ScheduleInfo, StreamInfo};
use crate::error::Result;
use crate::name;
use crate::store::Store;
use crate::stream::Stream;

/// The lists are in pages: up to `limit` entries whose names are greater than `after`, which is empty for the
/// first page. Names ascend by their bytes.
impl<E: Engine> Store<E> {
    /// Returns a page of the streams.
    ///
    /// # Errors
    ///
    /// [`Error::Database`](crate::Error::Database).
    ///
    /// # Cancel safety
    ///
    /// Nothing changes.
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
        self.live()?.list_streams(after, number(limit)).await
    }

    /// Returns a page of the locks that are held, and of those that have lapsed without a release.
    ///
    /// # Errors
    ///
    /// [`Error::Database`](crate::Error::Database).
    ///
    /// # Cancel safety
    ///
    /// Nothing changes.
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
        self.live()?.list_locks(after, number(limit)).await
    }

    /// Returns a page of the schedules of both kinds. See also [`ScheduleInfo::next_boundaries`].
    ///
    /// # Errors
    ///
    /// [`Error::Database`](crate::Error::Database).
    ///
    /// # Cancel safety
    ///
    /// Nothing changes.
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
        self.live()?.list_schedules(after, number(limit)).await
    }
}

impl<E: Engine> Stream<E> {
    /// Returns a page of the stream's consumers with their saved offsets. The consumer of a worker is
    /// listed from its start, at offset 0.
    ///
    /// # Errors
    ///
    /// [`Error::Database`](crate::Error::Database).
    ///
    /// # Cancel safety
    ///
    /// Nothing changes.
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
        let engine = self.live()?;
        let mut consumers = engine
            .list_consumers(self.name(), after, number(limit))
            .await?;
        consumers.retain(|consumer| consumer.stream == self.name());
        Ok(consumers)
    }

    /// Deletes the saved offset of a consumer that no longer exists. Returns `false` if it has none. A
    /// consumer of this name starts at the first event again; a running worker does so when it gets
    /// its next event. After the deletion of a consumer by key, `set_policy` can remove the order of its queue.
    ///
    /// # Errors
    ///
    /// [`Error::InvalidName`](crate::Error::InvalidName); [`Error::Database`](crate::Error::Database).
    ///
    /// # Cancel safety
    ///
    /// A dropped call has deleted the offset or has not.
    ///
    /// ```
    /// # use alkstore::{Engine, Result, Stream};
    /// # async fn example<E: Engine>(orders: Stream<E>) -> Result<()> {
    /// orders.delete_consumer("billing-v1").await?;
    /// # Ok(()) }
    /// ```
    pub async fn delete_consumer(&self, consumer: &str) -> Result<bool> {
        crate::name::check_local(consumer)?;
        self.live()?.delete_consumer(self.name(), consumer).await
    }
}

/// Converts a limit for an engine.
pub(super) fn number(limit: usize) -> i64 {
    i64::try_from(limit).unwrap_or(i64::MAX)
}

/// Checks the name that a page follows; an empty one is before the first page.
fn check_after(after: &str) -> Result<()> {
    match after {
        "" => Ok(()),
        name => name::check_local(name),
    }
}
