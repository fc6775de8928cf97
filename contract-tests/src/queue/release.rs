use std::time::Duration;

use alkstore::engine::{Batches as _, Queues as _};
use alkstore::{EnqueueOpts, JobState};

use super::*;
use crate::Harness;
use crate::support::{CENTURY, Clock, attempts, within};

/// A released job is ready at once and in its old place, and neither the attempt nor the error of an
/// earlier one changes. The number of claims never decreases.
// Guarantees: Q15
pub(super) async fn a_release_gives_the_attempt_back<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = plain(&store);
    let ids = put_many(&queue, 2, EnqueueOpts::default()).await;
    let first = take(&queue, "w").await;
    assert!(first.retry("broken", Some(0)).await.unwrap());
    for claims in 2..5 {
        let claim = take_job(&queue, ids[0]).await;
        assert_eq!((claim.claims, claim.attempts), (claims, 2));
        assert!(claim.release().await.unwrap());
        let released = job(&queue, ids[0]).await;
        assert_eq!(released.state, JobState::Pending);
        assert_eq!((released.claims, released.attempts), (claims, 1));
        assert_eq!(released.last_error.as_deref(), Some("broken"));
        assert_eq!(
            (released.worker_id, released.claim_expires_at),
            (None, None)
        );
    }
}

/// Claims jobs until it has this one, and acks the others.
async fn take_job<E: Engine>(queue: &Queue<E>, id: i64) -> JobHandle<E> {
    loop {
        let claim = take(queue, "w").await;
        if claim.id == id {
            return claim;
        }
        assert!(claim.ack().await.unwrap());
    }
}

/// A job that is released for later is ready after the delay, also if it was enqueued by a clock
/// that was ahead. The delay has 64 bits, and the time saturates.
// Guarantees: Q15, T4
pub(super) async fn a_snoozed_job_is_ready_after_its_delay<H: Harness>(h: &H) {
    let store = h.open().await;
    let (queue, clock) = (plain(&store), Clock::new(h, &store));
    h.advance(10_000);
    let id = put(&queue, EnqueueOpts::default()).await;
    h.advance(-10_000);
    for () in attempts() {
        let claim = take(&queue, "w").await;
        let now = clock.now().await;
        assert!(claim.snooze(100).await.unwrap());
        let in_time = clock.shows(now).await;
        let snoozed = job(&queue, id).await;
        none_ready(&queue).await;
        clock.advance_to(snoozed.run_at).await;
        if in_time {
            assert_eq!((snoozed.attempts, snoozed.run_at), (0, now + 100));
            assert_eq!(take(&queue, "w").await.attempts, 1);
            break;
        }
    }
    for delay in [2 * CENTURY, i64::MAX] {
        let id = put(&queue, EnqueueOpts::default()).await;
        let earliest = clock.now().await.saturating_add(delay);
        assert!(take(&queue, "w").await.snooze(delay).await.unwrap());
        let expected = earliest..=clock.now().await.saturating_add(delay);
        let run_at = job(&queue, id).await.run_at;
        assert!(
            expected.contains(&run_at),
            "a snooze of {delay} s must end in {expected:?}, not at {run_at}"
        );
    }
}

/// An old claim of a released job cannot change it after the same worker has claimed it again: its
/// number of attempts is the same, but not its number of claims.
// Guarantees: Q15
pub(super) async fn an_old_claim_cannot_change_a_released_job<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = plain(&store);
    put(&queue, EnqueueOpts::default()).await;
    let stale = take(&queue, "w").await;
    let released = store.engine().release_claims(&[claim_id(&stale)]).await;
    released.unwrap();
    let claim = take(&queue, "w").await;
    assert_eq!(stale.attempts, claim.attempts);
    assert!(!stale.heartbeat(1000).await.unwrap());
    assert!(!stale.ack().await.unwrap());
    assert!(claim.ack().await.unwrap());
}

pub(super) fn claim_id<E: Engine>(claim: &JobHandle<E>) -> alkstore::engine::ClaimId<'_> {
    alkstore::engine::ClaimId {
        queue: &claim.queue,
        id: claim.id,
        claims: claim.claims,
    }
}

