use alkstore::{EnqueueOpts, JobState};
use futures::future::poll_immediate;

use super::*;
use crate::Harness;
use crate::support::{Clock, attempts};

const EXPIRED: &str = "expired";

/// A job can be claimed until the second before `expires_at`, and has expired at that second.
// Guarantees: T3, Q2
pub(super) async fn a_job_expires_at_expires_at<H: Harness>(h: &H) {
    let store = h.open().await;
    let (queue, clock) = (plain(&store), Clock::new(h, &store));
    for () in attempts() {
        let claimed = put(&queue, expiring(60)).await;
        let swept = put(&queue, expiring(60)).await;
        let created_at = job(&queue, claimed).await.created_at;
        let expires_at = created_at + 60;
        assert_eq!(job(&queue, claimed).await.expires_at, Some(expires_at));
        clock.advance_to(expires_at - 1).await;
        let early = queue.sweep_expired().await.unwrap();
        let ready = queue.claim_one("w").await.unwrap();
        let in_time = clock.shows(expires_at - 1).await;
        clock.advance_to(expires_at).await;
        let late = queue.claim_one("w").await.unwrap();
        let states = [job(&queue, claimed).await, job(&queue, swept).await];
        let in_time = in_time && clock.shows(expires_at).await;
        // Both jobs expire in the same second only if they were enqueued in the same second.
        if in_time && states[1].expires_at == Some(expires_at) {
            assert_eq!(early, Swept::default());
            assert_eq!(
                ready.map(|job| job.id),
                Some(claimed),
                "it has not expired yet"
            );
            assert_eq!(late.map(|job| job.id), None, "it has expired");
            for dead in &states {
                assert_eq!(dead.state, JobState::Dead);
                assert_eq!(dead.last_error.as_deref(), Some(EXPIRED));
                assert_eq!(dead.died_at, Some(expires_at));
            }
            return;
        }
        h.advance(100);
        queue.sweep_expired().await.unwrap();
    }
}

/// A claim moves expired jobs to dead, pending and claimed ones.
// Guarantees: Q7
pub(super) async fn a_claim_moves_expired_jobs_to_dead<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = plain(&store);
    let held = put(&queue, expiring(60).priority(9)).await;
    let claim = take(&queue, "w").await;
    let waiting = put(&queue, expiring(60).priority(9)).await;
    let delayed = put(&queue, expiring(60).delay(Duration::from_secs(3600))).await;
    let ready = put(&queue, EnqueueOpts::default()).await;
    let before = jobs(&queue, &[held, waiting, delayed]).await;
    h.advance(60);
    assert_eq!(take(&queue, "other").await.id, ready);
    for job_before in before.into_iter().flatten() {
        assert_died(h, &job(&queue, job_before.id).await, &job_before, EXPIRED);
    }
    assert!(!claim.ack().await.unwrap(), "the job is dead");
    assert_eq!(job(&queue, held).await.worker_id.as_deref(), Some("w"));
}

/// A sweep moves all expired jobs to dead, also claimed and delayed ones, and returns their
/// number.
// Guarantees: Q14
pub(super) async fn a_sweep_moves_expired_jobs_to_dead_and_counts_them<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = plain(&store);
    let held = put(&queue, expiring(60)).await;
    let claim = take(&queue, "w").await;
    let waiting = put(&queue, expiring(60)).await;
    let delayed = put(&queue, expiring(60).delay(Duration::from_secs(3600))).await;
    let longer = put(&queue, expiring(5000)).await;
    let endless = put(&queue, EnqueueOpts::default()).await;
    let before = jobs(&queue, &[held, waiting, delayed]).await;
    let others = jobs(&queue, &[longer, endless]).await;
    assert_eq!(queue.sweep_expired().await.unwrap(), Swept::default());
    h.advance(60);
    let swept = queue.sweep_expired().await.unwrap();
    assert_eq!((swept.expired, swept.purged), (3, 0));
    for job_before in before.into_iter().flatten() {
        assert_died(h, &job(&queue, job_before.id).await, &job_before, EXPIRED);
    }
    assert_eq!(jobs(&queue, &[longer, endless]).await, others);
    assert!(!claim.ack().await.unwrap(), "the job is dead");
    assert_eq!(queue.sweep_expired().await.unwrap(), Swept::default());
}

