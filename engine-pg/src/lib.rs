//! The Postgres engine of `alkstore`, for services on many hosts.
//!
//! ```no_run
//! use alkstore::{EnqueueOpts, QueueOpts, Store};
//! use alkstore_postgres::Postgres;
//!
//! # async fn example() -> alkstore::Result<()> {
//! let store = Store::<Postgres>::open("postgres://app@localhost/app").await?;
//! let mail = store.queue("mail", QueueOpts::default())?;
//! mail.enqueue(&"hello", EnqueueOpts::default()).await?;
//! let job = mail.claim_one("worker-1").await?.expect("a job is ready");
//! assert!(job.ack().await?);
//! # Ok(()) }
//! ```
//!
//! # Server and rights
//!
//! The engine supports PostgreSQL 14 to 18 and databases with the encoding `UTF8` or `SQL_ASCII`.
//! All tables are in one schema. A role that owns this schema needs no other right:
//!
//! ```sql
//! CREATE SCHEMA alkstore AUTHORIZATION app;
//! ```
//!
//! Another role can use the schema after its owner has opened it once:
//!
//! ```sql
//! GRANT USAGE ON SCHEMA alkstore TO app;
//! GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA alkstore TO app;
//! GRANT USAGE ON ALL SEQUENCES IN SCHEMA alkstore TO app;
//! ```
//!
//! After a move by logical replication or a dump, the first open advances job ids and fencing tokens
//! past all those of the source.
//!
//! The engine finds out whether it is behind a pooler in transaction mode, and then leaves nothing in the
//! server's sessions. It cannot listen there, and polls unless a [`PostgresOptions::listener_url`] bypasses
//! the pooler.
//!
//! # Transactions
//!
//! - A [`Tx`](alkstore::Tx) has the isolation level `READ COMMITTED`. [`Store::join_tx`] accepts
//!   any level. Above `READ COMMITTED`, operations can fail with a transient error; then retry the
//!   whole transaction.
//! - Two transactions that publish to one stream run one after the other. A wait that exceeds
//!   [`PostgresOptions::operation_timeout`] ends in a transient error, and so does a deadlock
//!   between transactions that publish to several streams in different orders.
//! - A transaction that enqueues a unique job holds its key until the end. Other enqueues with the key
//!   wait for that, and so does the end of a job that will run again. A pending job that was kept is
//!   claimed after the commit.
//! - End a `Tx` by its methods, not by SQL. If SQL has ended it, the commit fails, and so do later
//!   writes on its connection. Over an application's pool or behind a transaction pooler, such
//!   writes commit by themselves.
//! - The end of a `Tx` resets the settings and the role that it changed, even without `LOCAL`. Over
//!   an application's pool the session is left as it is. Session locks and temporary tables remain
//!   in either case.
//! - A `Tx` that began on a multi-thread runtime works only as long as that runtime. After its shutdown
//!   the transaction is rolled back, and a commit on another runtime fails with a transient error.
//!
//! # Differences from other engines
//!
//! - Times are those of the server's clock.
//! - Ids of jobs that are enqueued one by one increase by 1000. Those of a batch without keys or
//!   groups are consecutive.
//! - The encoded payload of a notify must be shorter than 8000 bytes. Any Postgres client can
//!   `LISTEN` to a channel whose name has at most 63 bytes.
//! - If the server's `NOTIFY` queue is full, commits still succeed, and their wakes follow once the
//!   queue has room. A plain `notify` fails with a transient error.
//! - Receivers survive a lost connection and a restart of the server. Afterwards each gets the wake
//!   [`LISTENER_RECONNECTED`](alkstore::LISTENER_RECONNECTED).
//!
//! # Facts
//!
//! [`Stats::facts`](alkstore::Stats) has:
//!
//! | name | meaning |
//! |---|---|
//! | `oldest_snapshot_s` | seconds since the oldest transaction began that keeps dead rows; those of other roles need the right `pg_read_all_stats` |
//! | `oldest_snapshot_xids` | age in transactions of the oldest session of any role, prepared transaction, replica or replication slot that keeps dead rows |
//! | `dead_tuples` | dead rows of the library's tables |
//! | `schema_bytes` | size of these tables with their indexes |
//! | `schema_version` | last migration that a release must know to open the database |
//! | `schema_revision` | last migration that was applied |
//! | `clock_ahead_s` | seconds by which the server's clock is ahead of this host's |
//! | `notify_queue_percent` | how full the server's `NOTIFY` queue is |
//! | `listening` | 1 while this process has a listening session |
//! | `connections_in_use`, `max_connections` | connections of this process |
//!
//! [`Store::join_tx`]: alkstore::Store::join_tx

#![deny(missing_docs)]

mod backend;

mod batch;
mod clock;
mod connect_options;
mod database;
mod error;
mod execute;
mod listener;
mod lock;
mod notify;
mod old_snapshot;
mod operate;
mod options;
mod pool;
mod pooler;
mod queue;
mod scheduler;
mod schema;
mod sql;
mod statement;
mod stream;
mod transfer;
mod tx;

use std::sync::Arc;

use alkstore::Result;
use alkstore::engine::Open;

use crate::database::Inner;

pub use crate::options::PostgresOptions;
pub use crate::tx::PostgresTx;
/// The driver, for business SQL.
pub use sqlx;

/// An open Postgres database. Clones share its connections.
///
/// Pass it to [`Store::new`](alkstore::Store::new), or use [`Store::open`](alkstore::Store::open).
/// Dropping the last clone closes the connections. The listening session stays open until the last
/// receiver is dropped.
#[derive(Debug, Clone)]
pub struct Postgres(Arc<Inner>);

impl Postgres {
    pub(crate) fn inner(&self) -> &Arc<Inner> {
        &self.0
    }
}

impl Open for Postgres {
    const SCHEMES: &'static [&'static str] = &["postgres", "postgresql"];

    async fn open(target: &str) -> Result<Self> {
        PostgresOptions::new().open(target).await
    }
}

/// Parses a URL, for `benches/fuzz`.
#[cfg(fuzzing)]
pub fn fuzz_url(url: &str) -> Result<()> {
    options::url::parse(url).map(drop)
}

/// Decodes a wake and encodes it again, for `benches/fuzz`.
#[cfg(fuzzing)]
pub fn fuzz_wake(payload: &str) -> Option<String> {
    notify::decode(payload).map(|(sender, topic)| notify::encode(sender, topic))
}
