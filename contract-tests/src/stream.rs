//! Streams: durable events in one order, for any number of consumers.

mod append;
mod buffer;
mod concurrent;
mod consumer;
mod follow;
mod head;
mod neighbours;
mod read;
mod receiver;
mod rewind;
mod subscribe;
mod trim;

use alkstore::{Error, Headers};

use crate::Harness;
use crate::support::{PanicsIfSerialized, assert_eq_abridged, numbers, offsets, read_all, refused};

use append::*;
use buffer::*;
use concurrent::*;
use consumer::*;
use follow::*;
use head::*;
use neighbours::*;
use read::*;
use receiver::*;
use rewind::*;
use subscribe::*;
use trim::*;

alkstore_macros::cases! {
    stream in crate::run::sendable:
    #[cover] offsets_count_from_one_in_each_stream,
    #[cover] an_event_has_the_published_values,
    a_key_is_stored_as_it_is_given,
    an_empty_key_is_refused,
    #[cover] headers_are_stored_with_their_event,
    events_are_read_in_offset_order_whatever_their_keys,
    #[cover] a_batch_gets_consecutive_offsets_in_its_order,
    a_batch_is_published_completely_or_not_at_all,
    an_empty_batch_publishes_nothing,
    created_at_is_the_time_of_the_engines_clock,
    read_since_returns_the_events_after_an_offset,
    a_limit_below_one_returns_no_events,
    #[cover] offsets_and_limits_may_be_any_integer,
    a_long_stream_is_read_in_pages,
    an_unknown_stream_is_empty,
    read_from_consumer_starts_after_the_saved_offset,
    the_offset_of_a_new_consumer_is_zero,
    #[cover] a_saved_offset_never_goes_back,
    saving_an_offset_below_one_changes_nothing,
    an_offset_beyond_the_last_event_can_be_saved,
    consumers_do_not_share_offsets,
    concurrent_saves_keep_the_greatest_offset,
    a_save_that_waits_for_a_greater_one_changes_nothing,
    #[cover] #[needs(Rewind)] a_rewind_moves_one_offset_back,
    #[needs(Rewind, ConsumerState)] a_rewind_resets_attempts,
    #[needs(Rewind)] a_rewind_meets_the_first_save,
    #[cover] a_trim_deletes_events_up_to_and_including_its_offset,
    a_trim_before_the_first_event_deletes_nothing,
    a_trim_beyond_the_last_event_deletes_existing_events_only,
    a_trim_commits_in_steps,
    a_trim_does_not_affect_other_streams,
    offsets_are_not_reused_after_a_full_trim,
    a_trim_keeps_saved_offsets,
    a_trim_wakes_no_receiver,
    all_processes_read_the_same_events,
    concurrent_publishes_leave_no_gap,
    rolled_back_publishes_leave_no_gap,
    concurrent_batches_are_not_mixed,
    an_event_that_commits_late_is_not_skipped,
    #[cover] a_slow_transaction_hides_no_other_event,
    a_concurrent_reader_skips_no_event,
    a_concurrent_subscriber_skips_no_event,
    transactions_on_several_streams_do_not_deadlock,
    concurrent_trims_count_each_event_once,
    a_subscription_starts_with_the_existing_events,
    #[cover] a_subscription_starts_after_the_saved_offset,
    a_subscription_waits_for_new_events,
    #[cover] a_follower_gets_the_events_after_its_offset,
    a_follower_skips_trimmed_events,
    a_follower_ends_with_its_store,
    a_subscription_gets_the_events_of_every_process,
    a_subscription_moves_between_runtimes,
    events_with_headers_are_read_without_pauses,
    subscribing_during_publishes_misses_no_event,
    receiving_an_event_saves_no_offset,
    #[cover] a_save_covers_received_events_only,
    a_save_before_any_event_does_nothing,
    a_receiver_never_moves_the_saved_offset_back,
    the_offset_of_a_receiver_is_that_of_its_last_event,
    try_recv_returns_an_event_none_or_closed,
    recv_after_try_recv_misses_no_event,
    a_dropped_recv_loses_no_event,
    alternating_dropped_recv_and_try_recv_lose_no_event,
    reading_earlier_events_does_not_move_the_receiver,
    a_receiver_is_a_stream_of_events,
    a_slow_consumer_gets_every_event_in_order,
    large_events_arrive_in_order,
    a_subscription_buffers_a_bounded_part_of_the_stream,
    a_page_is_bounded_in_events_and_bytes,
    consumers_do_not_slow_each_other_down,
    many_subscribers_each_get_every_event,
    a_subscription_continues_after_a_trim,
    a_subscription_continues_after_a_full_trim,
    a_subscription_gets_committed_events_only,
    a_new_subscription_continues_after_a_closed_one,
    a_dropped_subscription_does_not_affect_others,
    a_dropped_subscribe_does_not_affect_later_ones,
    a_subscription_can_move_between_tasks,
    losing_the_database_ends_its_subscriptions,
    #[cover] an_appended_event_is_published_by_its_commit,
    appends_and_publishes_keep_their_order,
    every_reader_sees_appended_events,
    #[cover] #[needs(StagedEvents)] an_open_append_holds_up_nobody,

    advancing_a_consumer_moves_no_other,
    #[cover] following_from_the_head_yields_only_new_events,
    #[needs(StagedEvents)] the_head_neither_waits_for_nor_skips_an_open_publish,
}