/// A sweep does not affect the jobs of other queues, live or dead.
// Guarantees: Q14
pub(super) async fn a_sweep_does_not_affect_other_queues<H: Harness>(h: &H) {
    let store = h.open().await;
    let forget = QueueOpts::default().dead_letter_retention(Duration::from_secs(10));
    let other = store.queue("other", forget.clone()).unwrap();
    let expired = put(&other, expiring(5)).await;
    let dead = put(&other, EnqueueOpts::default().priority(1)).await;
    assert!(take(&other, "w").await.fail(None).await.unwrap());
    let queue = with_opts(&store, forget);
    put(&queue, expiring(5)).await;
    put(&queue, EnqueueOpts::default().priority(1)).await;
    assert!(take(&queue, "w").await.fail(None).await.unwrap());
    h.advance(20);
    let before = jobs(&other, &[expired, dead]).await;
    let swept = queue.sweep_expired().await.unwrap();
    assert_eq!((swept.expired, swept.purged), (1, 1));
    assert_eq!(jobs(&other, &[expired, dead]).await, before);
    let swept = other.sweep_expired().await.unwrap();
    assert_eq!((swept.expired, swept.purged), (1, 1));
}

/// The worker of a job that expires during its claim can still end it, until the next claim or
/// sweep.
// Guarantees: Q8
pub(super) async fn an_expired_job_can_be_acked_until_it_is_swept<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = plain(&store);
    let acked = put(&queue, expiring(60)).await;
    let claim = take(&queue, "w").await;
    h.advance(100);
    assert!(claim.heartbeat(300).await.unwrap());
    assert!(claim.ack().await.unwrap());
    assert_eq!(queue.get_job(acked).await.unwrap(), None);

    let retried = put(&queue, expiring(60)).await;
    let claim = take(&queue, "w").await;
    h.advance(100);
    assert!(claim.retry("late", Some(0)).await.unwrap());
    none_ready(&queue).await;
    let dead = job(&queue, retried).await;
    assert_eq!(
        (dead.state, dead.last_error.as_deref()),
        (JobState::Dead, Some(EXPIRED))
    );
}

/// A job whose claim has lapsed and that has expired is dead with the error "expired".
// Guarantees: Q7
pub(super) async fn a_lapsed_and_expired_job_dies_as_expired<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = plain(&store);
    let again = put(&queue, expiring(60)).await;
    let last = put(&queue, expiring(60).max_attempts(1)).await;
    let claims = take_many(&queue, "w", 2).await;
    h.advance(302);
    none_ready(&queue).await;
    assert_died(h, &job(&queue, again).await, claims[0].job(), EXPIRED);
    assert_died(h, &job(&queue, last).await, claims[1].job(), EXPIRED);
}

/// A claim that returns fewer jobs than its limit moves up to 200 expired jobs to dead, the most
/// overdue first. It returns none of the others. An engine that is slow may move fewer.
// Guarantees: Q7
pub(super) async fn a_claim_below_its_limit_ends_up_to_200_expired_jobs<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = plain(&store);
    let late = put_many(&queue, 120, expiring(500).priority(9)).await;
    let early = put_many(&queue, 120, expiring(5).priority(-9)).await;
    let ready = put(&queue, EnqueueOpts::default()).await;
    h.advance(502);
    let claims = queue.claim_batch("w", 5000).await.unwrap();
    assert_eq!(ids(&claims), [ready]);
    let (mut first, mut last) = count_both(&queue, &early, &late).await;
    assert!((50..=200).contains(&(first + last)), "{first} and {last}");
    while first + last < 240 {
        assert!(first == 120 || last == 0, "{first} and {last}");
        let before = first + last;
        none_ready(&queue).await;
        (first, last) = count_both(&queue, &early, &late).await;
        assert!(first + last > before);
    }
}

async fn count_both<E: Engine>(queue: &Queue<E>, early: &[i64], late: &[i64]) -> (usize, usize) {
    let early = count_dead(queue, early, EXPIRED).await;
    (early, count_dead(queue, late, EXPIRED).await)
}

