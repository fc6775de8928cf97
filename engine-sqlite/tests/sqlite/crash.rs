//! Processes that are killed or suspended. They run this test binary.

use alkstore::{Error, Result};
use alkstore_contract_tests::{Harness as _, crash};
use alkstore_sqlite::Sqlite;
use sqlx::{AssertSqlSafe, Executor as _, Row as _, SqliteConnection};

use crate::harness::SqliteHarness;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn killed_workers_lose_no_work_and_repeat_none() {
    let harness = SqliteHarness::new().await;
    let start = || crash::process("crash::worker_process", &harness.database());
    crash::run(&harness, start).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn killed_processes_never_make_two_live_jobs_of_a_key() {
    let harness = SqliteHarness::new().await;
    let start = || crash::process("crash::unique_process", &harness.database());
    crash::run_unique(&harness, start).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "started by another test of this module, in a process of its own"]
async fn worker_process() {
    crash::work::<SqliteHarness>(crash::open::<Sqlite>().await).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "started by another test of this module, in a process of its own"]
async fn unique_process() {
    crash::enqueue_unique(crash::open::<Sqlite>().await).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn killed_batched_consumers_count_each_event_once() {
    let harness = SqliteHarness::new().await;
    let start = || crash::process("crash::consumer_process", &harness.database());
    crash::consumer::run(&harness, start).await;
}

#[cfg(target_os = "linux")]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_memory_of_a_consumer_does_not_grow_with_its_backlog() {
    let harness = SqliteHarness::new().await;
    let start = || crash::process("crash::consumer_process", &harness.database());
    let peaks = crash::consumer::compare_memory(&harness, start).await;
    println!("Sqlite: {peaks:?} KiB");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "started by another test of this module, in a process of its own"]
async fn consumer_process() {
    crash::consumer::work::<SqliteHarness>(crash::open::<Sqlite>().await).await;
}

impl crash::capture::Capture for SqliteHarness {
    const TRIGGER: &str = "
        CREATE TRIGGER capture AFTER UPDATE ON accounts BEGIN
            INSERT INTO alkstore_append (stream, payload, key)
            VALUES ('accounts', json_object('id', new.id, 'change', new.balance - old.balance), new.id);
        END";

    async fn query(connection: &mut SqliteConnection, sql: String) -> Result<Vec<i64>> {
        let rows = connection.fetch_all(AssertSqlSafe(sql)).await;
        let rows = rows.map_err(|error| Error::database("business SQL failed", error))?;
        Ok(rows.iter().map(|row| row.get(0)).collect())
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_killed_consumer_of_captured_changes_ends_with_the_sum_of_the_table() {
    let harness = SqliteHarness::new().await;
    let start = || crash::process("crash::capture_process", &harness.database());
    crash::capture::run(&harness, start).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "started by another test of this module, in a process of its own"]
async fn capture_process() {
    crash::capture::work::<SqliteHarness>(crash::open::<Sqlite>().await).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn killed_keyed_consumers_book_each_event_once_and_in_order() {
    let harness = SqliteHarness::new().await;
    let start = || crash::process("crash::keyed_process", &harness.database());
    crash::keyed::run(&harness, start).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "started by another test of this module, in a process of its own"]
async fn keyed_process() {
    crash::keyed::work::<SqliteHarness>(crash::open::<Sqlite>().await).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn follow_ups_run_once_although_processes_are_killed() {
    let harness = SqliteHarness::new().await;
    let start = || crash::process("crash::fan_in_process", &harness.database());
    println!("Sqlite: {}", crash::fan_ins::run(&harness, start).await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "started by another test of this module, in a process of its own"]
async fn fan_in_process() {
    crash::fan_ins::work::<SqliteHarness>(crash::open().await).await;
}
