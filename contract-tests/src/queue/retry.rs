use alkstore::{EnqueueOpts, JobState};

use super::*;
use crate::Harness;
use crate::support::{Clock, assert_eq_abridged, attempts, job_of};

/// A retry without a delay waits for a random number of seconds from half the cap, rounded up, to
/// the cap.
// Guarantees: Q11
pub(super) async fn retry_delays_spread_over_the_whole_range<H: Harness>(h: &H) {
    let store = h.open().await;
    let (queue, clock) = (plain(&store), Clock::new(h, &store));
    let mut delays = Vec::new();
    for () in attempts() {
        let all = put_many(&queue, 20, EnqueueOpts::default()).await;
        let now = clock.now().await;
        for claim in take_many(&queue, "w", 20).await {
            assert!(claim.retry("again", None).await.unwrap());
        }
        if clock.shows(now).await {
            let jobs = jobs(&queue, &all).await.into_iter().flatten();
            delays.extend(jobs.map(|job| job.run_at - now));
        }
        for id in all {
            queue.cancel(id).await.unwrap();
        }
        // 80 draws miss one of the three delays with a probability below 10⁻¹³: 3 × (2/3)^80.
        if delays.len() >= 80 {
            break;
        }
    }
    delays.sort_unstable();
    delays.dedup();
    assert_eq!(delays, [3, 4, 5]);
}

/// The cap doubles with each attempt up to an hour, and stays there.
// Guarantees: Q11
pub(super) async fn retry_delays_double_up_to_an_hour<H: Harness>(h: &H) {
    let store = h.open().await;
    let (queue, clock) = (plain(&store), Clock::new(h, &store));
    let id = put(&queue, EnqueueOpts::default().max_attempts(100)).await;
    for attempt in 1..=70 {
        let claim = take(&queue, "w").await;
        assert_eq!(claim.attempts, attempt);
        let before = clock.now().await;
        assert!(claim.retry("again", None).await.unwrap());
        let after = clock.now().await;
        let cap = if attempt <= 10 {
            5 << (attempt - 1)
        } else {
            3600
        };
        let run_at = job(&queue, id).await.run_at;
        let range = before + (cap + 1) / 2..=after + cap;
        assert!(
            range.contains(&run_at),
            "attempt {attempt}: {run_at} is not in {range:?}"
        );
        h.advance(cap);
    }
    let opts = changed(|opts: &mut QueueOpts| opts.backoff_base_s = i64::MAX);
    let id = put(&with_opts(&store, opts), EnqueueOpts::default().priority(1)).await;
    let before = clock.now().await;
    assert!(take(&queue, "w").await.retry("again", None).await.unwrap());
    let range = before + 1800..=clock.now().await + 3600;
    assert!(range.contains(&job(&queue, id).await.run_at));
}

/// With a back-off base of zero a retry without a delay is ready at once.
// Guarantees: Q11
pub(super) async fn a_backoff_base_of_zero_retries_at_once<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = with_opts(&store, QueueOpts::default().backoff_base(Duration::ZERO));
    let id = put(&queue, EnqueueOpts::default().max_attempts(10)).await;
    for attempt in 1..10 {
        let claim = take(&queue, "w").await;
        assert_eq!((claim.id, claim.attempts), (id, attempt));
        assert!(claim.retry("again", None).await.unwrap());
    }
}

/// A retry uses a given delay exactly, also if it is zero, negative or the greatest integer.
// Guarantees: T4, Q11
pub(super) async fn a_given_retry_delay_is_used_exactly<H: Harness>(h: &H) {
    let store = h.open().await;
    let (queue, clock) = (plain(&store), Clock::new(h, &store));
    for delay in [0, 1, 7, 100_000, -1, -100_000, i64::MAX, i64::MIN] {
        for () in attempts() {
            let id = put(&queue, EnqueueOpts::default()).await;
            let claim = take(&queue, "w").await;
            let now = clock.now().await;
            assert!(claim.retry("again", Some(delay)).await.unwrap());
            let retried = job(&queue, id).await;
            if clock.shows(now).await {
                assert_eq!(retried.run_at, now.saturating_add(delay), "delay {delay}");
                let ready = queue.claim_one("w").await.unwrap().map(|job| job.id);
                // A delay of one second may already have passed.
                if delay != 1 {
                    assert_eq!(ready, (delay <= 0).then_some(id), "delay {delay}");
                }
                queue.cancel(id).await.unwrap();
                break;
            }
            queue.cancel(id).await.unwrap();
        }
    }
}

/// A retried job is pending, has no worker, and keeps the error until the next one.
// Guarantees: Q11
pub(super) async fn a_retry_stores_its_error_and_releases_the_job<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = plain(&store);
    let id = put(&queue, EnqueueOpts::default().priority(3)).await;
    let first = take(&queue, "w").await;
    let claimed = first.job().clone();
    assert!(first.retry("no answer", Some(-1)).await.unwrap());
    let pending = job(&queue, id).await;
    let expected = job_of! {
        state: JobState::Pending,
        run_at: pending.run_at,
        worker_id: None,
        claim_expires_at: None,
        last_error: Some("no answer".to_owned()),
        errors: checked_history(h, &pending, &claimed, "no answer"),
        ..claimed.clone()
    };
    assert_eq!(pending, expected);
    let second = take(&queue, "w").await;
    assert_eq!(
        (second.attempts, second.last_error.as_deref()),
        (2, Some("no answer"))
    );
    assert!(second.retry("wrong answer", Some(0)).await.unwrap());
    assert_eq!(
        job(&queue, id).await.last_error.as_deref(),
        Some("wrong answer")
    );
    assert!(take(&queue, "w").await.ack().await.unwrap());
    assert_eq!(queue.get_job(id).await.unwrap(), None);
}

/// A retry of the last attempt moves the job to dead with its error, whatever the delay.
// Guarantees: Q11
pub(super) async fn a_job_retried_without_attempts_left_is_dead<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = plain(&store);
    for delay in [None, Some(0), Some(i64::MAX)] {
        let id = put(&queue, EnqueueOpts::default().max_attempts(2)).await;
        assert!(
            take(&queue, "w")
                .await
                .retry("first", Some(0))
                .await
                .unwrap()
        );
        let last = take(&queue, "w").await;
        let before = last.job().clone();
        assert!(last.retry("second", delay).await.unwrap());
        assert_died(h, &job(&queue, id).await, &before, "second");
        none_ready(&queue).await;
    }
}

/// An error text may have any characters. A NUL is replaced, because not every database can store
/// it.
// Guarantees: Q11
pub(super) async fn any_error_text_is_stored<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = plain(&store);
    let long = "é".repeat(50_000);
    let texts = [
        "",
        "it's \"quoted\" \\ %s $1 ?",
        "\u{1b}[31m\r\n\t\u{7f}🦀",
        &long,
        "a\0b\0",
    ];
    for text in texts {
        let id = put(&queue, EnqueueOpts::default()).await;
        let stored = text.replace('\0', "\u{fffd}");
        assert!(take(&queue, "w").await.retry(text, Some(0)).await.unwrap());
        assert_eq_abridged(job(&queue, id).await.last_error.as_deref(), Some(&*stored));
        assert!(take(&queue, "w").await.fail(Some(text)).await.unwrap());
        assert_eq_abridged(job(&queue, id).await.last_error.as_deref(), Some(&*stored));
    }
}
