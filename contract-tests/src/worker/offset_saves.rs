//! How a consumer without a transaction checks and saves its offset.

use alkstore::HOUR;
use alkstore::testing::Explorer;
use tokio::runtime::Handle;
use tokio::task::block_in_place;

use super::*;
use crate::support::filled;

fn calling<E: Engine>(store: &Store<E>, calls: &Calls) -> Worker<E, Calls> {
    let worker = store.worker("w", calls.clone());
    worker.handle(billing::<_, i64>(store), async |event, n| {
        event.state.add(&[n]);
        Ok(())
    })
}

// Guarantees: H4
pub(super) async fn an_idle_consumer_checks_its_offset_before_the_next_event<H: Harness>(h: &H) {
    let (store, calls) = (h.open().await, Calls::default());
    let stream = filled(&store, 1).await.typed::<i64>();
    let running = Running::start(calling(&store, &calls));
    processed(h, &store, 1).await;
    // A consumer trusts its own save for 100 ms of real time, which the test clock doesn't affect.
    tokio::time::sleep(Duration::from_millis(150)).await;
    assert!(stream.save_offset("billing", 2).await.unwrap());
    stream.each(&[2, 3]).send().await.unwrap();
    processed(h, &store, 3).await;
    running.stop(h).await;
    assert_eq!(calls.all().concat(), [1, 3]);
}

// Guarantees: K9
pub(super) async fn a_consumer_notices_an_offset_that_moved_during_its_handler<H: Harness>(h: &H) {
    let (store, calls) = (h.open().await, Calls::default());
    let stream = filled(&store, 5).await;
    let worker = store.worker("w", calls.clone());
    let worker = worker.handle(billing::<_, i64>(&store), async move |event, n| {
        event.state.add(&[n]);
        if n == 2 {
            stream.save_offset("billing", 4).await?;
        }
        Ok(())
    });
    worker.drain_now().await.unwrap();
    assert_eq!(calls.all().concat(), [1, 2, 5]);
}

/// The second event follows a successful save, but its own save must still be checked.
// Guarantees: H4
pub(super) async fn a_lost_reply_to_an_offset_save_repeats_no_event<H: Harness>(_: &H) {
    let trial = r#"a lost answer to the commit of event 2 in "stream""#;
    let explored = Explorer::new().lasting(HOUR).only(trial).explore(
        async |clock, _| {
            let database = H::new().await;
            let store = database.open_with_stopped_clock(&clock).await;
            filled(&store, 3).await;
            Ok((store, (database, Calls::default())))
        },
        |store, (_, calls)| {
            // With an attempt limit, a drain retries at once instead of starting over.
            let consumer = billing::<_, i64>(store).stop_after(3);
            let worker = store.worker("w", calls.clone());
            Ok(worker.handle(consumer, async |event, n| {
                event.state.add(&[n]);
                Ok(())
            }))
        },
        async |_, (_, calls)| {
            assert_eq!(calls.all().concat(), [1, 2, 3]);
            Ok(())
        },
    );
    // The explorer's future isn't `Send`, so a case can't await it.
    block_in_place(|| Handle::current().block_on(explored)).unwrap();
}
