//! Limits of sizes: they apply to new input only.

use alkstore::{EnqueueOpts, Error, QueueOpts, ScheduleOpts};

use super::refusal::entries;
use crate::Harness;
use crate::support::{read_all, refused};

/// Every method refuses a payload that reaches the store's limit. One byte less is stored.
// Guarantees: P7
pub(super) async fn a_payload_at_the_limit_is_refused<H: Harness>(h: &H) {
    let store = h.open().await;
    for limit in [10, 1000] {
        let store = store.clone().with_payload_limit(limit);
        for (entry, error) in entries(&store, &"x".repeat(limit - 2)).await {
            let limit = match h.notify_limit() {
                Some(own) if entry.starts_with("notify") => own.min(limit),
                _ => limit,
            };
            let is_named =
                matches!(error, Error::PayloadTooLarge { limit: named } if named == limit);
            assert!(is_named, "{entry} returned {error:?}");
        }
        let (stream, longest) = (store.stream("stream").unwrap(), "x".repeat(limit - 3));
        stream
            .clone()
            .typed()
            .each(&[&longest; 3])
            .send()
            .await
            .unwrap();
    }
    assert_eq!(read_all(&store, "stream").await.len(), 6);
}

/// A store with a lower limit copies, claims and requeues a payload.
// Guarantees: P7
pub(super) async fn a_stored_payload_above_the_limit_stays_usable<H: Harness>(h: &H) {
    let (store, other, payload) = (h.open().await, H::new().await, "x".repeat(100));
    let queue = store.queue("work", QueueOpts::default()).unwrap();
    let id = queue
        .enqueue(&payload, EnqueueOpts::default())
        .await
        .unwrap();
    let strict = other.open().await.with_payload_limit(10);
    let copy = store.copy_to(&strict, "test").await.unwrap();
    copy.finish(|_| ()).await.unwrap();
    let queue = strict.queue("work", QueueOpts::default()).unwrap();
    let claim = async || queue.claim_one("w").await.unwrap().expect("a job is ready");
    assert!(claim().await.fail(None).await.unwrap());
    queue.requeue(id).await.unwrap();
    assert_eq!(claim().await.payload_as::<String>().unwrap(), payload);
}

/// A long key or spec is refused, and a long error is truncated.
// Guarantees: P7
pub(super) async fn keys_specs_and_errors_have_limits<H: Harness>(h: &H) {
    let (store, long) = (h.open().await, "€".repeat(350_000));
    let error = refused(store.stream("s").unwrap().publish_with_key(Some(&long), &1));
    assert!(error.to_string().contains("1 MiB"), "{error}");
    let spec = format!("@every {}1s", "0".repeat(255));
    let error = refused(store.schedule("s", &spec, "work", &1, ScheduleOpts::default()));
    assert!(error.to_string().contains("255 bytes"), "{error}");
    let queue = store.queue("work", QueueOpts::default()).unwrap();
    let id = queue.enqueue(&1, EnqueueOpts::default()).await.unwrap();
    let claim = queue.claim_one("w").await.unwrap().expect("a job is ready");
    assert!(claim.fail(Some(&long)).await.unwrap());
    let dead = queue.get_job(id).await.unwrap().expect("the job is dead");
    assert_eq!(
        dead.last_error.map(|error| error.len()),
        Some((1 << 20) - 1)
    );
}
