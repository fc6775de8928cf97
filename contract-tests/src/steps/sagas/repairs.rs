//! Restarts and copies never change what a workflow owes.

use alkstore::engine::Workflows as _;
use alkstore::{Record, RestartError, RestartRisk};

use super::*;
use crate::reference::ReferenceHarness;
use crate::transfer::records;

// Guarantees: SG9
pub(in crate::steps) async fn a_restart_keeps_the_compensations<H: Harness>(h: &H) {
    let runs = open(h).await;
    let plan = async |id, from| runs.queue.workflow(id).plan_restart(from).await.unwrap();
    let id = runs
        .start(&[Owe("refund"), Do("charge"), Owe("release"), Fail])
        .await;
    runs.play(&[Fail], HOUR).await;
    let restart = plan(id, "refund").await.unwrap();
    assert_eq!(
        Vec::from_iter(restart.steps().iter().map(|step| &*step.name)),
        ["charge"]
    );
    let risk = RestartRisk::KeptCompensations {
        step: "charge".into(),
    };
    assert_eq!(
        restart.run().await.unwrap(),
        Err(RestartError::Unconfirmed(risk))
    );
    let restart = plan(id, "refund").await.unwrap().accept_risks();
    restart.run().await.unwrap().unwrap();
    assert_eq!(runs.kinds(id).await, [StepKind::Compensation; 2]);
    runs.play(&[Do("charge"), FailForGood], NOW).await;
    assert_eq!(runs.log.all(), ["charge", "charge", "release", "refund"]);
    assert_eq!(
        plan(id, "charge").await.err(),
        Some(RestartError::RolledBack)
    );

    let refusal = Some(RestartError::PointOfNoReturn("ship".into()));
    let id = runs
        .start(&[Owe("refund"), Do("charge"), ShipmentTimesOut])
        .await;
    runs.play(&[Fail], HOUR).await;
    assert_eq!(plan(id, "charge").await.err(), refusal);
    runs.requeue(id).await;
    runs.play(&[Do("charge"), Pivot("ship"), Do("mail"), FailForGood], NOW)
        .await;
    assert_eq!(plan(id, "ship").await.err(), refusal);
    assert!(plan(id, "mail").await.is_ok());
}

/// A compensation that was added after the wait may hold the old signal's value.
// Guarantees: RP12
pub(in crate::steps) async fn a_restart_lists_a_signal_that_a_compensation_may_depend_on<
    H: Harness,
>(
    h: &H,
) {
    let runs = open(h).await;
    let cases: [(Script, &str, bool); 5] = [
        (&[Receive, Fail], "paid", false),
        (&[Owe("refund"), Receive, Fail], "paid", false),
        (
            &[Receive, Owe("refund"), Sleep("wait"), Fail],
            "wait",
            false,
        ),
        (&[Receive, Owe("refund"), Fail], "paid", true),
        (
            &[Owe("release"), Receive, Owe("refund"), Fail],
            "paid",
            true,
        ),
    ];
    for (script, from, has_risk) in cases {
        let id = runs.send(0).await;
        runs.pay(id, 9000).await;
        runs.play(script, 2 * DAY).await;
        let workflow = runs.queue.workflow(id);
        let restart = workflow.plan_restart(from).await.unwrap().unwrap();
        let risk = RestartRisk::ReplacedSignal { step: from.into() };
        assert_eq!(restart.risks(), has_risk.then_some(risk).as_slice());
        let new_id = restart.discard_signals().run().await.unwrap().unwrap();
        assert!(runs.queue.cancel(new_id).await.unwrap());
    }
}

// Guarantees: SG10
pub(in crate::steps) async fn sagas_survive_a_copy<H: Harness>(h: &H) {
    let source = open(h).await;
    let owing = source.start(ORDER).await;
    let in_doubt = source.start(&[Owe("refund"), ShipmentTimesOut]).await;
    let undoing = source.start(&[Owe("a"), Owe("b"), Owe("c"), Join(1)]).await;
    let child = source.children().claim_one("w").await.unwrap().unwrap();
    assert!(source.queue.cancel(undoing).await.unwrap());
    let exported = records(&source.store).await;

    let other = H::new().await;
    let clock = &source.clock;
    let target = Runs::of(other.open_with_stopped_clock(clock).await, clock);
    let is_job = |record: &&Record| matches!(record, Record::ExtendedJob(_));
    let orphans = Vec::from_iter(exported.iter().filter(|record| !is_job(record)).cloned());
    let error = error_of(
        target
            .store
            .import("test")
            .await
            .unwrap()
            .write(&orphans)
            .await,
    );
    assert!(error.to_string().contains("compensation"), "{error}");
    // The second import clears the first, which must release nothing.
    for _ in 0..2 {
        let import = target.store.import("test").await.unwrap();
        import.write(&exported).await.unwrap();
        assert_eq!(target.compensate(NOW).await, [""; 0]);
    }
    assert_eq!(target.state(owing).await, (JobState::Pending, Some(Owing)));
    assert_eq!(
        target.state(in_doubt).await,
        (JobState::Pending, Some(InDoubt))
    );
    assert!(target.children().cancel(child.id).await.unwrap());
    assert_eq!(target.compensate(HOUR).await, ["c", "b", "a"]);
    assert!(target.queue.cancel(owing).await.unwrap());
    assert_eq!(target.compensate(NOW).await[3..], ["release", "refund"]);
}

// Guarantees: SG10
pub(in crate::steps) async fn an_engine_without_sagas_refuses_them<H: Harness>(h: &H) {
    let runs = Runs::of(h.open().await, &h.clock());
    if runs.store.engine().has_runs() {
        return;
    }
    assert!(!h.has(crate::Extension::Runs));
    const CANCELLABLE: Script = &[Poll(HOURLY.cancellable())];
    for script in [&[Owe("refund")], &[Pivot("ship")], CANCELLABLE] {
        let id = runs.send(0).await;
        assert_failed(&runs.play(script, NOW).await, &["lacks workflows"]);
        assert!(runs.queue.cancel(id).await.unwrap());
    }

    let source = open(&ReferenceHarness::new().await).await;
    source.start(ORDER).await;
    let import = runs.store.import("test").await.unwrap();
    let error = error_of(import.write(&records(&source.store).await).await);
    assert!(error.to_string().contains("lacks"), "{error}");
}
