//! Dropped futures.

use std::future::poll_fn;
use std::pin::pin;
use std::task::Poll;
use std::time::Duration;

use alkstore::{EnqueueOpts, Store};
use alkstore_postgres::{Postgres, PostgresOptions};

use crate::support::{
    database, enqueue, in_time, open_migrated, open_transactions, open_with, queue, soon,
};

/// Polls a future `polls` times with a pause after each, then drops it.
async fn drop_after<F: Future>(polls: usize, pause: Duration, future: F) {
    let mut future = pin!(future);
    for _ in 0..polls {
        let done = poll_fn(|cx| Poll::Ready(future.as_mut().poll(cx).is_ready())).await;
        if done {
            return;
        }
        tokio::time::sleep(pause).await;
    }
}

/// Checks that the next operation on the only connection works and commits.
async fn assert_usable(store: &Store<Postgres>, dropped: &str, committed: &mut i64) {
    enqueue(&queue(store, "kept"), 1).await;
    *committed += 1;
    let mut tx = soon(store.begin_tx()).await.unwrap();
    tx.enqueue_tx("kept", EnqueueOpts::default(), &1)
        .await
        .unwrap();
    soon(tx.commit())
        .await
        .unwrap_or_else(|error| panic!("{dropped}: {error}"));
    *committed += 1;
}

/// Drops each kind of operation after a few polls, on a pool of one connection.
#[tokio::test]
async fn a_dropped_future_leaves_no_open_transaction() {
    let database = database();
    let store = open_with(&database, PostgresOptions::new().pool(1)).await;
    let jobs = queue(&store, "dropped");
    let stream = store.stream("dropped").unwrap();
    let mut committed = 0;
    for polls in 1..9 {
        for pause in [Duration::ZERO, Duration::from_millis(2)] {
            let opts = EnqueueOpts::default;
            drop_after(polls, pause, store.begin_tx()).await;
            assert_usable(&store, "begin", &mut committed).await;
            drop_after(polls, pause, async {
                let mut tx = store.begin_tx().await.unwrap();
                tx.publish_tx("dropped", &1).await.unwrap();
                tx.commit().await.unwrap();
            })
            .await;
            assert_usable(&store, "a transaction", &mut committed).await;
            let mut tx = soon(store.begin_tx()).await.unwrap();
            tx.publish_tx("dropped", &1).await.unwrap();
            drop_after(polls, pause, tx.commit()).await;
            assert_usable(&store, "commit", &mut committed).await;
            let mut tx = soon(store.begin_tx()).await.unwrap();
            drop_after(polls, pause, tx.enqueue_tx("dropped", opts(), &1)).await;
            drop(tx);
            assert_usable(&store, "enqueue_tx", &mut committed).await;
            drop_after(polls, pause, jobs.enqueue(&1, opts())).await;
            assert_usable(&store, "enqueue", &mut committed).await;
            drop_after(polls, pause, jobs.claim_batch("w", 3)).await;
            assert_usable(&store, "claim", &mut committed).await;
            drop_after(polls, pause, stream.publish(&1)).await;
            assert_usable(&store, "publish", &mut committed).await;
            drop_after(polls, pause, store.try_lock("lock", "me", 5)).await;
            drop_after(polls, pause, stream.save_offset("c", 1)).await;
            drop_after(polls, pause, jobs.sweep_expired()).await;
            drop_after(polls, pause, store.listen("channel")).await;
            assert_usable(&store, "the rest", &mut committed).await;
            assert_eq!(open_transactions(&database), "0");
        }
    }
    let kept = database.sql("SELECT count(*) FROM alkstore.jobs WHERE queue = 'kept'");
    assert_eq!(kept, committed.to_string());
    let events = stream.read_since(0, 10_000).await.unwrap();
    let offsets: Vec<_> = events.iter().map(|event| event.offset).collect();
    assert_eq!(
        offsets,
        (1..=i64::try_from(events.len()).unwrap()).collect::<Vec<_>>()
    );
}

#[tokio::test]
async fn a_dropped_transaction_returns_its_connection() {
    let database = database();
    let store = open_with(&database, PostgresOptions::new().pool(1)).await;
    for _ in 0..20 {
        let mut tx = soon(store.begin_tx()).await.unwrap();
        tx.enqueue_tx("work", EnqueueOpts::default(), &1)
            .await
            .unwrap();
        drop(tx);
    }
    assert!(
        soon(queue(&store, "work").claim_one("w"))
            .await
            .unwrap()
            .is_none()
    );
    assert_eq!(open_transactions(&database), "0");
}

#[tokio::test]
async fn an_exhausted_pool_is_a_transient_error() {
    let database = database();
    let options = PostgresOptions::new()
        .pool(1)
        .acquire_timeout(Duration::from_millis(500));
    let store = open_migrated(&database, options).await;
    let tx = in_time(async || store.begin_tx().await).await;
    let error = soon(queue(&store, "work").enqueue(&1, alkstore::EnqueueOpts::default()))
        .await
        .unwrap_err();
    assert!(error.is_transient(), "{error}");
    tx.rollback().await.unwrap();
    let work = queue(&store, "work");
    in_time(async || work.enqueue(&1, EnqueueOpts::default()).await).await;
}
