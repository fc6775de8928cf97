//! Names that are refused.

use alkstore::{Engine, EnqueueOpts, Error, HasConnection, QueueOpts, ScheduleOpts, Store, Tx};

use crate::Harness;
use crate::support::{
    PanicsIfSerialized, abridged, error_of, find_job, numbers, read_all, refused,
};

/// Returns names that are invalid both as shared and as local names.
fn invalid_names() -> Vec<String> {
    let plain = ["", " ", " \t\r\n ", "\u{3000}", "\0", "a\0b"];
    let long = ["x".repeat(256), "é".repeat(128), "x".repeat(10_000)];
    plain.into_iter().map(str::to_owned).chain(long).collect()
}

/// Returns names that are invalid as shared names only.
fn reserved_names() -> Vec<String> {
    let plain = [
        "__alkstore_",
        "__alkstore_x",
        alkstore::LISTENER_RECONNECTED,
        "__alkstore_scheduler",
        "__alkstore_outbox:mail",
        "__alkstore_ \n",
    ];
    let longest = format!("__alkstore_{}", "x".repeat(244));
    plain
        .into_iter()
        .map(str::to_owned)
        .chain([longest])
        .collect()
}

/// Calls every method that takes a shared name, and returns the errors. The payloads panic if they
/// are serialized.
fn shared_entries<E: Engine>(store: &Store<E>, name: &str) -> Vec<(&'static str, Error)> {
    let every = |name, queue| {
        store.schedule(
            name,
            "@every 1h",
            queue,
            &PanicsIfSerialized,
            ScheduleOpts::default(),
        )
    };
    vec![
        ("notify", refused(store.notify(name, &PanicsIfSerialized))),
        ("listen", refused(store.listen(name))),
        ("stream", error_of(store.stream(name))),
        ("queue", error_of(store.queue(name, QueueOpts::default()))),
        ("outbox", error_of(store.outbox(name))),
        ("try_lock", refused(store.try_lock(name, "owner", 60))),
        ("schedule", refused(every(name, "queue"))),
        ("schedule's queue", refused(every("schedule", name))),
        ("unschedule", refused(store.unschedule(name))),
    ]
}

/// Calls every method of a transaction that takes a shared name, and returns the errors.
fn shared_entries_tx<E: Engine, T: HasConnection<E::Conn>>(
    tx: &mut Tx<E, T>,
    name: &str,
) -> Vec<(&'static str, Error)> {
    let opts = EnqueueOpts::default;
    vec![
        (
            "publish_with_key_tx",
            refused(tx.publish_with_key_tx(name, Some("key"), &PanicsIfSerialized)),
        ),
        (
            "publish_tx",
            refused(tx.publish_tx(name, &PanicsIfSerialized)),
        ),
        (
            "enqueue_tx",
            refused(tx.enqueue_tx(name, opts(), &PanicsIfSerialized)),
        ),
        (
            "outbox_enqueue_tx",
            refused(tx.outbox_enqueue_tx(name, opts(), &PanicsIfSerialized)),
        ),
        (
            "notify_tx",
            refused(tx.notify_tx(name, &PanicsIfSerialized)),
        ),
        (
            "save_offset_tx",
            refused(tx.save_offset_tx(name, "consumer", 1)),
        ),
        ("get_offset_tx", refused(tx.get_offset_tx(name, "consumer"))),
        ("get_job_tx", refused(tx.get_job_tx(name, 1))),
        ("read_since_tx", refused(tx.read_since_tx(name, 0, 1))),
        (
            "read_from_consumer_tx",
            refused(tx.read_from_consumer_tx(name, "consumer", 1)),
        ),
    ]
}

