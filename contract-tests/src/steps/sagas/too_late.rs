//! Finding out whether it is too late to cancel a saga.

use alkstore::Workflow;

use super::*;
use crate::support::never;

impl<E: Engine> Runs<E> {
    async fn is_too_late(&self, workflow: Workflow<E>) -> bool {
        let mut tx = self.store.begin_tx().await.unwrap();
        let is_past = workflow.is_past_point_of_no_return_tx(&mut tx).await;
        tx.commit().await.unwrap();
        is_past.unwrap()
    }
}

// Guarantees: SG15
pub(in crate::steps) async fn a_cancel_endpoint_can_tell_that_the_pivot_has_begun<H: Harness>(
    h: &H,
) {
    let runs = open(h).await;
    let cases: [(Script, bool); 8] = [
        (&[Sleep("wait")], false),
        (ORDER, false),
        (&[Owe("refund"), ShipmentIsRefused], false),
        (&[Owe("refund"), Pivot("ship"), Sleep("instalment")], true),
        (&[Owe("refund"), Pivot("ship"), FailForGood], true),
        (&[Owe("refund"), ShipmentTimesOut], true),
        (&[Pivot("ship"), Sleep("instalment")], true),
        (&[ShipmentTimesOut], true),
    ];
    for (index, (script, expected)) in cases.into_iter().enumerate() {
        let key = index.to_string();
        let by_key = || runs.queue.workflow_by_key(&key);
        assert!(!runs.is_too_late(by_key()).await, "it doesn't exist");
        let job = runs.queue.job(&0).unique(&key, OnConflict::Keep);
        let id = job.send().await.unwrap().id;
        assert!(!runs.is_too_late(by_key()).await, "it hasn't started");
        runs.play(script, NOW).await;
        for workflow in [by_key(), runs.queue.workflow(id)] {
            assert_eq!(runs.is_too_late(workflow).await, expected, "case {index}");
        }
        let mut tx = runs.store.begin_tx().await.unwrap();
        let in_tx = by_key().request_cancel_tx(&mut tx).await.unwrap();
        tx.rollback().await.unwrap();
        for outcome in [in_tx, runs.cancel(id).await] {
            assert_eq!(outcome == CancelOutcome::TooLate, expected, "case {index}");
        }
    }
}

// Guarantees: SG15
pub(in crate::steps) async fn a_saga_stays_past_its_pivot_after_a_requeue_and_when_done<
    H: Harness,
>(
    h: &H,
) {
    let runs = open(h).await;
    runs.set_policy(Policy::default().keep_done(DAY)).await;
    let id = runs
        .start(&[Owe("refund"), Pivot("ship"), FailForGood])
        .await;
    runs.requeue(id).await;
    assert!(runs.is_too_late(runs.queue.workflow(id)).await);
    assert_eq!(runs.play(&[Pivot("ship")], NOW).await.done, 1);
    assert!(runs.is_too_late(runs.queue.workflow(id)).await);
}

/// The handler reaches its pivot between the check and the request.
// Guarantees: SG15
pub(in crate::steps) async fn no_pivot_begins_between_the_check_and_the_request<H: Harness>(h: &H) {
    let runs = open(h).await;
    let cases: [(Script, &[&str]); 2] = [(&[Owe("refund")], &["refund"]), (&[], &[])];
    for (before_pivot, expected) in cases {
        let workflow = runs.queue.workflow(runs.send(0).await);
        let (at_pivot, checked) = (Arc::new(Notify::new()), Arc::new(Notify::new()));
        let worker = runs.with_undo(runs.worker({
            let (at_pivot, checked) = (at_pivot.clone(), checked.clone());
            let queues = (runs.undo(), runs.children());
            async move |run, _, log| {
                play(before_pivot, run.clone(), log.clone(), queues.clone()).await?;
                at_pivot.notify_one();
                checked.notified().await;
                play(&[Pivot("ship")], run, log, queues).await
            }
        }));
        let endpoint = async {
            at_pivot.notified().await;
            let mut tx = runs.store.begin_tx().await.unwrap();
            let is_past = workflow.is_past_point_of_no_return_tx(&mut tx).await;
            assert!(!is_past.unwrap());
            checked.notify_one();
            never(h, eventually(h, async || runs.log.all().pop())).await;
            let outcome = workflow.request_cancel_tx(&mut tx).await.unwrap();
            assert_eq!(outcome, CancelOutcome::Requested);
            tx.commit().await.unwrap();
        };
        let (drained, ()) = futures::join!(runs.drain(&worker, NOW), endpoint);
        assert_eq!(runs.log.take(), expected);
        assert_eq!(drained.cancelled, 1);
    }
}

/// The pivot is the last step, so the workflow often ends during the call.
// Guarantees: SG15
pub(in crate::steps) async fn a_request_during_the_last_step_is_never_accepted<H: Harness>(h: &H) {
    let runs = open(h).await;
    let has_begun = Arc::new(Notify::new());
    let worker = runs.worker({
        let has_begun = has_begun.clone();
        async move |run, millis, _| {
            let ship = async || {
                has_begun.notify_one();
                tokio::time::sleep(Duration::from_millis(millis.unsigned_abs())).await;
                Ok(())
            };
            run.point_of_no_return("ship", ship).await
        }
    });
    for round in 0..20 {
        let id = runs.send(round % 5).await;
        let request = async {
            has_begun.notified().await;
            runs.cancel(id).await
        };
        let (_, outcome) = futures::join!(runs.drain(&worker, NOW), request);
        assert!(
            matches!(outcome, CancelOutcome::TooLate | CancelOutcome::NotFound),
            "{outcome:?}"
        );
    }
}
