//! A cancellation request ends the backoff of a saga that it will roll back.

use alkstore::worker::Outcome;

use super::*;

const FAILING: Script = &[Owe("refund"), Fail];

impl<E: Engine> Runs<E> {
    /// Returns a worker for a saga that joins one child, which runs this script.
    fn deploy_with_child(&self, script: Script) -> Worker<E, ()> {
        let (log, queues) = (self.log.clone(), (self.undo(), self.children()));
        let child = move |run, _| play(script, run, log, queues);
        let parent = self.deploy(&[Owe("refund"), Join(1)]);
        parent.handle(self.children().slots(1), child)
    }
}

// Guarantees: LR2
pub(in crate::steps) async fn a_request_refunds_a_failing_saga_at_once<H: Harness>(h: &H) {
    let runs = open(h).await.retrying_for_a_day();
    let id = runs.send(0).await;
    runs.play(FAILING, 2 * HOUR).await;
    assert_eq!(runs.cancel(id).await, CancelOutcome::Requested);
    let drained = runs.play(FAILING, NOW).await;
    assert_eq!((drained.cancelled, drained.retried), (1, 0));
    assert_eq!(runs.log.all(), ["refund"]);
    runs.assert_all_tidy(h).await;
}

/// It doesn't matter how the request arrives, or whether the saga has freed its place in its group.
// Guarantees: LR2
pub(in crate::steps) async fn a_request_ends_every_kind_of_retry_delay<H: Harness>(h: &H) {
    let runs = open(h).await;
    let ways = ["afterwards", "in a transaction", "during the attempt"];
    let delays = ["backoff", "snooze", "between tries"];
    let cases = ways.map(|way| delays.map(|delay| (way, delay))).concat();
    for policy in [freeing_on_retry(), Policy::default()] {
        runs.set_policy(policy).await;
        for &(way, delay) in &cases {
            let id = runs.send_grouped(0).await;
            let (undo, workflow) = (runs.undo(), runs.queue.workflow(id));
            let handler = async move |run: Attempt<()>, _| {
                run.add_compensation("refund", undo.job(&"refund".to_owned()))
                    .await?;
                if way == "during the attempt" {
                    workflow.request_cancel().await?;
                }
                let charge = async || fail("503");
                match delay {
                    "backoff" => run.step("charge", charge).await?,
                    "between tries" => run.try_step("charge", HOURLY, charge).await??,
                    _ => {}
                }
                Ok(Outcome::Snooze(HOUR))
            };
            let worker = (runs.store.worker("w", ())).handle(runs.queue.slots(1), handler);
            runs.drain(&worker, NOW).await;
            if way == "afterwards" {
                runs.cancel(id).await;
            } else if way == "in a transaction" {
                let mut tx = runs.store.begin_tx().await.unwrap();
                let workflow = runs.queue.workflow(id);
                workflow.request_cancel_tx(&mut tx).await.unwrap();
                tx.commit().await.unwrap();
            }
            runs.play(FAILING, NOW).await;
            assert_eq!(runs.log.take(), ["refund"], "{delay}, {way}, {policy:?}");
        }
    }
    runs.assert_all_tidy(h).await;
}

// Guarantees: LR2
pub(in crate::steps) async fn a_request_ends_the_backoff_of_a_manual_claim<H: Harness>(h: &H) {
    let runs = open(h).await;
    let id = runs.start(FAILING).await;
    runs.clock.advance(MINUTE);
    let claim = runs.claim_only(id).await;
    runs.cancel(id).await;
    assert!(claim.retry("503", None).await.unwrap());
    runs.claim_all(&[]).await;
    assert_eq!(runs.compensate(NOW).await, ["refund"]);
}

// Guarantees: LR2
pub(in crate::steps) async fn a_request_in_a_backoff_respects_pauses_and_limits<H: Harness>(h: &H) {
    let runs = open(h).await;
    let id = runs.start(FAILING).await;
    runs.queue.pause().await.unwrap();
    runs.cancel(id).await;
    runs.play(FAILING, NOW).await;
    assert_eq!(runs.log.all(), [""; 0]);
    runs.queue.resume().await.unwrap();
    runs.play(FAILING, NOW).await;
    assert_eq!(runs.log.take(), ["refund"]);

    for policy in [Policy::default().limit(1), freeing_on_retry()] {
        runs.set_policy(policy).await;
        let id = runs.send_grouped(0).await;
        runs.play(FAILING, NOW).await;
        let running = runs.claim_only(runs.send_grouped(1).await).await;
        runs.cancel(id).await;
        runs.play(FAILING, NOW).await;
        assert_eq!(runs.log.all(), [""; 0], "{policy:?}");
        assert!(running.ack().await.unwrap());
        runs.play(FAILING, NOW).await;
        assert_eq!(runs.log.take(), ["refund"], "{policy:?}");
    }
}

// Guarantees: LR2
pub(in crate::steps) async fn a_rollback_ends_the_backoff_of_a_child_that_owes<H: Harness>(h: &H) {
    let runs = open(h).await;
    let worker = runs.deploy_with_child(&[Owe("release"), Fail]);
    for deletes in [false, true] {
        let id = runs.send(0).await;
        assert_failed(&runs.drain(&worker, NOW).await, &["outage"]);
        if deletes {
            assert!(runs.queue.cancel(id).await.unwrap());
        } else {
            runs.cancel(id).await;
        }
        runs.done(&worker, NOW).await;
        let mut log = runs.log.take();
        log.sort();
        assert_eq!(log, ["refund", "release"], "{deletes}");
    }
    runs.assert_all_tidy(h).await;
}

/// An early retry would only use up an attempt, because the request can't roll these workflows back.
// Guarantees: LR2, WC5
pub(in crate::steps) async fn a_workflow_that_is_in_doubt_or_owes_nothing_keeps_its_backoff<
    H: Harness,
>(
    h: &H,
) {
    let runs = open(h).await;
    let scripts: [Script; 3] = [
        &[Do("charge"), Fail],
        &[Owe("release"), ShipmentTimesOut],
        &[Owe("release"), Pivot("ship"), Fail],
    ];
    for script in scripts {
        for (worker, is_child) in [
            (runs.deploy(script), false),
            (runs.deploy_with_child(script), true),
        ] {
            let id = runs.send(0).await;
            assert_eq!(runs.drain(&worker, NOW).await.retried, 1);
            runs.log.take();
            runs.cancel(id).await;
            assert_eq!(runs.done(&worker, SECOND).await, 0);
            assert_eq!(runs.log.all(), [""; 0]);
            let drained = runs.drain(&worker, MINUTE).await;
            assert_eq!((drained.retried, drained.dead), (1, 1));
            assert_eq!(runs.log.all(), is_child.then_some("refund").as_slice());
        }
    }
}

// Guarantees: LR2, RU5
pub(in crate::steps) async fn only_a_committed_request_ends_a_sagas_backoff<H: Harness>(h: &H) {
    let runs = open(h).await;
    let id = runs.start(FAILING).await;
    runs.signal_live(id, "cancel", 1).await;
    let mut tx = runs.store.begin_tx().await.unwrap();
    let workflow = runs.queue.workflow(id);
    workflow.request_cancel_tx(&mut tx).await.unwrap();
    tx.rollback().await.unwrap();
    runs.play(FAILING, SECOND).await;
    assert_eq!(runs.job(id).await.claims, 1);
}
