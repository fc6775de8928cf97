//! Best-effort notifications that tell current listeners that something has changed.

use serde::Serialize;

use crate::engine::{Engine, Scope, Topic};
use crate::error::Result;
use crate::store::Store;
use crate::tx::{HasConnection, Tx};
use crate::wake::WakeReceiver;
use crate::{name, payload};

/// # Notifications
impl<E: Engine> Store<E> {
    /// Wakes everyone currently listening on `channel`. The notification isn't stored.
    ///
    /// A [`Wake`](crate::Wake) doesn't include the payload. It is only for listeners outside this
    /// library, which on Postgres receive it as the `NOTIFY` payload.
    ///
    /// # Errors
    ///
    /// - [`Error::InvalidName`](crate::Error::InvalidName) or
    ///   [`Error::ReservedName`](crate::Error::ReservedName) if the name isn't allowed.
    /// - [`Error::Codec`](crate::Error::Codec) if the payload can't be encoded.
    /// - [`Error::PayloadTooLarge`](crate::Error::PayloadTooLarge) on Postgres if the encoded
    ///   payload is 8000 bytes or more.
    /// - [`Error::Database`](crate::Error::Database) if the database call fails.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the notification may or may not have been sent.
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
        let engine = self.engine_if_open()?;
        engine
            .send_notify(Scope::AutoCommit, channel, &payload)
            .await
    }

    /// Subscribes to `channel`. The receiver is woken by notifications committed after this call.
    ///
    /// Behind a Postgres transaction pooler, `LISTEN` doesn't work, so the receiver is woken at every poll
    /// unless you set a `listener_url`. On SQLite, each channel with a receiver costs an index lookup
    /// whenever another connection commits, so drop the receivers that you no longer need.
    ///
    /// # Errors
    ///
    /// - [`Error::InvalidName`](crate::Error::InvalidName) or
    ///   [`Error::ReservedName`](crate::Error::ReservedName) if the name isn't allowed.
    /// - [`Error::Database`](crate::Error::Database) if the database call fails.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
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
        self.engine_if_open()?.listen(Topic::channel(channel)).await
    }
}

/// Validates the channel name and encodes the notification's payload.
pub(crate) fn encode<E: Engine, P>(store: &Store<E>, channel: &str, payload: &P) -> Result<Vec<u8>>
where
    P: Serialize + ?Sized,
{
    name::check_shared(channel)?;
    let limit = store.engine().notify_limit().unwrap_or(usize::MAX);
    payload::encode(payload, limit.min(store.payload_limit()))
}

/// # Notifications
impl<E: Engine, T: HasConnection<E::Conn>> Tx<E, T> {
    /// Wakes everyone listening on `channel` when this transaction commits.
    ///
    /// # Errors
    ///
    /// Same as [`Store::notify`](crate::Store::notify).
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped before it completes, the transaction can only be rolled back.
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
