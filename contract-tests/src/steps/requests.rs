//! Cancellation requests that a job or its children could otherwise escape.

use alkstore::engine::{ClaimId, RunEnd, Workflows as _};

use super::*;

async fn charge(_: Attempt<()>, order: i64, log: Log) -> Result<(), Failure> {
    log.add(order);
    Ok(())
}

// Guarantees: WC12
pub(super) async fn a_plain_job_with_a_request_does_not_run_again<H: Harness>(h: &H) {
    let runs = open(h).await;
    let worker = runs.worker(charge);
    // How the attempt ends, and whether the request comes before that.
    for (end, is_running) in [
        ("retry", true),
        ("release", true),
        ("crash", true),
        ("die", true),
        ("die", false),
    ] {
        let id = runs.send(1).await;
        let claim = runs.queue.claim_one("w").await.unwrap().unwrap();
        if is_running {
            assert_eq!(runs.cancel(id).await, CancelOutcome::Requested);
            assert!(runs.queue.claim_one("w").await.unwrap().is_none());
        }
        match end {
            "retry" => assert!(claim.retry("outage", None).await.unwrap()),
            "release" => assert!(claim.release().await.unwrap()),
            "die" => assert!(claim.fail(None).await.unwrap()),
            _ => {}
        }
        if !is_running {
            assert_eq!(runs.cancel(id).await, CancelOutcome::Dead);
        }
        if end == "die" {
            runs.requeue(id).await;
        }
        runs.drain(&worker, HOUR).await;
        assert_eq!(runs.log.all(), [""; 0], "{end}");
        assert_eq!(runs.queue.workflow(id).get().await.unwrap(), None);
    }
    runs.assert_tidy(h).await;
}

/// Its first step may have taken effect, although nothing is stored.
// Guarantees: WC12
pub(super) async fn a_workflow_without_stored_steps_still_cleans_up<H: Harness>(h: &H) {
    let runs = open(h).await;
    let id = runs.send(1).await;
    let lost = runs.worker(async |run, _, _| run.step("charge", async || fail("no reply")).await);
    runs.drain(&lost, HOUR).await;
    runs.cancel(id).await;
    runs.requeue(id).await;
    assert_eq!(runs.done(&runs.worker(charge), NOW).await, 1);
}

// Guarantees: WC12
pub(super) async fn a_new_job_with_the_same_key_inherits_no_request<H: Harness>(h: &H) {
    let runs = open(h).await;
    let send = async |order, on_conflict| {
        let job = runs.queue.job(&order).unique(KEY, on_conflict);
        job.send().await.unwrap().id
    };
    let waits = runs.worker(async |mut run, order, log| {
        run.sleep("wait", NOW).await?;
        charge(run, order, log).await
    });
    let first = send(1, OnConflict::Keep).await;
    let workflow = runs.queue.workflow(first);
    let fails = runs.worker(async move |_, _, _| {
        workflow.request_cancel().await?;
        fail("outage")
    });
    runs.drain(&fails, NOW).await;
    send(2, OnConflict::Keep).await;
    runs.done(&waits, HOUR).await;

    let third = send(3, OnConflict::Keep).await;
    let claim = runs.queue.claim_one("w").await.unwrap().unwrap();
    runs.cancel(third).await;
    assert!(claim.release().await.unwrap());
    assert_eq!(send(4, OnConflict::Replace).await, third);
    runs.done(&waits, HOUR).await;
    assert_eq!(runs.log.all(), ["2", "4"]);

    // The cancelled job must not hold its key during a delay, or `Keep` would drop the new order.
    for way in ["retry", "snooze", "worker's snooze"] {
        runs.log.0.lock().unwrap().clear();
        let id = send(5, OnConflict::Keep).await;
        let workflow = runs.queue.workflow(id);
        if way == "worker's snooze" {
            let snooze = async move |_, _| {
                workflow.request_cancel().await?;
                Ok::<_, Failure>(alkstore::worker::Outcome::Snooze(MINUTE))
            };
            let snoozes = (runs.store.worker("w", ())).handle(runs.queue.slots(1), snooze);
            runs.drain(&snoozes, NOW).await;
        } else {
            let claim = runs.queue.claim_one("w").await.unwrap().unwrap();
            runs.cancel(id).await;
            let applied = match way {
                "retry" => claim.retry("outage", Some(60)).await,
                _ => claim.snooze(60).await,
            };
            assert!(applied.unwrap());
        }
        send(6, OnConflict::Keep).await;
        runs.done(&waits, HOUR).await;
        assert_eq!(runs.log.all(), ["6"], "{way}");
    }
}

// Guarantees: WC12
pub(super) async fn a_request_by_key_drops_the_rerun<H: Harness>(h: &H) {
    let runs = open(h).await;
    runs.send_keyed(1).await;
    let claim = runs.queue.claim_one("w").await.unwrap().unwrap();
    let rerun = runs.queue.job(&2).unique(KEY, OnConflict::RunAgain);
    rerun.send().await.unwrap();
    runs.queue
        .workflow_by_key(KEY)
        .request_cancel()
        .await
        .unwrap();
    assert!(claim.ack().await.unwrap());
    assert_eq!(runs.done(&runs.worker(charge), HOUR).await, 0);
    runs.send_keyed(3).await;
    assert_eq!(runs.done(&runs.worker(charge), HOUR).await, 1);
}

