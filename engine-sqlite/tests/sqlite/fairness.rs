//! Stores that work off a backlog must let the application's own connections write.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use alkstore::worker::Failure;
use alkstore::{QueueOpts, StopToken};
use rstest::rstest;
use tokio::time::sleep;

use crate::support::Files;

/// The longest sleep of SQLite's default busy handler. Only a longer gap is sure to be noticed.
const BUSY_HANDLER_SLEEP: Duration = Duration::from_millis(100);

/// When each handler call started and ended, in order.
type Calls = Arc<Mutex<Vec<(Instant, Instant)>>>;

/// Waits for a gap between two calls that SQLite's busy handler can't miss.
async fn next_gap(calls: &Calls) {
    let first = calls.lock().expect("the calls").len();
    let has_gap = |calls: &[(Instant, Instant)]| {
        let mut pairs = calls[first..].windows(2);
        pairs.any(|pair| pair[1].0 - pair[0].1 > BUSY_HANDLER_SLEEP)
    };
    // Counts calls instead of time, so that a slow machine doesn't matter. They take over 4.5 s.
    while !has_gap(&calls.lock().expect("the calls")) {
        let count = calls.lock().expect("the calls").len() - first;
        assert!(count < 150, "{count} transactions ran without a gap");
        sleep(Duration::from_millis(20)).await;
    }
}

// Stores share nothing but the file, so several in one process act like several processes.
#[rstest]
#[tokio::test]
async fn a_backlog_of_transactions_leaves_gaps_for_plain_sqlite(#[values(1, 3)] stores: usize) {
    let files = Files::new();
    let (calls, stop) = (Calls::default(), StopToken::new());
    let mut workers = Vec::new();
    for _ in 0..stores {
        let store = files.open().await;
        let queue = store.queue("work", QueueOpts::default());
        let jobs = queue.expect("a queue").typed::<u8>();
        jobs.each(&[0; 500]).send().await.expect("the jobs");
        let worker = store.worker("w", Arc::clone(&calls));
        workers.push(worker.handle_tx(jobs.slots(4), async |_, call, _| {
            let started = Instant::now();
            sleep(Duration::from_millis(30)).await;
            let mut calls = call.state.lock().expect("the calls");
            calls.push((started, Instant::now()));
            Ok::<_, Failure>(())
        }));
    }
    let workers: Vec<_> = workers
        .into_iter()
        .map(|worker| tokio::spawn(worker.run(stop.clone())))
        .collect();

    next_gap(&calls).await;
    // The gap has just ended, which is the worst time to start waiting.
    let connection = rusqlite::Connection::open(files.database()).expect("a connection");
    let write = tokio::task::spawn_blocking(move || {
        connection.busy_timeout(Duration::from_secs(5))?;
        connection.execute_batch("BEGIN IMMEDIATE; CREATE TABLE users (name); COMMIT")
    });
    next_gap(&calls).await;
    write.await.expect("no panic").expect("the write");

    stop.cancel();
    for worker in workers {
        worker.await.expect("no panic").expect("the worker");
    }
}

#[tokio::test]
async fn auto_commit_writes_pause_but_lease_renewals_continue() {
    let files = Files::new();
    let opened = Instant::now();
    let store = files.open().await;
    let queue = store.queue("work", QueueOpts::default());
    let jobs = queue.expect("a queue").typed::<u8>();
    jobs.job(&0).send().await.expect("a job");
    let claims = jobs.claim_batch("w", 1).await.expect("a claim");

    // After a whole period of use, the next write starts a pause. The use must outweigh the setup.
    let tx = store.begin_tx().await.expect("a transaction");
    sleep(Duration::from_millis(1600).max(4 * opened.elapsed())).await;
    tx.commit().await.expect("the commit");

    let started = Instant::now();
    let enqueue = async {
        jobs.job(&0).send().await.expect("a job");
        Instant::now()
    };
    let renew = async {
        let renewed = claims[0].heartbeat(60).await;
        assert!(renewed.expect("a heartbeat"));
        Instant::now()
    };
    let (enqueued_at, renewed_at) = tokio::join!(biased; enqueue, renew);
    assert!(enqueued_at - started > BUSY_HANDLER_SLEEP);
    assert!(renewed_at < enqueued_at);
}