/// After a job was claimed again, its old claim can't release or snooze it.
// Guarantees: Q8, Q15
pub(super) async fn an_old_claim_cannot_release_its_job<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = plain(&store);
    let all = put_many(&queue, 2, EnqueueOpts::default()).await;
    let (first, second) = (take(&queue, "w").await, take(&queue, "w").await);
    h.advance(302);
    take_many(&queue, "w", 2).await;
    let before = jobs(&queue, &all).await;
    store
        .engine()
        .release_claims(&[claim_id(&first)])
        .await
        .unwrap();
    assert!(
        !first.release().await.unwrap(),
        "an old claim released the job"
    );
    assert!(
        !second.snooze(60).await.unwrap(),
        "an old claim snoozed the job"
    );
    assert_eq!(
        jobs(&queue, &all).await,
        before,
        "an old claim changed the job"
    );
}

/// A release wakes the receivers of its queue.
// Guarantees: Q15
pub(super) async fn a_release_wakes_its_queue<H: Harness>(h: &H) {
    let (store, other) = (h.open().await, h.open().await);
    let queue = plain(&store);
    put(&queue, EnqueueOpts::default()).await;
    let claim = take(&queue, "w").await;
    let mut wakes = plain(&other).listen().await.unwrap();
    assert!(claim.release().await.unwrap());
    within(h, wakes.recv()).await.expect("it is open");
}

/// One call extends many claims, and tells which of them still held.
// Guarantees: Q16
pub(super) async fn heartbeats_of_many_claims_are_one_call<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = with_opts(&store, visible_after(100_000));
    put_many(&queue, 5, EnqueueOpts::default()).await;
    let claims = take_many(&queue, "w", 5).await;
    assert!(queue.cancel(claims[1].id).await.unwrap());
    assert_eq!(queue.ack_batch([&claims[3]]).await.unwrap(), 1);
    let ids: Vec<_> = claims.iter().map(claim_id).collect();
    let extended = store.engine().extend_claims(&ids, 200_000).await.unwrap();
    assert_eq!(extended[..], [true, false, true, false, true]);
    h.advance(150_000);
    none_ready(&queue).await;
    let none = store.engine().extend_claims(&[], 1).await.unwrap();
    assert!(none.is_empty());
}

/// One call extends more leases than an engine would typically put in one statement.
// Guarantees: Q16
pub(super) async fn one_call_extends_over_a_thousand_leases<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = plain(&store);
    put_many(&queue, 1100, EnqueueOpts::default()).await;
    let claims = take_many(&queue, "w", 1100).await;
    let ids = Vec::from_iter(claims.iter().map(claim_id));
    let extended = store.engine().extend_claims(&ids, 10_000).await.unwrap();
    let extended = extended.into_iter().filter(|extended| *extended);
    assert_eq!(extended.count(), 1100, "every lease must be extended");
    h.advance(1000);
    none_ready(&queue).await;
}

/// An engine knows when the next delayed job is ready, and when the next claim lapses.
// Guarantees: Q16
pub(super) async fn the_time_of_the_next_ready_job_is_known<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = with_opts(&store, visible_after(1000));
    let next = async || {
        let next = store.engine().next_ready("work").await.unwrap();
        next.map(|next| i64::try_from(next.as_millis().div_ceil(1000)).unwrap())
    };
    let about = |next: Option<i64>, expected: i64| {
        let next = next.expect("there is a job");
        // The clock goes on meanwhile.
        assert!(
            (expected - 20..=expected).contains(&next),
            "the next job must be ready in {expected} s, not {next} s"
        );
    };
    assert_eq!(next().await, None);
    put(&queue, EnqueueOpts::default()).await;
    let claim = take(&queue, "w").await;
    about(next().await, 1001);
    put(
        &queue,
        changed(|opts: &mut EnqueueOpts| opts.delay = Some(500)),
    )
    .await;
    about(next().await, 500);
    let expiring = EnqueueOpts::default().delay(Duration::from_secs(300));
    put(&queue, expiring.expires(Duration::from_secs(100_000))).await;
    about(next().await, 300);
    h.advance(400);
    assert_eq!(next().await, Some(0));
    assert!(claim.ack().await.unwrap());
}
