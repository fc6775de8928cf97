//! Running a job on the host that has its file.

use alkstore::worker::{Attempt, Failure, Worker};
use alkstore::{BoxedEngine, BoxedStore, DAY, MINUTE, QueueOpts, Result, TypedQueue};
use alkstore_test::TestDb;

async fn resize(_: Attempt<()>, _path: String) -> Result<(), Failure> {
    Ok(())
}

// Recipe

fn uploads(
    store: &BoxedStore,
    host: &str,
) -> Result<TypedQueue<BoxedEngine, String>> {
    let opts = QueueOpts::default().retry_for(DAY).lease(MINUTE);
    Ok(store.queue(&format!("uploads-{host}"), opts)?.typed())
}

/// Your endpoint calls this after it has saved the file.
async fn on_upload(store: &BoxedStore, host: &str, path: String) -> Result<i64> {
    uploads(store, host)?.job(&path).send().await
}

fn worker(store: &BoxedStore, host: &str) -> Result<Worker<BoxedEngine, ()>> {
    let local = uploads(store, host)?;
    Ok(store.worker(host, ()).handle(local.slots(4), resize))
}

// Tests

#[alkstore_test::test]
async fn a_job_waits_for_its_own_host(db: TestDb) -> Result<(), Failure> {
    let (one, two) = (db.store(), db.open().await?);
    on_upload(one, "web-1", "cat.png".to_owned()).await?;
    assert_eq!(
        worker(&two, "web-2")?
            .drain_for(db.clock(), DAY)
            .await?
            .done,
        0
    );
    assert_eq!(worker(one, "web-1")?.drain_now().await?.done, 1);
    Ok(())
}
