//! Follow-ups, and fan-ins as a whole.

use std::sync::{Arc, Mutex};

use alkstore::engine::{EXPIRED, Queues as _, locked};
use alkstore::worker::{Failure, Outcome};
use alkstore::{Error, Record, SECOND, StopToken};

use super::*;
use crate::Extension;
use crate::support::count_rows;
use crate::transfer::{assert_same, copy, records, reference};

/// The outputs of plain handlers, of those in a transaction and of batches reach the follow-up,
/// without `keep_done`. It sends another fan-in.
// Guarantees: FI3
pub(super) async fn a_follow_up_reads_outputs_and_fans_out_again<H: Harness>(h: &H) {
    let q = open(h).await;
    for way in ["plain", "tx", "batch"] {
        let (sums, stop) = (Arc::new(Mutex::new(Vec::new())), StopToken::new());
        let worker = q.store.worker("w", (Arc::clone(&sums), stop.clone()));
        let worker = match way {
            "plain" => worker.handle(q.rows.slots(4), async |attempt, n| Ok(attempt.output(&n)?)),
            "tx" => worker.handle_tx(q.rows.slots(4), async |_, attempt, n| {
                Ok(attempt.output(&n)?)
            }),
            _ => worker.handle_tx(q.rows.batches(8), async |_, batch, numbers| {
                for (attempt, n) in std::iter::zip(&*batch, numbers) {
                    attempt.output(&n)?;
                }
                Ok(())
            }),
        };
        let (rows, next) = (q.rows.clone(), q.sums.clone());
        let worker = worker.handle_tx(q.sums.slots(1), async move |tx, attempt, members| {
            let (mut outputs, mut after) = (Vec::new(), 0);
            while let page @ [.., last] = &tx.ended_members_tx(attempt.id, after, 7).await?[..] {
                assert!(page.len() <= 7);
                outputs.extend(
                    page.iter()
                        .map(|member| member.output_as::<i64>().unwrap().unwrap()),
                );
                after = last.id;
            }
            let done = tx.fan_in_tx(attempt.id).await?.ok_or("no fan-in")?.done;
            locked(&attempt.state.0).push((done, outputs));
            match members {
                2 => attempt.state.1.cancel(),
                _ => drop(rows.each(&[8, 9]).then(next.job(&2)).send_tx(tx).await?),
            }
            Ok::<_, Failure>(())
        });
        let running = tokio::spawn(worker.run(stop));
        q.send(30).await;
        eventually(h, async || (!locked(&sums).is_empty()).then_some(())).await;
        let summary = within(h, running).await.unwrap();
        assert_eq!(summary.unwrap().done, 34, "{way}");
        assert_eq!(
            *locked(&sums),
            [(30, Vec::from_iter(0..30)), (2, vec![8, 9])],
            "{way}"
        );
    }
    q.assert_tidy(h).await;
}

/// A page ends after 4 MiB.
// Guarantees: FI3
pub(super) async fn pages_of_members_are_bounded<H: Harness>(h: &H) {
    let q = open(h).await;
    let sent = q.send(4).await;
    let worker = q.store.worker("w", crate::support::large_text(3 << 19));
    let worker = worker.handle(q.rows.slots(1), async |attempt, _| {
        Ok(attempt.output(&attempt.state)?)
    });
    assert_eq!(worker.drain_now().await.unwrap().done, 4);
    let ids = async |after, limit| {
        let page = q.store.ended_members(sent.id, after, limit).await.unwrap();
        Vec::from_iter(page.iter().map(|member| member.id))
    };
    assert_eq!(ids(0, usize::MAX).await, sent.members[..3]);
    assert_eq!(ids(sent.members[2], 9).await, sent.members[3..]);
    assert_eq!(ids(i64::MAX, 9).await, [0; 0]);
    assert_eq!(ids(0, 0).await, [0; 0]);
}

