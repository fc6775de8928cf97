//! Ending a delay early.

use std::time::SystemTime;

use alkstore::StopToken;

use super::*;

/// Only `run_at` changes, whether the job is plain, expiring, debounced, retrying or snoozed.
// Guarantees: RP1
pub(in crate::steps) async fn run_now_ends_a_delay_or_backoff<H: Harness>(h: &H) {
    let runs = open(h).await;
    let delayed = || runs.queue.job(&1).delay(HOUR);
    let ids = [
        delayed().send().await.unwrap(),
        delayed().expires(DAY).send().await.unwrap(),
        runs.queue
            .job(&1)
            .debounce(KEY, HOUR, DAY)
            .send()
            .await
            .unwrap()
            .id,
    ];
    for id in ids {
        runs.claim_all(&[]).await;
        let mut expected = runs.job(id).await;
        expected.run_at = runs.now().await;
        runs.end_delay(id).await;
        runs.clock.advance(SECOND);
        assert_eq!(runs.run_now(id).await, RunNowOutcome::NotDelayed);
        assert_eq!(runs.job(id).await, expected);

        runs.retry_only(id, "busy", 3600).await;
        runs.end_delay(id).await;
        let claim = runs.claim_only(id).await;
        assert_eq!(claim.attempts, 2);
        assert!(claim.snooze(3600).await.unwrap());
        runs.end_delay(id).await;
        runs.ack_only(id).await;
    }
    runs.assert_tidy(h).await;
}

// Guarantees: RP1
pub(in crate::steps) async fn run_now_leaves_other_jobs_unchanged<H: Harness>(h: &H) {
    let runs = open(h).await;
    runs.set_policy(Policy::default().keep_done(DAY)).await;
    let dead = runs.send(1).await;
    runs.kill_next().await;
    let done = runs.send(1).await;
    runs.ack_only(done).await;
    let expired = runs.queue.job(&1).expires(SECOND).send().await.unwrap();
    runs.retry_only(expired, "busy", 3600).await;
    let running = runs.send(1).await;
    let claim = runs.claim_only(running).await;
    let foreign = runs.children().job(&1).delay(HOUR).send().await.unwrap();
    runs.clock.advance(SECOND);

    let before = crate::transfer::records(&runs.store).await;
    for id in [dead, done, expired, foreign, 0, i64::MIN, i64::MAX] {
        assert_eq!(runs.run_now(id).await, RunNowOutcome::NotFound, "{id}");
    }
    assert_eq!(runs.run_now(running).await, RunNowOutcome::NotDelayed);
    crate::transfer::assert_same(&crate::transfer::records(&runs.store).await, &before);
    if h.concurrent_writers() {
        let mut tx = runs.store.begin_tx().await.unwrap();
        assert!(tx.ack_tx(&claim).await.unwrap());
        assert_eq!(
            within(h, runs.run_now(running)).await,
            RunNowOutcome::NotDelayed
        );
        tx.rollback().await.unwrap();
    }
}

/// Each call ends one sleep, and finds a requeued workflow by its original id.
// Guarantees: RP1
pub(in crate::steps) async fn run_now_ends_one_sleep<H: Harness>(h: &H) {
    let runs = open(h).await;
    let id = runs.send(1).await;
    runs.kill_next().await;
    runs.requeue(id).await;
    let worker = runs.worker(async |mut run, _, _| {
        run.sleep("first", DAY).await?;
        run.sleep_until("second", SystemTime::now() + 7 * DAY).await
    });
    for sleeps in 1..=2 {
        assert_eq!(runs.done(&worker, MINUTE).await, 0);
        assert_eq!(runs.kinds(id).await.len(), sleeps);
        runs.end_delay(id).await;
    }
    assert_eq!(runs.done(&worker, NOW).await, 1);
    runs.assert_tidy(h).await;
}

/// A sleep or a step's backoff ends, but a signal wait or join doesn't. The same holds for
/// workflows that have left their groups.
// Guarantees: RP1
pub(in crate::steps) async fn run_now_does_not_fake_a_timeout<H: Harness>(h: &H) {
    let runs = open(h).await;
    let worker = runs.suspending_worker();
    for policy in [Policy::default(), freeing_groups()] {
        runs.set_policy(policy).await;
        let jobs = runs.queue.each(&[0, 1, 2, 3]).group_by(i64::to_string);
        let ids = jobs.send().await.unwrap();
        runs.done(&worker, SECOND).await;
        for &id in &ids[..2] {
            runs.end_delay(id).await;
            assert_eq!(runs.done(&worker, NOW).await, 1);
        }
        for &id in &ids[2..] {
            let before = runs.job(id).await;
            assert_eq!(runs.run_now(id).await, RunNowOutcome::Waiting);
            assert_eq!(runs.job(id).await, before);
        }
        runs.clock.advance(DAY);
        for &id in &ids[2..] {
            assert_eq!(runs.run_now(id).await, RunNowOutcome::NotDelayed);
        }
        assert_eq!(runs.done(&worker, NOW).await, 2);
    }
}

