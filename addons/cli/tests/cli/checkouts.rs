//! A queue of checkouts, three of which are stuck.

use alkstore::worker::Drained;
use alkstore::{BoxedStore, DAY, OnConflict, QueueOpts, Result};
use serde_json::{Value, json};

use crate::support::{Target, run};

/// Runs a worker until no checkout is ready.
pub(crate) async fn drain(store: &BoxedStore) -> Result<Drained> {
    let queue = store.queue("checkouts", QueueOpts::default())?.typed();
    let worker = store.worker("shop", ());
    let worker = worker.handle(queue.slots(16), async |mut run, _: Value| {
        run.step("reserve", async || Ok(true)).await?;
        assert_eq!(run.signal("paid", 7 * DAY).await?, Some(250));
        Ok(())
    });
    worker.drain_now().await
}

/// Starts `count` checkouts. `order-2` lost its webhook a day ago, `order-4` got a misspelled signal
/// an hour ago, and `order-6` died of a signal with the wrong type. The rest have just begun to wait.
pub(crate) async fn fill(target: &Target, count: u32) -> Result<BoxedStore> {
    let source = Target::sqlite();
    let store = source.open().await;
    let queue = store.queue("checkouts", QueueOpts::default())?.typed();
    let mut ids = Vec::new();
    for order in 0..count {
        let key = format!("order-{order}");
        let payload = json!({ "order": order });
        ids.push(
            queue
                .job(&payload)
                .max_attempts(1)
                .unique(&key, OnConflict::Keep)
                .send()
                .await?
                .id,
        );
    }
    drain(&store).await?;
    queue.workflow(ids[4]).signal_untyped("payed", &250).await?;
    queue
        .workflow(ids[6])
        .signal_untyped("paid", &"<b>250</b>")
        .await?;
    assert_eq!(drain(&store).await?.dead, 1);
    store.close().await;

    // Editing an export is the only portable way to make a workflow older.
    let mut export = String::new();
    for line in source.run(&["export"]).lines() {
        let mut record: Value = serde_json::from_str(line).expect("a record");
        for (id, age_s) in [(ids[2], 86_400), (ids[4], 3600)] {
            for field in [
                "created_at",
                "ended_at",
                "suspended_at",
                "sent_at",
                "deadline",
                "run_at",
            ] {
                if record["run_id"] == id
                    && let Some(at) = record[field].as_i64()
                {
                    record[field] = json!(at - age_s);
                }
            }
        }
        export += &format!("{record}\n");
    }
    let imported = run(&target.url(), &["import"], export);
    assert!(imported.status.success(), "{imported:?}");
    Ok(target.open().await)
}

/// Checks that a worker completes the three stuck checkouts, and no others.
pub(crate) async fn assert_repaired(store: &BoxedStore) -> Result<()> {
    let drained = drain(store).await?;
    assert_eq!((drained.done, drained.failures), (3, Vec::new()));
    let queue = store.queue("checkouts", QueueOpts::default())?;
    for key in ["order-2", "order-4", "order-6"] {
        assert_eq!(queue.workflow_by_key(key).get().await?, None, "{key}");
    }
    Ok(())
}
