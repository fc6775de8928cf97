//! Using the first gap after one of the application's long transactions.
//!
//! A store that has only been waiting counts as saturated, so it would pause through every gap that
//! the application leaves between the batches of an import. But a gap after another store's
//! transaction is meant for the application, and SQLite doesn't say who held the lock. So a store
//! leaves a timestamp in each long `Tx`, and waiters postpone their pause only if they find none.
//!
//! Auto-commit writes and earlier releases leave no timestamp. To limit the gaps that this costs the
//! application, each waiting write postpones the pause only once.

use std::pin::pin;
use std::task::{Context, Waker};
use std::time::{Duration, Instant};

use rusqlite::Connection;
use sqlx::SqliteConnection;

use crate::notify::unix_micros;
use crate::schema::meta;

/// A little less than the shortest wait that can saturate a store.
pub(super) const LONG_WAIT: Duration = Duration::from_millis(250);
/// The timestamp's key in `__alkstore_meta`.
const KEY: &str = "long_transaction_at";
/// How old the timestamp can be when a waiter sees the commit. Allows for a slow flush.
const MAX_AGE_US: u64 = 1_000_000;

/// Marks the open transaction as a store's. It is only a hint, so errors are ignored.
pub(crate) fn mark_long_transaction(connection: &mut SqliteConnection) {
    let mark = sqlx::query("INSERT OR REPLACE INTO __alkstore_meta (key, value) VALUES (?1, ?2)");
    let mark = pin!(mark.bind(KEY).bind(unix_micros()).execute(connection));
    // One poll queues the statement on sqlx's thread. If we awaited it, a caller that stopped
    // polling its commit would keep the write lock.
    drop(mark.poll(&mut Context::from_waker(Waker::noop())));
}

/// Returns whether a store has just committed a long transaction.
pub(super) fn is_marked(connection: &Connection) -> bool {
    matches!(meta(connection, KEY), Ok(Some(at)) if at.abs_diff(unix_micros()) < MAX_AGE_US)
}

/// What one blocked write has seen of other connections' commits.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Wait {
    New,
    /// Nobody has committed since this time.
    Behind {
        version: i64,
        since: Instant,
    },
    HadFirstGap,
}

impl Wait {
    /// Takes the current `data_version`. Returns `true` at the first commit that ends a long wait.
    pub(super) fn observe(&mut self, version: i64, now: Instant) -> bool {
        match *self {
            Self::HadFirstGap => {}
            Self::Behind { version: seen, .. } if seen == version => {}
            Self::Behind { since, .. } if now >= since + LONG_WAIT => {
                *self = Self::HadFirstGap;
                return true;
            }
            _ => {
                *self = Self::Behind {
                    version,
                    since: now,
                }
            }
        }
        false
    }
}
