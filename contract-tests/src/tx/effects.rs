//! Exactly-once effects, with a saved offset or with an ack.

use alkstore::{Error, EventReceiver, Result, Store};

use crate::support::{count_rows, filled, never, number, within};
use crate::{Conn, Harness};

/// A consumer that saves its offset in the transaction of its effects applies each event once,
/// however often it crashes.
// Guarantees: M9
pub(super) async fn effects_that_commit_with_the_offset_happen_once<H: Harness>(h: &H) {
    let store = h.open().await;
    let stream = store.stream("stream").unwrap();
    for payload in 1..=9 {
        stream.publish(&payload).await.unwrap();
    }
    let mut crashes = 0;
    loop {
        let mut tx = store.begin_tx().await.unwrap();
        let events = tx
            .read_from_consumer_tx("stream", "consumer", 2)
            .await
            .unwrap();
        let Some(last) = events.last() else { break };
        for event in &events {
            // Applying an event twice would violate the primary key.
            H::insert_row(tx.connection(), &number(event).to_string())
                .await
                .unwrap();
        }
        tx.save_offset_tx("stream", "consumer", last.offset)
            .await
            .unwrap();
        if crashes < last.offset {
            crashes += 1;
            drop(tx);
        } else {
            tx.commit().await.unwrap();
        }
    }
    assert_eq!(crashes, 9);
    assert_eq!(count_rows::<H>(&store).await, 9);
    assert_eq!(stream.get_offset("consumer").await.unwrap(), 9);
}

/// Two processes that work as one consumer apply each event once: the second business write fails
/// and rolls back its offset.
// Guarantees: M9
pub(super) async fn competing_processes_apply_each_event_once<H: Harness>(h: &H) {
    const EVENTS: i64 = 12;
    let store = h.open().await;
    let stream = store.stream("stream").unwrap();
    for payload in 1..=EVENTS {
        stream.publish(&payload).await.unwrap();
    }
    let mut rivals = Vec::new();
    for _ in 0..2 {
        let store = h.open().await;
        rivals.push(tokio::spawn(async move {
            let mut done = 0;
            loop {
                let one = store.with_tx(async |tx| -> Result<bool> {
                    let events = tx.read_from_consumer_tx("stream", "consumer", 1).await?;
                    let Some(event) = events.first() else {
                        return Ok(false);
                    };
                    H::insert_row(tx.connection(), &event.offset.to_string()).await?;
                    tx.save_offset_tx("stream", "consumer", event.offset)
                        .await?;
                    Ok(true)
                });
                match one.await {
                    Ok(true) => done += 1,
                    Ok(false) => return done,
                    // The other process was first, so the events are read again.
                    Err(_) => {}
                }
            }
        }));
    }
    let mut done = 0;
    for rival in rivals {
        done += within(h, rival).await.unwrap();
    }
    assert_eq!(done, EVENTS);
    assert_eq!(count_rows::<H>(&store).await, EVENTS);
    assert_eq!(stream.get_offset("consumer").await.unwrap(), EVENTS);
}

/// Instances of one consumer that read from its offset in a transaction apply each event once: one
/// gets the events, and the others wait.
// Guarantees: M9
pub(super) async fn instances_that_read_in_a_transaction_apply_each_event_once<H: Harness>(h: &H) {
    const EVENTS: i64 = 20;
    let store = h.open().await;
    let stream = filled(&store, EVENTS).await;
    let mut instances = Vec::new();
    for instance in 0..3 {
        let store = h.open().await;
        instances.push(tokio::spawn(async move {
            loop {
                let page = store.with_tx(async |tx| -> Result<usize> {
                    let events = tx.read_from_consumer_tx("stream", "consumer", 3).await?;
                    for event in &events {
                        effect::<H>(tx.connection(), instance, event.offset).await?;
                        tokio::task::yield_now().await;
                        tx.save_offset_tx("stream", "consumer", event.offset)
                            .await?;
                    }
                    Ok(events.len())
                });
                match page.await {
                    Ok(0) => return,
                    Ok(_) => {}
                    Err(error) => assert!(error.is_transient(), "{error:?}"),
                }
            }
        }));
    }
    for instance in instances {
        within(h, instance).await.unwrap();
    }
    assert_eq!(count_rows::<H>(&store).await, EVENTS);
    assert_eq!(stream.get_offset("consumer").await.unwrap(), EVENTS);
}

