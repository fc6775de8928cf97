//! The policies `resume_priority` and `free_group_on_wait`.

use super::*;
use alkstore::engine::Policies as _;

/// With `resume_priority`, a workflow resumes ahead of the backlog after a wait or a step's
/// backoff. The option never lowers a priority.
// Guarantees: WC9
pub(super) async fn a_resumed_workflow_can_overtake_the_backlog<H: Harness>(h: &H) {
    let runs = open(h).await;
    let worker = runs.worker(async |mut run, payload, log| {
        match (payload, run.claims) {
            (1 | 3, _) => run.sleep("pause", MINUTE).await?,
            (2, 1) => {
                run.try_step("book", HOURLY, async || fail("busy"))
                    .await??
            }
            _ => {}
        }
        log.add(payload);
        Ok(())
    });
    for policy in [Policy::default(), Policy::default().resume_priority(5)] {
        runs.set_policy(policy).await;
        runs.queue.each(&[1, 2]).send().await.unwrap();
        runs.queue.job(&3).priority(9).send().await.unwrap();
        runs.done(&worker, NOW).await;
        runs.send(0).await;
        runs.clock.advance(HOUR);
        assert_eq!(runs.done(&worker, NOW).await, 4);
    }
    assert_eq!(runs.log.all(), ["3", "0", "1", "2", "3", "1", "2", "0"]);
}

/// However its wait ends, a workflow that has freed its place needs room again, and joins the back
/// of its group. For its unique key it still counts as begun.
// Guarantees: WC9
pub(super) async fn a_wait_can_free_its_place_in_the_group<H: Harness>(h: &H) {
    let runs = open(h).await;
    runs.set_policy(freeing_groups()).await;
    let children = runs.children();
    let worker = runs.worker(async move |mut run, payload, log| {
        let waited = match payload {
            0 => Ok(()),
            1 => run.sleep("pause", 10 * SECOND).await,
            2 => run.join("ship", children.each(&[1]), DAY).await.map(drop),
            _ => run.receive(PAID, DAY).await.map(drop),
        };
        log.add(payload);
        waited
    });
    for payload in 1..=4 {
        let send = async |payload| {
            let job = runs.queue.job(&payload).group("a");
            job.unique(KEY, OnConflict::Replace)
                .send()
                .await
                .unwrap()
                .id
        };
        let id = send(payload).await;
        runs.done(&worker, NOW).await;
        assert_eq!(runs.listed(JobState::Waiting).await, [id]);
        let counts = runs
            .store
            .engine()
            .count_policy_jobs(&["runs"], 9)
            .await
            .unwrap();
        assert_eq!((counts[0].waiting, counts[0].unclaimed_s), (1, None));
        assert_eq!(send(9).await, id);

        runs.queue.each(&[0, 0]).group("a").send().await.unwrap();
        let blocker = runs.queue.claim_one("w").await.unwrap().unwrap();
        runs.clock.advance(10 * SECOND);
        match payload {
            2 => _ = runs.finish_child().await,
            3 => _ = runs.pay(id, 5).await,
            4 => _ = runs.cancel(id).await,
            _ => {}
        }
        assert!(runs.queue.claim_one("w").await.unwrap().is_none());
        assert!(blocker.ack().await.unwrap());
        runs.done(&worker, NOW).await;
    }
    assert_eq!(runs.log.all(), ["0", "1", "0", "2", "0", "3", "0", "4"]);
    runs.set_policy(Policy::default()).await;
    runs.assert_tidy(h).await;
}

// Guarantees: WC9
pub(super) async fn with_both_options_a_workflow_overtakes_its_groups_backlog<H: Harness>(h: &H) {
    let runs = open(h).await;
    runs.set_policy(freeing_groups().resume_priority(1)).await;
    let id = runs.send_grouped(1).await;
    runs.done(&runs.worker(await_payment), NOW).await;
    runs.send_grouped(2).await;
    runs.send_grouped(3).await;
    let blocker = runs.queue.claim_one("w").await.unwrap().unwrap();
    runs.clock.advance(10 * SECOND);
    runs.pay(id, 5).await;
    assert!(runs.queue.claim_one("w").await.unwrap().is_none());
    assert!(blocker.ack().await.unwrap());
    assert_eq!(runs.queue.claim_one("w").await.unwrap().unwrap().id, id);
}

