//! Handles that belong to another database than the transaction or worker that uses them.

use alkstore::worker::Failure;
use alkstore::{Error, QueueOpts, Result, StopToken};

use crate::Harness;

#[track_caller]
fn assert_refused<T>(result: Result<T>) {
    let Err(error @ Error::InvalidArgument { .. }) = result else {
        panic!("it wasn't refused: {:?}", result.err());
    };
    assert!(error.to_string().contains("another database"), "{error}");
}

/// Both databases have a job with the same id.
// Guarantees: X10
pub(super) async fn another_databases_handles_are_refused<H: Harness>(h: &H) {
    let other_database = H::new().await;
    let (store, other) = (h.open().await, other_database.open().await);
    let [own, foreign, reopened] = [&store, &other, &h.open().await].map(|store| {
        store
            .queue("q", QueueOpts::default())
            .unwrap()
            .typed::<u8>()
    });
    let events = other.stream("s").unwrap().typed::<u8>();
    let id = own.job(&0).send().await.unwrap();
    foreign.job(&0).send().await.unwrap();
    let claim = foreign.claim_one("w").await.unwrap().unwrap();
    let lock = other.try_lock("l", "me", 60).await.unwrap().unwrap();

    assert_refused(own.each(&[1]).then(foreign.job(&1)).send().await);
    let mut tx = store.begin_tx().await.unwrap();
    assert_refused(foreign.job(&1).send_tx(&mut tx).await);
    assert_refused(foreign.each(&[1]).then(own.job(&1)).send_tx(&mut tx).await);
    assert_refused(events.event(&1).send_tx(&mut tx).await);
    assert_refused(foreign.cancel_tx(&mut tx, id).await);
    assert_refused(foreign.cancel_unique_tx(&mut tx, "key").await);
    let workflow = foreign.workflow(id);
    assert_refused(workflow.get_tx(&mut tx).await);
    assert_refused(workflow.signal_untyped_tx(&mut tx, "paid", &1).await);
    assert_refused(workflow.request_cancel_tx(&mut tx).await);
    assert_refused(workflow.is_past_point_of_no_return_tx(&mut tx).await);
    assert_refused(tx.ack_tx(&claim).await);
    assert_refused(tx.assert_lock(&lock).await);
    reopened.job(&1).send_tx(&mut tx).await.unwrap();
    tx.commit().await.unwrap();

    let worker = || store.worker("w", ());
    let skipped = other
        .queue("skipped", QueueOpts::default())
        .unwrap()
        .typed();
    let skipping = store
        .stream("s")
        .unwrap()
        .typed::<u8>()
        .consumer("c")
        .skip_after(1, &skipped);
    for worker in [
        worker().handle(skipping, async |_, _| Ok::<_, Failure>(())),
        worker().handle(foreign.slots(1), async |_, _| Ok::<_, Failure>(())),
        worker().handle_tx(events.consumer("c"), async |_, _, _| Ok::<_, Failure>(())),
    ] {
        assert_refused(Box::pin(worker.run_until_idle(StopToken::new())).await);
    }
    assert_eq!(own.claim_batch("w", 9).await.unwrap().len(), 2);
}

/// Only one of the handlers would get each event.
// Guarantees: K7
pub(super) async fn a_worker_refuses_two_consumers_with_one_name<H: Harness>(h: &H) {
    let store = h.open().await;
    let events = store.stream("s").unwrap().typed::<u8>();
    let handler = async |_, _| Ok::<_, Failure>(());
    let worker = store.worker("w", ()).handle(events.consumer("c"), handler);
    let worker = worker.handle(events.consumer("c"), handler);
    let run = Box::pin(worker.run_until_idle(StopToken::new()));
    let error = run.await.unwrap_err().to_string();
    assert!(error.contains("another consumer"), "{error}");
}
