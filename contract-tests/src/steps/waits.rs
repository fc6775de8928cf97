//! Sleeps, signals and joins.

use alkstore::{MemberEnd, StopToken};
use futures::FutureExt as _;

use super::*;

/// A job with one attempt sleeps twice. Neither a handler that ignores the result nor a new time
/// changes a sleep that has begun.
// Guarantees: RU4
pub(super) async fn a_sleep_costs_no_attempt_and_has_one_deadline<H: Harness>(h: &H) {
    let runs = open(h).await;
    let id = runs.queue.job(&1).max_attempts(1).send().await.unwrap();
    let worker = runs.worker(async |mut run, _, log| {
        run.sleep("none", NOW).await?;
        let time = if log.add("start") == 1 { HOUR } else { DAY };
        run.sleep("first", time).await.ok();
        log.add("between");
        run.sleep("second", MINUTE).map(drop).await;
        Ok(())
    });
    let drained = runs.drain(&worker, HOUR - SECOND).await;
    let job = runs.job(id).await;
    assert_eq!(
        (drained.snoozed, job.state, job.attempts),
        (1, JobState::Pending, 0)
    );
    let steps = runs.store.steps(&job).await.unwrap();
    assert!(
        !steps[0].suspends(&job) && steps[1].suspends(&job),
        "{steps:?}"
    );
    assert_eq!(steps[1].deadline, Some(job.run_at));
    // It is no signal for the sleep.
    assert!(runs.signal(id, "first", 1).await);
    assert_eq!(
        (runs.done(&worker, NOW).await, runs.log.all()),
        (0, vec!["start".into()])
    );
    assert_eq!(runs.done(&worker, MINUTE).await, 0);
    assert_eq!(runs.done(&worker, SECOND).await, 1);
    assert_eq!(
        runs.log.all(),
        ["start", "start", "between", "start", "between"]
    );
    runs.assert_tidy(h).await;
}

/// Signals come before the start, during the attempt, and after the suspension. Each attempt gets
/// the same results, also for a timeout that a signal has followed.
// Guarantees: RU5
pub(super) async fn a_signal_is_consumed_once_whenever_it_comes<H: Harness>(h: &H) {
    let runs = open(h).await;
    let job = runs.queue.job(&1).unique("order", OnConflict::Keep);
    let id = job.send().await.unwrap().id;
    assert!(runs.signal(id, "paid", 1).await && runs.signal(id, "paid", 2).await);
    let own = runs.queue.clone();
    let worker = runs.worker(async move |mut run, _, log| {
        let own = own.workflow(run.id);
        let during = async || Ok(own.signal_untyped("paid", &3).await? == SignalOutcome::Live);
        assert!(run.step("during", during).await?);
        let mut paid = Vec::new();
        for _ in 0..5 {
            paid.push(run.signal::<i64>("paid", HOUR).await?);
        }
        run.sleep("pause", DAY).await?;
        paid.push(run.signal("paid", NOW).await?);
        paid.push(run.signal("paid", NOW).await?);
        log.add(format!("{paid:?}"));
        Ok(())
    });
    assert_eq!(runs.drain(&worker, MINUTE).await.snoozed, 1);
    let mut tx = runs.store.begin_tx().await.unwrap();
    let workflow = runs.queue.workflow(id);
    let sent = workflow.signal_untyped_tx(&mut tx, "paid", &9).await;
    assert_eq!(sent.unwrap(), SignalOutcome::Live);
    tx.rollback().await.unwrap();
    assert!(runs.signal(id, "other", 9).await);
    assert_eq!(runs.drain(&worker, MINUTE).await.snoozed, 0);
    let by_key = runs.queue.workflow_by_key("order");
    let sent = by_key.signal_untyped("paid", &4).await;
    assert_eq!(sent.unwrap(), SignalOutcome::Live);
    assert_eq!(runs.drain(&worker, NOW).await.snoozed, 1);
    assert_eq!(runs.drain(&worker, HOUR).await.snoozed, 1);
    assert!(runs.signal(id, "paid", 5).await);
    let other = runs.store.queue("other", QueueOpts::default()).unwrap();
    let sent = other.workflow(id).signal_untyped("paid", &9).await;
    assert_eq!(sent.unwrap(), SignalOutcome::NotFound);
    assert_eq!(runs.done(&worker, DAY).await, 1);
    assert_eq!(
        runs.log.all(),
        ["[Some(1), Some(2), Some(3), Some(4), None, Some(5), None]"]
    );
    assert!(!runs.signal(id, "paid", 9).await);
    let sent = by_key.signal_untyped("paid", &9).await;
    assert_eq!(sent.unwrap(), SignalOutcome::NotFound);
    let expired = runs.queue.job(&1).expires(SECOND).send().await.unwrap();
    runs.clock.advance(MINUTE);
    assert!(!runs.signal(expired, "paid", 9).await);
    assert!(runs.queue.cancel(expired).await.unwrap());
    runs.assert_tidy(h).await;
}