/// A claim that returns as many jobs as its limit moves the expired jobs to dead only if there are
/// at most 16.
// Guarantees: Q7
pub(super) async fn a_claim_at_its_limit_ends_at_most_16_expired_jobs<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = plain(&store);
    let ready = put_many(&queue, 2, EnqueueOpts::default()).await;
    let mut expired = put_many(&queue, 17, expiring(5).priority(9)).await;
    h.advance(7);
    assert_eq!(take(&queue, "w").await.id, ready[0]);
    assert_eq!(count_dead(&queue, &expired, EXPIRED).await, 0);
    assert!(queue.cancel(expired.remove(3)).await.unwrap());
    assert_eq!(take(&queue, "w").await.id, ready[1]);
    assert_eq!(count_dead(&queue, &expired, EXPIRED).await, 16);
}

/// The order of claims is the same among expiring, delayed and other jobs, however many priorities
/// and lifetimes they have.
// Guarantees: Q4
pub(super) async fn a_claim_finds_ready_jobs_among_many_others<H: Harness>(h: &H) {
    const LEVELS: i64 = 140;
    let store = h.open().await;
    let queue = plain(&store);
    let mut found = Vec::new();
    for level in 0..LEVELS {
        let lifetime = 5 + level;
        put(&queue, expiring(lifetime).priority(level)).await;
        let delay = |seconds| {
            let opts = EnqueueOpts::default().priority(level);
            opts.delay(Duration::from_secs(seconds))
        };
        put(&queue, delay(9000)).await;
        if level % 2 == 0 {
            found.push((-level, 1, put(&queue, delay(100)).await));
        }
        if level % 3 == 0 {
            let live = put(&queue, expiring(9000 + lifetime).priority(level)).await;
            found.push((-level, 0, live));
        }
        if level % 70 == 0 {
            let ready = put(&queue, EnqueueOpts::default().priority(level)).await;
            found.push((-level, 0, ready));
        }
    }
    h.advance(600);
    found.sort_unstable();
    let expected: Vec<_> = found.iter().map(|(_, _, id)| *id).collect();
    let mut claimed = Vec::new();
    for limit in [1, 2, 60, 5000] {
        claimed.extend(ids(&queue.claim_batch("w", limit).await.unwrap()));
    }
    assert_eq!(claimed, expected);
}

/// One sweep moves all expired jobs to dead, and deletes all dead jobs whose retention has passed.
// Guarantees: Q14
pub(super) async fn one_sweep_handles_all_jobs<H: Harness>(h: &H) {
    let store = h.open().await;
    let forget = QueueOpts::default().dead_letter_retention(Duration::from_secs(1000));
    let queue = with_opts(&store, forget);
    put_many(&queue, 1200, expiring(5)).await;
    h.advance(7);
    let swept = queue.sweep_expired().await.unwrap();
    assert_eq!((swept.expired, swept.purged), (1200, 0));
    h.advance(1002);
    let swept = queue.sweep_expired().await.unwrap();
    assert_eq!((swept.expired, swept.purged), (0, 1200));
}

/// A sweep commits in steps. Other writes can run between them, and a dropped sweep keeps its
/// finished steps.
// Guarantees: Q14
pub(super) async fn a_sweep_commits_in_steps<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = plain(&store);
    let expired = put_many(&queue, 2200, expiring(5)).await;
    h.advance(7);
    let mut sweep = Box::pin(queue.sweep_expired());
    let first = loop {
        assert!(poll_immediate(&mut sweep).await.is_none(), "one step");
        let first = job(&queue, expired[0]).await;
        if first.state == JobState::Dead {
            break first;
        }
    };
    assert_eq!(first.last_error.as_deref(), Some(EXPIRED));
    let last = job(&queue, expired[2199]).await;
    assert_eq!(last.state, JobState::Pending, "a step leaves the rest");
    let ready = put(&queue, EnqueueOpts::default()).await;
    assert_eq!(take(&queue, "w").await.id, ready);
    drop(sweep);
    let rest = queue.sweep_expired().await.unwrap();
    let left = 1..2200;
    assert!(
        left.contains(&rest.expired),
        "{} after a step",
        rest.expired
    );
    let all_dead = async || count_dead(&queue, &expired, EXPIRED).await == expired.len();
    while !all_dead().await {
        // A step that was in progress when the call was dropped may commit later.
        queue.sweep_expired().await.unwrap();
    }
}

