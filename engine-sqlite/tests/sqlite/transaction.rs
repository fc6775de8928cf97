//! The writer lock, and transactions of the application's own.

use std::future::Future;
use std::pin::Pin;
use std::time::{Duration, Instant};

use alkstore::engine::{Enqueue, JobSettings, Queues as _, Scope};
use alkstore::{EnqueueOpts, QueueOpts, Result, Store};
use alkstore_sqlite::{Sqlite, SqliteOptions};
use futures::future::poll_immediate;
use sqlx::{Connection as _, Executor as _, SqliteConnection};

use crate::support::{
    Files, PATIENCE, assert_all_faster_than, chain, long_timeout, short_timeout, soon,
};

const PLAIN: fn() -> EnqueueOpts = EnqueueOpts::default;

#[tokio::test]
async fn a_write_beside_a_tx_of_the_same_task_times_out() {
    assert_all_faster_than(Duration::from_secs(2), async || {
        let files = Files::new();
        let store = files.open_with(short_timeout()).await;
        let queue = store.queue("q", QueueOpts::default()).expect("a queue");
        let tx = store.begin_tx().await.expect("a transaction");
        let started = Instant::now();
        let error = soon(queue.enqueue("x", PLAIN()))
            .await
            .expect_err("the writer is held");
        assert!(error.is_transient(), "{error:?}");
        assert!(
            chain(&error).contains("if this task holds the Tx"),
            "{}",
            chain(&error)
        );
        let second = soon(store.begin_tx())
            .await
            .expect_err("the writer is held");
        assert!(second.is_transient(), "{second:?}");
        let timeouts = started.elapsed();
        drop(tx);
        // The rollback runs on another thread, and can take longer than the short timeout.
        let dropped = Instant::now();
        while let Err(error) = queue.enqueue("x", PLAIN()).await {
            assert!(error.is_transient(), "{error:?}");
            assert!(dropped.elapsed() < PATIENCE, "{error:?}");
        }
        vec![timeouts, dropped.elapsed()]
    })
    .await;
}

#[tokio::test]
async fn the_timeout_error_names_another_process() {
    let files = Files::new();
    let (store, patient) = (files.open_with(short_timeout()).await, files.open().await);
    let [queue, patient] =
        [&store, &patient].map(|store| store.queue("q", QueueOpts::default()).expect("a queue"));
    let pool = files.pool().await;
    let tx = pool
        .begin_with("BEGIN IMMEDIATE")
        .await
        .expect("a transaction");
    let error = queue
        .enqueue("x", PLAIN())
        .await
        .expect_err("the lock is held");
    assert!(error.is_transient(), "{error:?}");
    assert!(
        chain(&error).contains("another process"),
        "{}",
        chain(&error)
    );
    let error = store.begin_tx().await.expect_err("the lock is held");
    assert!(error.is_transient(), "{error:?}");
    assert!(
        chain(&error).contains("another process"),
        "{}",
        chain(&error)
    );
    // The rollback runs on another thread, and can take longer than the short timeout.
    let waiting = patient.enqueue("x", PLAIN());
    let (waited, freed) = tokio::join!(waiting, tx.rollback());
    freed.expect("rolled back");
    waited.expect("enqueued once the lock is free");
    let enqueued = queue.enqueue("x", PLAIN()).await;
    enqueued.expect("the timeouts have left nothing behind");
}

#[tokio::test]
async fn a_write_after_a_stale_read_tells_to_begin_again() {
    let files = Files::new();
    let store = files.open_with(long_timeout()).await;
    let pool = files.pool().await;
    let mut tx = pool.begin().await.expect("a transaction");
    (&mut *tx)
        .execute("PRAGMA busy_timeout = 3600000; SELECT count(*) FROM __alkstore_jobs")
        .await
        .expect("a read");
    let queue = store.queue("q", QueueOpts::default()).expect("a queue");
    queue.enqueue("other", PLAIN()).await.expect("enqueued");
    // A wait would last for the store's or the connection's busy timeout, an hour either way.
    let error = soon(store.join_tx(&mut tx).enqueue_tx("q", PLAIN(), "mine")).await;
    let error = error.expect_err("what it read is stale");
    assert!(error.is_transient(), "{error:?}");
    assert!(
        chain(&error).contains("whole transaction"),
        "{}",
        chain(&error)
    );
    tx.rollback().await.expect("rolled back");
    let mut tx = pool.begin().await.expect("a transaction");
    store
        .join_tx(&mut tx)
        .enqueue_tx("q", PLAIN(), "mine")
        .await
        .expect("enqueued");
    tx.commit().await.expect("committed");
    assert_eq!(queue.claim_batch("w", 10).await.expect("claimed").len(), 2);
}