/// An idle worker resumes a run at the commit of a signal, and at the end of a child, in another instance.
// Guarantees: RU5
pub(super) async fn a_signal_wakes_another_instance<H: Harness>(h: &H) {
    let [runs, sender] = [h.open().await, h.open().await].map(|store| Runs::of(store, &h.clock()));
    let [children, claimed] = [&runs, &sender].map(|of| {
        of.store
            .queue("children", QueueOpts::default())
            .unwrap()
            .typed::<i64>()
    });
    let worker = runs.worker(async move |mut run, _, log| {
        let paid = run.signal::<i64>("paid", DAY).await?;
        let joined = run.join("ship", children.each(&[1]), DAY).await?;
        log.add(format!("{paid:?} {}", joined.done));
        Ok(())
    });
    let (id, stop) = (runs.send(1).await, StopToken::new());
    let suspended = async |steps: usize| {
        eventually(h, async || {
            let job = sender.job(id).await;
            let stored = sender.store.steps(&job).await.unwrap();
            stored
                .get(steps - 1)
                .is_some_and(|wait| wait.suspends(&job))
                .then_some(())
        })
        .await;
        tokio::time::sleep(h.quiet_period()).await;
    };
    let outside = async {
        suspended(1).await;
        let mut tx = sender.store.begin_tx().await.unwrap();
        let workflow = sender.queue.workflow(id);
        let sent = workflow.signal_untyped_tx(&mut tx, "paid", &5).await;
        assert_eq!(sent.unwrap(), SignalOutcome::Live);
        tx.commit().await.unwrap();
        suspended(2).await;
        assert!(
            claimed
                .claim_one("w")
                .await
                .unwrap()
                .unwrap()
                .ack()
                .await
                .unwrap()
        );
        eventually(h, async || runs.log.all().pop()).await;
        stop.cancel();
    };
    let (summary, ()) = tokio::join!(Box::pin(worker.run(stop.clone())), outside);
    assert_eq!(
        (summary.unwrap().snoozed, runs.log.all()),
        (2, vec!["Some(5) 1".into()])
    );
}

/// A job that waits for its retry, or for its delay, goes on waiting. The deadline of its wait stays.
// Guarantees: RU5
pub(super) async fn a_signal_shortens_no_backoff<H: Harness>(h: &H) {
    let runs = open(h).await;
    let id = runs.queue.job(&1).delay(MINUTE).send().await.unwrap();
    let worker = runs.worker(async |mut run, _, log| {
        if log.add("start") == 2 {
            return Err("before the wait".into());
        }
        log.add(format!("{:?}", run.signal::<i64>("paid", HOUR).await?));
        Ok(())
    });
    assert!(runs.signal(id, "other", 1).await);
    assert_eq!(runs.drain(&worker, MINUTE - SECOND).await.snoozed, 0);
    assert_eq!(runs.drain(&worker, SECOND + HOUR).await.retried, 1);
    assert!(runs.signal(id, "paid", 2).await);
    assert_eq!(runs.done(&worker, SECOND).await, 0);
    // A signal that is there wins over a timeout that no attempt has seen.
    assert_eq!(runs.done(&worker, MINUTE).await, 1);
    assert_eq!(runs.log.all(), ["start", "start", "start", "Some(2)"]);
}

/// While a transaction that has sent a signal is open, the run is suspended, times out or ends.
// Guarantees: RU5
pub(super) async fn a_signal_in_an_open_transaction_holds_up_nothing<H: Harness>(h: &H) {
    if !h.concurrent_writers() {
        return;
    }
    let runs = open(h).await;
    let worker = runs.worker(async |mut run, _, log| {
        let first = run.signal::<i64>("paid", HOUR).await?;
        let second = run.signal::<i64>("paid", HOUR).await?;
        log.add(format!("{first:?} {second:?}"));
        Ok(())
    });
    for open_for in [NOW, HOUR, 2 * HOUR] {
        let (id, mut tx) = (runs.send(1).await, runs.store.begin_tx().await.unwrap());
        let workflow = runs.queue.workflow(id);
        let sent = workflow.signal_untyped_tx(&mut tx, "paid", &5).await;
        assert_eq!(sent.unwrap(), SignalOutcome::Live);
        within(h, runs.done(&worker, open_for)).await;
        tx.commit().await.unwrap();
        let resumed = runs.drain(&worker, NOW).await;
        assert_eq!(resumed.snoozed + resumed.done, u64::from(open_for <= HOUR));
        runs.done(&worker, HOUR).await;
    }
    assert_eq!(
        runs.log.all(),
        ["Some(5) None", "None Some(5)", "None None"]
    );
    runs.assert_tidy(h).await;
}

