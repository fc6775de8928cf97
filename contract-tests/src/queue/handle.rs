use alkstore::{EnqueueOpts, JobState};
use futures::future::poll_immediate;

use super::*;
use crate::Harness;
use crate::support::{Clock, assert_invalid_argument, attempts, error_of, job_of, never, within};

/// After its deadline a claim cannot change its job, even if the job was not claimed again.
// Guarantees: E1, Q8
pub(super) async fn a_lapsed_claim_cannot_change_its_job<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = plain(&store);
    let claims = four_claims(&queue).await;
    h.advance(302);
    assert_refused(&queue, claims).await;
    take_many(&queue, "w", 4).await;
}

/// After a job was claimed again, its old claim cannot change it.
// Guarantees: E1, Q8
pub(super) async fn an_old_claim_cannot_change_a_job_claimed_again<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = plain(&store);
    let stale = four_claims(&queue).await;
    h.advance(302);
    let taken = take_many(&queue, "other", 4).await;
    assert_refused(&queue, stale).await;
    assert_eq!(queue.ack_batch(&taken).await.unwrap(), 4);
}

/// After a worker has restarted and claimed its jobs again, its old claims cannot change them.
// Guarantees: E1, Q8
pub(super) async fn an_old_claim_of_the_same_worker_name_cannot_change_its_job<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = plain(&store);
    let stale = four_claims(&queue).await;
    h.advance(302);
    let taken = take_many(&queue, "w", 4).await;
    assert_refused(&queue, stale).await;
    assert_eq!(queue.ack_batch(&taken).await.unwrap(), 4);
}

/// The claim of a cancelled job cannot change it or create it again.
// Guarantees: E1, Q8
pub(super) async fn a_claim_cannot_change_a_cancelled_job<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = plain(&store);
    let claims = four_claims(&queue).await;
    for id in ids(&claims) {
        assert!(queue.cancel(id).await.unwrap());
    }
    assert_refused(&queue, claims).await;
}

/// A claim ends once.
// Guarantees: E1, Q8
pub(super) async fn a_claim_cannot_change_an_acked_job<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = plain(&store);
    let claims = four_claims(&queue).await;
    assert_eq!(queue.ack_batch(&claims).await.unwrap(), 4);
    assert_refused(&queue, claims).await;
}

/// A job that died while it was claimed stays dead, whatever its claim does.
// Guarantees: E1, Q8
pub(super) async fn a_claim_cannot_change_a_dead_job<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = plain(&store);
    put_many(&queue, 4, expiring(60)).await;
    let claims = take_many(&queue, "w", 4).await;
    h.advance(61);
    assert_eq!(queue.sweep_expired().await.unwrap().expired, 4);
    let died = jobs(&queue, &ids(&claims)).await;
    assert!(died.iter().flatten().all(|job| job.state == JobState::Dead));
    assert_refused(&queue, claims).await;
}

/// Makes four_claims claims, one for each operation on a claim.
async fn four_claims<E: Engine>(queue: &Queue<E>) -> [JobHandle<E>; 4] {
    put_many(queue, 4, EnqueueOpts::default()).await;
    let claims = take_many(queue, "w", 4).await;
    claims
        .try_into()
        .unwrap_or_else(|_| panic!("four_claims were claimed"))
}

/// Asserts that every operation returns `false` and leaves its job unchanged.
async fn assert_refused<E: Engine>(
    queue: &Queue<E>,
    claims: impl IntoIterator<Item = JobHandle<E>>,
) {
    let claims: Vec<_> = claims.into_iter().collect();
    let all = ids(&claims);
    let before = jobs(queue, &all).await;
    assert_eq!(queue.ack_batch(&claims).await.unwrap(), 0);
    let [ack, retry, fail, beat]: [_; 4] = claims
        .try_into()
        .unwrap_or_else(|_| panic!("one claim for each operation"));
    assert!(!beat.heartbeat(1000).await.unwrap());
    assert!(!ack.ack().await.unwrap());
    assert!(!retry.retry("too late", Some(0)).await.unwrap());
    assert!(!fail.fail(Some("too late")).await.unwrap());
    assert!(!beat.retry("too late", None).await.unwrap());
    assert_eq!(jobs(queue, &all).await, before);
}

/// A heartbeat sets the deadline to the current time plus its extension, be that later or sooner
/// than before.
// Guarantees: Q10
pub(super) async fn a_heartbeat_counts_from_now<H: Harness>(h: &H) {
    let store = h.open().await;
    let (queue, clock) = (
        with_opts(&store, visible_after(1000)),
        Clock::new(h, &store),
    );
    for () in attempts() {
        let id = put(&queue, EnqueueOpts::default()).await;
        let claim = take(&queue, "w").await;
        h.advance(400);
        let now = clock.now().await;
        assert!(claim.heartbeat(5000).await.unwrap());
        let longer = job(&queue, id).await;
        assert!(claim.heartbeat(30).await.unwrap());
        let shorter = job(&queue, id).await;
        let in_time = clock.shows(now).await;
        clock.advance_to(now + 31).await;
        let beat = claim.heartbeat(30).await.unwrap();
        if !(in_time && clock.shows(now + 31).await) {
            queue.cancel(id).await.unwrap();
            continue;
        }
        let expected = |deadline| {
            job_of! {
                claim_expires_at: Some(deadline),
                ..claim.job().clone()
            }
        };
        assert_eq!(longer, expected(now + 5000));
        assert_eq!(shorter, expected(now + 30));
        assert!(!beat, "the shorter lease is over");
        assert_eq!(take(&queue, "other").await.id, id);
        return;
    }
}