/// The offsets of each stream are 1, 2, 3 and so on.
// Guarantees: M1
async fn offsets_count_from_one_in_each_stream<H: Harness>(h: &H) {
    let store = h.open().await;
    for expected in 1..=5 {
        for name in ["one", "other"] {
            assert_eq!(
                store.stream(name).unwrap().publish(&0).await.unwrap(),
                expected
            );
        }
    }
    for name in ["one", "other"] {
        assert_eq!(offsets(&read_all(&store, name).await), [1, 2, 3, 4, 5]);
    }
}

/// An event has its offset, stream, key, payload and time.
// Guarantees: M3
async fn an_event_has_the_published_values<H: Harness>(h: &H) {
    let store = h.open().await;
    let stream = store.stream("stream").unwrap();
    stream.publish(&"plain").await.unwrap();
    stream
        .publish_with_key(Some("key"), &"keyed")
        .await
        .unwrap();
    let events = read_all(&store, "stream").await;
    let created_at = events[0].created_at;
    assert!(created_at > 0);
    let payload = br#""plain""#.to_vec();
    let expected = alkstore::StreamEvent::new("stream", 1, payload, created_at);
    assert_eq!(events[0], expected);
    assert_eq!(
        (events[1].offset, events[1].key.as_deref()),
        (2, Some("key"))
    );
    assert_eq!(events[1].payload, br#""keyed""#);
}

/// Keys are returned exactly. Events may have equal keys, and no key is not an empty key.
// Guarantees: M3
async fn a_key_is_stored_as_it_is_given<H: Harness>(h: &H) {
    let store = h.open().await;
    let stream = store.stream("stream").unwrap();
    let long = "k".repeat(100_000);
    let keys = [
        None,
        Some("k"),
        Some("k"),
        Some(" K'\"\n%🦀"),
        Some(" "),
        Some("\n"),
        Some("__alkstore_"),
        Some(long.as_str()),
        None,
    ];
    for key in keys {
        stream.publish_with_key(key, &0).await.unwrap();
    }
    let events = read_all(&store, "stream").await;
    let read: Vec<_> = events.iter().map(|event| event.key.as_deref()).collect();
    assert_eq_abridged(&read[..], &keys);
}

/// An event has the headers that it was published with, by every method, and in every read.
// Guarantees: Q19
async fn headers_are_stored_with_their_event<H: Harness>(h: &H) {
    let store = h.open().await;
    let stream = store.stream("stream").unwrap();
    let headers = Headers::from_iter([("tenant", "ä\0\"1\""), ("", "")]);
    let typed = stream.clone().typed();
    let event = |n| typed.event(n).header("tenant", "ä\0\"1\"").header("", "");
    assert_eq!(event(&1).key("k").send().await.unwrap(), 1);
    let mut tx = store.begin_tx().await.unwrap();
    event(&2).send_tx(&mut tx).await.unwrap();
    tx.commit().await.unwrap();
    stream.publish(&3).await.unwrap();
    let tagged = store
        .clone()
        .with_headers(|headers| headers.insert("trace", "7"));
    let tagged = tagged.stream("stream").unwrap().typed();
    tagged.each(&[4, 5]).send().await.unwrap();
    let trace = Headers::from_iter([("trace", "7")]);
    let none = Headers::new();
    let expected = [&headers, &headers, &none, &trace, &trace];
    let events = read_all(&store, "stream").await;
    let read: Vec<_> = events.iter().map(|event| &event.headers).collect();
    assert_eq!(read, expected);
    assert_eq!(numbers(&events), [1, 2, 3, 4, 5]);
    let mut events = stream.subscribe("c").await.unwrap();
    assert_eq!(events.recv().await.unwrap().unwrap().headers, headers);
}

/// Every method that publishes refuses a key that is empty or has a NUL, and publishes nothing.
// Guarantees: M3
async fn an_empty_key_is_refused<H: Harness>(h: &H) {
    let store = h.open().await;
    let stream = store.stream("stream").unwrap();
    for key in ["", "\0", "a\0b"] {
        let (typed, mut keys) = (stream.clone().typed(), ["valid", key].into_iter());
        let batch = typed.each(&[PanicsIfSerialized, PanicsIfSerialized]);
        let mut tx = store.begin_tx().await.unwrap();
        let errors = [
            refused(stream.publish_with_key(Some(key), &PanicsIfSerialized)),
            refused(batch.key_by(|_| keys.next().unwrap()).send()),
            refused(tx.publish_with_key_tx("stream", Some(key), &PanicsIfSerialized)),
        ];
        tx.commit().await.unwrap();
        for error in errors {
            assert!(matches!(error, Error::InvalidName { .. }), "{error:?}");
        }
    }
    assert!(read_all(&store, "stream").await.is_empty());
}

/// Events with and without keys are read in the order in which they were published.
// Guarantees: M3
async fn events_are_read_in_offset_order_whatever_their_keys<H: Harness>(h: &H) {
    let store = h.open().await;
    let stream = store.stream("stream").unwrap();
    let keys = [
        Some("b"),
        None,
        Some("a"),
        Some("b"),
        None,
        Some("c"),
        Some("a"),
    ];
    for (payload, key) in std::iter::zip(0.., keys) {
        assert_eq!(
            stream.publish_with_key(key, &payload).await.unwrap(),
            payload + 1
        );
    }
    let events = read_all(&store, "stream").await;
    assert_eq!(numbers(&events), [0, 1, 2, 3, 4, 5, 6]);
    assert_eq!(offsets(&events), [1, 2, 3, 4, 5, 6, 7]);
}

/// A batch returns one offset for each event, in its order and without a gap.
// Guarantees: M3
async fn a_batch_gets_consecutive_offsets_in_its_order<H: Harness>(h: &H) {
    let store = h.open().await;
    let stream = store.stream("stream").unwrap();
    stream.publish(&0).await.unwrap();
    let batch: Vec<_> = (1..=40)
        .map(|n| ((n % 2 == 0).then_some("even"), n))
        .collect();
    let given = crate::support::publish_mixed(&store, "stream", &batch)
        .await
        .unwrap();
    assert_eq!(given, (2..=41).collect::<Vec<_>>());
    let events = stream.read_since(1, 100).await.unwrap();
    assert_eq!(
        (offsets(&events), numbers(&events)),
        (given, (1..=40).collect())
    );
    assert!(
        events
            .iter()
            .all(|event| event.key.is_some() == (event.offset % 2 == 1))
    );
    let created = events[0].created_at;
    assert!(
        events.iter().all(|event| event.created_at == created),
        "one commit, one instant"
    );
}

/// A batch with one invalid event publishes none, and uses no offset.
// Guarantees: M3
async fn a_batch_is_published_completely_or_not_at_all<H: Harness>(h: &H) {
    let store = h.open().await;
    let stream = store.stream("stream").unwrap();
    let (stream, keys) = (stream.typed(), ["a", "key", "no\0key"]);
    let publish = |keys| stream.each(keys).key_by(|key: &&str| *key).send();
    let error = refused(publish(&keys[..]));
    assert!(matches!(error, Error::InvalidName { name, .. } if name == "no\0key"));
    assert!(read_all(&store, "stream").await.is_empty());
    assert_eq!(publish(&keys[..2]).await.unwrap(), [1, 2]);
}

/// A batch without events succeeds and publishes nothing.
// Guarantees: M3
async fn an_empty_batch_publishes_nothing<H: Harness>(h: &H) {
    let store = h.open().await;
    let stream = store.stream("stream").unwrap();
    assert_eq!(
        stream
            .clone()
            .typed::<i64>()
            .each(&[])
            .send()
            .await
            .unwrap(),
        [0_i64; 0]
    );
    assert_eq!(stream.publish(&1).await.unwrap(), 1);
}

/// `created_at` is the time of the engine's clock, in a transaction and outside.
// Guarantees: T1
async fn created_at_is_the_time_of_the_engines_clock<H: Harness>(h: &H) {
    let store = h.open().await;
    let stream = store.stream("stream").unwrap();
    stream.publish(&1).await.unwrap();
    h.advance(5000);
    stream.publish(&2).await.unwrap();
    h.advance(-2000);
    store
        .with_tx(async |tx| tx.publish_tx("stream", &3).await)
        .await
        .unwrap();
    let events = read_all(&store, "stream").await;
    assert_eq!(
        offsets(&events),
        [1, 2, 3],
        "order is by offset, not by time"
    );
    let since_first = |n: usize| events[n].created_at - events[0].created_at;
    assert!(
        (5000..5060).contains(&since_first(1)),
        "the second event must be 5000 s after the first, not {} s",
        since_first(1)
    );
    assert!(
        (3000..3060).contains(&since_first(2)),
        "the third event must be 3000 s after the first, not {} s",
        since_first(2)
    );
}