/// A follow-up expires while its members go on, and its queue knows when. Requeued, it waits for
/// the rest and reads all. Its fan-in goes with the purge.
// Guarantees: FI2
pub(super) async fn a_follow_up_expires_and_is_requeued<H: Harness>(h: &H) {
    let q = open(h).await;
    let mut sent = Vec::new();
    for _ in 0..2 {
        let follow_up = q.sums.job(&0).expires(10 * MINUTE);
        sent.push(q.rows.each(&[0]).then(follow_up).send().await.unwrap().id);
    }
    assert!(q.sum().await.is_none());
    let next = q.store.engine().next_ready("sums").await.unwrap().unwrap();
    assert!((9 * MINUTE..11 * MINUTE).contains(&next), "{next:?}");
    h.advance(700);
    assert!(q.sum().await.is_none());
    let dead = q.sums.get_job(sent[0]).await.unwrap().unwrap();
    assert_eq!(
        (dead.last_error.as_deref(), dead.fan_in),
        (Some(EXPIRED), Some(sent[0]))
    );
    assert!(q.row().await.ack().await.unwrap() && q.sum().await.is_none());

    assert_eq!(q.sums.requeue_where(|_| true, 9).await.unwrap().changed, 2);
    for (nth, id) in sent.iter().enumerate() {
        if nth == 1 {
            assert!(q.row().await.ack().await.unwrap());
        }
        let again = q.sum().await.unwrap();
        assert!(again.id != *id && again.fan_in == Some(*id) && q.sum().await.is_none());
        assert_eq!(
            [q.counts(again.id).await, q.counts(*id).await],
            [[1, 1, 0, 0, 0]; 2]
        );
        assert_eq!(q.ended(again.id).await.len(), 1);
        assert!(again.fail(None).await.unwrap());
    }
    assert_eq!(q.store.fan_ins(sent[0], 9).await.unwrap().len(), 1);
    assert_eq!(q.sums.purge_dead(|_| true, 9).await.unwrap().changed, 2);
    q.assert_tidy(h).await;
}

/// A cancel of the fan-in takes its live members along, also from a member's handler. One of the
/// follow-up alone does not.
// Guarantees: FI2
pub(super) async fn a_fan_in_is_cancelled_with_its_members<H: Harness>(h: &H) {
    let q = open(h).await;
    let (cancelled, kept) = (q.send(3).await, q.send(1).await);
    assert!(q.row().await.ack().await.unwrap());
    let running = q.row().await;
    let mut tx = q.store.begin_tx().await.unwrap();
    assert!(tx.cancel_fan_in_tx(cancelled.id).await.unwrap());
    tx.rollback().await.unwrap();
    assert_eq!(q.counts(cancelled.id).await, [3, 1, 0, 0, 0]);
    assert!(q.store.cancel_fan_in(cancelled.id).await.unwrap());
    assert!(!q.store.cancel_fan_in(cancelled.id).await.unwrap() && !running.ack().await.unwrap());
    assert!(q.sums.cancel(kept.id).await.unwrap());
    let orphan = q.row().await;
    assert!(orphan.id == kept.members[0] && q.sum().await.is_none() && orphan.ack().await.unwrap());
    q.assert_tidy(h).await;

    q.send(5).await;
    let worker =
        q.store
            .worker("w", ())
            .handle_tx(q.rows.slots(1).no_prefetch(), async |tx, attempt, _| {
                H::insert_row(tx.connection(), "aborted").await?;
                assert!(tx.cancel_fan_in_tx(attempt.member_of.unwrap()).await?);
                Ok(())
            });
    assert_eq!(worker.drain_now().await.unwrap().done, 1);
    assert_eq!(count_rows::<H>(&q.store).await, 1);
    q.assert_tidy(h).await;

    // A dead follow-up stays, and learns of the cancels.
    let follow_up = q.sums.job(&0).expires(MINUTE);
    let sent = q.rows.each(&[0, 1]).then(follow_up).send().await.unwrap();
    h.advance(70);
    assert!(q.sum().await.is_none() && q.store.cancel_fan_in(sent.id).await.unwrap());
    assert_eq!(q.counts(sent.id).await, [2, 0, 0, 0, 2]);
}

/// Two handlers cancel all members at the same time, their own too. One commits, and the follow-up reads all ends.
// Guarantees: FI2
pub(super) async fn members_cut_their_fan_in_short<H: Harness>(h: &H) {
    let q = open(h).await;
    let sent = q.send(5).await;
    assert!(q.row().await.ack().await.unwrap());
    let both = Arc::new(tokio::sync::Barrier::new(
        1 + usize::from(h.concurrent_writers()),
    ));
    let worker = q.store.worker("w", both);
    let worker = worker.handle_tx(q.rows.slots(2).no_prefetch(), async |tx, attempt, n| {
        if n == 1 || n == 2 {
            attempt.state.wait().await;
        }
        tx.cancel_members_tx(attempt.member_of.unwrap()).await?;
        Ok(H::insert_row(tx.connection(), &n.to_string()).await?)
    });
    assert_eq!(within(h, worker.drain_now()).await.unwrap().done, 1);
    assert_eq!(count_rows::<H>(&q.store).await, 1);
    assert!(!q.store.cancel_members(sent.id).await.unwrap());
    assert_eq!(q.sum().await.unwrap().id, sent.id);
    let payloads = q
        .ended(sent.id)
        .await
        .into_iter()
        .map(|member| member.payload_as().unwrap());
    assert_eq!(
        Vec::from_iter(payloads),
        [None, Some(1), Some(2), Some(3), Some(4)]
    );
}

