//! Named locks with a lease and fencing tokens.

pub(crate) mod held;
mod release;

use std::sync::Arc;

use crate::engine::Engine;
use crate::error::Result;
use crate::name;
use crate::options::at_least;
use crate::store::Store;
use crate::tx::{HasConnection, Tx};

/// # Low-level locks
///
/// [`Store::run_locked`] renews and releases the lock for you.
impl<E: Engine> Store<E> {
    /// Tries to acquire a lock for `ttl` seconds. Returns `None` if another owner holds it.
    ///
    /// The lease expires without warning unless you call [`Lock::renew`]. Use [`Lock::token`] to
    /// reject writes from a previous owner. For a lock that is renewed and released automatically,
    /// use [`Store::run_locked`].
    ///
    /// Give every task or process a different `owner`. If `owner` already holds the lock, this
    /// returns another handle to the same acquisition, without extending the lease.
    ///
    /// Acquiring a lock is never part of a transaction.
    ///
    /// # Errors
    ///
    /// - [`Error::InvalidName`](crate::Error::InvalidName) if `name` or `owner` is invalid.
    /// - [`Error::ReservedName`](crate::Error::ReservedName) if `name` is reserved.
    /// - [`Error::InvalidArgument`](crate::Error::InvalidArgument) if `ttl` is less than 1.
    /// - [`Error::Database`](crate::Error::Database) if the database call fails.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the lock may have been acquired. Call again with the same `owner`
    /// to get a handle, or let the lease expire.
    ///
    /// ```
    /// # use alkstore::{Engine, Result, Store};
    /// # async fn example<E: Engine>(store: Store<E>, task_id: u64) -> Result<()> {
    /// // A host's name isn't enough, because two tasks with the same owner would both get the lock.
    /// let owner = format!("host-1/{}/{task_id}", std::process::id());
    /// if let Some(lock) = store.try_lock("nightly-report", &owner, 30).await? {
    ///     // Only one owner is here at a time.
    ///     lock.release().await?;
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn try_lock(&self, name: &str, owner: &str, ttl: i64) -> Result<Option<Lock<E>>> {
        name::check_shared(name)?;
        self.try_lock_allowing_reserved(name, owner, ttl).await
    }

    /// Like [`Store::try_lock`], but allows reserved names.
    pub(crate) async fn try_lock_allowing_reserved(
        &self,
        name: &str,
        owner: &str,
        ttl: i64,
    ) -> Result<Option<Lock<E>>> {
        name::check_local(owner)?;
        at_least("ttl", ttl, 1)?;
        let token = self
            .engine_if_open()?
            .acquire_lock(name, owner, ttl)
            .await?;
        let handle = |token| Lock {
            store: self.clone(),
            name: name.into(),
            token,
        };
        Ok(token.map(handle))
    }
}

/// # Locks
impl<E: Engine, T: HasConnection<E::Conn>> Tx<E, T> {
    /// Checks that `lock` is still held, and prevents anyone else from acquiring it until this
    /// transaction ends.
    ///
    /// If this returns `false`, [`Tx::commit`] rolls back and fails, so an owner that has lost the lock
    /// never commits. Rolling back a [savepoint](Tx::savepoint) around the call undoes that too. A
    /// [joined](Store::join_tx) transaction is yours to roll back.
    ///
    /// Keep the rest of the transaction short. Once the lease expires, anyone trying to acquire the
    /// lock has to wait for the transaction.
    ///
    /// # Errors
    ///
    /// [`Error::Database`](crate::Error::Database).
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped before it completes, the transaction can only be rolled back.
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
        self.store.check_same_database("lock", &lock.store)?;
        let name = &lock.name;
        let token = lock.token;
        let check = self.run(async |engine, scope| engine.check_lock(scope, name, token).await);
        let is_held = check.await?;
        Ok(self.commit_only_if(is_held, "`assert_lock` returned `false`: the lock was lost"))
    }
}

/// An acquired lock. Dropping this doesn't release the lock, which is held until the lease expires.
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

    /// Returns the fencing token.
    ///
    /// Each acquisition of a lock gets a higher token than all earlier ones, even across releases
    /// and restarts. Store the token with the protected data and reject writes with a lower one.
    #[must_use]
    pub fn token(&self) -> i64 {
        self.token
    }

    /// Sets the lease's deadline to `ttl` seconds from now. Returns `false` if the lock has expired
    /// or been released, in which case you must acquire it again.
    ///
    /// # Errors
    ///
    /// - [`Error::InvalidArgument`](crate::Error::InvalidArgument) if `ttl` is less than 1.
    /// - [`Error::Database`](crate::Error::Database) if the database call fails.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the deadline may or may not have been moved.
    ///
    /// ```
    /// # use alkstore::{Engine, Lock, Result};
    /// # async fn example<E: Engine>(lock: Lock<E>) -> Result<()> {
    /// assert!(lock.renew(30).await?, "another owner may hold it: stop");
    /// # Ok(()) }
    /// ```
    pub async fn renew(&self, ttl: i64) -> Result<bool> {
        at_least("ttl", ttl, 1)?;
        let engine = self.store.engine_if_open()?;
        engine.renew_lock(&self.name, self.token, ttl).await
    }

    /// Like [`Lock::renew`], but also revives an expired lease if nobody has acquired the lock
    /// since.
    pub(crate) async fn resume(&self, ttl: i64) -> Result<bool> {
        let engine = self.store.engine_if_open()?;
        engine.resume_lock(&self.name, self.token, ttl).await
    }

    /// Releases the lock. Returns `false` if it had already expired or been released.
    ///
    /// A failed release isn't retried, because the same owner may have taken the lock again by then.
    ///
    /// # Errors
    ///
    /// [`Error::Database`](crate::Error::Database).
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the lock may stay held until the lease expires.
    ///
    /// ```
    /// # use alkstore::{Engine, Lock, Result};
    /// # async fn example<E: Engine>(lock: Lock<E>) -> Result<()> {
    /// lock.release().await?;
    /// # Ok(()) }
    /// ```
    pub async fn release(self) -> Result<bool> {
        let engine = self.store.engine_if_open()?;
        engine.release_lock(&self.name, self.token).await
    }
}