fn job(queue: &str) -> Enqueue<'_> {
    let settings = JobSettings {
        visibility_timeout_s: 30,
        max_attempts: 3,
        backoff_base_s: 5,
        backoff_max_s: None,
        dead_letter_retention_s: None,
    };
    Enqueue::new(queue, b"1", settings)
}

#[tokio::test]
async fn a_failed_operation_leaves_the_applications_transaction_usable() {
    let files = Files::new();
    let store = files.open().await;
    let pool = files.pool().await;
    pool.execute(
        "CREATE TRIGGER refuse BEFORE INSERT ON __alkstore_jobs WHEN new.queue = 'refused'
         BEGIN SELECT raise(ABORT, 'refused'); END",
    )
    .await
    .expect("a trigger");
    let mut tx = pool.begin().await.expect("a transaction");
    let mut joined = store.join_tx(&mut tx);
    joined
        .enqueue_tx("kept", PLAIN(), "x")
        .await
        .expect("enqueued");
    // The two jobs are inserted by two statements; the failure of the second undoes the first.
    let both = ["undone", "refused"].map(job);
    let engine = store.engine();
    let refused = engine.enqueue_jobs(Scope::InTx(&mut tx), &both).await;
    refused.expect_err("refused");
    tx.commit().await.expect("committed");
    let count = "SELECT count(*) FROM __alkstore_jobs";
    let count: i64 = sqlx::query_scalar(count)
        .fetch_one(&pool)
        .await
        .expect("a count");
    assert_eq!(count, 1);
}

#[tokio::test]
async fn an_operation_on_a_connection_without_a_transaction_commits() {
    let files = Files::new();
    let store = files.open().await;
    let mut plain = SqliteConnection::connect(&files.database())
        .await
        .expect("a connection");
    store
        .join_tx(&mut plain)
        .enqueue_tx("q", PLAIN(), "x")
        .await
        .expect("enqueued");
    store
        .join_tx(&mut plain)
        .publish_tx("s", "x")
        .await
        .expect("published");
    assert_eq!(
        store
            .stream("s")
            .expect("a stream")
            .read_since(0, 9)
            .await
            .expect("read")
            .len(),
        1
    );
    let queue = store.queue("q", QueueOpts::default()).expect("a queue");
    assert!(queue.claim_one("w").await.expect("claimed").is_some());
}

#[tokio::test]
async fn a_failed_commit_rolls_back() {
    let files = Files::new();
    let store = files.open().await;
    files
        .pool()
        .await
        .execute(
            "CREATE TABLE parent (id INTEGER PRIMARY KEY);
             CREATE TABLE child (id INTEGER REFERENCES parent DEFERRABLE INITIALLY DEFERRED)",
        )
        .await
        .expect("tables");
    let mut tx = store.begin_tx().await.expect("a transaction");
    tx.enqueue_tx("q", PLAIN(), "x").await.expect("enqueued");
    tx.connection()
        .execute("INSERT INTO child VALUES (1)")
        .await
        .expect("inserted");
    tx.commit().await.expect_err("the parent is missing");
    let queue = store.queue("q", QueueOpts::default()).expect("a queue");
    assert!(
        queue
            .claim_one("w")
            .await
            .expect("the writer is free")
            .is_none()
    );
}

#[test]
fn a_tx_dropped_outside_of_its_runtime_frees_the_writer() {
    let files = Files::new();
    let runtime = || {
        tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .expect("a runtime")
    };
    let first = runtime();
    let store = first.block_on(files.open());
    let tx = first.block_on(store.begin_tx()).expect("a transaction");
    drop(tx);
    let enqueue = |store: Store<Sqlite>| async move {
        let queue = store.queue("q", QueueOpts::default()).expect("a queue");
        queue
            .enqueue("x", PLAIN())
            .await
            .expect("the writer is free");
    };
    first.block_on(enqueue(store.clone()));
    let tx = first.block_on(store.begin_tx()).expect("a transaction");
    drop(first);
    drop(tx);
    runtime().block_on(enqueue(store));
}

