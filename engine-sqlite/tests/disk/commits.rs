//! Commits that wait for the disk.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::time::{Duration, Instant};

use alkstore::{EnqueueOpts, QueueOpts};
use alkstore_sqlite::SqliteOptions;
use tokio::time::sleep;

use crate::support::{database, open};

#[tokio::test]
async fn a_slow_commit_wakes_another_store() {
    let (_folder, path) = database();
    let here = open(&path, SqliteOptions::new()).await;
    let there = open(
        &path,
        SqliteOptions::new().reread_interval(Duration::from_secs(600)),
    )
    .await;
    let mut delays = Vec::new();
    for channel in ["a", "b", "c", "d", "e"] {
        let mut wakes = there.listen(channel).await.expect("a receiver");
        let begun = Instant::now();
        here.notify("another", "x").await.expect("notified");
        here.notify(channel, "x").await.expect("notified");
        let committed = Instant::now();
        assert!(begun.elapsed().as_millis() >= 70, "the disk is slow");
        let wake = wakes.recv_timeout(Duration::from_secs(10)).await;
        assert!(wake.expect("open").is_some());
        delays.push(committed.elapsed());
    }
    println!("wakes after {delays:?}");
    assert!(delays.iter().any(|delay| delay.as_millis() < 100));
}

#[tokio::test]
async fn a_loop_of_slow_commits_lets_timers_run() {
    let (_folder, path) = database();
    let store = open(&path, SqliteOptions::new()).await;
    let queue = store.queue("q", QueueOpts::default()).expect("a queue");
    let commits = Arc::new(AtomicU32::new(0));
    let counted = Arc::clone(&commits);
    let writes = tokio::spawn(async move {
        for _ in 0..8 {
            queue
                .enqueue("x", EnqueueOpts::default())
                .await
                .expect("enqueued");
            counted.fetch_add(1, Relaxed);
            let job = queue.claim_one("w").await.expect("claimed");
            counted.fetch_add(1, Relaxed);
            job.expect("a job").ack().await.expect("acked");
            counted.fetch_add(1, Relaxed);
        }
    });
    while !writes.is_finished() {
        sleep(Duration::from_millis(1)).await;
        assert!(commits.swap(0, Relaxed) <= 1);
    }
    writes.await.expect("no panic");
}
