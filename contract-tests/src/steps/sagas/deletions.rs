//! Every way of deleting a workflow rolls it back, and needs no worker for that.

use super::*;

// Guarantees: SG7
pub(in crate::steps) async fn deleting_a_live_saga_rolls_it_back<H: Harness>(h: &H) {
    let runs = open(h).await;
    for way in 0..4 {
        runs.log.0.lock().unwrap().clear();
        let id = runs.send_keyed(0).await;
        runs.play(ORDER, NOW).await;
        let mut tx = runs.store.begin_tx().await.unwrap();
        assert!(runs.queue.cancel_tx(&mut tx, id).await.unwrap());
        tx.rollback().await.unwrap();
        assert_eq!(runs.compensate(NOW).await, BEFORE_THE_WAIT);

        let was_live = match way {
            0 => runs.queue.cancel(id).await,
            1 => runs.queue.cancel_running(id).await,
            2 => runs.queue.cancel_unique(KEY).await,
            _ => {
                (runs.queue.cancel_where(|_| true).run().await).map(|counts| counts.cancelled == 1)
            }
        };
        assert!(was_live.unwrap() && runs.is_gone(id).await);
        assert!(!runs.queue.cancel(id).await.unwrap());
        assert_eq!(runs.compensate(NOW).await, UNDONE);
    }
    runs.assert_all_tidy(h).await;
}

// Guarantees: SG7
pub(in crate::steps) async fn cancelling_members_rolls_back_their_sagas<H: Harness>(h: &H) {
    let runs = open(h).await;
    let children = runs.children();
    let sent = runs
        .queue
        .each(&[0])
        .then(children.job(&7))
        .send()
        .await
        .unwrap();
    runs.play(ORDER, NOW).await;
    assert!(runs.store.cancel_members(sent.id).await.unwrap());
    assert_eq!(
        runs.store.fan_in(sent.id).await.unwrap().unwrap().cancelled,
        1
    );
    assert_eq!(runs.finish_child().await, 7);
    assert_eq!(runs.compensate(NOW).await, UNDONE);
    runs.assert_all_tidy(h).await;
}

// Guarantees: SG7
pub(in crate::steps) async fn compensations_wait_for_the_lease_of_a_deleted_saga<H: Harness>(
    h: &H,
) {
    let runs = open(h).await;
    let id = runs.start(&[Owe("refund"), Fail]).await;
    runs.clock.advance(MINUTE);
    let _running = runs.queue.claim_one("w").await.unwrap().unwrap();
    assert!(runs.queue.cancel(id).await.unwrap());
    assert_eq!(runs.compensate(MINUTE).await, [""; 0]);
    assert_eq!(runs.compensate(2 * SECOND).await, ["refund"]);

    // A requeue doesn't stop the attempt that was running when the job expired.
    runs.log.0.lock().unwrap().clear();
    let id = runs.queue.job(&0).expires(MINUTE).send().await.unwrap();
    runs.play(&[Owe("refund"), Fail], NOW).await;
    runs.clock.advance(MINUTE - SECOND);
    let _running = runs.queue.claim_one("w").await.unwrap().unwrap();
    runs.clock.advance(SECOND);
    assert_eq!(runs.queue.sweep_expired().await.unwrap().expired, 1);
    let requeued = runs.queue.requeue(id).await.unwrap().unwrap();
    assert!(runs.queue.cancel(requeued).await.unwrap());
    assert_eq!(runs.compensate(MINUTE).await, [""; 0]);
    assert_eq!(runs.compensate(2 * SECOND).await, ["refund"]);
}

/// Nobody can know whether a refund is due, either during a try of the pivot or after it.
// Guarantees: SG7
pub(in crate::steps) async fn cancels_spare_a_saga_in_doubt<H: Harness>(h: &H) {
    let runs = open(h).await;
    let id = runs.start(&[Owe("refund"), ShipmentTimesOut]).await;
    assert!(!runs.queue.cancel(id).await.unwrap());
    let bulk = || runs.queue.cancel_where(|_| true);
    for counts in [bulk().dry_run().await, bulk().run().await] {
        let counts = counts.unwrap();
        assert_eq!((counts.cancelled, counts.skipped), (0, 1));
    }
    runs.clock.advance(MINUTE);
    let _running = runs.queue.claim_one("w").await.unwrap().unwrap();
    assert!(!runs.queue.cancel(id).await.unwrap());
    assert_eq!(runs.state(id).await, (JobState::Processing, Some(InDoubt)));
    assert_eq!(runs.compensate(HOUR).await, [""; 0]);
}

// Guarantees: SG7, SG14
pub(in crate::steps) async fn only_a_purge_rolls_back_a_dead_saga<H: Harness>(h: &H) {
    let runs = open(h).await;
    let opts = QueueOpts::default()
        .max_attempts(1)
        .dead_letter_retention(NOW);
    let brief = runs.store.queue("runs", opts).unwrap().typed::<i64>();
    let mut ids = Vec::new();
    let scripts: [Script; 3] = [
        &[Owe("in doubt"), ShipmentTimesOut],
        &[Owe("died"), Fail],
        &[Owe("expired"), Sleep("wait")],
    ];
    for script in scripts {
        ids.push(brief.job(&0).expires(HOUR).send().await.unwrap());
        runs.play(script, NOW).await;
    }
    runs.clock.advance(2 * HOUR);
    let swept = runs.queue.sweep_expired().await.unwrap();
    assert_eq!((swept.expired, swept.purged), (1, 0));
    assert_eq!(runs.compensate(NOW).await, [""; 0]);
    for (&id, state) in ids.iter().zip([InDoubt, Owing, Owing]) {
        assert_eq!(runs.state(id).await, (JobState::Dead, Some(state)));
    }

    assert_eq!(runs.queue.purge_dead(|_| true, 9).await.unwrap().changed, 2);
    assert!(runs.queue.purge(ids[0]).await.unwrap());
    let mut log = runs.compensate(NOW).await;
    log.sort();
    assert_eq!(log, ["died", "expired", "in doubt"]);
    runs.assert_all_tidy(h).await;
}

// Guarantees: SG5
pub(in crate::steps) async fn bulk_cancels_spare_compensations<H: Harness>(h: &H) {
    let runs = open(h).await;
    let id = runs.start(ORDER).await;
    assert!(runs.queue.cancel(id).await.unwrap());
    let undo = runs.undo();
    let waiting = undo.jobs(JobState::Waiting, None, 9).await.unwrap().jobs;
    let bulk = undo.cancel_where(|_| true);
    assert_eq!(bulk.run().await.unwrap().cancelled, 0);
    assert!(!runs.store.cancel_members(waiting[0].id).await.unwrap());
    assert!(!runs.store.cancel_fan_in(waiting[0].id).await.unwrap());
    assert_eq!(runs.compensate(NOW).await, UNDONE);
}
