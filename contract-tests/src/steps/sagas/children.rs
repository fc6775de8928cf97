//! No compensation overtakes a child's effect.

use super::*;

const PARENT: Script = &[
    Owe("refund"),
    Owe("release"),
    Join(3),
    Sleep("wait"),
    Pivot("ship"),
];

// Guarantees: SG4, SG7
pub(in crate::steps) async fn compensations_wait_for_running_children<H: Harness>(h: &H) {
    let runs = open(h).await;
    for deletes in [false, true] {
        let id = runs.start(PARENT).await;
        let mut running = runs.children().claim_batch("w", 2).await.unwrap();
        if deletes {
            assert!(runs.queue.cancel(id).await.unwrap());
        } else {
            runs.cancel(id).await;
        }
        runs.play(PARENT, NOW).await;
        assert!(runs.is_gone(id).await);
        // The third child hadn't started, and is gone.
        assert!(runs.children().claim_one("w").await.unwrap().is_none());

        assert!(running.remove(0).ack().await.unwrap());
        assert_eq!(runs.compensate(MINUTE).await, [""; 0]);
        assert!(running.remove(0).release().await.unwrap());
        assert!(runs.children().claim_one("w").await.unwrap().is_none());
        assert_eq!(runs.compensate(NOW).await, ["release", "refund"]);
        runs.assert_all_tidy(h).await;
    }
}

// Guarantees: SG4
pub(in crate::steps) async fn a_rollback_reaches_dead_and_requeued_children<H: Harness>(h: &H) {
    let runs = open(h).await;
    let children = runs.children();
    runs.start(PARENT).await;
    let mut dead = Vec::new();
    for child in children.claim_batch("w", 3).await.unwrap() {
        dead.push(child.id);
        assert!(child.fail(None).await.unwrap());
    }
    runs.play(PARENT, NOW).await;
    children.requeue(dead[0]).await.unwrap().unwrap();
    runs.clock.advance(DAY + HOUR);
    let running = children.claim_one("w").await.unwrap().unwrap();
    children.requeue(dead[1]).await.unwrap().unwrap();

    runs.play(&[FailForGood], NOW).await;
    children.requeue(dead[2]).await.unwrap().unwrap();
    assert!(children.claim_one("w").await.unwrap().is_none());
    assert_eq!(runs.log.all(), [""; 0]);
    assert!(running.ack().await.unwrap());
    assert_eq!(runs.compensate(NOW).await, ["release", "refund"]);
}

// Guarantees: SG2
pub(in crate::steps) async fn a_request_after_the_pivot_spares_the_children<H: Harness>(h: &H) {
    let runs = open(h).await;
    let script = &[Owe("refund"), Pivot("ship"), Join(1)];
    let id = runs.start(script).await;
    runs.cancel(id).await;
    runs.play(script, NOW).await;
    runs.finish_child().await;
    assert_eq!(runs.done(&runs.deploy(script), NOW).await, 1);
}

/// Its handler only stops when it notices that it has lost its claim.
// Guarantees: SG4
pub(in crate::steps) async fn compensations_wait_for_the_lease_of_a_deleted_child<H: Harness>(
    h: &H,
) {
    let runs = open(h).await;
    let children = runs.children();
    for (way, is_before_rollback) in (0..4).flat_map(|way| [(way, true), (way, false)]) {
        let script: Script = match way {
            3 => &[Owe("refund"), JoinExpiring],
            _ => &[Owe("refund"), Join(1)],
        };
        let id = runs.start(script).await;
        let child = children.claim_one("w").await.unwrap().unwrap();
        if !is_before_rollback {
            assert!(runs.queue.cancel(id).await.unwrap());
        }
        runs.clock.advance(2 * SECOND);
        let job = children.get_job(child.id).await.unwrap().unwrap();
        let fan_in = job.member_of.unwrap();
        let ended = match way {
            1 => {
                children
                    .cancel_where(|_| true)
                    .run()
                    .await
                    .unwrap()
                    .cancelled
                    == 1
            }
            2 if is_before_rollback => runs.store.cancel_members(fan_in).await.unwrap(),
            3 => children.sweep_expired().await.unwrap().expired == 1,
            _ => children.cancel(child.id).await.unwrap(),
        };
        let members = runs.store.ended_members(fan_in, 0, 9).await.unwrap();
        assert!(ended && members[0].output.is_none(), "{way}");
        if is_before_rollback {
            assert!(runs.queue.cancel(id).await.unwrap());
        }
        let left = child.claim_expires_at.unwrap() - child.claimed_at.unwrap() - 2;
        let left = Duration::from_secs(left.try_into().unwrap());
        assert_eq!(runs.compensate(left).await, [""; 0], "{way}");
        assert_eq!(runs.compensate(2 * SECOND).await, ["refund"], "{way}");
    }
}

