//! Where job data goes: headers that must arrive, and payloads that must stay out of logs.

use alkstore::worker::{Attempt, AttemptBatch, Failure, Received, ReceivedBatch};

use super::*;
use crate::support::capture_logs;

/// A handle's store adds the headers that the transaction's store has left out.
// Guarantees: Q19
pub(super) async fn a_handles_headers_reach_another_stores_transaction<H: Harness>(h: &H) {
    let plain = h.open().await;
    let calls = Arc::new(AtomicUsize::new(0));
    let counted = Arc::clone(&calls);
    let tenant = plain.clone().with_headers(move |headers| {
        counted.fetch_add(1, Ordering::SeqCst);
        headers.insert("tenant", "acme");
        headers.insert("source", "handle");
    });
    let traced = (plain.clone()).with_headers(|headers| headers.insert("source", "tx"));
    let queue = tenant.queue("mail", QueueOpts::default()).unwrap().typed();
    let stream = tenant.stream("stream").unwrap().typed();
    for (store, source) in [(&plain, "handle"), (&traced, "tx"), (&tenant, "handle")] {
        calls.store(0, Ordering::SeqCst);
        let mut tx = store.begin_tx().await.unwrap();
        let id = queue.job(&1).send_tx(&mut tx).await.unwrap();
        stream.event(&1).send_tx(&mut tx).await.unwrap();
        tx.commit().await.unwrap();
        let expected = [("source", source), ("tenant", "acme")]
            .into_iter()
            .collect();
        assert_eq!(queue.get_job(id).await.unwrap().unwrap().headers, expected);
        let events = stream.read_since(0, 9).await.unwrap();
        assert_eq!(events.last().unwrap().headers, expected);
        assert_eq!(calls.load(Ordering::SeqCst), 2);
    }
}

// Guarantees: Q19
pub(super) async fn a_second_header_function_runs_after_the_first<H: Harness>(h: &H) {
    let tenant = h.open().await.with_headers(|headers| {
        headers.insert("tenant", "acme");
        headers.insert("source", "first");
    });
    let both = tenant.with_headers(|headers| headers.insert("source", "second"));
    let queue = jobs(&both);
    let id = queue.job(&1).send().await.unwrap();
    let expected = [("source", "second"), ("tenant", "acme")];
    let headers = job(&queue, id).await.headers;
    assert_eq!(Vec::from_iter(headers.iter()), expected);
}

/// The worker's own headers don't replace the event's.
// Guarantees: K6
pub(super) async fn the_job_of_a_skipped_event_has_its_headers<H: Harness>(h: &H) {
    let store = h.open().await;
    let stream = store.stream("stream").unwrap().typed();
    stream
        .event(&1)
        .header("tenant", "acme")
        .send()
        .await
        .unwrap();
    let workers = store.clone().with_headers(|headers| {
        headers.insert("tenant", "none");
        headers.insert("host", "a");
    });
    let worker = workers.worker("w", ());
    let worker = worker.handle(skipping(&store, 1), async |_, _| Err::<(), _>("no".into()));
    assert_eq!(worker.drain_now().await.unwrap().dead, 1);
    let queue = store.queue("skipped", QueueOpts::default()).unwrap();
    let job = queue.claim_one("w").await.unwrap().unwrap();
    let expected = [("host", "a"), ("tenant", "acme")].into_iter().collect();
    assert_eq!(job.headers, expected);
}

// Guarantees: K24
pub(super) async fn a_long_error_is_logged_in_part<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = store.queue("mail", QueueOpts::default()).unwrap().typed();
    queue.each(&[0, 1]).send().await.unwrap();
    store
        .stream("stream")
        .unwrap()
        .typed()
        .event(&1)
        .send()
        .await
        .unwrap();
    let fail = |n: i64| match (n, "€".repeat(100_000)) {
        (0, error) => Err::<(), _>(Failure::permanent(error)),
        (_, error) => Err(error.into()),
    };
    let worker = (store.worker("w", ()))
        .handle(queue.slots(1), move |_, n| async move { fail(n) })
        .handle(skipping(&store, 1), move |_, n| async move { fail(n) });
    let (drained, logs) = capture_logs(async move { worker.drain_now().await }).await;
    drained.unwrap();
    assert!(logs.count("€€€") >= 3);
    assert!(logs.longest() < 5000, "{} bytes", logs.longest());
}

// Guarantees: K24
pub(super) async fn debug_output_of_a_context_has_no_job_data<H: Harness>(h: &H) {
    type Shown = Arc<std::sync::Mutex<Vec<String>>>;
    fn show(
        shown: &Shown,
        context: &impl std::fmt::Debug,
    ) -> std::future::Ready<Result<(), Failure>> {
        let text = format!("{context:?}");
        shown.lock().unwrap().push(text);
        std::future::ready(Ok(()))
    }
    let store = h.open().await;
    let payload = "private".to_owned();
    let queue = |name| store.queue(name, QueueOpts::default()).unwrap().typed();
    let (single, batched) = (queue("single"), queue("batched"));
    for queue in [&single, &batched] {
        queue
            .job(&payload)
            .header("name", "private")
            .send()
            .await
            .unwrap();
    }
    let stream = store.stream("stream").unwrap().typed();
    stream.event(&payload).key("private").send().await.unwrap();
    let shown = Shown::default();
    let worker = (store.worker("w", Arc::clone(&shown)))
        .handle(single.slots(1), |one: Attempt<Shown>, _| {
            show(&one.state, &one)
        })
        .handle(batched.batches(9), |all: AttemptBatch<Shown>, _| {
            show(&all.state, &all)
        })
        .handle(stream.consumer("a"), |one: Received<Shown>, _| {
            show(&one.state, &one)
        })
        .handle(
            stream.consumer("b").batches(9),
            |all: ReceivedBatch<Shown>, _| show(&all.state, &all),
        );
    worker.drain_now().await.unwrap();
    let shown = shown.lock().unwrap().join("\n");
    assert_eq!(shown.lines().count(), 4, "{shown}");
    // The second is how `Debug` prints the payload's bytes.
    assert!(
        !shown.contains("private") && !shown.contains("112, 114"),
        "{shown}"
    );
    assert!(
        shown.contains("single") && shown.contains("offset: 1"),
        "{shown}"
    );
}

/// While concurrent sends wait for their shared commit, the store holds their payloads.
// Guarantees: K24
pub(super) async fn debug_output_of_a_store_has_no_job_data<H: Harness>(h: &H) {
    // `Debug` of a queue needs an engine that implements it.
    let store = h.open().await.boxed();
    let queue = store.queue("mail", QueueOpts::default()).unwrap().typed();
    let tx = store.begin_tx().await.unwrap();
    let sends = (0..20).map(|n| {
        let queue = &queue;
        async move { queue.job(&n).header("name", "private").send().await }
    });
    let mut sends = std::pin::pin!(futures::future::try_join_all(sends));
    let mut shown = String::new();
    for _ in 0..3 {
        if futures::FutureExt::now_or_never(&mut sends).is_some() {
            break;
        }
        shown += &format!("{store:?} {queue:?} {tx:?}\n");
        tokio::task::yield_now().await;
    }
    assert!(!shown.contains("private"), "{shown}");
    assert!(shown.contains("mail"), "{shown}");
}
