//! Stores on a simulated disk.

use std::time::Duration;

use alkstore::{QueueOpts, Result, Store, TypedQueue};
use alkstore_sqlite::{Sqlite, SqliteOptions, Synchronous};
use sqlx::SqlitePool;
use sqlx::sqlite::{SqliteConnectOptions, SqliteSynchronous};
use tokio::time::{sleep, timeout};

use crate::disk::Disk;

pub(crate) const ORDER: &str = "INSERT INTO orders DEFAULT VALUES";
pub(crate) const NEWEST_ORDER: &str = "SELECT coalesce(max(id), 0) FROM orders";
pub(crate) const JOBS: &str = "SELECT count(*) FROM __alkstore_jobs";
pub(crate) const DAMAGE: &str =
    "SELECT count(*) FROM pragma_integrity_check WHERE integrity_check <> 'ok'";
pub(crate) const CLAIMED: &str = "SELECT count(*) FROM __alkstore_jobs WHERE worker_id IS NOT NULL";
/// Long enough for a call that doesn't wait for the disk.
pub(crate) const MOMENT: Duration = Duration::from_millis(150);

/// How a store is opened.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Mode {
    Default,
    Normal,
    /// Over a pool with sqlx's defaults, which flushes each commit by itself.
    DefaultPool,
    NormalPool,
}

pub(crate) async fn open(path: &str, mode: Mode) -> Store<Sqlite> {
    let options = SqliteOptions::new();
    let pool = SqliteConnectOptions::new()
        .filename(path)
        .create_if_missing(true);
    let engine = match mode {
        Mode::Default => options.open(path).await,
        Mode::Normal => options.synchronous(Synchronous::Normal).open(path).await,
        Mode::DefaultPool => options.over_pool(SqlitePool::connect_lazy_with(pool)).await,
        Mode::NormalPool => {
            let pool = pool.synchronous(SqliteSynchronous::Normal);
            options.over_pool(SqlitePool::connect_lazy_with(pool)).await
        }
    };
    Store::new(engine.expect("it opens"))
}

/// Opens a new database with the application's tables.
pub(crate) async fn create(disk: &Disk, mode: Mode) -> Store<Sqlite> {
    let store = open(&disk.path(), mode).await;
    let tables = "CREATE TABLE orders (id INTEGER PRIMARY KEY);
        CREATE TABLE notes (id INTEGER PRIMARY KEY)";
    let mut tx = store.begin_tx().await.expect("begun");
    let created = sqlx::raw_sql(tables).execute(tx.connection()).await;
    created.expect("created");
    tx.commit().await.expect("committed");
    store
}

pub(crate) fn queue(store: &Store<Sqlite>, name: &str) -> TypedQueue<Sqlite, u32> {
    let queue = store.queue(name, QueueOpts::default());
    queue.expect("a queue").typed()
}

/// Commits an order together with a job, and returns the order's id.
pub(crate) async fn order(store: &Store<Sqlite>) -> Result<i64> {
    let mut tx = store.begin_tx().await?;
    let row = sqlx::query(ORDER).execute(tx.connection()).await;
    queue(store, "q").job(&0).send_tx(&mut tx).await?;
    tx.commit().await?;
    Ok(row.expect("inserted").last_insert_rowid())
}

/// Reads a number through a driver of the application, which waits for no flush.
pub(crate) fn number(path: &str, sql: &str) -> i64 {
    try_number(path, sql).expect("a number")
}

pub(crate) fn try_number(path: &str, sql: &str) -> rusqlite::Result<i64> {
    rusqlite::Connection::open(path)?.query_row(sql, [], |row| row.get(0))
}

/// Runs a checkpoint as another program would, so that the next commit begins a new log.
pub(crate) fn end_log(disk: &Disk) {
    let path = disk.path();
    let run = move || while number(&path, "PRAGMA wal_checkpoint(RESTART)") != 0 {};
    std::thread::spawn(run).join().expect("no panic");
}

/// Waits until the query returns `expected`, whether or not that is on disk.
pub(crate) async fn until_visible(disk: &Disk, sql: &str, expected: i64) {
    let visible = async {
        while number(&disk.path(), sql) != expected {
            sleep(Duration::from_millis(2)).await;
        }
    };
    let waited = timeout(Duration::from_secs(30), visible).await;
    waited.unwrap_or_else(|_| panic!("`{sql}` never returned {expected}"));
}
