//! Bulk calls leave the jobs that need an operator's decision, and name them.

use alkstore::{BulkOutcome, SpareReason, Spared};

use super::*;

const WITHOUT_PIVOT: Script = &[Owe("shipped"), Do("ship in a plain step")];

fn listed(spared: &[Spared]) -> Vec<(i64, SpareReason)> {
    Vec::from_iter(spared.iter().map(|job| (job.id, job.reason)))
}

#[track_caller]
fn assert_outcome(outcome: &BulkOutcome, changed: u64, spared: &[(i64, SpareReason)]) {
    assert_eq!(
        (outcome.changed, &*listed(&outcome.spared)),
        (changed, spared)
    );
}

// Guarantees: SG16
pub(in crate::steps) async fn a_bulk_purge_spares_sagas_that_may_have_shipped<H: Harness>(h: &H) {
    let runs = open(h).await;
    let in_doubt = runs.start(&[Owe("in doubt"), ShipmentTimesOut]).await;
    assert_eq!(
        runs.play(&[Owe("in doubt"), ShipmentTimesOut], HOUR)
            .await
            .dead,
        1
    );
    let shipped = runs.start(&[Owe("shipped"), Fail]).await;
    assert_eq!(runs.play(WITHOUT_PIVOT, DAY + HOUR).await.dead, 1);
    runs.start(&[Owe("died"), Fail]).await;
    assert_eq!(runs.play(&[Owe("died"), Fail], HOUR).await.dead, 1);

    // The spared jobs come first, and don't use up the limit.
    let purged = runs.queue.purge_dead(|_| true, 1).await.unwrap();
    assert_eq!(runs.compensate(NOW).await, ["died"]);
    let spared = [
        (in_doubt, SpareReason::InDoubt),
        (shipped, SpareReason::RefusedSuccess),
    ];
    assert_outcome(&purged, 1, &spared);
    let selected = runs.queue.purge_dead(|job| job.id == shipped, 9).await;
    assert_outcome(&selected.unwrap(), 0, &spared[1..]);

    for (id, refund) in [(in_doubt, "in doubt"), (shipped, "shipped")] {
        runs.log.take();
        assert!(runs.queue.purge(id).await.unwrap());
        assert!(!runs.queue.purge(id).await.unwrap());
        assert_eq!(runs.compensate(NOW).await, [refund]);
    }
    runs.assert_all_tidy(h).await;
}

// Guarantees: SG16
pub(in crate::steps) async fn a_bulk_purge_spares_a_dead_compensation<H: Harness>(h: &H) {
    let runs = open(h).await;
    runs.start(&[Owe(BROKEN), FailForGood]).await;
    let undo = runs.undo();
    let purged = undo.purge_dead(|_| true, 9).await.unwrap();
    let dead = undo.jobs(JobState::Dead, None, 9).await.unwrap().jobs;
    assert_eq!(dead.len(), 1);
    assert_outcome(&purged, 0, &[(dead[0].id, SpareReason::Compensation)]);

    // A requeue is the repair, so it spares nothing here.
    assert_outcome(&undo.requeue_where(|_| true, 9).await.unwrap(), 1, &[]);
    assert_eq!(runs.compensate(NOW).await, [BROKEN, BROKEN]);
}

// Guarantees: SG16
pub(in crate::steps) async fn a_bulk_requeue_spares_a_rolled_back_sagas_child<H: Harness>(h: &H) {
    let runs = open(h).await;
    let children = runs.children();
    let payments = |is_down: bool| {
        let log = runs.log.clone();
        let handler = async move |run: Attempt<()>, _| {
            log.step(&run, "reserve").await?;
            if is_down {
                fail("503").map_err(Failure::permanent)?;
            }
            log.step(&run, "charge").await?;
            Ok::<_, Failure>(())
        };
        (runs.store.worker("w", ())).handle(children.slots(1), handler)
    };
    let script = &[Owe("refund"), Join(1), FailForGood];
    runs.start(script).await;
    assert_eq!(runs.drain(&payments(true), NOW).await.dead, 1);
    runs.play(script, NOW).await;
    let child = children.jobs(JobState::Dead, None, 9).await.unwrap().jobs[0].id;

    for requeued in [
        children.requeue_where(|_| true, 9).await,
        children.requeue_with_retries(|_| true, 9, DAY).await,
    ] {
        runs.drain(&payments(false), NOW).await;
        assert_eq!(runs.log.all(), ["reserve", "refund"]);
        assert_outcome(
            &requeued.unwrap(),
            0,
            &[(child, SpareReason::CancelledChild)],
        );
    }
    assert!(children.requeue(child).await.unwrap().is_some());
}