/// A requeued child is no longer a member of its join.
// Guarantees: SG4
pub(in crate::steps) async fn compensations_wait_for_the_lease_of_a_requeued_child<H: Harness>(
    h: &H,
) {
    let runs = open(h).await;
    let children = runs.children();
    let script = &[Owe("refund"), Join(1), Sleep("wait")];
    let id = runs.start(script).await;
    let dead = children.claim_one("w").await.unwrap().unwrap();
    let dead_id = dead.id;
    assert!(dead.fail(None).await.unwrap());
    runs.play(script, NOW).await;
    children.requeue(dead_id).await.unwrap().unwrap();
    let child = children.claim_one("w").await.unwrap().unwrap();
    assert!(children.cancel(child.id).await.unwrap());
    assert!(runs.queue.cancel(id).await.unwrap());

    let lease = child.claim_expires_at.unwrap() - child.claimed_at.unwrap();
    let lease = Duration::from_secs(lease.try_into().unwrap());
    assert_eq!(runs.compensate(lease).await, [""; 0]);
    assert_eq!(runs.compensate(2 * SECOND).await, ["refund"]);
}

/// No rollback could find or wait for the grandchildren once the child has ended.
// Guarantees: SG12
pub(in crate::steps) async fn a_sagas_child_must_owe_before_it_delegates<H: Harness>(h: &H) {
    let runs = open(h).await;
    let (undo, children) = (runs.undo(), runs.children());
    let grandchildren = runs.store.queue("grandchildren", QueueOpts::default());
    let grandchildren = grandchildren.unwrap().typed::<i64>();
    let delegate = |owes: bool| {
        let (undo, queue) = (undo.clone(), grandchildren.clone());
        let handler = async move |mut run: Attempt<()>, _| {
            if !owes {
                run.call::<()>("refused", queue.job(&0), HOUR).await.ok();
            }
            let undone = "undo the grandchild".to_owned();
            run.add_compensation("undo", undo.job(&undone)).await?;
            run.call::<()>("charge", queue.job(&0), NOW).await?.ok();
            run.point_of_no_return("done", async || Ok(())).await
        };
        (runs.store.worker("w", ())).handle(children.slots(1), handler)
    };
    runs.start(&[Owe("refund"), Join(1)]).await;
    // Ignoring the refusal doesn't help, or a replay would make the refused call after all.
    let refused = runs.drain(&delegate(false), NOW).await;
    assert_failed(&refused, &["a saga's child", "`add_compensation`"]);
    assert!(grandchildren.claim_one("w").await.unwrap().is_none());

    runs.clock.advance(MINUTE);
    let abandons = runs.drain(&delegate(true), NOW).await;
    assert_failed(&abandons, &["still has live children"]);
    // A requeued grandchild has left its join, but is still live.
    let dead = grandchildren.claim_one("w").await.unwrap().unwrap();
    let dead_id = dead.id;
    assert!(dead.fail(None).await.unwrap());
    grandchildren.requeue(dead_id).await.unwrap().unwrap();
    runs.clock.advance(MINUTE);
    let abandons = runs.drain(&delegate(true), NOW).await;
    assert_failed(&abandons, &["still has live children"]);
    let running = grandchildren.claim_one("w").await.unwrap().unwrap();
    let deleted = children.cancel_where(|_| true).run().await.unwrap();
    assert_eq!(deleted.cancelled, 1);
    assert_eq!(runs.compensate(MINUTE).await, [""; 0]);
    assert!(running.ack().await.unwrap());
    assert_eq!(runs.compensate(NOW).await, ["undo the grandchild"]);
}

