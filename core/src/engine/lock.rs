//! Named locks.

use std::future::Future;

use alkstore_macros::facade;

use crate::engine::{Backend, Scope};
use crate::error::Result;

/// Operations on named locks.
#[facade]
pub trait Locks: Backend {
    /// Acquires the lock for `ttl` seconds if it is free or expired. Returns a fencing token
    /// greater than all earlier tokens for that name.
    ///
    /// **Required.**
    ///
    /// If `owner` already holds the lock, return the existing token without renewing the lease.
    ///
    /// If another owner holds it, return `None`. If that owner's deadline is further away than its
    /// last `ttl`, the clock was set back, and you should move the deadline to that `ttl` from now.
    fn acquire_lock(
        &self,
        name: &str,
        owner: &str,
        ttl: i64,
    ) -> impl Future<Output = Result<Option<i64>>> + Send;

    /// Renews the lock to expire `ttl` seconds from now. Returns `false` if the lease has expired
    /// or `token` no longer holds the lock.
    ///
    /// **Required.**
    fn renew_lock(
        &self,
        name: &str,
        token: i64,
        ttl: i64,
    ) -> impl Future<Output = Result<bool>> + Send;

    /// Like [`Locks::renew_lock`], but also succeeds if the lease has expired. Returns `false` if
    /// the lock has since been released or acquired again.
    ///
    /// **Required.**
    fn resume_lock(
        &self,
        name: &str,
        token: i64,
        ttl: i64,
    ) -> impl Future<Output = Result<bool>> + Send;

    /// Releases the lock. Returns `false` if the lease has expired or `token` no longer holds the
    /// lock.
    ///
    /// **Required.**
    fn release_lock(&self, name: &str, token: i64) -> impl Future<Output = Result<bool>> + Send;

    /// Returns `true` if `token` still holds the lock. In a transaction, also prevents other owners
    /// from acquiring the lock until the transaction ends.
    ///
    /// **Required.**
    fn check_lock(
        &self,
        scope: Scope<'_, Self::Conn>,
        name: &str,
        token: i64,
    ) -> impl Future<Output = Result<bool>> + Send;
}