/// Instances of one consumer that subscribe apply each event once: each gets every event, and only
/// one transaction moves the saved offset.
// Guarantees: M9
pub(super) async fn instances_that_subscribe_apply_each_event_once<H: Harness>(h: &H) {
    const EVENTS: i64 = 8;
    let store = h.open().await;
    let stream = filled(&store, EVENTS).await;
    let mut instances = Vec::new();
    for instance in 0..3 {
        let (store, stream) = (h.open().await, stream.clone());
        // All instances subscribe before any saves: a later one could get no event.
        let events = stream.subscribe("consumer").await.unwrap();
        instances.push((instance, store, events));
    }
    let run = |(instance, store, mut events): (i64, Store<H::Engine>, EventReceiver<_>)| {
        tokio::spawn(async move {
            let mut kept = 0;
            while events.offset() < EVENTS {
                let offset = events.recv().await.unwrap().unwrap().offset;
                let mut tx = store.begin_tx().await.unwrap();
                // Some instances save before the effect, and others after it.
                let early = instance % 2 == 0
                    && !tx
                        .save_offset_tx("stream", "consumer", offset)
                        .await
                        .unwrap();
                effect::<H>(tx.connection(), instance, offset)
                    .await
                    .unwrap();
                let late = instance % 2 == 1
                    && !tx
                        .save_offset_tx("stream", "consumer", offset)
                        .await
                        .unwrap();
                if early || late {
                    tx.rollback().await.unwrap();
                } else {
                    tx.commit().await.unwrap();
                    kept += 1;
                }
            }
            kept
        })
    };
    let running: Vec<_> = instances.into_iter().map(run).collect();
    let mut kept = 0;
    for instance in running {
        kept += within(h, instance).await.unwrap();
    }
    assert_eq!((kept, count_rows::<H>(&store).await), (EVENTS, EVENTS));
    assert_eq!(stream.get_offset("consumer").await.unwrap(), EVENTS);
}

/// A transaction that reads the offset of a consumer locks the consumer until it ends. Other
/// transactions wait, and then read the new offset.
// Guarantees: M9
pub(super) async fn reading_an_offset_in_a_transaction_locks_the_consumer<H: Harness>(h: &H) {
    let store = h.open().await;
    let stream = filled(&store, 5).await;
    stream.save_offset("known", 1).await.unwrap();
    for (consumer, reads_events) in [("known", true), ("new", false), ("another", true)] {
        let other = h.open().await;
        for expected in [3, 4] {
            let mut tx = store.begin_tx().await.unwrap();
            if reads_events {
                tx.read_from_consumer_tx("stream", consumer, 1)
                    .await
                    .unwrap();
            } else {
                tx.get_offset_tx("stream", consumer).await.unwrap();
            }
            let other = other.clone();
            let mut waiting = tokio::spawn(async move {
                let mut tx = other.begin_tx().await?;
                let seen = match expected {
                    3 => tx.get_offset_tx("stream", consumer).await?,
                    _ => {
                        let events = tx.read_from_consumer_tx("stream", consumer, 1).await?;
                        events[0].offset - 1
                    }
                };
                let moved = tx.save_offset_tx("stream", consumer, seen).await?;
                tx.rollback().await?;
                Ok::<_, Error>((seen, moved))
            });
            never(h, &mut waiting).await;
            let moved = tx.save_offset_tx("stream", consumer, expected).await;
            assert!(
                moved.unwrap(),
                "the offset of {consumer:?} moved while it was locked"
            );
            tx.commit().await.unwrap();
            let seen = within(h, waiting).await.unwrap().unwrap();
            assert_eq!(
                seen,
                (expected, false),
                "the waiting transaction must read the new offset of {consumer:?}"
            );
        }
    }
}

/// Applies an event, by a row that each instance could insert.
async fn effect<H: Harness>(connection: &mut Conn<H>, instance: i64, offset: i64) -> Result<()> {
    H::insert_row(connection, &format!("{offset} by {instance}")).await
}
