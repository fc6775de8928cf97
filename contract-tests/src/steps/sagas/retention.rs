//! Retention spares sagas that owe, and compensations. Only an operator knows whether they are settled.

use alkstore::engine::MAX_PER_STEP;

use super::*;

/// A handler that has lost its point of no return.
const REVERTED: Script = &[Owe("refund"), Do("ship in a plain step")];

pub(super) async fn open_with_retention<H: Harness>(h: &H) -> Runs<H::Engine> {
    let opts = QueueOpts::default().dead_letter_retention(DAY);
    open(h).await.with_opts(opts)
}

impl<E: Engine> Runs<E> {
    /// Sweeps once the retention period is over, and returns the number of purged jobs.
    pub(super) async fn sweep_later(&self) -> u64 {
        self.clock.advance(2 * DAY);
        self.queue.sweep_expired().await.unwrap().purged
    }
}

// Guarantees: SG14
pub(in crate::steps) async fn retention_does_not_refund_what_a_reverted_handler_shipped<
    H: Harness,
>(
    h: &H,
) {
    let runs = open_with_retention(h).await;
    for repair in ["requeue", "request", "purge"] {
        let id = runs.start(&[Owe("refund"), Fail]).await;
        assert_eq!(runs.play(REVERTED, DAY + HOUR).await.dead, 1);
        runs.log.take();
        assert_eq!(runs.sweep_later().await, 0);
        assert_eq!(runs.state(id).await, (JobState::Dead, Some(Owing)));
        assert_eq!(runs.compensate(NOW).await, [""; 0]);

        if repair == "request" {
            runs.cancel(id).await;
        }
        if repair == "purge" {
            assert!(runs.queue.purge(id).await.unwrap());
        } else {
            runs.requeue(id).await;
        }
        runs.play(
            &[Owe("refund"), Do("ship in a plain step"), Pivot("ship")],
            NOW,
        )
        .await;
        let expected = if repair == "requeue" {
            "ship"
        } else {
            "refund"
        };
        assert_eq!(runs.log.all(), [expected], "{repair}");
    }
    runs.assert_all_tidy(h).await;
}

/// The rolled-back saga owes nothing, and the notice only has a copy of the compensation's header.
// Guarantees: SG14
pub(in crate::steps) async fn retention_spares_a_dead_compensation<H: Harness>(h: &H) {
    let runs = open_with_retention(h).await;
    let opts = || QueueOpts::default().dead_letter_retention(DAY);
    let undo = runs.store.queue("undo", opts()).unwrap().typed::<String>();
    let queues = (undo.clone(), runs.children());
    let worker =
        runs.worker(move |run, _, log| play(&[Owe(BROKEN), FailForGood], run, log, queues));
    let worker = runs
        .with_undo(worker)
        .handle(undo.deaths().opts(opts()), async |_, _| {
            fail("nobody is on call").map_err(Failure::permanent)
        });
    let id = runs.send(0).await;
    assert_eq!(runs.drain(&worker, NOW).await.dead, 3);

    assert_eq!(runs.sweep_later().await, 1);
    let notices = undo.deaths().notices().unwrap();
    assert_eq!(notices.sweep_expired().await.unwrap().purged, 1);
    assert_eq!(undo.sweep_expired().await.unwrap().purged, 0);
    let dead = undo.jobs(JobState::Dead, None, 9).await.unwrap().jobs;
    assert_eq!(
        Vec::from_iter(dead.iter().map(|job| job.compensates())),
        [Some(id)]
    );
    assert!(undo.purge(dead[0].id).await.unwrap());
}

/// The spared sagas are older, and would fill a whole step of the sweep.
// Guarantees: SG14
pub(in crate::steps) async fn spared_sagas_do_not_block_the_retention_of_others<H: Harness>(h: &H) {
    let runs = open_with_retention(h).await;
    let orders = Vec::from_iter(0..MAX_PER_STEP);
    runs.queue
        .each(&orders)
        .max_attempts(1)
        .send()
        .await
        .unwrap();
    let (log, queues) = (runs.log.clone(), (runs.undo(), runs.children()));
    let returns_ok = move |run, _| play(&[Owe("spared")], run, log, queues);
    let worker = (runs.store.worker("w", ())).handle(runs.queue.slots(100), returns_ok);
    assert_eq!(until_idle(worker).await.dead, orders.len() as u64);

    runs.send(0).await;
    runs.play(&[Fail], HOUR).await;
    assert_eq!(runs.sweep_later().await, 1);
    assert_eq!(runs.compensate(NOW).await, [""; 0]);
}
