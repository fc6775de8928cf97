//! Validating a pool supplied by the application.

use std::time::Duration;

use alkstore::Result;
use sqlx::sqlite::SqliteConnectOptions;
use sqlx::{ConnectOptions as _, Connection as _, Executor as _, SqliteConnection};

use super::Location;
use super::target::invalid_pool;
use crate::backoff::Backoff;
use crate::error::{Busy, SqlError, SqlResult};

/// If the database stays busy for this long, we assume that the pool's options are the cause.
const TIMEOUT: Duration = Duration::from_millis(500);

impl Location {
    /// Tests a connection with the pool's options. Rejects read-only and exclusively locking
    /// connections, which would otherwise cause confusing transaction errors later. If the
    /// store `is_durable`, it also rejects connections that never flush.
    pub(crate) async fn check_pool(
        &self,
        options: &SqliteConnectOptions,
        is_durable: bool,
    ) -> Result<()> {
        let mut backoff = Backoff::new(TIMEOUT);
        let options = options.clone().busy_timeout(Duration::ZERO);
        let reason = loop {
            match try_connection(&options, is_durable).await {
                Ok(None) => return Ok(()),
                Ok(Some(reason)) => break reason,
                Err(failure) if !failure.is_busy() => {
                    return Err(failure.into_error("opening a pool connection"));
                }
                Err(_) if backoff.wait("", Busy::OtherProcess).await.is_ok() => {}
                Err(_) => {
                    break "the database is locked for the pool's connections: set the pool's \
                         journal mode to WAL, or leave it unset";
                }
            }
        };
        Err(invalid_pool(&self.display_name(), reason))
    }
}

/// Opens a connection and returns the reason why it cannot be used, if there is one.
async fn try_connection(
    options: &SqliteConnectOptions,
    is_durable: bool,
) -> SqlResult<Option<&'static str>> {
    let mut connection = options.connect().await?;
    let found = find_fault(&mut connection, is_durable).await;
    connection.close().await?;
    found
}

async fn find_fault(
    connection: &mut SqliteConnection,
    is_durable: bool,
) -> SqlResult<Option<&'static str>> {
    let mode: String = sqlx::query_scalar("PRAGMA locking_mode")
        .fetch_one(&mut *connection)
        .await?;
    if mode == "exclusive" {
        let reason = "its connections lock the database exclusively: the locking mode of the pool \
                      must be normal";
        return Ok(Some(reason));
    }
    let synchronous: i64 = sqlx::query_scalar("PRAGMA synchronous")
        .fetch_one(&mut *connection)
        .await?;
    if is_durable && synchronous == 0 {
        let reason = "with `synchronous=OFF`, its checkpoints can lose acknowledged commits in a power \
             failure: use NORMAL or FULL, or accept the risk with `Synchronous::Normal`";
        return Ok(Some(reason));
    }
    let tables = "SELECT count(*) FROM sqlite_schema WHERE name = '__alkstore_last_job'";
    let tables: i64 = sqlx::query_scalar(tables)
        .fetch_one(&mut *connection)
        .await?;
    if tables == 0 {
        let reason = "the pool's connections open a different database than its options specify: for an \
             in-memory database, pass `file:/name?vfs=memdb` to \
             `SqliteConnectOptions::filename`, not in a URL";
        return Ok(Some(reason));
    }
    let written = connection.execute("DELETE FROM __alkstore_last_job WHERE 0");
    match written.await.map_err(SqlError::from) {
        Err(failure) if failure.is_read_only() => {
            let reason = "its connections cannot write: remove `read_only` and `query_only`";
            Ok(Some(reason))
        }
        // Another connection is writing, so the database can be written.
        Err(failure) if !failure.is_busy() => Err(failure),
        _ => Ok(None),
    }
}