/// A worker has found a request and no signals, and is about to end the job.
// Guarantees: WC12
pub(super) async fn a_signal_just_after_the_claim_keeps_a_cancelled_job<H: Harness>(h: &H) {
    let runs = open(h).await;
    let id = runs.send(1).await;
    let job = runs.queue.claim_one("w").await.unwrap().unwrap();
    runs.cancel(id).await;
    let workflow = runs.queue.workflow(id);
    workflow.signal_untyped("paid", &250).await.unwrap();

    let claim = ClaimId {
        queue: "runs",
        id,
        claims: 1,
    };
    let ended = runs.store.engine().end_run(&claim, RunEnd::Cancelled);
    assert!(!ended.await.unwrap());
    assert!(job.release().await.unwrap());
}

// Guarantees: WC12
pub(super) async fn a_job_with_signals_gets_to_clean_up<H: Harness>(h: &H) {
    let runs = open(h).await;
    let id = runs.send_keyed(1).await;
    runs.pay(id, 250).await;
    assert_eq!(runs.cancel(id).await, CancelOutcome::Requested);
    // A replacement would take the payment, and nobody would refund it.
    let next = runs.queue.job(&2).unique(KEY, OnConflict::Replace);
    next.send().await.unwrap();
    assert_eq!(runs.current(id).await.payload, b"1");
    let worker = runs.worker(async |mut run, _, log| {
        let cancelled = run.receive(PAID, DAY).await.unwrap_err();
        log.add(format!("{:?}", run.receive(PAID, NOW).await?));
        Err(cancelled)
    });
    assert_eq!(runs.drain(&worker, NOW).await.cancelled, 1);
    assert_eq!(runs.log.all(), ["Some(250)"]);
}

// Guarantees: WC13
pub(super) async fn a_request_reaches_a_dead_child<H: Harness>(h: &H) {
    let runs = open(h).await;
    let children = runs.children();
    let queue = children.clone();
    let parent = runs.worker(async move |mut run, _, _| {
        run.call::<()>("pay out", queue.job(&1), HOUR).await?.ok();
        run.sleep("wait", DAY).await
    });
    for requeues_first in [true, false] {
        let id = runs.send(0).await;
        runs.drain(&parent, NOW).await;
        let child = children.claim_one("w").await.unwrap().unwrap();
        let dead = child.id;
        assert!(child.fail(None).await.unwrap());
        runs.drain(&parent, NOW).await;
        let requeue = async || children.requeue(dead).await.unwrap().unwrap();
        if requeues_first {
            requeue().await;
        }
        runs.cancel(id).await;
        assert_eq!(runs.drain(&parent, NOW).await.cancelled, 1);
        if !requeues_first {
            requeue().await;
        }
        assert!(children.claim_one("w").await.unwrap().is_none());
    }
}

// Guarantees: WC6
pub(super) async fn a_parent_with_a_dead_child_can_be_cancelled<H: Harness>(h: &H) {
    let runs = open(h).await;
    let children = runs.children();
    let parent = runs.worker(async move |mut run, _, _| {
        run.call::<()>("pay out", children.job(&1), HOUR)
            .await?
            .ok();
        run.sleep("wait", DAY).await
    });
    let id = runs.send(0).await;
    runs.drain(&parent, NOW).await;
    let child = runs.children().claim_one("w").await.unwrap().unwrap();
    assert!(child.fail(None).await.unwrap());
    runs.drain(&parent, NOW).await;
    runs.cancel(id).await;
    assert_eq!(runs.drain(&parent, NOW).await.cancelled, 1);
}

/// No worker runs the parent or its child after the request.
// Guarantees: WC13
pub(super) async fn a_request_reaches_awaited_children_at_once<H: Harness>(h: &H) {
    let runs = open(h).await;
    let (queue, children) = (runs.queue.clone(), runs.children());
    let worker = runs.worker(async move |mut run, depth, _| {
        let next = if depth == 0 { &queue } else { &children };
        let cancelled = run
            .call::<()>("pay out", next.job(&1), DAY)
            .await
            .unwrap_err();
        run.call::<()>("refund", children.job(&2), DAY).await?.ok();
        Err(cancelled)
    });
    let id = runs.send(0).await;
    runs.drain(&worker, NOW).await;
    runs.cancel(id).await;
    assert!(runs.children().claim_one("w").await.unwrap().is_none());

    // A repeated request must not reach the clean-up.
    runs.drain(&worker, NOW).await;
    runs.cancel(id).await;
    assert_eq!(
        [runs.finish_child().await, runs.finish_child().await],
        [2, 2]
    );
}

