//! Wakes: their receivers, and the operations that send them.

mod receiver;
mod send;

use alkstore::{Engine, EnqueueOpts, QueueOpts, Result, Store};

use crate::Harness;
use crate::support::{never, numbers, read_all, within};

use receiver::*;
use send::*;

alkstore_macros::cases! {
    notify in crate::run::sendable:
    a_notify_wakes_receivers_of_its_channel,
    #[cover] a_notify_wakes_receivers_in_every_process,
    a_receiver_gets_no_earlier_wake,
    a_receiver_gets_wakes_of_its_own_channel_only,
    channels_streams_queues_and_outboxes_of_one_name_are_separate,
    #[cover] an_enqueue_wakes_receivers_of_the_queue,
    a_publish_wakes_receivers_of_the_stream,
    reads_saves_and_trims_wake_no_receiver,
    #[cover] wakes_merge_but_the_last_one_arrives,
    a_wake_is_kept_until_it_is_received,
    #[cover] a_dropped_recv_loses_no_wake,
    #[cover] try_recv_returns_none_a_wake_or_closed,
    recv_timeout_returns_none_a_wake_or_closed,
    recv_returns_a_wake_or_none_once_closed,
    a_receiver_is_a_stream_of_wakes,
    every_receiver_of_a_channel_is_woken,
    a_dropped_receiver_does_not_affect_others,
    a_receiver_may_be_dropped_by_its_waker,
    #[cover] a_notify_in_a_transaction_wakes_at_the_commit,
    a_rolled_back_notify_wakes_no_receiver,
    a_notify_in_an_applications_transaction_wakes_at_the_commit,
    a_refused_notify_wakes_no_receiver,
    #[cover] closing_a_store_closes_its_own_receivers_only,
    a_receiver_can_move_between_tasks,
    losing_the_database_closes_its_receivers,
    a_dropped_listen_does_not_affect_later_ones,
    #[cover] the_notify_limit_applies_to_the_encoded_payload,
    a_payload_that_is_too_large_leaves_the_transaction_usable,
}

/// A notify wakes a receiver of its channel, and the wake has the name of the channel.
// Guarantees: W1
async fn a_notify_wakes_receivers_of_its_channel<H: Harness>(h: &H) {
    let store = h.open().await;
    let mut wakes = store.listen("channel").await.unwrap();
    store.notify("channel", &1).await.unwrap();
    let wake = within(h, wakes.recv()).await.unwrap();
    assert_eq!(wake.channel(), "channel");
    assert!(!wake.is_reconnect());
}

/// A notify wakes receivers in its own process and in every other.
// Guarantees: W1
async fn a_notify_wakes_receivers_in_every_process<H: Harness>(h: &H) {
    let stores = [h.open().await, h.open().await, h.open().await];
    for (round, notifier) in stores.iter().enumerate() {
        let channel = format!("channel {round}");
        let mut receivers = Vec::new();
        for listener in &stores {
            receivers.push(listener.listen(&channel).await.unwrap());
        }
        notifier.notify(&channel, &1).await.unwrap();
        for wakes in &mut receivers {
            assert_eq!(within(h, wakes.recv()).await.unwrap().channel(), channel);
        }
    }
}

/// A notify before `listen` does not wake the receiver, not even right before it.
// Guarantees: W1
async fn a_receiver_gets_no_earlier_wake<H: Harness>(h: &H) {
    let (store, other) = (h.open().await, h.open().await);
    store.notify("channel", &1).await.unwrap();
    let mut own = store.listen("channel").await.unwrap();
    let mut others = other.listen("channel").await.unwrap();
    never(h, own.recv()).await;
    assert_eq!(others.try_recv().unwrap(), None);
}

/// Operations on other names do not wake a receiver.
// Guarantees: W2
async fn a_receiver_gets_wakes_of_its_own_channel_only<H: Harness>(h: &H) {
    let (store, other) = (h.open().await, h.open().await);
    let mut own = store.listen("silent").await.unwrap();
    let mut others = other.listen("silent").await.unwrap();
    for name in ["silen", "silent ", "Silent", "silentt"] {
        touch_everything(&store, name).await;
    }
    never(h, own.recv()).await;
    assert_eq!(others.try_recv().unwrap(), None);
}