/// An extension below one second is an invalid argument, and the claim stays as it is.
// Guarantees: T6, Q10
pub(super) async fn a_heartbeat_below_one_second_is_refused<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = plain(&store);
    let id = put(&queue, EnqueueOpts::default()).await;
    let claim = take(&queue, "w").await;
    for extend in [0, -1, i64::MIN] {
        let error = error_of(claim.heartbeat(extend).await);
        assert_invalid_argument(&error, "extend", extend);
    }
    assert_eq!(job(&queue, id).await, *claim.job());
    assert!(claim.ack().await.unwrap());
}

/// An extension of `i64::MAX` saturates the deadline: the claim never lapses. A heartbeat also
/// succeeds if the deadline stays the same, as it does for two heartbeats within a second.
// Guarantees: T4, Q10
pub(super) async fn the_greatest_heartbeat_saturates<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = plain(&store);
    let id = put(&queue, EnqueueOpts::default()).await;
    let claim = take(&queue, "w").await;
    for extend in [60, i64::MAX] {
        assert!(claim.heartbeat(extend).await.unwrap());
        assert!(
            claim.heartbeat(extend).await.unwrap(),
            "a repeated heartbeat must succeed: count matched rows, not changed rows"
        );
    }
    assert_eq!(job(&queue, id).await.claim_expires_at, Some(i64::MAX));
    h.advance(100 * 365 * 86_400);
    none_ready(&queue).await;
    assert!(claim.ack().await.unwrap());
}

/// `ack_batch` acks the claims that still hold their jobs, and returns their number.
// Guarantees: Q9
pub(super) async fn ack_batch_handles_each_claim_separately<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = with_opts(&store, visible_after(60));
    let all = put_many(&queue, 6, EnqueueOpts::default()).await;
    let claims = take_many(&queue, "w", 6).await;
    for claim in &claims[..4] {
        assert!(claim.heartbeat(1000).await.unwrap());
    }
    h.advance(62);
    // Two claims have lapsed, and one of their jobs was claimed again. One job is cancelled, and
    // one is acked.
    let taken = take(&queue, "other").await;
    assert_eq!(taken.id, all[4]);
    assert!(queue.cancel(all[0]).await.unwrap());
    assert_eq!(queue.ack_batch([&claims[1]]).await.unwrap(), 1);
    assert_eq!(queue.ack_batch(&claims).await.unwrap(), 2);
    let left: Vec<_> = jobs(&queue, &all)
        .await
        .into_iter()
        .flatten()
        .map(|job| job.id)
        .collect();
    assert_eq!(left, all[4..]);
    assert!(taken.ack().await.unwrap());
    assert_eq!(queue.ack_batch(&[]).await.unwrap(), 0);
}

/// `ack_batch` ignores claims of other queues.
// Guarantees: Q9
pub(super) async fn ack_batch_ignores_claims_of_other_queues<H: Harness>(h: &H) {
    let store = h.open().await;
    let (queue, other) = (
        plain(&store),
        store.queue("other", QueueOpts::default()).unwrap(),
    );
    put(&queue, EnqueueOpts::default()).await;
    let foreign = put(&other, EnqueueOpts::default()).await;
    let claims = [take(&queue, "w").await, take(&other, "w").await];
    assert_eq!(queue.ack_batch(&claims).await.unwrap(), 1);
    assert_eq!(job(&other, foreign).await, *claims[1].job());
    assert_eq!(queue.ack_batch(&claims[1..]).await.unwrap(), 0);
    assert_eq!(other.ack_batch(&claims).await.unwrap(), 1);
}

/// `ack_batch` counts a claim once, even if it is given twice.
// Guarantees: Q9
pub(super) async fn ack_batch_counts_a_claim_once<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = plain(&store);
    put_many(&queue, 2, EnqueueOpts::default()).await;
    let claims = take_many(&queue, "w", 2).await;
    let twice = [&claims[0], &claims[1], &claims[0], &claims[1], &claims[0]];
    assert_eq!(queue.ack_batch(twice).await.unwrap(), 2);
    assert_eq!(queue.ack_batch(twice).await.unwrap(), 0);
}

/// While `ack_batch` waits for a transaction that holds one of its jobs, it has acked none. Nor
/// does another process ever see part of a long batch acked.
// Guarantees: Q9
pub(super) async fn ack_batch_acks_all_claims_or_none<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = plain(&store);
    let all = put_many(&queue, 3, EnqueueOpts::default()).await;
    let claims = take_many(&queue, "w", 3).await;
    let mut tx = store.begin_tx().await.unwrap();
    assert!(tx.ack_tx(&claims[1]).await.unwrap());
    let acks = queue.clone();
    let mut acks = tokio::spawn(async move { acks.ack_batch(&claims).await });
    never(h, &mut acks).await;
    for id in [all[0], all[2]] {
        let job = tx.get_job_tx(queue.name(), id).await.unwrap();
        assert_eq!(job.map(|job| job.state), Some(JobState::Processing));
    }
    tx.rollback().await.unwrap();
    assert_eq!(within(h, acks).await.unwrap().unwrap(), 3);

    // With a single writer, that transaction also blocked the first ack. So read between polls too.
    let other = plain(&h.open().await);
    let all = put_many(&queue, 1100, EnqueueOpts::default()).await;
    let claims = take_many(&queue, "w", 1100).await;
    let mut acks = Box::pin(queue.ack_batch(&claims));
    let acked = loop {
        if let Some(acked) = poll_immediate(&mut acks).await {
            break acked.unwrap();
        }
        // The commit may come between these reads, but once one job is gone, the other must be too.
        let seen = jobs(&other, &[all[0], all[1099], all[0]]).await;
        assert!(
            seen.is_sorted_by_key(Option::is_none),
            "only part of the batch is acked"
        );
        tokio::task::yield_now().await;
    };
    assert_eq!(acked, 1100);
}
