//! SQLite engine of `alkstore`: one file, shared by the processes of one host.
//!
//! ```
//! use alkstore::{EnqueueOpts, QueueOpts, Store};
//! use alkstore_sqlite::Sqlite;
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> alkstore::Result<()> {
//! # let folder = tempfile::tempdir().expect("a folder");
//! # let path = folder.path().join("app.db");
//! # let path = path.to_str().expect("a path of text");
//! let store = Store::<Sqlite>::open(path).await?;
//! let mail = store.queue("mail", QueueOpts::default())?;
//! mail.enqueue(&"hello", EnqueueOpts::default()).await?;
//! let job = mail.claim_one("worker-1").await?.expect("a job is there");
//! assert!(job.ack().await?);
//! # store.close().await;
//! # Ok(()) }
//! ```
//!
//! # How it works
//!
//! Operations outside of a transaction run on the caller's thread, on rusqlite connections of this
//! crate: a statement takes microseconds, and a hop to another thread many times that. They never
//! block that thread to wait. Transactions and business SQL run on sqlx connections, which have
//! threads of their own. Both drivers link the same SQLite.
//!
//! SQLite has one writer at a time. The writers of this process take turns in a fair order, and wait
//! for those of other processes. After the busy timeout an operation fails with a transient error
//! that names the reason.
//!
//! # What differs from other engines
//!
//! - The clock is the host's.
//! - A [`Tx`](alkstore::Tx) holds the writer lock until it ends. If the task that holds it calls an
//!   operation outside of it, that operation fails with a transient error after the busy timeout.
//! - Begin the application's own transactions with `BEGIN IMMEDIATE`. After a plain `BEGIN` and a
//!   read, a write fails if another connection has committed since. The error is transient, and the
//!   whole transaction has to be tried again.
//! - A `COMMIT` by SQL on the connection of a [`Tx`](alkstore::Tx) fails and rolls back.
//! - If the database file or its log is removed or replaced, receivers close and writes fail. In a
//!   forked process every operation fails.
//! - A notify has no size limit. Its payload is not delivered.
//! - A stream has at most 2^40 - 1 events and a database at most 2^23 - 1 streams. A further publish
//!   fails with [`Error::Database`](alkstore::Error::Database).
//! - A database in memory has one lock for readers and the writer. Reads wait for an open `Tx`, and
//!   fail with a transient error after the busy timeout.
//!
//! # Facts
//!
//! [`Stats::facts`](alkstore::Stats) has:
//!
//! | name | meaning |
//! |---|---|
//! | `database_bytes` | size of the database |
//! | `free_bytes` | part of it that is empty; `VACUUM` gives it back to the disk |
//! | `schema_version` | last migration that a release must know to open the database |
//! | `schema_revision` | last migration that was applied |
//! | `wal_bytes` | size of the write-ahead log |
//! | `wal_pages_to_copy` | pages of the log that no checkpoint has copied; a long read prevents it. Missing before SQLite 3.51 |
//!
//! # The file
//!
//! A process that has the database open must not open or copy the file by other means than SQLite:
//! closing any handle of the file drops SQLite's locks on it.

#![deny(missing_docs)]

mod backend;
mod backoff;
mod batch;
mod begin;
mod checkpoint;
mod database;
mod error;
mod executor;
mod identity;
mod library;
mod location;
mod lock;
mod notify;
mod operate;
mod options;
mod queue;
mod readers;
mod scheduler;
mod schema;
mod scope;
mod session;
mod stale_rows;
mod step;
mod stream;
mod transfer;
mod tx;
mod wake_versions;
mod watch;
mod write;
mod writer_lock;

use std::sync::Arc;

use alkstore::Result;
use alkstore::engine::Open;
use sqlx::SqlitePool;

use crate::database::Database;

pub use crate::options::{SqliteOptions, Synchronous};
pub use crate::tx::SqliteTx;
/// Driver of the business SQL.
pub use sqlx;

/// An open SQLite database. Cheap to clone; dropping the last clone closes it.
///
/// Pass it to [`Store::new`](alkstore::Store::new), or open both with
/// [`Store::open`](alkstore::Store::open).
#[derive(Debug, Clone)]
pub struct Sqlite(Arc<Database>);

impl Sqlite {
    /// Returns the pool for business reads: the application's own if the engine was opened over it.
    ///
    /// Business writes belong in a [`Tx`](alkstore::Tx). Through the pool they compete with the engine
    /// for SQLite's write lock.
    ///
    /// ```
    /// use alkstore::engine::Open as _;
    /// use alkstore_sqlite::Sqlite;
    ///
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// let engine = Sqlite::open(":memory:").await?;
    /// let row: (i64,) = sqlx::query_as("SELECT 1").fetch_one(engine.pool()).await?;
    /// assert_eq!(row.0, 1);
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn pool(&self) -> &SqlitePool {
        &self.0.pool
    }

    pub(crate) fn database(&self) -> &Arc<Database> {
        &self.0
    }
}

impl Open for Sqlite {
    const SCHEMES: &'static [&'static str] = &["sqlite", ""];

    async fn open(target: &str) -> Result<Self> {
        SqliteOptions::new().open(target).await
    }
}

/// Parses a path or URL, for `benches/fuzz`.
#[cfg(fuzzing)]
pub fn fuzz_url(target: &str) -> Result<String> {
    Ok(location::Location::parse(target)?.display_name())
}