/// Notifies, publishes and enqueues with one name.
async fn touch_everything<E: Engine>(store: &Store<E>, name: &str) {
    store.notify(name, &1).await.unwrap();
    store.stream(name).unwrap().publish(&1).await.unwrap();
    let queue = store.queue(name, QueueOpts::default()).unwrap();
    queue.enqueue(&1, EnqueueOpts::default()).await.unwrap();
    store
        .outbox(name)
        .unwrap()
        .enqueue(&1, EnqueueOpts::default())
        .await
        .unwrap();
}

/// A channel, a stream, a queue and an outbox of one name do not wake each other's receivers.
// Guarantees: W2
async fn channels_streams_queues_and_outboxes_of_one_name_are_separate<H: Harness>(h: &H) {
    let (store, other) = (h.open().await, h.open().await);
    for touched in 0..4 {
        let name = format!("name {touched}");
        let queue = store.queue(&name, QueueOpts::default()).unwrap();
        let outbox = store.outbox(&name).unwrap();
        let mut receivers = Vec::new();
        for listener in [&store, &other] {
            let waited_for = listener.queue(&name, QueueOpts::default()).unwrap();
            receivers.push([
                listener.listen(&name).await.unwrap(),
                listener.stream(&name).unwrap().listen().await.unwrap(),
                waited_for.listen().await.unwrap(),
                listener.outbox(&name).unwrap().listen().await.unwrap(),
            ]);
        }
        match touched {
            0 => store.notify(&name, &1).await.unwrap(),
            1 => drop(store.stream(&name).unwrap().publish(&1).await.unwrap()),
            2 => drop(queue.enqueue(&1, EnqueueOpts::default()).await.unwrap()),
            _ => drop(outbox.enqueue(&1, EnqueueOpts::default()).await.unwrap()),
        }
        for of_one_store in &mut receivers {
            assert!(within(h, of_one_store[touched].recv()).await.is_some());
        }
        tokio::time::sleep(h.quiet_period()).await;
        for of_one_store in &mut receivers {
            for (kind, wakes) in of_one_store.iter_mut().enumerate() {
                let woken = wakes.try_recv().unwrap().is_some();
                assert!(!woken || kind == touched, "{touched} woke {kind}");
            }
        }
    }
}

/// Every method that enqueues wakes the receivers of the queue or outbox, without a call of
/// `notify`.
// Guarantees: W4
async fn an_enqueue_wakes_receivers_of_the_queue<H: Harness>(h: &H) {
    let (store, other) = (h.open().await, h.open().await);
    let opts = EnqueueOpts::default;
    for method in 0..5 {
        let name = format!("name {method}");
        let queue = store.queue(&name, QueueOpts::default()).unwrap();
        let outbox = other.outbox(&name).unwrap();
        let mut wakes = match method {
            0..3 => [
                queue.listen().await.unwrap(),
                other
                    .queue(&name, QueueOpts::default())
                    .unwrap()
                    .listen()
                    .await
                    .unwrap(),
            ],
            _ => [
                store.outbox(&name).unwrap().listen().await.unwrap(),
                outbox.listen().await.unwrap(),
            ],
        };
        match method {
            0 => drop(queue.enqueue(&1, opts()).await.unwrap()),
            1 => drop(queue.clone().typed().each(&[1, 2]).send().await.unwrap()),
            2 => drop(
                store
                    .with_tx(async |tx| tx.enqueue_tx(&name, opts(), &1).await)
                    .await,
            ),
            3 => drop(outbox.enqueue(&1, opts()).await.unwrap()),
            _ => {
                let enqueue =
                    async |tx: &mut alkstore::Tx<_>| tx.outbox_enqueue_tx(&name, opts(), &1).await;
                store.with_tx(enqueue).await.unwrap();
            }
        }
        assert_eq!(
            within(h, wakes[0].recv()).await,
            within(h, wakes[1].recv()).await
        );
    }
}

