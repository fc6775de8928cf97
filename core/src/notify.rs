//! Wake-ups: hints that something changed, for those who listen at that moment.

use serde::Serialize;

use crate::engine::{Engine, Scope, Topic};
use crate::error::Result;
use crate::store::Store;
use crate::tx::{HasConnection, Tx};
use crate::wake::WakeReceiver;
use crate::{name, payload};

impl<E: Engine> Store<E> {
    /// Wakes the present receivers of `channel`. Nothing is stored.
    ///
    /// The payload is for listeners outside this library: on Postgres it is the payload of the
    /// `NOTIFY`. A [`Wake`](crate::Wake) does not carry it.
    ///
    /// # Errors
    ///
    /// [`Error::InvalidName`](crate::Error::InvalidName), [`Error::ReservedName`](crate::Error::ReservedName); [`Error::Codec`](crate::Error::Codec);
    /// [`Error::PayloadTooLarge`](crate::Error::PayloadTooLarge) on Postgres from 8000 encoded bytes on;
    /// [`Error::Database`](crate::Error::Database).
    ///
    /// # Cancel safety
    ///
    /// A dropped call has notified or has not.
    ///
    /// ```
    /// # use alkstore::{Engine, Result, Store};
    /// # async fn example<E: Engine>(store: Store<E>) -> Result<()> {
    /// let mut wakes = store.listen("prices").await?;
    /// store.notify("prices", &"changed").await?;
    /// assert!(wakes.recv().await.is_some());
    /// # Ok(()) }
    /// ```
    pub async fn notify<P>(&self, channel: &str, payload: &P) -> Result<()>
    where
        P: Serialize + Sync + ?Sized,
    {
        let payload = encode(self, channel, payload)?;
        let engine = self.live()?;
        engine
            .send_notify(Scope::AutoCommit, channel, &payload)
            .await
    }

    /// Returns a receiver of the wakes of `channel` that commit after this call.
    ///
    /// # Errors
    ///
    /// [`Error::InvalidName`](crate::Error::InvalidName), [`Error::ReservedName`](crate::Error::ReservedName); [`Error::Database`](crate::Error::Database).
    ///
    /// # Cancel safety
    ///
    /// A dropped call leaves nothing behind.
    ///
    /// ```
    /// # use alkstore::{Engine, Result, Store};
    /// # async fn example<E: Engine>(store: Store<E>) -> Result<()> {
    /// let mut wakes = store.listen("prices").await?;
    /// while let Some(wake) = wakes.recv().await {
    ///     println!("{} changed: read it again", wake.channel());
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn listen(&self, channel: &str) -> Result<WakeReceiver> {
        name::check_shared(channel)?;
        self.live()?.listen(Topic::channel(channel)).await
    }
}

/// Validates the arguments of a notify and encodes its payload.
pub(crate) fn encode<E: Engine, P>(store: &Store<E>, channel: &str, payload: &P) -> Result<Vec<u8>>
where
    P: Serialize + ?Sized,
{
    name::check_shared(channel)?;
    let limit = store.engine().notify_limit().unwrap_or(usize::MAX);
    payload::encode(payload, limit.min(store.payload_limit()))
}

impl<E: Engine, T: HasConnection<E::Conn>> Tx<E, T> {
    /// Wakes the receivers of `channel` at the commit.
    ///
    /// # Errors
    ///
    /// As for [`Store::notify`](crate::Store::notify).
    ///
    /// # Cancel safety
    ///
    /// After a dropped call the transaction can only be rolled back.
    ///
    /// ```
    /// # use alkstore::{Engine, Result, Tx};
    /// # async fn example<E: Engine>(tx: &mut Tx<E>) -> Result<()> {
    /// tx.notify_tx("prices", &"changed").await?;
    /// # Ok(()) }
    /// ```
    pub async fn notify_tx<P>(&mut self, channel: &str, payload: &P) -> Result<()>
    where
        P: Serialize + Sync + ?Sized,
    {
        let payload = encode(&self.store, channel, payload)?;
        self.wakes.add(Topic::channel(channel));
        self.run(async |engine, scope| engine.send_notify(scope, channel, &payload).await)
            .await
    }
}
