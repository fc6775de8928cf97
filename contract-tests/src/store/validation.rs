//! The order in which a call checks its arguments and its store.

use alkstore::{EnqueueOpts, Error, ScheduleOpts};

use crate::Harness;
use crate::support::{PanicsIfSerialized, refused, within};

use super::close::Handles;

/// Every operation checks its names, then its other arguments, then its payload, and then whether
/// the store is open.
// Guarantees: E3
pub(super) async fn invalid_arguments_are_reported_before_a_closed_store<H: Harness>(h: &H) {
    let Handles {
        store,
        stream,
        queue,
        mut jobs,
        lock,
        ..
    } = Handles::closed(h.open().await).await;
    let outbox = store.outbox("outbox").unwrap();
    let none = || EnqueueOpts::default().max_attempts(0);
    let batch = [PanicsIfSerialized];
    let (events, typed) = (stream.clone().typed(), queue.clone().typed());
    let schedule = |name, spec, queue| {
        let opts = ScheduleOpts::default();
        store.schedule(name, spec, queue, &PanicsIfSerialized, opts)
    };
    let deliver = outbox.run_once("", async |_| -> alkstore::Result<()> {
        panic!("a message was delivered")
    });
    for (entry, error) in [
        ("notify", refused(store.notify("", &PanicsIfSerialized))),
        ("listen", refused(store.listen(""))),
        ("try_lock", refused(store.try_lock("", "owner", 0))),
        ("its owner", refused(store.try_lock("lock", "", 0))),
        ("schedule", refused(schedule("", "", ""))),
        ("its queue", refused(schedule("name", "", ""))),
        ("unschedule", refused(store.unschedule(""))),
        (
            "publish_with_key",
            refused(stream.publish_with_key(Some(""), &PanicsIfSerialized)),
        ),
        ("events", refused(events.each(&batch).key("").send())),
        (
            "read_from_consumer",
            refused(stream.read_from_consumer("", 0)),
        ),
        ("save_offset", refused(stream.save_offset("", 0))),
        ("get_offset", refused(stream.get_offset(""))),
        ("subscribe", refused(stream.subscribe(""))),
        ("claim_one", refused(queue.claim_one(""))),
        ("claim_batch", refused(queue.claim_batch("", 0))),
        ("run_once", refused(deliver)),
    ] {
        assert!(
            matches!(error, Error::InvalidName { .. }),
            "{entry}: {error:?}"
        );
    }
    for (entry, error) in [
        ("try_lock", refused(store.try_lock("lock", "owner", 0))),
        ("renew", refused(lock.renew(0))),
        ("heartbeat", refused(jobs.remove(0).heartbeat(0))),
        (
            "enqueue",
            refused(queue.enqueue(&PanicsIfSerialized, none())),
        ),
        ("jobs", refused(typed.each(&batch).max_attempts(0).send())),
        (
            "outbox",
            refused(outbox.enqueue(&PanicsIfSerialized, none())),
        ),
    ] {
        assert!(
            matches!(error, Error::InvalidArgument { .. }),
            "{entry}: {error:?}"
        );
    }
    let spec = refused(schedule("name", "", "queue"));
    assert!(matches!(spec, Error::InvalidSpec { .. }), "{spec:?}");
    // JSON cannot express this payload.
    let bad = std::collections::BTreeMap::from([((1, 2), 3)]);
    let hourly = store.schedule("name", "@every 1h", "queue", &bad, ScheduleOpts::default());
    for (entry, error) in [
        ("notify", refused(store.notify("channel", &bad))),
        ("schedule", refused(hourly)),
        ("publish", refused(stream.publish(&bad))),
        (
            "events",
            refused(stream.clone().typed().each(&[&bad]).send()),
        ),
        (
            "enqueue",
            refused(queue.enqueue(&bad, EnqueueOpts::default())),
        ),
        ("jobs", refused(queue.clone().typed().each(&[&bad]).send())),
        (
            "outbox",
            refused(outbox.enqueue(&bad, EnqueueOpts::default())),
        ),
    ] {
        assert!(matches!(error, Error::Codec(_)), "{entry}: {error:?}");
    }
}

/// The methods of a transaction check in the same order.
// Guarantees: E3
pub(super) async fn a_transaction_reports_invalid_arguments_before_a_closed_store<H>(h: &H)
where
    H: Harness,
{
    let store = h.open().await;
    let mut tx = store.begin_tx().await.unwrap();
    // The first poll closes the store, but an engine may wait for the transaction.
    let mut closing = Box::pin(store.close());
    let closed = futures::poll!(&mut closing).is_ready();
    assert!(store.is_closed());
    let opts = EnqueueOpts::default;
    let none = || opts().max_attempts(0);
    for (entry, error) in [
        (
            "publish_tx",
            refused(tx.publish_tx("", &PanicsIfSerialized)),
        ),
        (
            "keyed",
            refused(tx.publish_with_key_tx("stream", Some(""), &PanicsIfSerialized)),
        ),
        ("notify_tx", refused(tx.notify_tx("", &PanicsIfSerialized))),
        (
            "enqueue_tx",
            refused(tx.enqueue_tx("", none(), &PanicsIfSerialized)),
        ),
        (
            "outbox_enqueue_tx",
            refused(tx.outbox_enqueue_tx("", none(), &PanicsIfSerialized)),
        ),
        (
            "save_offset_tx",
            refused(tx.save_offset_tx("stream", "", 1)),
        ),
        ("get_offset_tx", refused(tx.get_offset_tx("", "consumer"))),
        ("read_since_tx", refused(tx.read_since_tx("", 0, 0))),
        (
            "read_from_consumer_tx",
            refused(tx.read_from_consumer_tx("stream", "", 0)),
        ),
        ("get_job_tx", refused(tx.get_job_tx("", 1))),
    ] {
        assert!(
            matches!(error, Error::InvalidName { .. }),
            "{entry}: {error:?}"
        );
    }
    let error = refused(tx.enqueue_tx("queue", none(), &PanicsIfSerialized));
    assert!(matches!(error, Error::InvalidArgument { .. }), "{error:?}");
    drop(tx);
    if !closed {
        within(h, closing).await;
    }
}