// Guarantees: SG16
pub(in crate::steps) async fn a_bulk_requeue_spares_sagas_that_must_not_run_again<H: Harness>(
    h: &H,
) {
    let runs = open(h).await;
    let shipped = runs.start(&[Owe("shipped"), Fail]).await;
    assert_eq!(runs.play(WITHOUT_PIVOT, DAY + HOUR).await.dead, 1);
    let rolled_back = runs.start(&[Owe("refund"), FailForGood]).await;
    let in_doubt = runs.start(&[Owe("refund"), ShipmentTimesOut]).await;
    assert_eq!(
        runs.play(&[Owe("refund"), ShipmentTimesOut], HOUR)
            .await
            .dead,
        1
    );

    let requeued = runs.queue.requeue_where(|_| true, 9).await.unwrap();
    assert_eq!(runs.listed(JobState::Dead).await, [shipped, rolled_back]);
    assert_eq!(
        runs.state(in_doubt).await,
        (JobState::Pending, Some(InDoubt))
    );
    let spared = [
        (shipped, SpareReason::RefusedSuccess),
        (rolled_back, SpareReason::RolledBack),
    ];
    assert_outcome(&requeued, 1, &spared);
}

// Guarantees: SG16
pub(in crate::steps) async fn a_bulk_cancel_names_the_jobs_that_it_spares<H: Harness>(h: &H) {
    let runs = open(h).await;
    let in_doubt = runs.start(&[Owe("refund"), ShipmentTimesOut]).await;
    let cancelled = runs.start(&[Owe("refund"), Sleep("wait")]).await;
    assert!(runs.queue.cancel(cancelled).await.unwrap());
    let undo = runs.undo();
    let refund = undo.claim_one("w").await.unwrap().unwrap().id;
    for (queue, spared) in [
        (&*runs.queue, (in_doubt, SpareReason::InDoubt)),
        (&*undo, (refund, SpareReason::Compensation)),
    ] {
        let all = || queue.cancel_where(|_| true);
        for counts in [all().dry_run().await.unwrap(), all().run().await.unwrap()] {
            assert_eq!(
                (counts.cancelled, listed(&counts.spared)),
                (0, vec![spared])
            );
        }
        assert_eq!(
            queue.cancel_where(|_| false).run().await.unwrap().spared,
            []
        );
        assert!(!queue.purge(spared.0).await.unwrap(), "the job is live");
    }
}

// Guarantees: SG16
pub(in crate::steps) async fn a_bulk_requeue_spares_a_child_whose_caller_fell_back<H: Harness>(
    h: &H,
) {
    let runs = open(h).await;
    let children = runs.children();
    let shop = |is_down: bool| {
        let (log, called) = (runs.log.clone(), children.clone());
        let worker = runs.worker(async move |mut run, _, log| {
            let paid: Result<(), _> = run.call("card", called.job(&0), DAY).await?;
            if paid.is_err() {
                log.step(&run, "invoice").await?;
            }
            run.join("mails", called.each(&[1]), DAY).await?;
            Ok(())
        });
        worker.handle(children.slots(1), async move |_, kind| {
            if is_down {
                fail("503").map_err(Failure::permanent)?;
            }
            log.add(if kind == 0 { "card" } else { "mail" });
            Ok::<_, Failure>(())
        })
    };
    runs.send(0).await;
    assert_eq!(runs.drain(&shop(true), NOW).await.dead, 2);
    let dead = children.jobs(JobState::Dead, None, 9).await.unwrap().jobs;
    let (card, mail) = (dead[0].id, dead[1].id);

    let refused = children.requeue_where(|_| true, 9).await.unwrap();
    assert_outcome(
        &refused,
        0,
        &[card, mail].map(|id| (id, SpareReason::CalledChild)),
    );
    let accepted = children.requeue_accepting_risks(|job| job.id == mail, 9, None);
    assert_outcome(&accepted.await.unwrap(), 1, &[]);
    runs.drain(&shop(false), NOW).await;
    assert_eq!(runs.log.all(), ["invoice", "mail"]);
    assert!(children.requeue(card).await.unwrap().is_some());
}
