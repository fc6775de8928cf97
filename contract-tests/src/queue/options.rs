use alkstore::{EnqueueOpts, Job, JobState};

use super::*;
use crate::Harness;
use crate::support::{Clock, assert_invalid_argument, attempts, error_of, job_of};

/// A job keeps the options of the handle that enqueued it. Those of other handles have no effect.
// Guarantees: Q1
pub(super) async fn a_job_keeps_the_options_of_its_enqueue<H: Harness>(h: &H) {
    let store = h.open().await;
    let clock = Clock::new(h, &store);
    let seconds = Duration::from_secs;
    let opts = visible_after(500).max_attempts(2).backoff_base(seconds(40));
    let maker = with_opts(&store, opts.dead_letter_retention(seconds(1000)));
    let opts = visible_after(1)
        .max_attempts(1)
        .backoff_base(Duration::ZERO);
    let queue = with_opts(&store, opts.dead_letter_retention(Duration::ZERO));
    for () in attempts() {
        let id = put(&maker, EnqueueOpts::default()).await;
        let enqueued = job(&queue, id).await;
        assert_eq!(
            (
                enqueued.visibility_timeout_s,
                enqueued.max_attempts,
                enqueued.backoff_base_s
            ),
            (500, 2, 40)
        );
        assert_eq!(enqueued.dead_letter_retention_s, Some(1000));
        let claim = take(&queue, "w").await;
        assert_eq!(claim.claim_expires_at, claim.claimed_at.map(|at| at + 500));
        let now = clock.now().await;
        assert!(claim.retry("again", None).await.unwrap());
        let retried = job(&queue, id).await;
        if !clock.shows(now).await {
            queue.cancel(id).await.unwrap();
            continue;
        }
        assert_eq!(retried.state, JobState::Pending, "it has two attempts");
        assert!((now + 20..=now + 40).contains(&retried.run_at));
        h.advance(41);
        assert!(take(&queue, "w").await.retry("again", None).await.unwrap());
        let dead = job(&queue, id).await;
        let expected = job_of! {
            claims: 2,
            attempts: 2,
            state: JobState::Dead,
            run_at: dead.run_at,
            ..enqueued.clone()
        };
        let kept = |job: &Job| (job.id, job.attempts, job.state, job.dead_letter_retention_s);
        assert_eq!(kept(&dead), kept(&expected));
        h.advance(900);
        assert_eq!(queue.sweep_expired().await.unwrap(), Swept::default());
        h.advance(102);
        assert_eq!(queue.sweep_expired().await.unwrap().purged, 1);
        return;
    }
}

/// A job may have more or fewer attempts than its queue's options, and keeps the other options.
// Guarantees: Q1
pub(super) async fn max_attempts_can_be_set_for_one_job<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = with_opts(&store, visible_after(9).max_attempts(5));
    for attempts in [1, 2, 7, i64::MAX] {
        let id = put(&queue, EnqueueOpts::default().max_attempts(attempts)).await;
        let enqueued = job(&queue, id).await;
        assert_eq!(
            (enqueued.max_attempts, enqueued.visibility_timeout_s),
            (attempts, 9)
        );
        for attempt in 1..=attempts.min(7) {
            let claim = take(&queue, "w").await;
            assert_eq!(claim.attempts, attempt);
            assert!(claim.retry("again", Some(0)).await.unwrap());
        }
        let live = attempts > 7;
        assert_eq!(
            job(&queue, id).await.state == JobState::Pending,
            live,
            "{attempts} attempts"
        );
        assert_eq!(queue.cancel(id).await.unwrap(), live);
    }
}

/// Invalid options are refused when the handle is made.
// Guarantees: T6
pub(super) async fn invalid_queue_options_are_refused<H: Harness>(h: &H) {
    let store = h.open().await;
    type Change = fn(&mut QueueOpts, i64);
    let bad: [(&str, i64, Change); 8] = [
        ("visibility_timeout_s", 0, |opts, bad| {
            opts.visibility_timeout_s = bad
        }),
        ("visibility_timeout_s", -1, |opts, bad| {
            opts.visibility_timeout_s = bad
        }),
        ("max_attempts", 0, |opts, bad| opts.max_attempts = bad),
        ("max_attempts", i64::MIN, |opts, bad| {
            opts.max_attempts = bad
        }),
        ("backoff_base_s", -1, |opts, bad| opts.backoff_base_s = bad),
        ("backoff_base_s", i64::MIN, |opts, bad| {
            opts.backoff_base_s = bad
        }),
        ("dead_letter_retention_s", -1, |opts, bad| {
            opts.dead_letter_retention_s = Some(bad)
        }),
        ("dead_letter_retention_s", i64::MIN, |opts, bad| {
            opts.dead_letter_retention_s = Some(bad)
        }),
    ];
    for (name, value, change) in bad {
        let opts = changed(|opts| change(opts, value));
        assert_invalid_argument(&error_of(store.queue("work", opts)), name, value);
    }
    let least = changed(|opts: &mut QueueOpts| {
        (opts.visibility_timeout_s, opts.max_attempts) = (1, 1);
        (opts.backoff_base_s, opts.dead_letter_retention_s) = (0, Some(0));
    });
    let queue = store.queue("work", least).unwrap();
    let job = job(&queue, put(&queue, EnqueueOpts::default()).await).await;
    assert_eq!(
        (
            job.visibility_timeout_s,
            job.max_attempts,
            job.backoff_base_s
        ),
        (1, 1, 0)
    );
    assert_eq!(job.dead_letter_retention_s, Some(0));
}

