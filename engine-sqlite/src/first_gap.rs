//! Using the first gap after one of the application's long transactions, as an exception to the
//! pauses in [`crate::fairness`].
//!
//! A store that has only been waiting counts as saturated, so it would pause through every gap that
//! the application leaves between the batches of an import. But a gap after another store's
//! transaction is meant for the application, and SQLite doesn't say who held the lock. So a store
//! updates a marker row in each long transaction. A waiting write postpones its store's pause only
//! if it sees a commit that left the marker unchanged, and does so at most once.
//!
//! A transaction that rolls back can't update the marker, so the auto-commit write after it does.
//! Otherwise, waiters would mistake that write's commit for the application's.

use std::pin::pin;
use std::task::{Context, Waker};
use std::time::{Duration, Instant};

use rusqlite::Connection;
use sqlx::SqliteConnection;

use crate::error::SqlResult;
use crate::probe::data_version;
use crate::schema::meta;
use crate::topics::unix_micros;

/// Most waits are shorter than this, and skip the queries that look for commits.
pub(crate) const BRIEF_WAIT: Duration = Duration::from_millis(20);
/// A little less than the shortest wait that can saturate a store.
pub(crate) const LONG_WAIT: Duration = Duration::from_millis(250);
/// The marker's key in `__alkstore_meta`. Its value is a timestamp, but only changes matter.
const KEY: &str = "long_transaction_at";
const MARK: &str = "INSERT OR REPLACE INTO __alkstore_meta (key, value) VALUES (?1, ?2)";

/// Marks the open transaction as a store's. It is only a hint, so errors are ignored.
pub(crate) fn mark_long_transaction(connection: &mut SqliteConnection) {
    let mark = sqlx::query(MARK);
    let mark = pin!(mark.bind(KEY).bind(unix_micros()).execute(connection));
    // One poll queues the statement on sqlx's thread. If we awaited it, a caller that stopped
    // polling its commit would keep the write lock.
    drop(mark.poll(&mut Context::from_waker(Waker::noop())));
}

/// Marks an auto-commit write as a store's. An error may mean that SQLite has rolled it back.
pub(crate) fn mark_write(connection: &Connection) -> SqlResult<()> {
    connection
        .prepare_cached(MARK)?
        .execute((KEY, unix_micros()))?;
    Ok(())
}

pub(crate) fn read_marker(connection: &Connection) -> Option<i64> {
    meta(connection, KEY).ok().flatten()
}

/// What one blocked write has seen of other connections' commits.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Wait {
    New,
    /// The database has had this `data_version` and marker since the given time.
    Behind {
        version: i64,
        marker: Option<i64>,
        since: Instant,
    },
    HadFirstGap,
}

impl Wait {
    /// Records the current `data_version`. Returns `true` the first time that an unmarked commit
    /// ends a long wait.
    pub(crate) fn observe(
        &mut self,
        version: i64,
        now: Instant,
        read_marker: impl Fn() -> Option<i64>,
    ) -> bool {
        match *self {
            Self::HadFirstGap => {}
            Self::Behind { version: seen, .. } if seen == version => {}
            Self::Behind { since, marker, .. }
                if now >= since + LONG_WAIT && marker == read_marker() =>
            {
                *self = Self::HadFirstGap;
                return true;
            }
            _ => {
                *self = Self::Behind {
                    version,
                    marker: read_marker(),
                    since: now,
                }
            }
        }
        false
    }

    /// Returns whether the write got the lock after a wait in which nobody committed.
    pub(crate) fn ended_in_rollback(&self, connection: &Connection) -> bool {
        matches!(*self, Self::Behind { version, since, .. }
            if since.elapsed() >= BRIEF_WAIT && data_version(connection).ok() == Some(version))
    }
}
