//! Jobs and events that share a transaction must not undo each other's writes.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use alkstore::worker::Failure;
use alkstore::{QueueOpts, Tx};
use alkstore_sqlite::Sqlite;
use rstest::rstest;
use sqlx::{AssertSqlSafe, Executor as _};

use crate::support::{Files, soon};

async fn run(tx: &mut Tx<Sqlite>, calls: &AtomicUsize, sql: String) -> Result<(), Failure> {
    calls.fetch_add(1, Ordering::Relaxed);
    // A handler that ignores the error is the harder case.
    tx.connection().execute(AssertSqlSafe(sql)).await.ok();
    Ok(())
}

/// Runs each statement as its own job or event. Returns the stored rows and the number of calls.
async fn drain(source: &str, statements: &[String]) -> (Vec<i64>, usize) {
    let files = Files::new();
    let store = files.open().await;
    let pool = files.pool().await;
    let created = pool.execute("CREATE TABLE writes (n int)").await;
    created.expect("the table");

    let calls = Arc::<AtomicUsize>::default();
    let worker = store.worker("w", Arc::clone(&calls));
    let worker = if source == "jobs" {
        let queue = store.queue("work", QueueOpts::default());
        let jobs = queue.expect("a queue").typed::<String>();
        jobs.each(statements).send().await.expect("the jobs");
        let source = jobs.slots(1).per_commit(10);
        worker.handle_tx(source, async |tx, call, sql| {
            run(tx, &call.state, sql).await
        })
    } else {
        let events = store.stream("events").expect("a stream").typed::<String>();
        events.each(statements).send().await.expect("the events");
        let source = events.consumer("c").per_commit(10);
        worker.handle_tx(source, async |tx, call, sql| {
            run(tx, &call.state, sql).await
        })
    };
    let drained = soon(worker.drain_now()).await.expect("the worker");
    assert_eq!(drained.failures, vec![]);

    let select = sqlx::query_scalar("SELECT n FROM writes ORDER BY n");
    let rows = select.fetch_all(&pool).await.expect("the rows");
    (rows, calls.load(Ordering::Relaxed))
}

fn write(n: i64) -> String {
    format!("INSERT INTO writes VALUES ({n})")
}

#[rstest]
#[tokio::test]
async fn rolling_back_to_an_earlier_calls_savepoint_loses_no_writes(
    #[values("jobs", "events")] source: &str,
    #[values("ROLLBACK TO s", "ROLLBACK TO s; RELEASE s")] rollback: &str,
    #[values(0, 1, 2)] leaking_call: usize,
    #[values(3, 4)] rolling_back_call: usize,
) {
    let mut statements = Vec::from([1, 2, 3, 4].map(write));
    statements[leaking_call].insert_str(0, "SAVEPOINT s; ");
    statements.insert(rolling_back_call, rollback.to_owned());
    let (rows, _) = drain(source, &statements).await;
    assert_eq!(rows, [1, 2, 3, 4]);
}

#[rstest]
#[tokio::test]
async fn a_calls_own_savepoints_cause_no_reruns(#[values("jobs", "events")] source: &str) {
    let statement = |n: i64| format!("SAVEPOINT s; {}; ROLLBACK TO s; {}", write(-n), write(n));
    let (rows, calls) = drain(source, &Vec::from_iter((1..=25).map(statement))).await;
    assert_eq!(rows, Vec::from_iter(1..=25));
    assert_eq!(calls, 25);
}