/// Children start once. The counts of a join that has timed out stay, and so do its children.
// Guarantees: RU6
pub(super) async fn a_join_waits_for_its_children<H: Harness>(h: &H) {
    let runs = open(h).await;
    let children = runs
        .store
        .queue("children", QueueOpts::default().max_attempts(1))
        .unwrap()
        .typed::<i64>();
    let (store, own, sent) = (runs.store.clone(), runs.queue.clone(), children.clone());
    runs.queue.job(&1).group("ada").send().await.unwrap();
    let worker = runs.worker(async move |mut run, _, log| {
        if run.claims == 1 {
            let refused = run.join("none", own.each(&[2]).group("ada"), DAY).await;
            let refused = refused.unwrap_err();
            assert!(refused.message().contains("behind its parent"));
            assert!(!refused.message().contains("\\\""), "{refused:?}");
        }
        assert!(run.join("none", sent.each(&[]), DAY).await?.is_over());
        let all = run.join("all", sent.each(&[1, 0, 2]), DAY).await?;
        let late = run
            .join("late", sent.each(&[3]).delay(HOUR), MINUTE)
            .await?;
        run.sleep("pause", DAY).await?;
        assert_eq!((all.is_over(), all.done, all.dead), (true, 2, 1));
        assert_eq!(
            (late.is_over(), store.fan_in(late.id).await?.unwrap().done),
            (false, 1)
        );
        let ended = store.ended_members(all.id, 0, 9).await?;
        let ends = ended
            .iter()
            .map(|child| (child.end, child.output_as::<i64>().unwrap()));
        let expected = [
            (MemberEnd::Done, Some(10)),
            (MemberEnd::Dead, None),
            (MemberEnd::Done, Some(20)),
        ];
        assert_eq!(Vec::from_iter(ends), expected);
        log.add("end");
        Ok(())
    });
    let log = runs.log.clone();
    let worker = worker.handle(children.slots(1), async move |child, number| {
        log.add(number);
        child.output(&(10 * number))?;
        if number == 0 {
            Err("zero".into())
        } else {
            Ok(())
        }
    });
    let drained = runs.drain(&worker, NOW).await;
    assert_eq!((errors(&drained), drained.snoozed), (vec!["zero"], 2));
    assert_eq!(runs.done(&worker, DAY + HOUR).await, 2);
    assert_eq!(runs.log.all(), ["1", "0", "2", "3", "end"]);
    let _ = children.purge_dead(|_| true, 9).await.unwrap();
    runs.assert_tidy(h).await;
}

/// The children of a cancelled workflow, like the members of a cancelled follow-up, can still be cancelled.
// Guarantees: FI2
pub(super) async fn members_can_be_cancelled_while_any_is_live<H: Harness>(h: &H) {
    let runs = open(h).await;
    let children = runs.store.queue("children", QueueOpts::default());
    let children = children.unwrap().typed::<i64>();
    let parent = runs.send(0).await;
    let joined = children.clone();
    let worker = runs.worker(async move |mut run, _, _| {
        run.join("all", joined.each(&[1, 2]), DAY).await.map(drop)
    });
    assert_eq!(runs.done(&worker, NOW).await, 0);
    let sent = children.each(&[3, 4]).then(runs.queue.job(&0)).send().await;

    for waiter in [parent, sent.unwrap().id] {
        assert!(runs.queue.cancel(waiter).await.unwrap());
        assert!(runs.queue.claim_one("w").await.unwrap().is_none());
        let child = children.claim_one("w").await.unwrap().unwrap();
        let id = child.member_of.unwrap();
        assert!(child.ack().await.unwrap());
        assert_eq!(runs.store.fan_in(id).await.unwrap().unwrap().done, 1);
        assert!(runs.store.cancel_members(id).await.unwrap());
        assert_eq!(runs.store.fan_in(id).await.unwrap(), None);
    }
    assert!(children.claim_one("w").await.unwrap().is_none());
    runs.assert_tidy(h).await;
}

/// An alert on `oldest_ready_s` fires for a signalled workflow, even though no worker is claiming.
// Guarantees: K15
pub(super) async fn a_signalled_workflow_counts_as_ready<H: Harness>(h: &H) {
    let runs = open(h).await;
    let id = runs.send(0).await;
    let worker = runs.worker(async |mut run, _, _| run.signal::<i64>("paid", DAY).await.map(drop));
    assert_eq!(runs.done(&worker, NOW).await, 0);
    assert!(runs.signal(id, "paid", 1).await);
    runs.clock.advance(10 * MINUTE);
    let stats = runs.store.stats().await.unwrap();
    assert_eq!(stats.queues[0].oldest_ready_s, Some(600));
}

/// A signal that is already stored is still received after the deadline.
// Guarantees: DP5
pub(super) async fn several_waits_can_share_one_deadline<H: Harness>(h: &H) {
    let runs = open(h).await;
    let (id, deadline) = (runs.send(0).await, runs.store.now().await.unwrap() + HOUR);
    let worker = runs.worker(async move |mut run, _, log| {
        let mut bids = Vec::new();
        while let Some(bid) = run.receive_until(PAID, deadline).await? {
            bids.push(bid);
        }
        log.add(format!("{bids:?}"));
        Ok(())
    });
    runs.done(&worker, 40 * MINUTE).await;
    runs.pay(id, 5).await;
    assert_eq!(runs.done(&worker, 20 * MINUTE - SECOND).await, 0);
    assert_eq!(runs.done(&worker, SECOND).await, 1);
    runs.pay(runs.send(0).await, 6).await;
    assert_eq!(runs.done(&worker, NOW).await, 1);
    assert_eq!(runs.log.all(), ["[5]", "[6]"]);
}
