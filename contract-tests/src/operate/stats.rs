use std::time::Duration;

use alkstore::engine::Operate as _;
use alkstore::{EnqueueOpts, ScheduleOpts};

use super::*;
use crate::Harness;
use crate::support::is_store_closed;

/// Each job is counted once, in its state.
// Guarantees: A5
pub(super) async fn statistics_count_the_jobs_of_each_state<H: Harness>(h: &H) {
    let store = h.open().await;
    assert!(store.stats().await.unwrap().queues.is_empty());
    let opts = QueueOpts::default().lease(Duration::from_secs(10));
    let queue = store.queue("work", opts).unwrap();
    kill(&queue, "", EnqueueOpts::default(), "broken").await;
    queue.clone().typed().each(&[1, 2, 3]).send().await.unwrap();
    assert_eq!(queue.claim_batch("w", 2).await.unwrap().len(), 2);
    h.advance(100);
    queue
        .clone()
        .typed()
        .each(&[4, 5, 6, 7])
        .delay(Duration::from_secs(1000))
        .send()
        .await
        .unwrap();
    // Two of them can be claimed.
    let expiring = EnqueueOpts::default().expires(Duration::from_secs(1000));
    for n in [8, 9] {
        queue.enqueue(&n, expiring.clone()).await.unwrap();
    }
    let late = expiring.delay(Duration::from_secs(500));
    queue.enqueue(&10, late).await.unwrap();
    let outbox = store.outbox("mail").unwrap();
    outbox
        .enqueue(&"hello", EnqueueOpts::default())
        .await
        .unwrap();
    outbox.queue().pause().await.unwrap();
    let spec = "@every 1h";
    store
        .schedule("s", spec, "work", &(), ScheduleOpts::default())
        .await
        .unwrap();

    let stats = store.stats().await.unwrap();
    let [mail, work] = &*stats.queues else {
        panic!("{stats:?}");
    };
    assert_eq!(
        (&*mail.name, mail.is_outbox, mail.is_paused),
        ("mail", true, true)
    );
    assert_eq!(
        (&*work.name, work.is_outbox, work.is_paused),
        ("work", false, false)
    );
    let counts = [
        work.ready,
        work.delayed,
        work.processing,
        work.lapsed,
        work.dead,
    ];
    assert_eq!(
        counts.map(|count| count.to_string()),
        ["3", "5", "0", "2", "1"]
    );
    assert!(
        (100..200).contains(&work.oldest_ready_s.unwrap()),
        "{work:?}"
    );
    assert_eq!(stats.schedules.len(), 1);
    assert!(!stats.facts.is_empty());
    store.ping().await.unwrap();
}

/// A queue has the age of its oldest ready job, of whatever kind that is.
// Guarantees: A5
pub(super) async fn every_ready_job_has_an_age<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = queue(&store);
    let at_once = EnqueueOpts::default;
    let delayed = || at_once().delay(Duration::from_secs(20));
    let expiring = |opts: EnqueueOpts| opts.expires(Duration::from_secs(3600));
    for (opts, age) in [
        (at_once(), 50),
        (delayed(), 30),
        (expiring(at_once()), 50),
        (expiring(delayed()), 30),
    ] {
        let id = queue.enqueue(&(), opts).await.unwrap();
        h.advance(50);
        let counts = store.engine().count_jobs(&["work"], 20).await.unwrap();
        let oldest = counts[0].oldest_ready_s.unwrap();
        assert!(
            (age..age + 10).contains(&oldest),
            "the oldest ready job must be about {age} s old: {counts:?}"
        );
        assert!(queue.cancel(id).await.unwrap());
    }
}

/// An engine counts no more jobs than it is asked to.
// Guarantees: A5
pub(super) async fn counts_end_at_their_limit<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = queue(&store);
    for delay in [Duration::ZERO, Duration::from_secs(99)] {
        queue
            .clone()
            .typed()
            .each(&[(); 30])
            .delay(delay)
            .send()
            .await
            .unwrap();
    }
    let counts = store
        .engine()
        .count_jobs(&["none", "work"], 20)
        .await
        .unwrap();
    assert_eq!(counts.len(), 2);
    assert_eq!((counts[0].ready, counts[0].oldest_ready_s), (0, None));
    assert_eq!((counts[1].ready, counts[1].delayed), (20, 20));
}

/// The lag of a consumer is the number of events after its saved offset.
// Guarantees: A5
pub(super) async fn statistics_have_the_lag_of_consumers<H: Harness>(h: &H) {
    let store = h.open().await;
    let stream = store.stream("orders").unwrap();
    stream.clone().typed().each(&[1; 5]).send().await.unwrap();
    stream.save_offset("slow", 1).await.unwrap();
    stream.save_offset("ahead", 9).await.unwrap();
    stream.trim_to(2).await.unwrap();
    let stats = store.stats().await.unwrap();
    let [orders] = &*stats.streams else {
        panic!("{stats:?}");
    };
    assert_eq!(
        (&*orders.name, orders.head, orders.first),
        ("orders", 5, Some(3))
    );
    let lags: Vec<_> = orders
        .consumers
        .iter()
        .map(|one| (&*one.name, one.lag))
        .collect();
    assert_eq!(lags, [("ahead", 0), ("slow", 4)]);
}

/// A closed store answers neither a ping nor a request for statistics.
// Guarantees: A5
pub(super) async fn a_closed_store_has_no_statistics<H: Harness>(h: &H) {
    let store = h.open().await;
    store.close().await;
    assert!(is_store_closed(&store.ping().await.unwrap_err()));
    assert!(is_store_closed(&store.stats().await.unwrap_err()));
    assert!(is_store_closed(&queue(&store).pause().await.unwrap_err()));
}

/// A list of exactly 1,000 names is complete. One more name is reported, and `full_stats` has it.
// Guarantees: A5
pub(super) async fn statistics_say_which_lists_are_cut<H: Harness>(h: &H) {
    let store = h.open().await;
    for (numbers, cut) in [(0..1000, &[][..]), (1000..1001, &["streams"])] {
        let (total, mut tx) = (numbers.end, store.begin_tx().await.unwrap());
        for number in numbers {
            tx.publish_tx(&format!("stream {number}"), &())
                .await
                .unwrap();
        }
        tx.commit().await.unwrap();
        let stats = store.stats().await.unwrap();
        assert_eq!((stats.streams.len(), &*stats.truncated), (1000, cut));
        let full = store.full_stats().await.unwrap();
        assert_eq!((full.streams.len(), full.truncated.len()), (total, 0));
    }
}
