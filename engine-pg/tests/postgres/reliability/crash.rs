//! Processes that are killed or suspended. They run this test binary.

use alkstore::{Error, Result};
use alkstore_contract_tests::{Harness as _, crash};
use alkstore_postgres::Postgres;
use sqlx::{AssertSqlSafe, Executor as _, PgConnection, Row as _};

use crate::harness::PostgresHarness;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn killed_workers_lose_no_work_and_repeat_none() {
    let harness = PostgresHarness::new().await;
    let start = || crash::process("reliability::crash::worker_process", &harness.url());
    crash::run(&harness, start).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn killed_processes_never_make_two_live_jobs_of_a_key() {
    let harness = PostgresHarness::new().await;
    let start = || crash::process("reliability::crash::unique_process", &harness.url());
    crash::run_unique(&harness, start).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "started by another test of this module, in a process of its own"]
async fn worker_process() {
    crash::work::<PostgresHarness>(crash::open::<Postgres>().await).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "started by another test of this module, in a process of its own"]
async fn unique_process() {
    crash::enqueue_unique(crash::open::<Postgres>().await).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn killed_batched_consumers_count_each_event_once() {
    let harness = PostgresHarness::new().await;
    let start = || crash::process("reliability::crash::consumer_process", &harness.url());
    crash::consumer::run(&harness, start).await;
}

#[cfg(target_os = "linux")]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_memory_of_a_consumer_does_not_grow_with_its_backlog() {
    let harness = PostgresHarness::new().await;
    let start = || crash::process("reliability::crash::consumer_process", &harness.url());
    let peaks = crash::consumer::compare_memory(&harness, start).await;
    println!("Postgres: {peaks:?} KiB");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "started by another test of this module, in a process of its own"]
async fn consumer_process() {
    crash::consumer::work::<PostgresHarness>(crash::open::<Postgres>().await).await;
}

impl crash::capture::Capture for PostgresHarness {
    const TRIGGER: &str = "
        CREATE FUNCTION capture() RETURNS trigger LANGUAGE plpgsql AS $$
        BEGIN
            PERFORM alkstore.append('accounts',
                jsonb_build_object('id', new.id, 'change', new.balance - old.balance), key => new.id::text);
            RETURN NULL;
        END $$;
        CREATE TRIGGER capture AFTER UPDATE ON accounts FOR EACH ROW EXECUTE FUNCTION capture()";

    async fn query(connection: &mut PgConnection, sql: String) -> Result<Vec<i64>> {
        let rows = connection.fetch_all(AssertSqlSafe(sql)).await;
        let rows = rows.map_err(|error| Error::database("business SQL failed", error))?;
        Ok(rows.iter().map(|row| row.get(0)).collect())
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_killed_consumer_of_captured_changes_ends_with_the_sum_of_the_table() {
    let harness = PostgresHarness::new().await;
    let start = || crash::process("reliability::crash::capture_process", &harness.url());
    crash::capture::run(&harness, start).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "started by another test of this module, in a process of its own"]
async fn capture_process() {
    crash::capture::work::<PostgresHarness>(crash::open::<Postgres>().await).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn killed_keyed_consumers_book_each_event_once_and_in_order() {
    let harness = PostgresHarness::new().await;
    let start = || crash::process("reliability::crash::keyed_process", &harness.url());
    crash::keyed::run(&harness, start).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "started by another test of this module, in a process of its own"]
async fn keyed_process() {
    crash::keyed::work::<PostgresHarness>(crash::open::<Postgres>().await).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn follow_ups_run_once_although_processes_are_killed() {
    let harness = PostgresHarness::new().await;
    let start = || crash::process("reliability::crash::fan_in_process", &harness.url());
    println!("Postgres: {}", crash::fan_ins::run(&harness, start).await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "started by another test of this module, in a process of its own"]
async fn fan_in_process() {
    crash::fan_ins::work::<PostgresHarness>(crash::open().await).await;
}