/// The job's own backoff ends even if a wait is unfinished, and that wait keeps its deadline.
// Guarantees: RP1
pub(in crate::steps) async fn run_now_tells_a_backoff_from_a_wait<H: Harness>(h: &H) {
    let runs = open(h).await;
    let id = runs.send(2).await;
    runs.done(&runs.suspending_worker(), NOW).await;
    runs.pay(id, 5).await;
    runs.retry_only(id, "outage", 3600).await;
    let before = runs.queue.workflow(id).steps().await.unwrap();
    runs.end_delay(id).await;
    assert_eq!(runs.queue.workflow(id).steps().await.unwrap(), before);
    runs.ack_only(id).await;
}

// Guarantees: RP1
pub(in crate::steps) async fn run_now_respects_pauses_limits_and_fan_ins<H: Harness>(h: &H) {
    let runs = open(h).await;
    runs.set_policy(Policy::default().limit(1)).await;
    let running = runs.claim_only(runs.send(1).await).await;
    let id = runs.queue.job(&1).delay(HOUR).send().await.unwrap();
    runs.end_delay(id).await;
    runs.claim_all(&[]).await;
    runs.queue.pause().await.unwrap();
    assert!(running.ack().await.unwrap());
    runs.claim_all(&[]).await;
    runs.queue.resume().await.unwrap();
    runs.ack_only(id).await;

    let children = runs.children();
    for follow_up in [runs.queue.job(&1), runs.queue.job(&1).group("a")] {
        let sent = children
            .each(&[1])
            .then(follow_up.delay(HOUR))
            .send()
            .await
            .unwrap();
        runs.end_delay(sent.id).await;
        runs.claim_all(&[]).await;
        runs.finish_child().await;
        runs.ack_only(sent.id).await;
    }
}

/// A delayed job joins at the back of its group, and a retrying job stays at the front.
// Guarantees: RP1
pub(in crate::steps) async fn run_now_keeps_group_order<H: Harness>(h: &H) {
    let runs = open(h).await;
    runs.set_policy(Policy::default().group_limit(1)).await;
    let delayed = runs
        .queue
        .job(&1)
        .group("a")
        .delay(HOUR)
        .send()
        .await
        .unwrap();
    let head = runs.send_grouped(2).await;
    let second = runs.send_grouped(3).await;
    runs.retry_only(head, "busy", 3600).await;
    runs.clock.advance(SECOND);
    runs.end_delay(delayed).await;
    assert_eq!(runs.run_now(second).await, RunNowOutcome::NotDelayed);
    runs.clock.advance(SECOND);
    let last = runs.send_grouped(4).await;
    runs.claim_all(&[]).await;
    runs.end_delay(head).await;
    for id in [head, second, delayed, last] {
        runs.ack_only(id).await;
    }
}

// Guarantees: RP1
pub(in crate::steps) async fn run_now_wakes_another_instance<H: Harness>(h: &H) {
    let runs = open(h).await;
    let operator = Runs::of(h.open_with_stopped_clock(&runs.clock).await, &runs.clock);
    let plain = runs.queue.job(&1).delay(DAY).send().await.unwrap();
    let grouped = runs
        .queue
        .job(&2)
        .group("a")
        .delay(DAY)
        .send()
        .await
        .unwrap();
    runs.clock.advance(SECOND);
    let worker = runs.worker(async |_, _, _| Ok(()));
    let stop = StopToken::new();
    let repair = async {
        for id in [plain, grouped] {
            // Give the worker time to go idle.
            tokio::time::sleep(h.quiet_period()).await;
            operator.end_delay(id).await;
            let is_done = async || operator.queue.get_job(id).await.unwrap().is_none();
            eventually(h, async || is_done().await.then_some(())).await;
        }
        stop.cancel();
    };
    let (summary, ()) = tokio::join!(Box::pin(worker.run(stop.clone())), repair);
    summary.unwrap();
}

/// A job that is run in the same second as it was replaced still joins at the back, also in a copy.
// Guarantees: RP1, RP11
pub(in crate::steps) async fn run_now_keeps_group_order_after_a_replacement<H: Harness>(h: &H) {
    let runs = open(h).await;
    runs.set_policy(Policy::default().group_limit(1)).await;
    let reminder = || {
        runs.queue
            .job(&1)
            .group("a")
            .delay(HOUR)
            .unique(KEY, OnConflict::Replace)
    };
    let replaced = reminder().send().await.unwrap().id;
    runs.clock.advance(SECOND);
    let ready = runs.send_grouped(2).await;
    runs.clock.advance(SECOND);
    reminder().send().await.unwrap();
    runs.end_delay(replaced).await;
    let copy = other_engine(&runs.clock).await;
    crate::transfer::copy(&runs.store, &copy.store).await;
    for id in [ready, replaced] {
        runs.ack_only(id).await;
        copy.ack_only(id).await;
    }
}

/// An engine must not mistake the longest delay for a wait for a fan-in's members.
// Guarantees: RP1
pub(in crate::steps) async fn run_now_ends_an_endless_delay<H: Harness>(h: &H) {
    let runs = open(h).await;
    let endless = || runs.queue.job(&1).group("a").delay(Duration::MAX);
    let grouped = endless().send().await.unwrap();
    let children = runs.children();
    let follow_up = children.each(&[1]).then(endless()).send().await.unwrap().id;
    runs.finish_child().await;
    for id in [grouped, follow_up] {
        runs.claim_all(&[]).await;
        runs.end_delay(id).await;
        runs.ack_only(id).await;
    }
}
