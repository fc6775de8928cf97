//! The ends of members.

use std::time::Duration;

use alkstore::engine::{EXPIRED, MAX_ATTEMPTS_EXCEEDED};
use alkstore::testing::Clock;
use futures::future::join_all;

use super::*;

/// In whatever way the last member ends, the follow-up is woken in another process, and knows of that end.
// Guarantees: FI1
pub(super) async fn each_way_to_end_tells_the_fan_in<H: Harness>(h: &H) {
    use MemberEnd::{Cancelled, Dead, Done, Expired};
    let q = open(h).await;
    let other = Queues::of(h.open().await);
    let ways = [
        ("ack", Done, None),
        ("ack_tx", Done, None),
        ("kept", Done, None),
        ("fail", Dead, Some("\"é\\")),
        ("retry", Dead, Some("again")),
        ("lapse", Dead, Some(MAX_ATTEMPTS_EXCEEDED)),
        ("claim", Expired, Some(EXPIRED)),
        ("sweep", Expired, Some(EXPIRED)),
        ("wait", Expired, Some(EXPIRED)),
        ("cancel", Cancelled, None),
        ("cancel claimed", Cancelled, None),
        ("cancel_tx", Cancelled, None),
    ];
    let opts = QueueOpts::default().max_attempts(1).lease(MINUTE);
    let rows = q
        .store
        .queue("rows", opts.dead_letter_retention(Duration::ZERO));
    let rows = rows.unwrap().typed::<i64>();
    for (way, end, error) in ways {
        let policy = match way {
            "kept" | "wait" => Policy::default().keep_done(MINUTE),
            _ => Policy::default(),
        };
        rows.set_policy(policy).await.unwrap();
        let members = rows.each(&[1, 2]).expires(10 * MINUTE);
        let sent = members.then(q.sums.job(&0)).send().await.unwrap();
        assert!(q.row().await.ack().await.unwrap());
        assert!(other.sum().await.is_none(), "{way}");
        let waiting = q.sums.get_job(sent.id).await.unwrap().unwrap();
        assert_eq!(
            (waiting.state, waiting.fan_in),
            (JobState::Waiting, Some(sent.id))
        );
        assert_eq!(q.counts(sent.id).await, [2, 1, 0, 0, 0]);

        let (last, mut wakes) = (sent.members[1], other.sums.listen().await.unwrap());
        if end == Expired {
            h.advance(700);
        }
        match way {
            "ack" | "kept" => assert!(q.row().await.ack().await.unwrap()),
            "ack_tx" => {
                let (job, mut tx) = (q.row().await, q.store.begin_tx().await.unwrap());
                assert_eq!(job.member_of, Some(sent.id));
                assert!(tx.ack_tx(&job).await.unwrap());
                tx.commit().await.unwrap();
            }
            "fail" => assert!(q.row().await.fail(error).await.unwrap()),
            "retry" => assert!(q.row().await.retry("again", None).await.unwrap()),
            "lapse" => {
                let _held = q.row().await;
                h.advance(70);
                assert!(rows.claim_one("w").await.unwrap().is_none());
            }
            "claim" => assert!(rows.claim_one("w").await.unwrap().is_none()),
            "sweep" => assert_eq!(rows.sweep_expired().await.unwrap().expired, 1),
            "wait" => drop(rows.wait(last, Duration::ZERO).await.unwrap()),
            "cancel" => assert!(rows.cancel(last).await.unwrap()),
            "cancel claimed" => assert!(rows.cancel(q.row().await.id).await.unwrap()),
            _ => {
                let mut tx = q.store.begin_tx().await.unwrap();
                assert!(rows.cancel_tx(&mut tx, last).await.unwrap());
                tx.commit().await.unwrap();
            }
        }
        within(h, wakes.recv()).await.unwrap();
        let follow_up = other.sum().await.unwrap_or_else(|| panic!("{way}"));
        let mut expected = EndedMember::new(sent.id, last, end);
        expected.error = error.map(str::to_owned);
        expected.payload = (end != Done).then(|| b"2".to_vec());
        let first = EndedMember::new(sent.id, sent.members[0], Done);
        assert_eq!(other.ended(follow_up.id).await, [first, expected], "{way}");
        let [done, dead, expired, cancelled] =
            [Done, Dead, Expired, Cancelled].map(|one| i64::from(one == end));
        assert_eq!(
            other.counts(follow_up.id).await,
            [2, 1 + done, dead, expired, cancelled]
        );
        assert!(other.sum().await.is_none() && follow_up.ack().await.unwrap());
        assert_eq!(q.store.fan_in(sent.id).await.unwrap(), None);
        assert_eq!(q.ended(sent.id).await, []);
    }
    q.assert_tidy(h).await;
}

/// A member that fails as it expires only counts as expired if that is its error.
// Guarantees: FI1, T3
pub(super) async fn a_member_that_fails_at_its_expiry_ends_by_its_error<H: Harness>(h: &H) {
    let clock = Clock::stopped();
    let q = Queues::of(h.open_with_stopped_clock(&clock).await);
    let members = q.rows.each(&[0, 1]).expires(MINUTE / 2);
    let sent = members.then(q.sums.job(&0)).send().await.unwrap();
    let (broken, expired) = (q.row().await, q.row().await);
    let left = expired.expires_at.unwrap() - expired.claimed_at.unwrap();
    clock.advance(Duration::from_secs(left.try_into().unwrap()));
    assert!(broken.fail(Some("broken")).await.unwrap());
    assert!(expired.fail(Some(EXPIRED)).await.unwrap());
    let ends = Vec::from_iter(q.ended(sent.id).await.iter().map(|member| member.end));
    assert_eq!(ends, [MemberEnd::Dead, MemberEnd::Expired]);
}

