//! Graceful cancellation.

use std::time::SystemTime;

use super::*;
use crate::operate::deaths::{take_notices, watched};
use alkstore::engine::Policies as _;

/// A request ends each kind of wait, and every replay sees that. It consumes no signal. Later
/// steps, waits and children work normally, however often the request is repeated.
// Guarantees: WC5
pub(super) async fn a_cancellation_ends_exactly_one_wait<H: Harness>(h: &H) {
    let runs = open(h).await;
    let children = runs.children();
    let worker = runs.worker(async move |mut run, payload, log| {
        let waited = match payload {
            0 => run.sleep("wait", DAY).await,
            1 => run.sleep_until("wait", SystemTime::now() + DAY).await,
            2 => run.receive(PAID, DAY).await.map(drop),
            3 => run.join("wait", children.each(&[1]), DAY).await.map(drop),
            _ => run
                .call::<()>("wait", children.job(&1), DAY)
                .await
                .map(drop),
        };
        assert!(waited.as_ref().is_err_and(Failure::is_cancelled));
        log.step(&run, "clean up").await?;
        assert_eq!(run.receive(PAID, DAY).await?, Some(5));
        // Requests are stored under this name, but they aren't signals.
        assert_eq!(run.signal::<()>("cancel", MINUTE).await?, None);
        run.call::<()>("refund", children.job(&2), DAY).await??;
        waited
    });
    for payload in 0..5 {
        let id = runs.send(payload).await;
        runs.done(&worker, NOW).await;
        runs.pay(id, 5).await;
        runs.cancel(id).await;
        for (time, suspensions) in [(NOW, 1), (NOW, 0), (MINUTE, 1), (NOW, 0)] {
            assert_eq!(runs.cancel(id).await, CancelOutcome::Requested);
            let drained = runs.drain(&worker, time).await;
            assert_eq!((errors(&drained), drained.snoozed), (vec![], suspensions));
        }
        assert_eq!(runs.kinds(id).await[0], StepKind::Cancelled);
        assert_eq!(runs.finish_child().await, 2);
        let drained = runs.drain(&worker, NOW).await;
        assert_eq!((drained.cancelled, drained.unconsumed_signals), (1, 0));
    }
    assert_eq!(runs.log.all(), ["clean up"; 5]);
    runs.assert_tidy(h).await;
}

/// A signal that is named `cancel` is an ordinary signal.
// Guarantees: WC5
pub(super) async fn a_signal_named_cancel_cancels_nothing<H: Harness>(h: &H) {
    let runs = open(h).await;
    let id = runs.send(1).await;
    let worker = runs.worker(async |mut run, _, _| {
        run.sleep("pause", HOUR).await?;
        run.signal::<i64>("cancel", DAY).await.map(drop)
    });
    runs.done(&worker, NOW).await;
    runs.signal_live(id, "cancel", 1).await;
    let drained = runs.drain(&worker, HOUR).await;
    assert_eq!((drained.snoozed, drained.done), (0, 1));
}

/// A request interrupts neither a step, nor a step's backoff, nor the job's. The next join starts
/// no children, and a workflow without another wait completes normally.
// Guarantees: WC5
pub(super) async fn a_cancellation_interrupts_no_step_or_backoff<H: Harness>(h: &H) {
    let runs = open(h).await;
    runs.children()
        .set_policy(Policy::default().keep_done(DAY))
        .await
        .unwrap();
    let queue = runs.queue.clone();
    let children = runs.children();
    let worker = runs.worker(async move |mut run, payload, _| {
        let book = async || {
            assert_eq!(
                queue.workflow(run.id).request_cancel().await?,
                CancelOutcome::Requested
            );
            assert!(!run.cancel.is_cancelled());
            if run.claims == 1 {
                fail("busy")
            } else {
                Ok(())
            }
        };
        run.try_step("book", HOURLY, book).await??;
        match (run.claims, payload) {
            (2, _) => fail("outage"),
            (_, 0) => Ok(()),
            _ => run.join("ship", children.each(&[1]), DAY).await.map(drop),
        }
    });
    let ids = runs.queue.each(&[0, 1]).send().await.unwrap();
    for (claims, time) in [(1, NOW), (2, HOUR)] {
        runs.drain(&worker, time).await;
        for &id in &ids {
            runs.cancel(id).await;
            runs.drain(&worker, SECOND).await;
            assert_eq!(runs.job(id).await.claims, claims);
        }
    }
    let drained = runs.drain(&worker, MINUTE).await;
    assert_eq!(
        (drained.done, drained.cancelled, drained.unconsumed_signals),
        (1, 1, 0)
    );
    for state in [JobState::Pending, JobState::Cancelled] {
        assert_eq!(runs.children().jobs(state, None, 9).await.unwrap().jobs, []);
    }
}

/// A cancellation reaches grandchildren, and the children of a join that has timed out.
// Guarantees: WC5
pub(super) async fn a_cancellation_reaches_all_descendants<H: Harness>(h: &H) {
    let runs = open(h).await;
    let queue = runs.queue.clone();
    let worker = runs.worker(async move |mut run, depth, _| {
        if depth == 0 {
            return run.sleep("pause", DAY).await;
        }
        run.join("slow", queue.each(&[0, 0]), MINUTE).await?;
        Ok(run
            .call::<()>("next", queue.job(&(depth - 1)), DAY)
            .await??)
    });
    let id = runs.send(2).await;
    let unrelated = runs.send(0).await;
    runs.done(&worker, HOUR).await;
    runs.cancel(id).await;
    assert_eq!(runs.drain(&worker, NOW).await.cancelled, 7);
    assert_eq!(runs.listed(JobState::Pending).await, [unrelated]);
    assert_eq!(runs.done(&worker, DAY).await, 1);
    runs.assert_tidy(h).await;
}