/// Every method that publishes wakes the receivers of the stream, without a call of `notify`.
// Guarantees: W4
async fn a_publish_wakes_receivers_of_the_stream<H: Harness>(h: &H) {
    let (store, other) = (h.open().await, h.open().await);
    for method in 0..5 {
        let name = format!("name {method}");
        let stream = store.stream(&name).unwrap();
        let mut own = stream.listen().await.unwrap();
        let mut others = other.stream(&name).unwrap().listen().await.unwrap();
        match method {
            0 => drop(stream.publish(&1).await.unwrap()),
            1 => drop(stream.publish_with_key(Some("key"), &1).await.unwrap()),
            2 => drop(stream.clone().typed().each(&[1, 2]).send().await.unwrap()),
            3 => drop(
                store
                    .with_tx(async |tx| tx.publish_tx(&name, &1).await)
                    .await
                    .unwrap(),
            ),
            _ => {
                let publish = async |tx: &mut alkstore::Tx<_>| {
                    tx.publish_with_key_tx(&name, Some("key"), &1).await
                };
                store.with_tx(publish).await.unwrap();
            }
        }
        assert_eq!(within(h, own.recv()).await.unwrap().channel(), name);
        assert_eq!(within(h, others.recv()).await.unwrap().channel(), name);
    }
}

/// Reads, saves, trims, sweeps and empty batches wake no receiver.
// Guarantees: W4
async fn reads_saves_and_trims_wake_no_receiver<H: Harness>(h: &H) {
    let (store, other) = (h.open().await, h.open().await);
    let stream = store.stream("name").unwrap();
    let queue = store.queue("name", QueueOpts::default()).unwrap();
    stream.clone().typed().each(&[1, 2]).send().await.unwrap();
    let mut receivers = [
        stream.listen().await.unwrap(),
        queue.listen().await.unwrap(),
        store.listen("name").await.unwrap(),
        other.stream("name").unwrap().listen().await.unwrap(),
        other
            .queue("name", QueueOpts::default())
            .unwrap()
            .listen()
            .await
            .unwrap(),
        other.listen("name").await.unwrap(),
    ];
    stream.read_since(0, 10).await.unwrap();
    stream.save_offset("consumer", 1).await.unwrap();
    assert_eq!(stream.trim_to(1).await.unwrap(), 1);
    assert!(
        stream
            .clone()
            .typed::<i32>()
            .each(&[])
            .send()
            .await
            .unwrap()
            .is_empty()
    );
    let none = queue.clone().typed::<i32>().each(&[]).send().await;
    assert!(none.unwrap().is_empty());
    assert!(queue.claim_one("worker").await.unwrap().is_none());
    queue.sweep_expired().await.unwrap();
    store.begin_tx().await.unwrap().commit().await.unwrap();
    tokio::time::sleep(h.quiet_period()).await;
    for (number, wakes) in receivers.iter_mut().enumerate() {
        assert_eq!(
            wakes.try_recv().unwrap(),
            None,
            "receiver {number} was woken"
        );
    }
}

/// Many notifies cause at least one wake, and one after the last notify. A caller that reads again
/// at each wake has finally read everything.
// Guarantees: W5
async fn wakes_merge_but_the_last_one_arrives<H: Harness>(h: &H) {
    const EVENTS: i64 = 60;
    let (store, other) = (h.open().await, h.open().await);
    let mut wakes = store.listen("channel").await.unwrap();
    let publisher = tokio::spawn(async move {
        for payload in 1..=EVENTS {
            let both = async |tx: &mut alkstore::Tx<H::Engine>| -> Result<()> {
                tx.publish_tx("stream", &payload).await?;
                tx.notify_tx("channel", &payload).await
            };
            other.with_tx(both).await.unwrap();
        }
    });
    loop {
        within(h, wakes.recv()).await.unwrap();
        if read_all(&store, "stream").await.len() == usize::try_from(EVENTS).unwrap() {
            break;
        }
    }
    publisher.await.unwrap();
    assert_eq!(
        numbers(&read_all(&store, "stream").await),
        (1..=EVENTS).collect::<Vec<_>>()
    );
}
