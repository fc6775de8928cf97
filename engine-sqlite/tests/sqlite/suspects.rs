//! One queue's suspects must not keep another queue's suspect from ever running.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicUsize, Ordering::SeqCst};
use std::time::{Duration, Instant};

use alkstore::testing::Clock;
use alkstore::worker::Failure;
use alkstore::{QueueOpts, StopToken, Store};
use alkstore_sqlite::SqliteOptions;
use tokio::time::sleep;

#[tokio::test]
async fn an_isolated_suspect_does_not_wait_for_all_suspects_of_another_queue() {
    const JOBS: usize = 300;
    let folder = tempfile::tempdir().expect("a folder");
    let path = folder.path().join("app.db");
    let offset = Arc::<AtomicI64>::default();
    let options = SqliteOptions::new().clock(&Clock::from_offset(Arc::clone(&offset)));
    let store = Store::new(
        options
            .open(path.to_str().expect("text"))
            .await
            .expect("a store"),
    );
    let opts = || {
        QueueOpts::default()
            .max_attempts(10)
            .lease(Duration::from_secs(60))
    };
    let busy = store.queue("busy", opts()).expect("a queue").typed::<u8>();
    let other = store.queue("other", opts()).expect("a queue").typed::<u8>();

    // The job in `other` loses two leases, so it must run alone. Those in `busy` lose one.
    other.job(&0).send().await.expect("a job");
    other.claim_batch("crashed", 1).await.expect("a claim");
    offset.fetch_add(100, SeqCst);
    assert_eq!(
        other
            .claim_batch("crashed", 1)
            .await
            .expect("a claim")
            .len(),
        1
    );
    busy.each(&[0; JOBS]).send().await.expect("the jobs");
    busy.claim_batch("crashed", 300).await.expect("a claim");
    offset.fetch_add(100, SeqCst);

    let (started, stop) = (Arc::<AtomicUsize>::default(), StopToken::new());
    let first = store.worker("first", Arc::clone(&started));
    let first = first.handle(busy.slots(2).no_prefetch(), async |call, _| {
        // Wait up to 3 seconds for the next call to start, so that this queue never frees the lock.
        let (number, since) = (call.state.fetch_add(1, SeqCst) + 1, Instant::now());
        sleep(Duration::from_millis(50)).await;
        while call.state.load(SeqCst) == number && since.elapsed() < Duration::from_secs(3) {
            sleep(Duration::from_millis(5)).await;
        }
        sleep(Duration::from_millis(20)).await;
        Ok::<_, Failure>(())
    });
    tokio::spawn(first.run(stop.clone()));
    while started.load(SeqCst) < 4 {
        sleep(Duration::from_millis(5)).await;
    }
    let second = store.worker("second", stop.clone());
    let second = second.handle(other.slots(1), async |call, _| {
        call.state.cancel();
        Ok::<_, Failure>(())
    });
    let since = Instant::now();
    second.run(stop.clone()).await.expect("the worker");
    let started = started.load(SeqCst);
    assert!(
        started < JOBS,
        "waited {:?}, for all {started} jobs",
        since.elapsed()
    );
}
