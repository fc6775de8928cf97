//! The stop of a worker whose completions share a commit with its claim.

use std::time::Duration;

use alkstore::{QueueOpts, StopToken, Store};
use alkstore_sqlite::Sqlite;
use tokio::time::sleep;

/// The runtime has one thread, so the stop comes between the commit and the next poll of the worker.
#[tokio::test]
async fn a_job_that_another_writer_completes_at_the_stop_counts_as_done() {
    const SETTLE: Duration = Duration::from_millis(30);
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("stop.db").display().to_string();
    let store = Store::<Sqlite>::open(&path).await.unwrap();
    let queue = |name| {
        store
            .queue(name, QueueOpts::default())
            .unwrap()
            .typed::<u8>()
    };
    let (work, other) = (queue("work"), queue("other"));
    work.job(&1).send().await.unwrap();
    let [started, may_end, stop] = [(); 3].map(|()| StopToken::new());
    let worker = store.worker("w", (started.clone(), may_end.clone()));
    let worker = worker.handle(work.slots(1).no_prefetch(), async |attempt, _| {
        attempt.state.0.cancel();
        attempt.state.1.cancelled().await;
        Ok(())
    });
    let run = tokio::spawn(worker.run(stop.clone()));
    started.cancelled().await;

    // The first send waits alone. The second then leads a batch, which the worker has joined.
    let tx = store.begin_tx().await.unwrap();
    for stop in [StopToken::new(), stop] {
        let other = other.clone();
        tokio::spawn(async move {
            other.job(&1).send().await.unwrap();
            stop.cancel();
        });
        sleep(SETTLE).await;
    }
    may_end.cancel();
    sleep(SETTLE).await;
    tx.commit().await.unwrap();

    let summary = run.await.unwrap().unwrap();
    assert_eq!((summary.done, summary.lost), (1, 0));
}