/// A member that another transaction cancels first has no effect, although its handler cancels the others.
// Guarantees: FI2
pub(super) async fn a_cancelled_member_cuts_nothing_short<H: Harness>(h: &H) {
    if !h.concurrent_writers() {
        return;
    }
    let q = open(h).await;
    let (sent, began, held) = (q.send(2).await, StopToken::new(), StopToken::new());
    let worker = q.store.worker("w", (began.clone(), held.clone()));
    let worker = worker.handle_tx(q.rows.slots(1).no_prefetch(), async |tx, attempt, n| {
        if n == 0 {
            attempt.state.0.cancel();
            attempt.state.1.cancelled().await;
            H::insert_row(tx.connection(), "effect").await?;
            tx.cancel_fan_in_tx(attempt.member_of.unwrap()).await?;
        }
        Ok(())
    });
    let operator = async {
        began.cancelled().await;
        let mut tx = q.store.begin_tx().await.unwrap();
        assert!(q.rows.cancel_tx(&mut tx, sent.members[0]).await.unwrap());
        held.cancel();
        tokio::time::sleep(4 * h.quiet_period()).await;
        tx.commit().await.unwrap();
    };
    let (drained, ()) = tokio::join!(within(h, worker.drain_now()), operator);
    assert_eq!(
        (drained.unwrap().lost, count_rows::<H>(&q.store).await),
        (1, 0)
    );
    assert_eq!(q.counts(sent.id).await, [2, 1, 0, 0, 1]);
}

/// A follow-up that waits in its group, after its members, has the same place in a copy.
// Guarantees: FI5
pub(super) async fn a_copied_follow_up_keeps_its_place<H: Harness>(h: &H) {
    let q = open(h).await;
    q.sums
        .set_policy(Policy::default().group_limit(1))
        .await
        .unwrap();
    q.sums.job(&1).group("ada").send().await.unwrap();
    q.rows
        .each(&[0])
        .then(q.sums.job(&2).group("ada"))
        .send()
        .await
        .unwrap();
    h.advance(5);
    assert!(q.row().await.ack().await.unwrap());
    let first = q.sum().await.unwrap();
    h.advance(5);
    q.sums.each(&[3, 4]).group("ada").send().await.unwrap();
    let other = H::new().await;
    other.advance(30);
    let target = Queues::of(other.open().await);
    copy(&q.store, &target.store).await;
    assert!(target.sums.cancel(first.id).await.unwrap());
    for payload in [2, 3, 4] {
        let job = target.sum().await.unwrap();
        assert!(job.payload_as::<i64>().unwrap() == payload && job.ack().await.unwrap());
    }
}

/// A follow-up joins its group after its members, which it does not hold up there, and not before its delay.
// Guarantees: FI1
pub(super) async fn members_and_follow_ups_have_groups_and_delays<H: Harness>(h: &H) {
    let q = open(h).await;
    q.rows
        .set_policy(Policy::default().group_limit(1).hold_on_dead())
        .await
        .unwrap();
    let follow_up = q.rows.job(&9).group("ada").delay(HOUR);
    let sent = q
        .rows
        .each(&[0, 1])
        .group("ada")
        .then(follow_up)
        .send()
        .await
        .unwrap();
    let next = async || {
        let mut jobs = q.rows.claim_batch("w", 9).await.unwrap();
        assert!(jobs.len() <= 1);
        jobs.pop()
    };
    for id in &sent.members {
        let job = next().await.unwrap();
        assert!(job.id == *id && job.ack().await.unwrap());
    }
    assert!(next().await.is_none());
    h.advance(3700);
    let follow_up = next().await.unwrap();
    assert_eq!(follow_up.id, sent.id);
    q.rows.job(&10).group("ada").send().await.unwrap();
    assert!(follow_up.fail(None).await.unwrap() && next().await.is_none());
    h.advance(5);
    q.rows.requeue(sent.id).await.unwrap().unwrap();
    for payload in [9, 10] {
        let job = next().await.unwrap();
        assert!(job.payload_as::<i64>().unwrap() == payload && job.ack().await.unwrap());
    }
    q.assert_tidy(h).await;
}

