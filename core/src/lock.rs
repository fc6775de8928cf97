//! Named locks with a lease and fencing tokens.

pub(crate) mod held;

use std::sync::Arc;

use crate::engine::Engine;
use crate::error::Result;
use crate::name;
use crate::options::at_least;
use crate::store::Store;
use crate::tx::{HasConnection, Tx};

impl<E: Engine> Store<E> {
    /// Acquires the lock for `ttl` seconds if it is free. Returns `None` if another owner holds it.
    /// [`Store::run_locked`] also renews and releases it.
    ///
    /// A lock is never part of a transaction. An owner that already holds the lock gets a handle on
    /// that acquisition, and its lease stays as it is. The lock lapses silently after `ttl` seconds:
    /// extend it with [`Lock::renew`], and fence off writes of a former owner with [`Lock::token`].
    ///
    /// Two tasks or processes with the same `owner` both get the lock, so give each a name of its own.
    ///
    /// # Errors
    ///
    /// [`Error::InvalidName`](crate::Error::InvalidName) for the name or the owner,
    /// [`Error::ReservedName`](crate::Error::ReservedName);
    /// [`Error::InvalidArgument`](crate::Error::InvalidArgument) for a `ttl` below 1;
    /// [`Error::Database`](crate::Error::Database).
    ///
    /// # Cancel safety
    ///
    /// A dropped call may have acquired the lock. It lapses, or the owner acquires it again.
    ///
    /// ```
    /// # use alkstore::{Engine, Result, Store};
    /// # async fn example<E: Engine>(store: Store<E>) -> Result<()> {
    /// if let Some(lock) = store.try_lock("nightly-report", "host-1", 30).await? {
    ///     // Only one owner is here at a time.
    ///     lock.release().await?;
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn try_lock(&self, name: &str, owner: &str, ttl: i64) -> Result<Option<Lock<E>>> {
        name::check_shared(name)?;
        self.lock_any(name, owner, ttl).await
    }

    /// Does the same as [`Store::try_lock`], for reserved names as well.
    pub(crate) async fn lock_any(
        &self,
        name: &str,
        owner: &str,
        ttl: i64,
    ) -> Result<Option<Lock<E>>> {
        name::check_local(owner)?;
        at_least("ttl", ttl, 1)?;
        let token = self.live()?.acquire_lock(name, owner, ttl).await?;
        let handle = |token| Lock {
            store: self.clone(),
            name: name.into(),
            token,
        };
        Ok(token.map(handle))
    }
}

impl<E: Engine, T: HasConnection<E::Conn>> Tx<E, T> {
    /// Returns `true` if the lock is held by this acquisition. It then cannot pass to another owner before
    /// the end of the transaction, so the writes of a former owner never commit. If `false`, roll back.
    ///
    /// Keep the rest of the transaction short: owners that try to acquire the lock after its deadline wait
    /// for it.
    ///
    /// # Errors
    ///
    /// [`Error::Database`](crate::Error::Database).
    ///
    /// # Cancel safety
    ///
    /// After a dropped call the transaction can only be rolled back.
    ///
    /// ```
    /// # use alkstore::{Engine, Lock, Result, Store};
    /// # async fn example<E: Engine>(store: Store<E>, lock: Lock<E>) -> Result<()> {
    /// let mut tx = store.begin_tx().await?;
    /// if !tx.assert_lock(&lock).await? {
    ///     return tx.rollback().await;
    /// }
    /// // The guarded writes go here.
    /// tx.commit().await
    /// # }
    /// ```
    pub async fn assert_lock(&mut self, lock: &Lock<E>) -> Result<bool> {
        let (name, token) = (&lock.name, lock.token);
        self.run(async |engine, scope| engine.check_lock(scope, name, token).await)
            .await
    }
}

/// An acquisition of a lock. Dropping it does not release the lock, which then lapses.
#[derive(Debug)]
pub struct Lock<E> {
    store: Store<E>,
    name: Arc<str>,
    token: i64,
}

impl<E: Engine> Lock<E> {
    /// Returns the lock's name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the fencing token, which is greater than that of every earlier acquisition of this
    /// name, across releases and restarts. Store it with the guarded data, and refuse writes with a
    /// lower token.
    #[must_use]
    pub fn token(&self) -> i64 {
        self.token
    }

    /// Sets the deadline to now plus `ttl` seconds. Returns `false` if this acquisition has lapsed or
    /// ended; acquire the lock again in that case.
    ///
    /// # Errors
    ///
    /// [`Error::InvalidArgument`](crate::Error::InvalidArgument) for a `ttl` below 1;
    /// [`Error::Database`](crate::Error::Database).
    ///
    /// # Cancel safety
    ///
    /// A dropped call has moved the deadline or has not.
    ///
    /// ```
    /// # use alkstore::{Engine, Lock, Result};
    /// # async fn example<E: Engine>(lock: Lock<E>) -> Result<()> {
    /// assert!(lock.renew(30).await?, "another owner may hold it: stop");
    /// # Ok(()) }
    /// ```
    pub async fn renew(&self, ttl: i64) -> Result<bool> {
        at_least("ttl", ttl, 1)?;
        let engine = self.store.live()?;
        engine.renew_lock(&self.name, self.token, ttl).await
    }

    /// Does the same as [`Lock::renew`], also for a lapsed acquisition if the lock was not acquired
    /// since.
    pub(crate) async fn resume(&self, ttl: i64) -> Result<bool> {
        let engine = self.store.live()?;
        engine.resume_lock(&self.name, self.token, ttl).await
    }

    /// Releases the lock. Returns `false` if this acquisition has lapsed or ended already.
    ///
    /// # Errors
    ///
    /// [`Error::Database`](crate::Error::Database).
    ///
    /// # Cancel safety
    ///
    /// A dropped call has released the lock or has not. If not, the lock lapses.
    ///
    /// ```
    /// # use alkstore::{Engine, Lock, Result};
    /// # async fn example<E: Engine>(lock: Lock<E>) -> Result<()> {
    /// lock.release().await?;
    /// # Ok(()) }
    /// ```
    pub async fn release(self) -> Result<bool> {
        let engine = self.store.live()?;
        engine.release_lock(&self.name, self.token).await
    }
}