/// The grandchild is deleted while it runs, so the pivot must snooze without using up its attempts.
// Guarantees: SG12
pub(in crate::steps) async fn a_pivot_outwaits_a_requeued_grandchilds_lease<H: Harness>(h: &H) {
    let runs = open(h).await;
    let grandchildren = runs.store.queue("grandchildren", QueueOpts::default());
    let grandchildren = grandchildren.unwrap().typed::<i64>();
    let (undo, queue) = (runs.undo(), grandchildren.clone());
    let handler = async move |mut run: Attempt<()>, _| {
        let undone = "undo the grandchild".to_owned();
        run.add_compensation("undo", undo.job(&undone)).await?;
        run.call::<()>("charge", queue.job(&0), HOUR).await?.ok();
        run.point_of_no_return("done", async || Ok(())).await
    };
    let worker = (runs.store.worker("w", ())).handle(runs.children().slots(1), handler);
    runs.start(&[Owe("refund"), Join(1)]).await;
    runs.drain(&worker, NOW).await;
    let dead = grandchildren.claim_one("w").await.unwrap().unwrap();
    let dead_id = dead.id;
    assert!(dead.fail(None).await.unwrap());
    grandchildren.requeue(dead_id).await.unwrap().unwrap();
    let requeued = grandchildren.claim_one("w").await.unwrap().unwrap();
    assert!(grandchildren.cancel(requeued.id).await.unwrap());
    assert_eq!(runs.done(&worker, NOW).await, 0);
    assert_eq!(runs.done(&worker, HOUR).await, 1);
}

// Guarantees: SG12
pub(in crate::steps) async fn the_death_handler_of_a_sagas_child_can_delegate<H: Harness>(h: &H) {
    let runs = open(h).await;
    let (children, alerts) = (runs.children(), runs.undo());
    let alert = async move |mut run: Attempt<()>, _: alkstore::Death<i64>| {
        let alert = "alert".to_owned();
        run.call::<()>("alert", alerts.job(&alert), HOUR)
            .await
            .map(drop)
    };
    let worker = (runs.with_undo(runs.store.worker("w", ())))
        .handle(children.slots(1), async |_, _| {
            fail("declined").map_err(Failure::permanent)
        })
        .handle(children.deaths(), alert);
    runs.start(&[Owe("refund"), Join(1)]).await;
    runs.drain(&worker, NOW).await;
    assert_eq!(runs.log.all(), ["alert"]);
}

// Guarantees: SG5
pub(in crate::steps) async fn skipping_a_compensation_does_not_release_the_next_early<
    H: Harness,
>(
    h: &H,
) {
    let runs = open(h).await;
    let id = runs.start(&[Owe("refund"), Owe("release"), Join(1)]).await;
    let child = runs.children().claim_one("w").await.unwrap().unwrap();
    assert!(runs.queue.cancel(id).await.unwrap());
    let undo = runs.undo();
    let waiting = undo.jobs(JobState::Waiting, None, 9).await.unwrap().jobs;
    let first = waiting.iter().map(|job| job.id).min().unwrap();
    assert!(!undo.cancel(first).await.unwrap());

    // The first compensation is now delayed until the child's lease has ended.
    assert!(runs.children().cancel(child.id).await.unwrap());
    assert_eq!(runs.compensate(NOW).await, [""; 0]);
    assert!(!undo.cancel(first).await.unwrap());
    let outcome = undo.workflow(first).request_cancel().await.unwrap();
    assert_eq!(outcome, CancelOutcome::Requested);
    assert_eq!(runs.compensate(MINUTE).await, [""; 0]);
    assert_eq!(runs.compensate(HOUR).await, ["refund"]);

    // Once its turn has come, it can be cancelled even if nobody claims from its queue.
    let id = runs.start(&[Owe("refund"), Owe("release"), Join(1)]).await;
    let child = runs.children().claim_one("w").await.unwrap().unwrap();
    assert!(runs.queue.cancel(id).await.unwrap());
    let waiting = undo.jobs(JobState::Waiting, None, 9).await.unwrap().jobs;
    assert!(child.ack().await.unwrap());
    let first = waiting.iter().map(|job| job.id).min().unwrap();
    assert!(undo.cancel(first).await.unwrap());
    assert_eq!(runs.compensate(NOW).await, ["refund"]);
}

