//! Opening a database while another process migrates it.

use std::time::{Duration, Instant};

use alkstore_sqlite::SqliteOptions;
use rusqlite::{Connection, ErrorCode};

use crate::support::{Files, PATIENCE};

const BUSY_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns a connection to a database that lacks the last migration.
fn outdated(files: &Files) -> Connection {
    let connection = Connection::open(files.database()).expect("a connection");
    let mut migrations = SqliteOptions::migrations();
    migrations.pop();
    let sql = String::from_iter(migrations.iter().map(|migration| &*migration.sql));
    let sql = format!("PRAGMA journal_mode = WAL; BEGIN; {sql}; COMMIT");
    connection.execute_batch(&sql).expect("the schema");
    connection.busy_timeout(Duration::ZERO).expect("no wait");
    connection
}

/// Makes storing the schema's revision take about `time`, with a trigger that counts.
fn slow_down(connection: &Connection, time: Duration) {
    let count = |to: u128| {
        format!(
            "SELECT count(*) FROM (WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < {to}) SELECT i FROM n)"
        )
    };
    let started_at = Instant::now();
    connection
        .query_row(&count(100_000), [], |_| Ok(()))
        .expect("a count");
    let slow = count(100_000 * time.as_micros() / started_at.elapsed().as_micros());
    for change in ["INSERT", "UPDATE"] {
        let trigger = format!(
            "CREATE TRIGGER slow_{change} AFTER {change} ON __alkstore_meta WHEN NEW.key = 'schema_revision' BEGIN {slow}; END"
        );
        connection.execute_batch(&trigger).expect("a trigger");
    }
}

#[tokio::test]
async fn opening_waits_for_a_migration_that_outlasts_the_busy_timeout() {
    let files = Files::new();
    let observer = outdated(&files);
    slow_down(&observer, 3 * BUSY_TIMEOUT);
    let path = files.database();
    // Migrating blocks its thread.
    let first = tokio::task::spawn_blocking(move || {
        tokio::runtime::Handle::current().block_on(SqliteOptions::new().open(&path))
    });
    let started_at = Instant::now();
    let is_busy =
        |error: rusqlite::Error| error.sqlite_error_code() == Some(ErrorCode::DatabaseBusy);
    while !first.is_finished()
        && !observer
            .execute_batch("BEGIN IMMEDIATE; ROLLBACK")
            .is_err_and(is_busy)
    {
        assert!(
            started_at.elapsed() < PATIENCE,
            "the migration doesn't start"
        );
        tokio::time::sleep(Duration::from_millis(5)).await;
    }

    let options = SqliteOptions::new().busy_timeout(BUSY_TIMEOUT);
    options
        .open(&files.database())
        .await
        .expect("the second process waits");
    first
        .await
        .expect("no panic")
        .expect("the first process migrates");
    assert!(!files.path("app.db-migrating").exists());
}

#[tokio::test]
async fn another_writer_still_times_out_despite_the_file_of_a_crashed_migration() {
    let files = Files::new();
    let writer = outdated(&files);
    std::fs::write(files.path("app.db-migrating"), "").expect("a file");
    writer
        .execute_batch("BEGIN IMMEDIATE")
        .expect("the write lock");
    let options = SqliteOptions::new().busy_timeout(BUSY_TIMEOUT);
    let opened = tokio::time::timeout(PATIENCE, options.open(&files.database())).await;
    assert!(
        opened
            .expect("it gives up")
            .expect_err("the database is busy")
            .is_transient()
    );

    writer.execute_batch("ROLLBACK").expect("the rollback");
    files.open().await;
    assert!(!files.path("app.db-migrating").exists());
}