#[tokio::test]
async fn close_ends_beside_an_open_tx() {
    let files = Files::new();
    let store = files.open_with(short_timeout()).await;
    let tx = store.begin_tx().await.expect("a transaction");
    let closed = tokio::time::timeout(PATIENCE, store.close()).await;
    closed.expect("it does not wait for what the same task holds");
    drop(tx);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn concurrent_writers_and_transactions_all_succeed() {
    let files = Files::new();
    let store = files.open_with(SqliteOptions::new()).await;
    let tasks: Vec<_> = (0..8)
        .map(|task| {
            let store = store.clone();
            tokio::spawn(async move {
                let queue = store.queue("q", QueueOpts::default()).expect("a queue");
                for number in 0..50 {
                    if (task + number) % 4 == 0 {
                        let mut tx = store.begin_tx().await.expect("a transaction");
                        tx.enqueue_tx("q", PLAIN(), "x").await.expect("enqueued");
                        tx.commit().await.expect("committed");
                    } else {
                        queue.enqueue("x", PLAIN()).await.expect("enqueued");
                    }
                }
            })
        })
        .collect();
    for task in tasks {
        task.await.expect("no panic");
    }
    let queue = store.queue("q", QueueOpts::default()).expect("a queue");
    assert_eq!(
        queue.claim_batch("w", 1000).await.expect("claimed").len(),
        400
    );
}

/// As in a `select!` whose other branch writes.
#[tokio::test]
async fn an_end_that_is_not_polled_delays_no_other_writer() {
    assert_all_faster_than(Duration::from_secs(2), async || {
        let mut times = Vec::new();
        let files = Files::new();
        let store = files.open_with(long_timeout()).await;
        let queue = store.queue("q", QueueOpts::default()).expect("a queue");
        for commit in [true, false] {
            let mut tx = store.begin_tx().await.expect("a transaction");
            let id = tx
                .enqueue_tx("q", EnqueueOpts::default().priority(7), "x")
                .await;
            let id = id.expect("enqueued");
            let mut end: Pin<Box<dyn Future<Output = Result<()>>>> = if commit {
                Box::pin(tx.commit())
            } else {
                Box::pin(tx.rollback())
            };
            let ended = poll_immediate(&mut end).await;
            let started = Instant::now();
            let enqueued = soon(queue.enqueue("x", PLAIN())).await;
            times.push(started.elapsed());
            enqueued.expect("the writer is free");
            match ended {
                Some(ended) => ended.expect("it ended at once"),
                None => end.await.expect("it ended meanwhile"),
            }
            let found = queue.get_job(id).await.expect("read");
            let of_tx = found.is_some_and(|job| job.priority == 7);
            assert_eq!(of_tx, commit);
        }
        times
    })
    .await;
}

/// As in a `select!` whose other branch writes.
#[tokio::test]
async fn a_begin_that_is_not_polled_delays_no_other_writer() {
    assert_all_faster_than(Duration::from_secs(1), async || {
        let mut times = Vec::new();
        let files = Files::new();
        let store = files.open_with(long_timeout()).await;
        let queue = store.queue("q", QueueOpts::default()).expect("a queue");
        // The first transaction opens its connection; the later ones use it.
        let mut waits = 0;
        while waits < 3 {
            let mut begin = Box::pin(store.begin_tx());
            if poll_immediate(&mut begin).await.is_some() {
                // The connection's thread was faster than this poll.
                continue;
            }
            waits += 1;
            let started = Instant::now();
            let enqueued = soon(queue.enqueue("x", PLAIN())).await;
            times.push(started.elapsed());
            enqueued.expect("the writer is free");
            let mut tx = begin.await.expect("it begins once it is polled");
            tx.enqueue_tx("q", PLAIN(), "x").await.expect("enqueued");
            tx.commit().await.expect("committed");
            let claimed = queue.claim_batch("w", 9).await.expect("claimed");
            assert_eq!(claimed.len(), 2);
        }
        times
    })
    .await;
}
