//! Replacing read-only sessions.
//!
//! During a failover, new connections can briefly reach a standby, and a demoted primary can keep
//! its sessions. The engine's own statements report that with an error. The application's SQL in a
//! `Tx` fails without our seeing it, so there are more checks:
//!
//! - A dedicated session that is read-only at login expires after [`MAX_AGE`].
//! - Any other read-only session is closed if its transaction or a savepoint was rolled back.
//! - A nested sqlx transaction hides even its rollback. As a precaution, we also close a read-only
//!   session whose transaction seemed to succeed, but at most one per [`MAX_AGE`].
//!
//! A store that was opened on a read-only server is probably meant to be there. Its sessions don't
//! expire early, and a rollback only counts if a statement or savepoint has failed.

use std::time::{Duration, Instant};

use sqlx::{Executor as _, PgConnection};
use tokio::time::timeout;

use super::session::Session;
use super::{CLOSE_TIMEOUT, Checkout, Pool, locked};

/// Short enough to recover quickly, without a login for every read while the server stays read-only.
const MAX_AGE: Duration = Duration::from_secs(1);

/// A suffix for the commit or rollback, which returns a row if the session is read-only.
///
/// A transaction makes the session read-only by default, and the same
/// message undoes that. `transaction_read_only` would still show the old default, so we read
/// `default_transaction_read_only` instead.
pub(crate) const CHECK: &str = "; SELECT true AS is_read_only WHERE pg_is_in_recovery() OR current_setting('default_transaction_read_only')::bool";

/// Makes a pooler drop the server session when we close `connection`, instead of giving it to our
/// next connection. A pooler can't reuse a session whose client disconnects inside a transaction.
pub(crate) async fn evict(connection: &mut PgConnection) {
    timeout(CLOSE_TIMEOUT, connection.execute("BEGIN"))
        .await
        .ok();
}

impl Pool {
    /// Returns whether `session` was read-only at login, although the store was opened on a
    /// writable server.
    pub(super) fn is_unexpectedly_read_only(&self, session: &Session) -> bool {
        self.expects_writes && session.began_read_only
    }

    /// Makes a new session expire early if it is unexpectedly read-only.
    pub(super) fn limit_if_read_only(&self, session: &mut Session) {
        if self.is_unexpectedly_read_only(session) {
            session.expires = Instant::now() + MAX_AGE;
        }
    }
}

impl Checkout {
    /// Returns whether a read-only session is a problem for the open transaction. It always is if
    /// the store was opened on a writable server. Otherwise it only is if a statement has failed,
    /// because that statement may have been a write.
    pub(crate) async fn may_need_writes(&mut self) -> bool {
        // Every statement fails in an aborted transaction.
        self.pool.expects_writes || self.connection().execute("SELECT").await.is_err()
    }

    /// Returns whether this session would expire by itself if it had been read-only at login.
    pub(crate) fn expires_if_read_only(&mut self) -> bool {
        self.pool.expects_writes && self.is_dedicated()
    }

    /// Returns whether to replace a read-only session that showed no failure. This is rate-limited,
    /// so that transactions that only read don't each cost a login.
    pub(crate) fn take_replacement_permit(&self) -> bool {
        let mut replaced_at = locked(&self.pool.read_only_replaced_at);
        let is_due = replaced_at.elapsed() >= MAX_AGE;
        if is_due {
            *replaced_at = Instant::now();
        }
        is_due
    }

    /// Replaces [`Checkout::finish`] for a read-only session. Unless the session is about to expire,
    /// the connection stays busy, so it is closed on drop.
    pub(crate) async fn finish_read_only(&mut self) {
        let expires_soon = self
            .own_session()
            .is_some_and(|session| self.pool.is_unexpectedly_read_only(session));
        if expires_soon {
            // Closing it would cost a login per transaction while the server stays read-only.
            return self.finish();
        }
        evict(self.connection()).await;
        if self.pool.expects_writes && !self.is_shared() {
            // We skip this for the application's pool, where it would make us reject all read-only
            // connections. Transactions that only read would then fail too.
            self.pool.suspect_read_only();
        }
    }
}
