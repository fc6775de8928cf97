//! Replacing read-only sessions.
//!
//! During a failover, new connections can briefly reach a standby, and a demoted primary can keep
//! its sessions. The engine's own statements report that with an error. The application's SQL in a
//! `Tx` fails without our seeing it, so there are two more checks, neither of which costs a
//! successful transaction anything:
//!
//! - A dedicated session that is read-only at login expires after [`MAX_AGE`].
//! - Any other session that is read-only when its transaction or a savepoint rolls back is closed.
//!
//! A store that was opened on a read-only server is probably meant to be there. It keeps its
//! sessions, unless a statement or savepoint in the transaction has failed.

use std::time::{Duration, Instant};

use sqlx::{Executor as _, PgConnection};
use tokio::time::timeout;

use super::session::Session;
use super::{CLOSE_TIMEOUT, Checkout, Pool};

/// Short enough to recover quickly, without a login for every read while the server stays read-only.
const MAX_AGE: Duration = Duration::from_secs(1);

/// A suffix for the commit or rollback, which returns a row if the session is read-only.
///
/// A transaction makes the session read-only by default, and the same
/// message undoes that. `transaction_read_only` would still show the old default, so we read
/// `default_transaction_read_only` instead.
pub(crate) const CHECK: &str = "; SELECT true AS is_read_only WHERE pg_is_in_recovery() OR current_setting('default_transaction_read_only')::bool";

/// Call this before closing a read-only connection. A pooler would keep the server session and give it
/// to our next connection, but it has to close one whose client leaves inside a transaction.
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
