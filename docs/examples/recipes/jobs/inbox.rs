//! Dropping a webhook's repeated deliveries.

use alkstore::worker::Failure;
use alkstore::{
    BoxedEngine, DAY, MINUTE, OnConflict, QueueDef, Result, TypedQueue,
};
use alkstore_test::TestDb;
use serde::{Deserialize, Serialize};

#[derive(Serialize, Deserialize)]
struct Webhook {
    id: String,
    is_valid: bool,
}

// Recipe

/// Your endpoint. Answer 200 if this succeeds, even for a duplicate.
async fn receive(
    inbox: &TypedQueue<BoxedEngine, Webhook>,
    webhook: &Webhook,
) -> Result<()> {
    let job = inbox.job(webhook).unique(&webhook.id, OnConflict::Keep);
    job.unique_for(7 * DAY).send().await?;
    Ok(())
}

// Tests

const INBOX: QueueDef<Webhook> = QueueDef::new("inbox");

#[alkstore_test::test]
async fn duplicates_are_dropped_until_a_week_after_the_job_ends(
    db: TestDb,
) -> Result<(), Failure> {
    let store = db.store();
    let inbox = store.queue_of(INBOX);
    let worker =
        store
            .worker("test", ())
            .handle(inbox.slots(1), async |_, webhook| {
                if webhook.is_valid {
                    Ok(())
                } else {
                    Err(Failure::permanent("invalid"))
                }
            });
    let deliver_twice = async || {
        for is_valid in [true, false, true, false] {
            let id = format!("event-{is_valid}");
            receive(&inbox, &Webhook { id, is_valid }).await?;
        }
        let drained = worker.drain_now().await?;
        Ok::<_, Failure>((drained.done, drained.dead))
    };
    assert_eq!(deliver_twice().await?, (1, 1));
    db.clock().advance(7 * DAY - MINUTE);
    assert_eq!(deliver_twice().await?, (0, 0));
    db.clock().advance(2 * MINUTE);
    assert_eq!(deliver_twice().await?, (1, 1));
    Ok(())
}
