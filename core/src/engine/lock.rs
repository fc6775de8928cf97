//! Named locks.

use std::future::Future;

use alkstore_macros::facade;

use crate::engine::backend::{Backend, Scope};
use crate::error::Result;

/// Operations on named locks.
#[facade]
pub trait Locks: Backend {
    /// Acquires the lock for `ttl` seconds if it is free or has lapsed, and returns a fencing token
    /// greater than all earlier ones of that name. An owner that already holds the lock gets the
    /// token of its acquisition, and its lease stays as it is. Returns `None` if another owner
    /// holds the lock. If that owner's deadline is further away than its last `ttl`, the clock was
    /// set back, and the engine should move the deadline to now plus that `ttl`.
    fn acquire_lock(
        &self,
        name: &str,
        owner: &str,
        ttl: i64,
    ) -> impl Future<Output = Result<Option<i64>>> + Send;

    /// Sets the deadline of the acquisition with this token to now plus `ttl` seconds. Returns
    /// `false` if the acquisition has lapsed or ended.
    fn renew_lock(
        &self,
        name: &str,
        token: i64,
        ttl: i64,
    ) -> impl Future<Output = Result<bool>> + Send;

    /// Sets the deadline of the acquisition with this token to now plus `ttl` seconds, even if it
    /// has lapsed. Returns `false` if it was released, or the lock was acquired since.
    fn resume_lock(
        &self,
        name: &str,
        token: i64,
        ttl: i64,
    ) -> impl Future<Output = Result<bool>> + Send;

    /// Ends the acquisition with this token. Returns `false` if it has lapsed or ended.
    fn release_lock(&self, name: &str, token: i64) -> impl Future<Output = Result<bool>> + Send;

    /// Returns `true` if the acquisition with this token holds. In a transaction, no other owner acquires
    /// the lock before the end of it.
    fn check_lock(
        &self,
        scope: Scope<'_, Self::Conn>,
        name: &str,
        token: i64,
    ) -> impl Future<Output = Result<bool>> + Send;
}
