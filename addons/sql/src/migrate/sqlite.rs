//! Migrations on SQLite.
//!
//! SQLite's write lock can't keep instances apart, because a file may run outside a transaction. So
//! we lock an empty file beside the database, which the system releases if the process dies.

use std::fs::{File, TryLockError};
use std::time::Duration;

use alkstore::{Engine, Store};
use alkstore_sqlite::{__open_beside, Sqlite};
use sqlx::migrate::{Migrate as _, Migration, Migrator};
use sqlx::{AssertSqlSafe, Connection as _, Executor as _, SqliteConnection, query_scalar};
use tokio::sync::Mutex;
use tokio::time::timeout;

use super::references::BrokenReferences;
use super::{
    Result, Wait, create_table, failed, is_up_to_date, pending, refused, store_error, table,
};
use crate::driver::{Connection, connection};
use crate::sqlite::interrupt::Interrupt;
use crate::sqlite::{RELOAD_SCHEMA, check_for_nul, is_busy};
use crate::sqlite_text::drops_table;

const OPEN_TRANSACTION: &str = "an open transaction, which may be the caller's own";

/// Long enough to get the write lock between ordinary transactions.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(1);

/// Stands in for the lock file of a database in memory.
static IN_MEMORY: Mutex<()> = Mutex::const_new(());

pub(super) async fn migrate<E: Engine>(
    store: &Store<E>,
    engine: &Sqlite,
    migrator: &Migrator,
) -> Result<()> {
    let mut pooled = engine.pool().acquire().await?;
    if is_up_to_date(&mut *pooled, migrator).await? {
        // Another instance may have just applied the files. We give up after a moment, because a newer
        // release's migration can hold the write lock for a long time.
        _ = refresh(&mut pooled).await;
        drop(pooled);
        _ = timeout(REFRESH_TIMEOUT, refresh_connections(store, engine)).await;
        return engine.__until_durable().await.map_err(store_error);
    }
    // Unlike a new connection, this one has been through the application's hooks.
    let mut connection = pooled.detach();
    let result = run(&mut connection, migrator).await;
    // After an error, this rolls back.
    _ = connection.close().await;
    // Even after an error, earlier files may have been applied. The refresh also waits until they are on disk.
    let refreshed = refresh_connections(store, engine).await;
    result.and(refreshed)
}

/// Tells the store's connections about the new schema. Our own statements would notice it, but the application may also
/// use plain sqlx, which misreads a `*` that was prepared against the old one.
async fn refresh_connections<E: Engine>(store: &Store<E>, engine: &Sqlite) -> Result<()> {
    let idle = Vec::from_iter(std::iter::from_fn(|| engine.pool().try_acquire()));
    for mut connection in idle {
        refresh(&mut connection).await?;
    }
    let mut wait = Wait::new(OPEN_TRANSACTION);
    let mut tx = loop {
        match store.begin_tx().await {
            Err(error) if error.is_transient() => wait.pause().await,
            tx => break tx.map_err(store_error)?,
        }
    };
    if let Connection::Sqlite(connection) = connection(&mut tx)? {
        refresh(connection).await?;
    }
    tx.rollback().await.map_err(store_error)
}

async fn refresh(connection: &mut SqliteConnection) -> sqlx::Result<()> {
    connection.clear_cached_statements().await?;
    connection.execute(RELOAD_SCHEMA).await.map(drop)
}

async fn run(connection: &mut SqliteConnection, migrator: &Migrator) -> Result<()> {
    let _interrupt = Interrupt::on_drop(connection).await?;
    let path = query_scalar::<_, String>("SELECT file FROM pragma_database_list WHERE seq = 0");
    let _lock = match path.fetch_one(&mut *connection).await?.as_str() {
        "" => (None, Some(IN_MEMORY.lock().await)),
        path => (Some(lock(path).await?), None),
    };
    let has_keys: bool = query_scalar("PRAGMA foreign_keys")
        .fetch_one(&mut *connection)
        .await?;
    begin(connection).await?;
    create_table(connection, migrator).await?;
    let files = pending(connection, migrator, table(migrator)).await?;
    connection.execute("COMMIT").await?;
    for file in files {
        apply(connection, file, has_keys).await?;
        connection.skip(table(migrator), file).await?;
        connection.execute("COMMIT").await.map_err(failed(file))?;
    }
    Ok(())
}

/// Runs the file, and leaves a transaction open for recording it.
async fn apply(connection: &mut SqliteConnection, file: &Migration, has_keys: bool) -> Result<()> {
    check_for_nul(file.sql.as_str()).map_err(failed(file))?;
    // Dropping a table first deletes its rows, with their cascades. Other files may rely on cascades.
    let suspends_keys = has_keys && drops_table(file.sql.as_str());
    // In a transaction, this pragma would do nothing.
    let pragma = format!("PRAGMA foreign_keys = {}", has_keys && !suspends_keys);
    connection.execute(AssertSqlSafe(pragma)).await?;
    if file.no_tx {
        connection
            .execute(file.sql.clone())
            .await
            .map_err(failed(file))?;
        return Ok(begin(connection).await?);
    }
    begin(connection).await?;
    let mut before = None;
    if suspends_keys {
        before = Some(BrokenReferences::find(connection).await?);
    }
    connection.execute("SAVEPOINT alkstore_migration").await?;
    connection
        .execute(file.sql.clone())
        .await
        .map_err(failed(file))?;
    if connection
        .execute("RELEASE alkstore_migration")
        .await
        .is_err()
    {
        // The file has ended our transaction, so we can't undo it. It may have begun another.
        match begin(connection).await {
            Err(error) if error.to_string().contains("within a transaction") => {}
            result => result?,
        }
    } else if let Some(before) = before
        && let Some(broken) = BrokenReferences::find(connection)
            .await?
            .added_since(&before)
    {
        let reason = format!(
            "it would break references {broken}, so it was rolled back.\n\
             - If it rebuilds a table: create the new table, copy all rows, drop the old table, and only then rename. \
             Never apply a rebuild with sqlx's CLI, which would delete the rows that refer to the table.\n\
             - If it relies on `ON DELETE`, which is off in a file with `DROP TABLE`: split the file, and put the `DELETE` in the \
             first part. If the file is already released, its checksum can't change, so apply it with sqlx's CLI"
        );
        return Err(refused(file, reason));
    }
    Ok(())
}

async fn begin(connection: &mut SqliteConnection) -> sqlx::Result<()> {
    let mut wait = Wait::new(OPEN_TRANSACTION);
    loop {
        match connection.execute("BEGIN IMMEDIATE").await {
            Err(error) if is_busy(&error) => wait.pause().await,
            result => return result.map(drop),
        }
    }
}

/// The file is never deleted, because a waiter would then lock a file that the next instance doesn't see.
async fn lock(database: &str) -> sqlx::Result<File> {
    let path = format!("{database}-migrations");
    let describe = |error: std::io::Error| {
        std::io::Error::new(error.kind(), format!("locking {path:?} failed: {error}"))
    };
    let file = __open_beside(database.as_ref(), path.as_ref()).map_err(describe)?;
    let mut wait = Wait::new("another instance");
    loop {
        match file.try_lock() {
            Ok(()) => return Ok(file),
            Err(TryLockError::WouldBlock) => wait.pause().await,
            Err(TryLockError::Error(error)) => return Err(describe(error).into()),
        }
    }
}
