use alkstore::{EnqueueOpts, JobState};

use super::*;
use crate::Harness;
use crate::support::{Clock, attempts};

/// A job is ready after `delay`, else at `run_at`, else at once.
// Guarantees: Q2
pub(super) async fn delay_overrides_run_at<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = plain(&store);
    // (delay, run_at, expected seconds after the enqueue, or else the expected second)
    let table = [
        (None, None, Some(0), None),
        (Some(0), None, Some(0), None),
        (Some(30), None, Some(30), None),
        (Some(-30), None, Some(-30), None),
        (None, Some(0), None, Some(0)),
        (None, Some(-1), None, Some(-1)),
        (None, Some(4_102_444_800), None, Some(4_102_444_800)),
        (Some(30), Some(5), Some(30), None),
        (Some(0), Some(4_102_444_800), Some(0), None),
        (Some(-30), Some(5), Some(-30), None),
    ];
    for (delay, run_at, from_now, scope) in table {
        let opts = changed(|opts: &mut EnqueueOpts| (opts.delay, opts.run_at) = (delay, run_at));
        let id = put(&queue, opts).await;
        let job = job(&queue, id).await;
        let expected = from_now
            .map(|seconds: i64| job.created_at + seconds)
            .or(scope);
        assert_eq!(
            Some(job.run_at),
            expected,
            "delay {delay:?}, run_at {run_at:?}"
        );
    }
}

/// Any `i64` is a valid `delay`, `run_at` and `expires`. Sums saturate, and other jobs can still
/// be claimed.
// Guarantees: T4
pub(super) async fn enqueue_times_saturate<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = plain(&store);
    let never = changed(|opts: &mut EnqueueOpts| opts.delay = Some(i64::MAX)).priority(9);
    let never = put(&queue, never).await;
    let at_the_end = put(&queue, EnqueueOpts::default().run_at(i64::MAX).priority(9)).await;
    let endless = put(&queue, expiring(i64::MAX).priority(1)).await;
    let stillborn = put(&queue, expiring(i64::MIN).priority(9)).await;
    let always = changed(|opts: &mut EnqueueOpts| opts.delay = Some(i64::MIN));
    let always = put(&queue, always).await;
    let from_the_start = put(&queue, EnqueueOpts::default().run_at(i64::MIN)).await;
    let expiring_from_the_start = put(&queue, expiring(i64::MAX).run_at(i64::MIN)).await;

    assert_eq!(job(&queue, never).await.run_at, i64::MAX);
    assert_eq!(job(&queue, at_the_end).await.run_at, i64::MAX);
    assert_eq!(job(&queue, endless).await.expires_at, Some(i64::MAX));
    let created_at = job(&queue, stillborn).await.created_at;
    assert_eq!(
        job(&queue, stillborn).await.expires_at,
        Some(created_at + i64::MIN)
    );
    let created_at = job(&queue, always).await.created_at;
    assert_eq!(job(&queue, always).await.run_at, created_at + i64::MIN);
    assert_eq!(job(&queue, from_the_start).await.run_at, i64::MIN);

    let claims = queue.claim_batch("w", 100).await.unwrap();
    let expected = [endless, from_the_start, expiring_from_the_start, always];
    assert_eq!(ids(&claims), expected);
    assert_eq!(job(&queue, stillborn).await.state, JobState::Dead);
    h.advance(100 * 365 * 86_400);
    assert_eq!(queue.sweep_expired().await.unwrap(), Swept::default());
    for id in [never, at_the_end] {
        assert_eq!(job(&queue, id).await.state, JobState::Pending);
    }
}

/// A job is ready at `run_at`, and not a second earlier.
// Guarantees: T3
pub(super) async fn a_job_is_ready_from_run_at_on<H: Harness>(h: &H) {
    let store = h.open().await;
    let (queue, clock) = (plain(&store), Clock::new(h, &store));
    for () in attempts() {
        let id = put(
            &queue,
            EnqueueOpts::default().delay(Duration::from_secs(60)),
        )
        .await;
        let run_at = job(&queue, id).await.run_at;
        clock.advance_to(run_at - 1).await;
        let early = queue.claim_one("w").await.unwrap();
        if !clock.shows(run_at - 1).await {
            queue.cancel(id).await.unwrap();
            continue;
        }
        assert_eq!(early.map(|job| job.id), None);
        clock.advance_to(run_at).await;
        let ready = queue.claim_one("w").await.unwrap();
        if !clock.shows(run_at).await {
            queue.cancel(id).await.unwrap();
            continue;
        }
        assert_eq!(ready.map(|job| job.id), Some(id));
        return;
    }
}
