//! Moving a consumer back, and waking its workers.

use super::Stream;
use crate::engine::{Engine, Topic};
use crate::error::Result;
use crate::name::{self, RESERVED_PREFIX};
use crate::options::at_least;
use crate::wake::WakeReceiver;

impl<E: Engine> Stream<E> {
    /// Moves the saved offset of `consumer` back, so that it gets the events after `offset` again; 0
    /// replays all that were not trimmed. Returns `false`, and changes nothing, unless the consumer has
    /// saved a greater offset.
    ///
    /// Running workers follow, and the effects of their handlers happen again. A receiver of
    /// [`Stream::subscribe`] keeps its position, and its next save undoes the rewind: drop it first.
    ///
    /// # Errors
    ///
    /// [`Error::InvalidName`](crate::Error::InvalidName) for the consumer;
    /// [`Error::InvalidArgument`](crate::Error::InvalidArgument) for a negative offset;
    /// [`Error::Database`](crate::Error::Database), also if the engine lacks rewinds.
    ///
    /// # Cancel safety
    ///
    /// A dropped call has moved the offset or has not.
    ///
    /// ```
    /// # use alkstore::{Engine, Result, Stream};
    /// # async fn example<E: Engine>(orders: Stream<E>) -> Result<()> {
    /// let moved = orders.rewind("search index", 0).await?;
    /// # Ok(()) }
    /// ```
    pub async fn rewind(&self, consumer: &str, offset: i64) -> Result<bool> {
        name::check_local(consumer)?;
        at_least("offset", offset, 0)?;
        let (stream, mut tx) = (self.name(), self.store.begin_tx().await?);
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

    /// Returns a receiver that the rewind of any consumer of this stream wakes.
    pub(crate) async fn listen_to_rewinds(&self) -> Result<WakeReceiver> {
        self.live()?.listen(Topic::channel(&self.rewinds())).await
    }

    /// Returns the name of the channel of rewinds. With the stream's own topic, a consumer would have to
    /// read its offset after each publish.
    fn rewinds(&self) -> String {
        format!("{RESERVED_PREFIX}rewound:{}", self.name)
    }
}