// Guarantees: WC9, Y9
pub(super) async fn with_both_options_a_requeued_job_keeps_its_place<H: Harness>(h: &H) {
    let runs = open(h).await;
    runs.set_policy(freeing_groups().resume_priority(1).hold_on_dead())
        .await;
    let dead = runs.send_grouped(1).await;
    runs.kill_next().await;
    runs.send_grouped(2).await;
    runs.queue
        .job(&3)
        .group("a")
        .delay(SECOND)
        .send()
        .await
        .unwrap();
    runs.clock.advance(10 * SECOND);
    let id = runs.queue.requeue(dead).await.unwrap().unwrap();
    assert_eq!(runs.queue.claim_one("w").await.unwrap().unwrap().id, id);
}

/// A workflow that has freed its place can expire or be deleted. It still resumes on a signal or at
/// its deadline after the policy has changed, and obeys its group's rate.
// Guarantees: WC9
pub(super) async fn a_workflow_outside_its_group_is_never_stranded<H: Harness>(h: &H) {
    let runs = open(h).await;
    let worker = runs.worker(await_payment);
    for (policy, at_once) in [
        (freeing_groups(), 2),
        (Policy::default(), 2),
        (freeing_groups().group_rate(1, MINUTE), 1),
    ] {
        runs.set_policy(freeing_groups()).await;
        let expiring = runs
            .queue
            .job(&0)
            .group("a")
            .expires(MINUTE)
            .send()
            .await
            .unwrap();
        let ids = runs
            .queue
            .each(&[1, 2, 3, 4])
            .group("a")
            .send()
            .await
            .unwrap();
        assert_eq!(runs.drain(&worker, NOW).await.snoozed, 5);
        runs.set_policy(policy).await;
        assert!(runs.queue.cancel(ids[0]).await.unwrap());
        assert_eq!(runs.drain(&worker, HOUR).await.snoozed, 0);
        assert_eq!(runs.job(expiring).await.state, JobState::Dead);
        runs.pay(ids[1], 5).await;
        runs.pay(ids[2], 5).await;
        // An engine may answer with a short polling interval, in case the ready job is locked.
        let next = runs.store.engine().next_ready("runs").await.unwrap();
        assert!(next.is_some_and(|next| next <= SECOND / 10), "{next:?}");
        assert_eq!(runs.done(&worker, NOW).await, at_once);
        assert_eq!(runs.done(&worker, 23 * HOUR - SECOND).await, 2 - at_once);
        assert_eq!(runs.done(&worker, SECOND).await, 1);
    }
}

/// `free_group_on_wait` doesn't apply to a step's backoff, or to a by-key consumer's events.
// Guarantees: WC9
pub(super) async fn backoffs_and_keyed_events_keep_their_place<H: Harness>(h: &H) {
    let runs = open(h).await;
    runs.set_policy(freeing_groups()).await;
    runs.queue.each(&[1, 2]).group("a").send().await.unwrap();
    let worker = runs.worker(async |run, _, _| {
        run.try_step("book", HOURLY, async || fail("busy"))
            .await
            .map(drop)
    });
    assert_eq!(runs.drain(&worker, MINUTE).await.snoozed, 1);
    assert_eq!(runs.done(&worker, DAY).await, 2);

    let events = crate::support::filled(&runs.store, 2).await.typed::<i64>();
    let by_key = events.by_key(runs.queue.slots(1));
    let worker = runs
        .store
        .worker("w", ())
        .handle(by_key, async |mut run, _| run.sleep("pause", HOUR).await);
    assert_eq!(runs.drain(&worker, MINUTE).await.snoozed, 1);
}