// Guarantees: RP4
pub(in crate::steps) async fn a_restart_waits_for_the_lease_of_a_deleted_child<H: Harness>(h: &H) {
    let runs = open(h).await;
    let script = &[Owe("refund"), Join(1), Fail];
    let workflow = runs.queue.workflow(runs.start(script).await);
    let child = runs.children().claim_one("w").await.unwrap().unwrap();
    assert!(runs.children().cancel(child.id).await.unwrap());
    runs.play(script, MINUTE).await;
    let refusal = workflow.plan_restart("join").await.unwrap().err().unwrap();
    assert_eq!(refusal, alkstore::RestartError::LiveChildren("join".into()));
    runs.clock.advance(HOUR);
    assert!(workflow.plan_restart("join").await.unwrap().is_ok());
}

// Guarantees: SG17
pub(in crate::steps) async fn a_child_that_is_requeued_after_the_rollback_only_cleans_up<
    H: Harness,
>(
    h: &H,
) {
    let runs = open(h).await;
    let children = runs.children();
    for is_in_branch in [false, true] {
        let payments = |is_down: bool| {
            let log = runs.log.clone();
            let handler = async move |run: Attempt<()>, _| {
                log.step(&run, "reserve").await?;
                if is_down {
                    fail("503").map_err(Failure::permanent)?;
                }
                let charged = match is_in_branch {
                    true => run.all_of(1, [log.step(&run, "charge")]).await.map(drop),
                    false => log.step(&run, "charge").await.map(drop),
                };
                if charged.as_ref().is_err_and(Failure::is_cancelled) {
                    log.step(&run, "clean up").await?;
                }
                charged
            };
            (runs.store.worker("w", ())).handle(children.slots(1), handler)
        };
        let script = &[Owe("refund"), Join(1), FailForGood];
        runs.start(script).await;
        assert_eq!(runs.drain(&payments(true), NOW).await.dead, 1);
        runs.play(script, NOW).await;
        let child = children.jobs(JobState::Dead, None, 9).await.unwrap().jobs[0].id;

        children.requeue(child).await.unwrap().unwrap();
        let drained = runs.drain(&payments(false), NOW).await;
        let path = ["reserve", "refund", "clean up"];
        assert_eq!(runs.log.all(), path[..3 - usize::from(is_in_branch)]);
        assert_eq!(drained.cancelled, 1);
    }
}

/// Without its tenant, a refund under row-level security would change nothing, and succeed.
// Guarantees: SG18
pub(in crate::steps) async fn children_and_compensations_inherit_headers<H: Harness>(h: &H) {
    let runs = open(h).await;
    let (undo, children) = (runs.undo(), runs.children());
    let order = runs
        .queue
        .job(&0)
        .header("tenant", "acme")
        .header("step", "order");
    let id = order.header("traceparent", "00-1").send().await.unwrap();
    let worker = runs.worker(async move |mut run, _, _| {
        let refund = "refund".to_owned();
        let refund = undo.job(&refund).header("step", "other");
        run.add_compensation("refund", refund).await?;
        let child = children.each(&[0]).header("step", "other");
        run.join("join", child, HOUR).await.map(drop)
    });
    runs.done(&worker, NOW).await;
    let child = runs.children().claim_one("w").await.unwrap().unwrap();
    let child_headers = child.headers.clone();
    assert!(child.ack().await.unwrap());
    assert!(runs.queue.cancel(id).await.unwrap());
    let refund = runs.undo().claim_one("w").await.unwrap().unwrap();
    for headers in [&child_headers, &refund.headers] {
        let names = ["tenant", "step", "traceparent", "alkstore-saga"];
        let expected = [Some("acme"), Some("other"), None, None];
        assert_eq!(names.map(|name| headers.get(name)), expected);
    }
}