// Guarantees: WC6
pub(super) async fn a_cancellation_survives_another_error_type<H: Harness>(h: &H) {
    type Boxed = Box<dyn std::error::Error + Send + Sync>;
    let runs = open(h).await;
    let worker = runs.worker(async |mut run, way, _| {
        let failure = match way {
            3 => Failure::permanent("declined"),
            _ => run.sleep("wait", DAY).await.unwrap_err(),
        };
        Err(match way {
            0 => String::from(failure).into(),
            1 => std::io::Error::other(failure).into(),
            _ => Boxed::from(failure).into(),
        })
    });
    let ids = runs.queue.each(&[0, 1, 2]).send().await.unwrap();
    runs.done(&worker, NOW).await;
    for id in ids {
        runs.cancel(id).await;
    }
    runs.send(3).await;
    let drained = runs.drain(&worker, HOUR).await;
    assert_eq!((drained.cancelled, errors(&drained)), (3, vec!["declined"]));
}

// Guarantees: WC3
pub(super) async fn a_kept_success_supersedes_a_dead_job_with_its_key<H: Harness>(h: &H) {
    let runs = open(h).await;
    runs.set_policy(Policy::default().keep_done(DAY)).await;
    let by_key = runs.queue.workflow_by_key(KEY);
    let latest = async || {
        by_key
            .latest()
            .await
            .unwrap()
            .map(|job| (job.id, job.state))
    };
    assert_eq!(latest().await, None);
    let dead = runs.send_keyed(1).await;
    runs.kill_next().await;
    let cancelled = runs.send_keyed(2).await;
    assert_eq!(latest().await, Some((cancelled, JobState::Pending)));
    runs.cancel(cancelled).await;
    assert_eq!(latest().await, Some((cancelled, JobState::Cancelled)));
    assert_eq!(by_key.get().await.unwrap().unwrap().id, dead);

    let done = runs.send_keyed(3).await;
    runs.done(&runs.worker(charge), NOW).await;
    assert_eq!(
        by_key.signal(PAID, &1).await.unwrap(),
        SignalOutcome::NotFound
    );
    assert_eq!(latest().await, Some((done, JobState::Done)));
    runs.clock.advance(2 * DAY);
    assert_eq!(latest().await, Some((dead, JobState::Dead)));
}

// Guarantees: WC13
pub(super) async fn a_request_reaches_the_child_that_a_dead_parent_gave_up_on<H: Harness>(h: &H) {
    let runs = open(h).await;
    let children = runs.children();
    let worker = runs.worker(async move |mut run, _, _| {
        let paid = run.call::<()>("pay out", children.job(&1), HOUR).await?;
        paid.map_err(Failure::permanent)
    });
    let id = runs.send(0).await;
    assert_eq!(runs.drain(&worker, DAY).await.dead, 1);
    assert_eq!(runs.cancel(id).await, CancelOutcome::Dead);
    assert!(runs.children().claim_one("w").await.unwrap().is_none());
}

// Guarantees: WC12
pub(super) async fn a_replacement_never_takes_a_cancelled_jobs_signal<H: Harness>(h: &H) {
    let runs = open(h).await;
    let worker = runs.worker(async |mut run, order, log| {
        let waited = run.sleep("wait", NOW).await;
        log.add(format!("{order} got {:?}", run.receive(PAID, NOW).await?));
        waited
    });
    for (dies, signals_first) in [(false, false), (false, true), (true, false), (true, true)] {
        runs.log.0.lock().unwrap().clear();
        let id = runs.send_keyed(1).await;
        let mut claim = runs.queue.claim_one("w").await.unwrap();
        if dies {
            assert!(claim.take().unwrap().fail(None).await.unwrap());
        }
        if signals_first {
            runs.pay(id, 250).await;
        }
        runs.cancel(id).await;
        if !signals_first {
            runs.pay(id, 250).await;
        }
        match claim {
            Some(claim) => assert!(claim.release().await.unwrap()),
            None => _ = runs.requeue(id).await,
        }
        let next = runs.queue.job(&2).unique(KEY, OnConflict::RunAgain);
        next.send().await.unwrap();
        runs.drain(&worker, NOW).await;
        let expected = ["1 got Some(250)", "2 got None"];
        assert_eq!(runs.log.all(), expected, "{dies}, {signals_first}");
    }
}

/// The replacement has the same id as the job that is being cancelled.
// Guarantees: WC12
pub(super) async fn a_late_cancel_never_hits_a_replacement<H: Harness>(h: &H) {
    let runs = open(h).await;
    for round in 0..60 {
        let id = runs.send_keyed(1).await;
        let claim = runs.queue.claim_one("w").await.unwrap().unwrap();
        runs.cancel(id).await;
        let replace = async {
            // Aim at the gap between the snooze and the cancel that follows it.
            let is_claimed = |job: Job| job.state == JobState::Processing;
            while runs
                .queue
                .get_job(id)
                .await
                .unwrap()
                .is_some_and(is_claimed)
            {
                tokio::task::yield_now().await;
            }
            let next = runs.queue.job(&2).unique(KEY, OnConflict::RunAgain);
            next.send().await.unwrap();
        };
        let (snoozed, ()) = futures::join!(claim.snooze(60), replace);
        assert!(snoozed.unwrap());
        assert_eq!(runs.done(&runs.worker(charge), NOW).await, 1, "{round}");
    }
}