/// A follow-up without members is pending from its commit on.
// Guarantees: FI1
pub(super) async fn a_fan_in_without_members_is_ready_at_once<H: Harness>(h: &H) {
    let q = open(h).await;
    let sent = q.send(0).await;
    assert_eq!((q.counts(sent.id).await, sent.members), ([0; 5], vec![]));
    let job = q.sums.get_job(sent.id).await.unwrap().unwrap();
    assert_eq!(job.state, JobState::Pending);
    assert!(q.sum().await.unwrap().ack().await.unwrap());
    q.assert_tidy(h).await;
}

/// A retry or a release is no end. After a death, neither a requeue nor a purge changes the counts
/// or holds up the follow-up.
// Guarantees: FI3
pub(super) async fn the_first_end_of_a_member_is_final<H: Harness>(h: &H) {
    let q = open(h).await;
    let members = q.rows.each(&[0, 1, 2]).max_attempts(2).expires(HOUR);
    let sent = members.then(q.sums.job(&0)).send().await.unwrap();
    for _ in 0..2 {
        assert!(q.row().await.fail(Some("expired")).await.unwrap());
    }
    assert!(q.row().await.retry("again", Some(0)).await.unwrap());
    let last = q.row().await;
    assert!(q.sum().await.is_none());
    q.rows.requeue(sent.members[0]).await.unwrap().unwrap();
    assert_eq!(q.rows.purge_dead(|_| true, 9).await.unwrap().changed, 1);
    let again = q.row().await;
    assert!(again.member_of.is_none() && last.ack().await.unwrap());
    let follow_up = q.sum().await.unwrap();
    assert!(again.ack().await.unwrap());
    assert_eq!(q.counts(follow_up.id).await, [3, 1, 2, 0, 0]);
    assert!(q.sum().await.is_none());
}

/// The members of many fan-ins end side by side in two processes, alone and in batches. Each follow-up comes once.
// Guarantees: FI1
pub(super) async fn members_end_at_the_same_time<H: Harness>(h: &H) {
    let q = open(h).await;
    let other = Queues::of(h.open().await);
    let mut sent = Vec::new();
    for members in 1..=12 {
        sent.push(q.send(members).await.id);
    }
    let (mut here, mut there) = (Vec::new(), Vec::new());
    for _ in 0..39 {
        here.push(q.row().await);
        there.push(other.row().await);
    }
    let alone = join_all(
        there
            .into_iter()
            .rev()
            .map(async |job| assert!(job.ack().await.unwrap())),
    );
    let together = join_all(
        here.chunks(7)
            .map(async |jobs| q.rows.ack_batch(jobs).await.unwrap()),
    );
    tokio::join!(alone, together);
    let (first, second) =
        tokio::join!(q.sums.claim_batch("w", 99), other.sums.claim_batch("w", 99));
    let mut claimed = Vec::from_iter(first.unwrap().into_iter().chain(second.unwrap()));
    claimed.sort_by_key(|job| job.id);
    assert_eq!(Vec::from_iter(claimed.iter().map(|job| job.id)), sent);
    for (members, job) in (1..).zip(claimed) {
        assert_eq!(q.counts(job.id).await, [members, members, 0, 0, 0]);
        assert!(job.ack().await.unwrap());
    }
    q.assert_tidy(h).await;
}

/// The last two members end in transactions that are open together, and commit or roll back in
/// either order. Neither waits for the other, and the follow-up for both.
// Guarantees: FI4
pub(super) async fn members_end_in_open_transactions<H: Harness>(h: &H) {
    if !h.concurrent_writers() {
        return;
    }
    let q = open(h).await;
    for (first, commits) in [0, 1]
        .into_iter()
        .flat_map(|first| [(first, true), (first, false)])
    {
        let sent = q.send(2).await;
        let (jobs, mut txs) = ([q.row().await, q.row().await], Vec::new());
        for job in &jobs {
            let mut tx = q.store.begin_tx().await.unwrap();
            assert!(within(h, tx.ack_tx(job)).await.unwrap());
            txs.push(tx);
        }
        txs.remove(first).commit().await.unwrap();
        assert!(within(h, q.sum()).await.is_none());
        if commits {
            txs.remove(0).commit().await.unwrap();
        } else {
            txs.remove(0).rollback().await.unwrap();
            assert!(q.sum().await.is_none());
            assert_eq!(q.counts(sent.id).await, [2, 1, 0, 0, 0]);
            let [one, other] = jobs;
            assert!(
                [other, one]
                    .into_iter()
                    .nth(first)
                    .unwrap()
                    .ack()
                    .await
                    .unwrap()
            );
        }
        let follow_up = q.sum().await.unwrap();
        assert_eq!(q.counts(follow_up.id).await, [2, 2, 0, 0, 0]);
        assert!(follow_up.ack().await.unwrap());
    }
    q.assert_tidy(h).await;
}