/// A cancelled workflow frees its key and group, and leaves no death notice. `keep_done` retains
/// it with its steps, apart from the done jobs.
// Guarantees: WC6
pub(super) async fn a_cancelled_workflow_is_neither_done_nor_dead<H: Harness>(h: &H) {
    let mut runs = open(h).await;
    runs.queue = watched(&runs.store, QueueOpts::default()).await;
    runs.set_policy(
        Policy::default()
            .keep_done(HOUR)
            .group_limit(1)
            .hold_on_dead(),
    )
    .await;
    let send = async || {
        runs.queue
            .job(&1)
            .group("a")
            .unique(KEY, OnConflict::RunAgain)
            .send()
            .await
            .unwrap()
            .id
    };
    let worker = runs.worker(await_payment);
    let id = send().await;
    runs.done(&worker, NOW).await;
    send().await;
    runs.cancel(id).await;
    runs.pay(id, 5).await;
    let order = runs.queue.workflow(id);
    let (waited, drained) = futures::join!(order.wait(MINUTE), runs.drain(&worker, NOW));
    assert_eq!(waited.unwrap(), Waited::Cancelled(runs.job(id).await));
    assert_eq!(
        (
            errors(&drained),
            drained.cancelled,
            drained.unconsumed_signals
        ),
        (vec![], 1, 1)
    );
    assert_eq!(runs.kinds(id).await, [StepKind::Cancelled]);
    assert_eq!(runs.cancel(id).await, CancelOutcome::NotFound);
    assert_eq!(runs.pay(id, 5).await, SignalOutcome::NotFound);
    assert_eq!(runs.queue.requeue(id).await.unwrap(), None);
    assert_eq!(take_notices(&runs.queue).await, []);

    let rerun = runs
        .queue
        .workflow_by_key(KEY)
        .get()
        .await
        .unwrap()
        .unwrap()
        .id;
    runs.pay(rerun, 5).await;
    assert_eq!(runs.done(&worker, NOW).await, 1);
    assert_eq!(runs.listed(JobState::Cancelled).await, [id]);
    assert_eq!(runs.listed(JobState::Done).await, [rerun]);
    let counts = runs
        .store
        .engine()
        .count_policy_jobs(&["work"], 9)
        .await
        .unwrap();
    assert_eq!((counts[0].done, counts[0].cancelled), (1, 1));

    runs.clock.advance(HOUR);
    assert_eq!(order.get().await.unwrap(), None);
    assert!(runs.listed(JobState::Cancelled).await.is_empty());
    runs.queue.sweep_expired().await.unwrap();
    runs.set_policy(Policy::default()).await;
    runs.assert_tidy(h).await;
}

/// A failed clean-up is retried, even if its error quotes the cancellation.
// Guarantees: WC6
pub(super) async fn a_failed_clean_up_is_retried<H: Harness>(h: &H) {
    let runs = open(h).await;
    let id = runs.send(1).await;
    let worker = runs.worker(async |mut run, _, log| {
        let cancelled = &run.sleep("pause", DAY).await.unwrap_err();
        let refund = async || match log.add("refund") {
            1 => fail("outage"),
            _ => Ok(()),
        };
        if let Err(error) = &run.step("refund", refund).await {
            return fail(&format!("{error}, after {cancelled}"));
        }
        match log.add("notify") {
            1 => fail(&format!("no mail was sent, after {cancelled}")),
            _ => Err(cancelled.clone()),
        }
    });
    runs.done(&worker, NOW).await;
    runs.cancel(id).await;
    let drained = runs.drain(&worker, MINUTE).await;
    assert_eq!((drained.retried, drained.cancelled), (2, 1));
}

/// A job is cancelled at once if it is unclaimed and has begun no workflow, even if it is delayed,
/// grouped or requeued. A claimed job keeps its claim.
// Guarantees: WC6
pub(super) async fn only_an_unstarted_job_is_cancelled_at_once<H: Harness>(h: &H) {
    let runs = open(h).await;
    for (policy, kept) in [
        (Policy::default(), None),
        (Policy::default().keep_done(DAY), Some(JobState::Cancelled)),
    ] {
        runs.set_policy(policy).await;
        let claimed = runs.send(1).await;
        let claim = runs.queue.claim_one("w").await.unwrap().unwrap();
        assert_eq!(runs.cancel(claimed).await, CancelOutcome::Requested);
        assert!(claim.ack().await.unwrap());

        let requeued = runs.send(2).await;
        runs.kill_next().await;
        runs.requeue(requeued).await;
        let keyed = runs.send_keyed(3).await;
        let delayed = runs.queue.job(&4).delay(HOUR).send().await.unwrap();
        for id in [requeued, keyed, delayed, runs.send_grouped(5).await] {
            assert_eq!(runs.cancel(id).await, CancelOutcome::Cancelled);
            let job = runs.queue.workflow(id).get().await.unwrap();
            assert_eq!(job.map(|job| job.state), kept);
        }
        if kept.is_none() {
            runs.assert_tidy(h).await;
        }
    }
}
