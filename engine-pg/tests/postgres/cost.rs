//! Cost of operations in commits, rows and blocks.

mod backlog;
mod old_snapshot;
mod round_trips;
mod unrelated;
mod writes;

use std::time::Duration;

use alkstore::Queue;
use alkstore_contract_tests::postgres_server::Database;
use alkstore_postgres::{Postgres, PostgresOptions};

use crate::support::{enqueue, eventually};

/// Returns options without periodic statements.
pub(crate) fn options() -> PostgresOptions {
    PostgresOptions::new()
        .listen(false)
        .wake_debounce(Duration::from_secs(3600))
}

/// Waits until the database has no sessions, whose statistics are then complete.
async fn all_closed(database: &Database<'_>) {
    let sessions = format!(
        "SELECT count(*) FROM pg_stat_activity WHERE datname = '{}'",
        database.name()
    );
    let server = database.server();
    eventually(async || server.sql("postgres", &sessions) == "0").await;
    // Up to version 14, the statistics collector publishes the figures twice a second.
    if server.version() < 15 {
        tokio::time::sleep(Duration::from_millis(1200)).await;
    }
}

/// Returns the number of blocks that all sessions have read from `tables` and their indexes.
fn blocks_read(database: &Database<'_>, tables: &[&str]) -> i64 {
    let tables = tables.join("', '");
    let text = format!(
        "SELECT sum(heap_blks_hit + heap_blks_read + idx_blks_hit + idx_blks_read)
         FROM pg_statio_user_tables WHERE relname IN ('{tables}')"
    );
    database.sql(&text).parse().unwrap()
}

/// Enqueues, claims and acks a number of jobs, one after the other.
async fn process(queue: &Queue<Postgres>, jobs: i64) {
    for number in 0..jobs {
        enqueue(queue, number).await;
        let job = queue.claim_one("w").await.unwrap().unwrap();
        assert!(job.ack().await.unwrap());
    }
}
