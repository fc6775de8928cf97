//! Moving a consumer back, and waking its workers.

use super::Stream;
use crate::engine::{Engine, Topic};
use crate::error::Result;
use crate::name::{self, RESERVED_PREFIX};
use crate::options::at_least;
use crate::wake::WakeReceiver;

/// # Replaying events
impl<E: Engine> Stream<E> {
    /// Moves a consumer's saved offset back, so that it receives the events after `offset` again.
    ///
    /// Pass 0 to replay every event that hasn't been trimmed. Returns `false` and changes nothing
    /// unless the saved offset is greater than `offset`.
    ///
    /// Running workers pick up the new offset, and their handlers' effects are repeated. Drop any
    /// receiver from [`Stream::subscribe`] first: it keeps its position, so its next save would
    /// undo the rewind.
    ///
    /// A worker that is waiting to retry an event follows the rewind after that delay.
    ///
    /// To rebuild a table from a stream that has never been trimmed, you can also empty the table and use
    /// a new consumer name. Then [delete](Stream::delete_consumer) the old consumer.
    ///
    /// # Errors
    ///
    /// - [`Error::InvalidName`](crate::Error::InvalidName) if the consumer name is invalid.
    /// - [`Error::InvalidArgument`](crate::Error::InvalidArgument) if `offset` is negative.
    /// - [`Error::Database`](crate::Error::Database) if the write fails or the engine doesn't
    ///   support rewinds.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the call may or may not have moved the offset.
    ///
    /// ```
    /// # use alkstore::{Engine, Result, Stream};
    /// # async fn example<E: Engine>(orders: Stream<E>) -> Result<()> {
    /// let moved = orders.rewind("search index", 0).await?;
    /// # Ok(()) }
    /// ```
    #[doc(alias = "replay")]
    pub async fn rewind(&self, consumer: &str, offset: i64) -> Result<bool> {
        name::check_local(consumer)?;
        at_least("offset", offset, 0)?;
        let stream = self.name();
        let mut tx = self.store.begin_store_tx().await?;
        let moved = tx
            .run(async |engine, scope| engine.rewind_offset(scope, stream, consumer, offset).await);
        if !moved.await? {
            return tx.rollback().await.map(|()| false);
        }
        let channel = self.rewinds();
        tx.wakes.add(Topic::channel(&channel));
        tx.run(async |engine, scope| engine.send_notify(scope, &channel, b"null").await)
            .await?;
        tx.commit().await.map(|()| true)
    }

    /// Returns a receiver that is woken when any of this stream's consumers is rewound.
    pub(crate) async fn listen_to_rewinds(&self) -> Result<WakeReceiver> {
        self.engine_if_open()?
            .listen(Topic::channel(&self.rewinds()))
            .await
    }

    /// Returns the channel that announces rewinds. If they shared the stream's topic, consumers
    /// would have to reread their offset after every publish.
    fn rewinds(&self) -> String {
        format!("{RESERVED_PREFIX}rewound:{}", self.name)
    }
}
