//! Signals, requests and deploys that reach a saga at an awkward moment.

use alkstore::worker::Outcome;

use super::*;

// Guarantees: WC4
pub(in crate::steps) async fn a_rolled_back_saga_takes_no_signal<H: Harness>(h: &H) {
    let runs = open(h).await;
    let id = runs.send_keyed(0).await;
    runs.play(&[Owe("refund"), Fail], HOUR).await;
    assert_eq!(runs.pay(id, 1).await, SignalOutcome::Dead);

    runs.requeue(id).await;
    runs.play(&[FailForGood], NOW).await;
    assert_eq!(runs.state(id).await, (JobState::Dead, Some(RolledBack)));
    for workflow in [runs.queue.workflow(id), runs.queue.workflow_by_key(KEY)] {
        let alone = workflow.signal(PAID, &2).await.unwrap();
        let mut tx = runs.store.begin_tx().await.unwrap();
        let in_tx = workflow.signal_tx(&mut tx, PAID, &3).await.unwrap();
        tx.commit().await.unwrap();
        assert_eq!([alone, in_tx], [SignalOutcome::NotFound; 2]);
    }
    let dead = runs.current(id).await;
    assert_eq!(runs.store.signals(&dead).await.unwrap().len(), 1);
}

// Guarantees: SG3
pub(in crate::steps) async fn a_payment_and_a_request_before_the_first_claim_are_refunded<
    H: Harness,
>(
    h: &H,
) {
    let runs = open(h).await;
    let id = runs.send(0).await;
    runs.pay(id, 90).await;
    assert_eq!(runs.cancel(id).await, CancelOutcome::Requested);
    assert_eq!(runs.play(ORDER, NOW).await.cancelled, 1);
    assert_eq!(runs.log.all(), ["refund"]);
    runs.assert_all_tidy(h).await;
}

// Guarantees: SG2
pub(in crate::steps) async fn a_new_compensation_is_skipped_once_the_pivot_has_succeeded<
    H: Harness,
>(
    h: &H,
) {
    const OLD: Script = &[Owe("refund"), Pivot("ship"), Sleep("review")];
    let runs = open(h).await;
    runs.start(OLD).await;
    let new = &[
        Owe("refund"),
        Owe("release"),
        Pivot("ship"),
        Sleep("review"),
        Do("mail"),
    ];
    assert_eq!(runs.done(&runs.deploy(new), 2 * DAY).await, 1);
    assert_eq!(runs.log.all(), ["ship", "mail"]);

    // A call that follows the pivot is a mistake, in a replay too.
    let id = runs.start(OLD).await;
    let drained = runs.play(&[Pivot("ship"), Owe("late")], 2 * DAY).await;
    assert!(errors(&drained)[0].contains("has begun"));
    assert_eq!(runs.state(id).await, (JobState::Dead, None));
}

// Guarantees: SG2
pub(in crate::steps) async fn a_new_compensation_is_refused_while_the_pivot_is_in_doubt<
    H: Harness,
>(
    h: &H,
) {
    let runs = open(h).await;
    let id = runs.start(&[Owe("refund"), ShipmentTimesOut]).await;
    // The refusal must not act on this request.
    runs.cancel(id).await;
    let added = &[Owe("refund"), Owe("release"), Pivot("ship")];
    assert_failed(
        &runs.play(added, HOUR).await,
        &[r#""release" without replaying the stored step "ship""#],
    );
    assert_eq!(runs.state(id).await, (JobState::Pending, Some(InDoubt)));
    runs.play(&[Owe("refund"), ShipmentIsRefused], MINUTE).await;
    assert_eq!(runs.log.all(), ["refund"]);
}

// Guarantees: SG3
pub(in crate::steps) async fn a_request_during_the_last_attempt_rolls_back<H: Harness>(h: &H) {
    let runs = open(h).await;
    let outage = || Err(Failure::from("outage"));
    let retry = Outcome::Retry {
        after: DAY,
        error: "outage".into(),
    };
    let attempts = [
        (outage(), None),
        (Ok(retry), None),
        // These two may have shipped, so they die instead.
        (Ok(Outcome::Done), Some(Owing)),
        (outage(), Some(InDoubt)),
    ];
    for (result, dies_as) in attempts {
        runs.log.0.lock().unwrap().clear();
        let job = runs.queue.job(&0).max_attempts(1);
        let id = job.send().await.unwrap();
        let (undo, workflow) = (runs.undo(), runs.queue.workflow(id));
        let handler = async move |run: Attempt<()>, _| {
            run.add_compensation("refund", undo.job(&"refund".to_owned()))
                .await?;
            if dies_as == Some(InDoubt) {
                let ship = run.point_of_no_return("ship", async || fail("timed out"));
                ship.await.unwrap_err();
            }
            workflow.request_cancel().await?;
            result
        };
        let worker = runs
            .store
            .worker("w", ())
            .handle(runs.queue.slots(1), handler);
        let drained = runs.drain(&runs.with_undo(worker), NOW).await;
        if dies_as.is_some() {
            assert_eq!(runs.state(id).await, (JobState::Dead, dies_as));
            assert_eq!(runs.log.all(), [""; 0]);
        } else {
            assert_eq!(runs.log.all(), ["refund"]);
            assert_eq!(drained.cancelled, 1);
        }
    }
}

// Guarantees: WC3
pub(in crate::steps) async fn a_key_finds_the_result_of_a_workflow_that_has_just_ended<
    H: Harness,
>(
    h: &H,
) {
    let runs = open(h).await;
    runs.set_policy(Policy::default().keep_done(DAY)).await;
    let by_key = runs.queue.workflow_by_key(KEY);
    assert_eq!(by_key.wait(NOW).await.unwrap(), Waited::Unknown);

    let done = runs.send_keyed(0).await;
    runs.play(&[Do("charge")], NOW).await;
    assert_eq!(
        by_key.wait(NOW).await.unwrap(),
        Waited::Done(runs.job(done).await)
    );
    assert_eq!(by_key.steps().await.unwrap()[0].name, "charge");
    assert_eq!(by_key.get().await.unwrap(), None);

    // A later cancellation doesn't hide a dead job, which may still owe.
    let dead = runs.send_keyed(1).await;
    runs.kill_next().await;
    runs.cancel(runs.send_keyed(2).await).await;
    let expected = Waited::Dead(runs.job(dead).await);
    assert_eq!(by_key.wait(NOW).await.unwrap(), expected);
}