/// A job without any attempt is refused when it is enqueued, and so is its whole batch. A
/// transaction stays usable.
// Guarantees: T6
pub(super) async fn invalid_job_options_are_refused<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = plain(&store);
    for value in [0, -1, i64::MIN] {
        let opts = EnqueueOpts::default().max_attempts(value);
        let error = error_of(queue.enqueue(&"one", opts.clone()).await);
        assert_invalid_argument(&error, "max_attempts", value);
        let error = error_of(
            queue
                .clone()
                .typed()
                .each(&["one", "two"])
                .max_attempts(value)
                .send()
                .await,
        );
        assert_invalid_argument(&error, "max_attempts", value);

        let mut tx = store.begin_tx().await.unwrap();
        let error = error_of(tx.enqueue_tx("work", opts.clone(), &"one").await);
        assert_invalid_argument(&error, "max_attempts", value);
        let error = error_of(tx.outbox_enqueue_tx("work", opts, &"one").await);
        assert_invalid_argument(&error, "max_attempts", value);
        let id = tx
            .enqueue_tx("work", EnqueueOpts::default(), &"good")
            .await
            .unwrap();
        tx.commit().await.unwrap();
        assert_eq!(take(&queue, "w").await.id, id);
        none_ready(&queue).await;
    }
}

/// A job has the headers of its enqueue in every state, and the same in a batch or a transaction.
// Guarantees: Q19
pub(super) async fn headers_are_stored_with_their_job<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = plain(&store);
    let opts = EnqueueOpts::default()
        .header("tenant", "ä\0\"1\"")
        .header("", "");
    let mut all = vec![put(&queue, opts.clone()).await];
    all.extend(put_many(&queue, 2, opts.clone()).await);
    let mut tx = store.begin_tx().await.unwrap();
    all.push(
        queue
            .clone()
            .typed()
            .job(&1)
            .header("tenant", "ä\0\"1\"")
            .header("", "")
            .send_tx(&mut tx)
            .await
            .unwrap(),
    );
    tx.commit().await.unwrap();
    for claim in take_many(&queue, "w", 4).await {
        assert_eq!(claim.headers, opts.headers);
        assert!(claim.fail(None).await.unwrap());
    }
    for dead in jobs(&queue, &all).await.into_iter().flatten() {
        assert_eq!(dead.headers, opts.headers);
    }
    let tagged = store
        .clone()
        .with_headers(|headers| headers.insert("trace", "7"));
    let id = put(&plain(&tagged), opts.clone().header("trace", "0")).await;
    assert_eq!(job(&queue, id).await.headers.get("trace"), Some("7"));
    let plain = put(&queue, EnqueueOpts::default()).await;
    assert!(job(&queue, plain).await.headers.is_empty());
    let opts = opts.header("large", "x".repeat(20_000));
    let error = error_of(queue.enqueue("x", opts).await);
    assert!(error.to_string().contains("headers"), "{error}");
}

/// A queue can have another maximum of its retry delay than an hour, or a constant delay.
// Guarantees: Q20
pub(super) async fn a_retry_delay_can_have_another_maximum<H: Harness>(h: &H) {
    let store = h.open().await;
    let clock = Clock::new(h, &store);
    let seconds = Duration::from_secs;
    let long = QueueOpts::default()
        .backoff_base(seconds(100_000))
        .backoff_max(seconds(150_000));
    let constant = QueueOpts::default().constant_backoff(seconds(70));
    for (opts, min, max) in [(long, 50_000, 100_000), (constant, 70, 70)] {
        let queue = with_opts(&store, opts);
        let id = put(&queue, EnqueueOpts::default()).await;
        let claim = take(&queue, "w").await;
        let before = clock.now().await;
        assert!(claim.retry("again", None).await.unwrap());
        let range = before + min..=clock.now().await + max;
        let run_at = job(&queue, id).await.run_at;
        assert!(range.contains(&run_at), "{run_at} is not in {range:?}");
        assert!(queue.cancel(id).await.unwrap());
    }
}
