//! Writes to a database in memory beside a statement that reads it.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::time::{Duration, Instant};

use alkstore::{EnqueueOpts, QueueOpts, Store};
use alkstore_sqlite::SqliteOptions;
use futures::TryStreamExt as _;
use tokio::time::sleep;

use crate::support::chain;

const JOBS: usize = 500;

#[tokio::test]
async fn a_write_in_memory_waits_for_a_reader_without_blocking_the_thread() {
    let limit = Duration::from_millis(600);
    let engine = SqliteOptions::new().busy_timeout(limit).open(":memory:");
    let store = Store::new(engine.await.expect("it opens"));
    let queue = store.queue("q", QueueOpts::default()).expect("a queue");
    queue
        .clone()
        .typed()
        .each(&[0; JOBS])
        .send()
        .await
        .expect("enqueued");
    let pool = store.engine().pool().clone();
    let mut rows = sqlx::query("SELECT * FROM __alkstore_jobs").fetch(&pool);
    rows.try_next().await.expect("read").expect("a row");
    // A blocked thread runs no timers. A free one has a hundred ticks in each wait, fewer on a busy machine.
    let ticks = Arc::new(AtomicU32::new(0));
    let counted = Arc::clone(&ticks);
    tokio::spawn(async move {
        loop {
            sleep(Duration::from_millis(5)).await;
            counted.fetch_add(1, Relaxed);
        }
    });
    let assert_ticked = || {
        let ticks = ticks.swap(0, Relaxed);
        assert!(ticks >= 5, "the thread was blocked: {ticks} ticks");
    };
    let started = Instant::now();
    let error = queue.enqueue("x", EnqueueOpts::default()).await;
    let error = error.expect_err("the reader has not ended");
    assert_ticked();
    assert!(started.elapsed() >= limit / 2, "{:?}", started.elapsed());
    assert!(error.is_transient(), "{error:?}");
    let told = chain(&error);
    assert!(told.contains("an unfinished query"), "{told}");
    let mut tx = store.begin_tx().await.expect("a transaction");
    tx.publish_tx("s", "x").await.expect("published");
    ticks.store(0, Relaxed);
    let error = tx.commit().await.expect_err("the reader has not ended");
    assert_ticked();
    assert!(error.is_transient(), "{error:?}");
    assert!(
        chain(&error).contains("an unfinished query"),
        "{}",
        chain(&error)
    );
    let mut read = 1;
    while rows.try_next().await.expect("the reader goes on").is_some() {
        read += 1;
    }
    assert_eq!(read, JOBS);
    drop(rows);
    let enqueued = queue.enqueue("x", EnqueueOpts::default()).await;
    enqueued.expect("enqueued");
}