/// A drain runs a follow-up whose last member expires in a claim, and lets another expire on time.
// Guarantees: FI1
pub(super) async fn a_drain_follows_members_that_expire<H: Harness>(h: &H) {
    let q = open(h).await;
    q.rows
        .each(&[0])
        .expires(MINUTE)
        .then(q.sums.job(&0))
        .send()
        .await
        .unwrap();
    h.advance(70);
    let worker = q
        .store
        .worker("w", ())
        .handle(q.sums.slots(1), async |_, _| Ok(()));
    let worker = worker.handle(q.rows.slots(1), async |_, _| Ok(Outcome::Snooze(9 * HOUR)));
    assert_eq!(worker.drain_now().await.unwrap().done, 1);

    let worker = worker.handle(q.sums.deaths(), async |_, _| Ok(()));
    q.rows
        .each(&[0])
        .then(q.sums.job(&0).expires(HOUR))
        .send()
        .await
        .unwrap();
    let drained = worker
        .drain_for(&h.clock(), HOUR + 9 * SECOND)
        .await
        .unwrap();
    assert_eq!((drained.snoozed, drained.done), (1, 1));
}

/// A rollback, a refused option and an engine without fan-ins leave nothing.
// Guarantees: FI5
pub(super) async fn a_fan_in_is_stored_wholly_or_not_at_all<H: Harness>(h: &H) {
    let q = Queues::of(h.open().await);
    let (members, follow_up) = (|| q.rows.each(&[0, 1]), || q.sums.job(&0));
    let mut tx = q.store.begin_tx().await.unwrap();
    let sent = members().then(follow_up()).send_tx(&mut tx).await;
    assert!(sent.is_ok() || !h.has(Extension::FanIns), "{sent:?}");
    if let Ok(sent) = sent {
        assert_eq!(
            tx.fan_in_tx(sent.id)
                .await
                .unwrap()
                .map(|found| counts(&found)),
            Some([2, 0, 0, 0, 0])
        );
    }
    tx.rollback().await.unwrap();
    let mut tx = q.store.begin_tx().await.unwrap();
    for senseless in [
        members().max_attempts(0).then(follow_up()),
        members().unique_for(HOUR).then(follow_up()),
        members().group(" ").then(follow_up()),
        members().then(follow_up().delay(HOUR).expires(MINUTE)),
    ] {
        let error = error_of(senseless.send_tx(&mut tx).await);
        assert!(
            !matches!(error, Error::Database(_)) || !h.has(Extension::FanIns),
            "{error}"
        );
    }
    tx.commit().await.unwrap();
    assert_eq!(records(&q.store).await, []);
}

/// A copy has the ends so far, and goes on: with live members, with none, and with a dead follow-up.
// Guarantees: FI5
pub(super) async fn fan_ins_are_copied_or_refused<H: Harness>(h: &H) {
    let (source, target) = (Queues::of(reference()), Queues::of(h.open().await));
    let (dead, due) = (source.send(1).await, source.send(1).await);
    let members = source.rows.each(&[0, 1, 2]).group("ada");
    let live = members
        .then(source.sums.job(&3).group("ada"))
        .send()
        .await
        .unwrap();
    assert!(source.row().await.fail(Some("declined")).await.unwrap());
    assert!(source.sum().await.unwrap().fail(None).await.unwrap());
    let worker = source
        .store
        .worker("w", ())
        .handle(source.rows.slots(1), async |attempt, n| match n {
            0 => attempt
                .output("\0é")
                .map(|()| Outcome::Done)
                .map_err(Failure::from),
            _ => Ok(Outcome::Snooze(MINUTE)),
        });
    assert_eq!(worker.drain_now().await.unwrap().done, 2);
    let before = records(&source.store).await;
    let read: Vec<Record> = serde_json::from_str(&serde_json::to_string(&before).unwrap()).unwrap();
    if let Err(error) = target
        .store
        .import("test")
        .await
        .unwrap()
        .write(&read)
        .await
    {
        assert!(!h.has(Extension::FanIns), "{error}");
        return;
    }
    copy(&source.store, &target.store).await;
    assert_same(&records(&target.store).await, &before);
    assert_eq!(target.sum().await.unwrap().id, due.id);
    assert!(target.sum().await.is_none());
    h.advance(70);
    for _ in 0..2 {
        assert!(target.row().await.ack().await.unwrap());
    }
    let follow_up = eventually(h, async || target.sum().await).await;
    assert_eq!(
        (follow_up.id, target.counts(live.id).await),
        (live.id, [3, 3, 0, 0, 0])
    );
    assert_eq!(
        target.ended(live.id).await[0]
            .output_as::<String>()
            .unwrap()
            .unwrap(),
        "\0é"
    );
    let again = target.sums.requeue(dead.id).await.unwrap().unwrap();
    assert_eq!(target.sum().await.unwrap().id, again);
    assert_eq!(
        target.ended(again).await[0].error.as_deref(),
        Some("declined")
    );
}