fn assert_invalid(name: &str, entries: Vec<(&'static str, Error)>) {
    for (entry, error) in entries {
        assert!(
            matches!(&error, Error::InvalidName { name: refused, .. } if refused == name),
            "{entry} returned {} for {}",
            abridged(&error),
            abridged(&name),
        );
    }
}

fn assert_reserved(name: &str, entries: Vec<(&'static str, Error)>) {
    for (entry, error) in entries {
        assert!(
            matches!(&error, Error::ReservedName { name: refused } if refused == name),
            "{entry} returned {} for {}",
            abridged(&error),
            abridged(&name),
        );
    }
}

/// Passes names to the methods in a transaction that the application began, which stays usable.
async fn refused_by_an_applications_transaction<H: Harness>(
    h: &H,
    names: Vec<String>,
    check: fn(&str, Vec<(&'static str, Error)>),
) {
    let store = h.open().await;
    let joining = store.clone();
    let body = h.with_application_tx(
        true,
        Box::new(move |connection| {
            Box::pin(async move {
                let mut tx = joining.join_tx(connection);
                for name in names {
                    check(&name, shared_entries_tx(&mut tx, &name));
                }
                tx.publish_tx("stream", &1).await.map(drop)
            })
        }),
    );
    body.await.unwrap();
    assert_eq!(numbers(&read_all(&store, "stream").await), [1]);
}

/// Every method that takes a shared name refuses one that is empty, blank or too long, or has a
/// NUL, before it serializes the payload.
// Guarantees: N1
pub(super) async fn invalid_shared_names_are_refused_by_every_method<H: Harness>(h: &H) {
    let store = h.open().await;
    for name in invalid_names() {
        assert_invalid(&name, shared_entries(&store, &name));
    }
}

/// The methods of a transaction refuse the same names, and the transaction stays usable.
// Guarantees: N1
pub(super) async fn invalid_shared_names_are_refused_by_a_transaction<H: Harness>(h: &H) {
    let store = h.open().await;
    let mut tx = store.begin_tx().await.unwrap();
    for name in invalid_names() {
        assert_invalid(&name, shared_entries_tx(&mut tx, &name));
    }
    assert_eq!(tx.publish_tx("stream", &1).await.unwrap(), 1);
    tx.commit().await.unwrap();
    assert_eq!(numbers(&read_all(&store, "stream").await), [1]);
}

/// The methods refuse the same names in a transaction that the application began.
// Guarantees: N1
pub(super) async fn invalid_shared_names_are_refused_by_an_applications_transaction<H: Harness>(
    h: &H,
) {
    refused_by_an_applications_transaction(h, invalid_names(), assert_invalid).await;
}

/// Every method refuses a shared name that starts with the library's prefix, before it serializes
/// the payload.
// Guarantees: N2
pub(super) async fn reserved_names_are_refused_by_every_method<H: Harness>(h: &H) {
    let store = h.open().await;
    for name in reserved_names() {
        assert_reserved(&name, shared_entries(&store, &name));
    }
}

/// The methods of a transaction refuse reserved names, and the transaction stays usable.
// Guarantees: N2
pub(super) async fn reserved_names_are_refused_by_a_transaction<H: Harness>(h: &H) {
    let store = h.open().await;
    let mut tx = store.begin_tx().await.unwrap();
    for name in reserved_names() {
        assert_reserved(&name, shared_entries_tx(&mut tx, &name));
    }
    assert_eq!(tx.publish_tx("stream", &1).await.unwrap(), 1);
    tx.commit().await.unwrap();
    assert_eq!(numbers(&read_all(&store, "stream").await), [1]);
}

/// The methods refuse reserved names in a transaction that the application began.
// Guarantees: N2
pub(super) async fn reserved_names_are_refused_by_an_applications_transaction<H: Harness>(h: &H) {
    refused_by_an_applications_transaction(h, reserved_names(), assert_reserved).await;
}

/// Every method refuses an invalid name of a consumer, worker or owner, and changes nothing.
// Guarantees: N3
pub(super) async fn invalid_local_names_are_refused_by_every_method<H: Harness>(h: &H) {
    let store = h.open().await;
    let stream = store.stream("stream").unwrap();
    let queue = store.queue("queue", QueueOpts::default()).unwrap();
    let outbox = store.outbox("outbox").unwrap();
    let id = queue.enqueue(&1, EnqueueOpts::default()).await.unwrap();
    let message = outbox.enqueue(&1, EnqueueOpts::default()).await.unwrap();
    for name in &invalid_names() {
        let deliver = outbox.run_once(name, async |_| -> alkstore::Result<()> {
            panic!("a message was delivered to {name:?}")
        });
        let entries = vec![
            (
                "read_from_consumer",
                refused(stream.read_from_consumer(name, 1)),
            ),
            ("save_offset", refused(stream.save_offset(name, 1))),
            ("get_offset", refused(stream.get_offset(name))),
            ("subscribe", refused(stream.subscribe(name))),
            ("claim_one", refused(queue.claim_one(name))),
            ("claim_batch", refused(queue.claim_batch(name, 1))),
            ("claim_batch of none", refused(queue.claim_batch(name, 0))),
            ("run_once", refused(deliver)),
            (
                "try_lock's owner",
                refused(store.try_lock("lock", name, 60)),
            ),
        ];
        assert_invalid(name, entries);
    }
    assert!(read_all(&store, "stream").await.is_empty());
    assert_eq!(find_job(&store, "queue", id).await.unwrap().attempts, 0);
    assert_eq!(outbox.get_job(message).await.unwrap().unwrap().attempts, 0);
    let lock = store.try_lock("lock", "owner", 60).await.unwrap();
    assert!(lock.is_some(), "a refused owner took the lock");
}

/// The methods of a transaction refuse invalid names of consumers.
// Guarantees: N3
pub(super) async fn invalid_local_names_are_refused_by_a_transaction<H: Harness>(h: &H) {
    let store = h.open().await;
    let mut tx = store.begin_tx().await.unwrap();
    for name in &invalid_names() {
        let read = refused(tx.read_from_consumer_tx("stream", name, 1));
        let entries = vec![
            (
                "save_offset_tx",
                refused(tx.save_offset_tx("stream", name, 1)),
            ),
            ("get_offset_tx", refused(tx.get_offset_tx("stream", name))),
            ("read_from_consumer_tx", read),
        ];
        assert_invalid(name, entries);
    }
    tx.commit().await.unwrap();
    assert!(read_all(&store, "stream").await.is_empty());
}

/// Names of consumers, workers and owners may start with the library's prefix, and so may keys.
// Guarantees: N3
pub(super) async fn local_names_may_start_with_the_reserved_prefix<H: Harness>(h: &H) {
    let store = h.open().await;
    let stream = store.stream("stream").unwrap();
    let queue = store.queue("queue", QueueOpts::default()).unwrap();
    queue.clone().typed().each(&[1, 2]).send().await.unwrap();
    let outbox = store.outbox("outbox").unwrap();
    for name in &reserved_names()[..2] {
        stream.publish_with_key(Some(name), &0).await.unwrap();
        stream.save_offset(name, 1).await.unwrap();
        assert_eq!(stream.get_offset(name).await.unwrap(), 1);
        assert!(stream.subscribe(name).await.is_ok());
        let job = queue.claim_one(name).await.unwrap().unwrap();
        assert_eq!(job.worker_id.as_deref(), Some(name.as_str()));
        let deliver = async |_| Ok::<_, Error>(());
        assert!(!outbox.run_once(name, deliver).await.unwrap());
        let lock = store.try_lock("lock", name, 60).await.unwrap().unwrap();
        assert!(lock.release().await.unwrap());
    }
    let first = &stream.read_from_consumer("nobody", 1).await.unwrap()[0];
    assert_eq!(first.key.as_deref(), Some("__alkstore_"));
}

/// A shared name may contain the prefix after its start, and may start with text that is only
/// similar to it.
// Guarantees: N2
pub(super) async fn the_reserved_prefix_must_match_exactly_at_the_start<H: Harness>(h: &H) {
    let store = h.open().await;
    for name in [
        "__alkstore",
        "x__alkstore_",
        " __alkstore_x",
        "__ALKSTORE_X",
        "_alkstore_x",
    ] {
        let stream = store.stream(name).unwrap();
        assert_eq!(
            stream.publish(&1).await.unwrap(),
            1,
            "the stream {name:?} must start at offset 1"
        );
        assert!(
            store.try_lock(name, "owner", 60).await.unwrap().is_some(),
            "the lock {name:?} must be free"
        );
    }
}

/// No queue handle, transaction or schedule can use the queue behind an outbox.
// Guarantees: N5
pub(super) async fn the_queue_behind_an_outbox_cannot_be_used_directly<H: Harness>(h: &H) {
    let store = h.open().await;
    let outbox = store.outbox("mail").unwrap();
    let id = outbox.enqueue(&7, EnqueueOpts::default()).await.unwrap();
    let shown = outbox.get_job(id).await.unwrap().unwrap().queue;
    assert_eq!(shown, "mail");
    let behind = "__alkstore_outbox:mail";
    assert_reserved(behind, shared_entries(&store, behind));
    let mut tx = store.begin_tx().await.unwrap();
    assert_reserved(behind, shared_entries_tx(&mut tx, behind));
    tx.commit().await.unwrap();
    // An ordinary queue with the name of the outbox is a different one.
    let namesake = store.queue("mail", QueueOpts::default()).unwrap();
    assert!(namesake.claim_one("worker").await.unwrap().is_none());
    assert!(namesake.get_job(id).await.unwrap().is_none());
    assert!(!namesake.cancel(id).await.unwrap());
    assert!(outbox.get_job(id).await.unwrap().is_some());
}