/// A worker sleeps no longer than until the next expiry, even if a rate allows no claim until later.
// Guarantees: K15
pub(super) async fn the_time_of_the_next_expiry_is_known<H: Harness>(h: &H) {
    use alkstore::engine::Queues as _;
    use alkstore::{DAY, HOUR, Policy};
    let store = h.open().await;
    let queue = with_opts(&store, visible_after(7200));
    let next = async || store.engine().next_ready("work").await.unwrap().unwrap();
    let is_expiry = |next: Duration| (500..=600).contains(&next.as_secs());

    let id = put(&queue, expiring(600)).await;
    let claim = take(&queue, "w").await;
    assert!(next().await > HOUR, "a leased job is left to its worker");
    assert!(claim.retry("later", Some(3600)).await.unwrap());
    assert!(is_expiry(next().await));

    queue
        .set_policy(Policy::default().rate(1, DAY))
        .await
        .unwrap();
    put(&queue, EnqueueOpts::default()).await;
    take(&queue, "w").await;
    assert!(is_expiry(next().await));

    let clear = async || store.engine().clear_expired("work").await.unwrap();
    assert!(is_expiry(clear().await.unwrap()));
    h.advance(601);
    queue.pause().await.unwrap();
    assert_eq!(clear().await, None);
    queue.resume().await.unwrap();
    assert_eq!([clear().await, clear().await], [Some(Duration::ZERO), None]);
    assert_eq!(job(&queue, id).await.state, JobState::Dead);
}

/// An expired job is left to its worker for as long as the lease is valid. After that, one claim or
/// one call of `clear_expired` ends the job.
// Guarantees: K15
pub(super) async fn an_expired_job_is_not_cleared_while_it_is_leased<H: Harness>(h: &H) {
    use alkstore::HOUR;
    use alkstore::engine::Queues as _;
    let store = h.open().await;
    let queue = with_opts(&store, visible_after(7200));
    let next = async || store.engine().next_ready("work").await.unwrap();
    let clear = async || store.engine().clear_expired("work").await.unwrap();

    for is_busy in [true, false] {
        put(&queue, expiring(600)).await;
        let slow = take(&queue, "slow").await;
        put(&queue, expiring(600)).await;
        let crashed = take(&queue, "crashed").await;
        let unclaimed = put(&queue, expiring(700)).await;
        h.advance(1000);

        assert_eq!(clear().await, Some(Duration::ZERO));
        assert_eq!(job(&queue, unclaimed).await.state, JobState::Dead);
        assert!(clear().await.unwrap() > HOUR);
        assert!(next().await.unwrap() > HOUR);
        assert!(slow.ack().await.unwrap());

        h.advance(7200);
        if is_busy {
            assert_eq!(clear().await, Some(Duration::ZERO));
        } else {
            none_ready(&queue).await;
        }
        assert_eq!(job(&queue, crashed.id).await.state, JobState::Dead);
        assert_eq!([next().await, clear().await], [None, None]);
    }
}

/// A long lease on one expired job doesn't hide the shorter lease of a job that expired later.
// Guarantees: K15
pub(super) async fn the_earliest_lease_of_an_expired_job_is_watched<H: Harness>(h: &H) {
    use alkstore::HOUR;
    use alkstore::engine::Queues as _;
    let store = h.open().await;
    let queue = with_opts(&store, visible_after(1800));
    put(&queue, expiring(600)).await;
    assert!(take(&queue, "slow").await.heartbeat(7200).await.unwrap());
    put(&queue, expiring(700)).await;
    let _crashed = take(&queue, "crashed").await;
    h.advance(1000);

    // First without an unclaimed job, and then with one.
    for _ in 0..2 {
        let next = store.engine().clear_expired("work").await.unwrap().unwrap();
        assert!(
            Duration::ZERO < next && next < HOUR,
            "the next expiry must be within an hour, not in {next:?}"
        );
        put(&queue, expiring(7200)).await;
    }
}
