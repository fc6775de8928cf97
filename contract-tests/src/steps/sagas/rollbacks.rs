//! When a worker rolls a workflow back, and when it doesn't.

use alkstore::Death;
use alkstore::worker::Outcome;

use super::*;

// Guarantees: SG1, SG2
pub(in crate::steps) async fn a_saga_that_succeeds_runs_no_compensation<H: Harness>(h: &H) {
    let runs = open(h).await;
    let id = runs.start(ORDER).await;
    assert_eq!(runs.state(id).await, (JobState::Pending, Some(Owing)));
    assert_eq!(runs.log.all(), BEFORE_THE_WAIT);
    assert_eq!(runs.done(&runs.deploy(ORDER), 2 * DAY).await, 1);
    assert_eq!(runs.log.all(), SHIPPED);
    runs.assert_all_tidy(h).await;

    let id = runs
        .start(&[Owe("refund"), Pivot("ship"), Sleep("review")])
        .await;
    assert_eq!(runs.state(id).await, (JobState::Pending, None));
    assert!(runs.queue.cancel(id).await.unwrap());
    assert_eq!(runs.compensate(DAY).await, ["ship"]);
}

// Guarantees: SG1
pub(in crate::steps) async fn an_invalid_compensation_is_refused<H: Harness>(h: &H) {
    let runs = open(h).await;
    let id = runs.send(0).await;
    let undo = runs.undo();
    let elsewhere = H::new().await;
    let foreign = open(&elsewhere).await.undo();
    let worker = runs.worker(async move |mut run, _, log| {
        let (name, large) = ("refund".to_owned(), "x".repeat(1 << 20));
        let job = || undo.job(&name);
        let results = [
            run.add_compensation("a", job().delay(HOUR)).await,
            run.add_compensation("a", job().expires(HOUR)).await,
            run.add_compensation("a", job().group("g")).await,
            run.add_compensation("a", job().unique("k", OnConflict::Keep))
                .await,
            run.add_compensation("a", undo.each([])).await,
            run.add_compensation("a", undo.job(&large)).await,
            run.add_compensation("a", foreign.job(&name)).await,
        ];
        for result in results {
            log.add(&result.unwrap_err());
        }
        run.sleep("wait", DAY).await
    });
    runs.done(&worker, NOW).await;
    let expected = [
        "delay",
        "expires",
        "group",
        "unique",
        "one job",
        "bytes",
        "another store",
    ];
    let errors = runs.log.all();
    assert_eq!(errors.len(), expected.len());
    for (error, part) in std::iter::zip(errors, expected) {
        assert!(error.contains(part), "{error}");
    }
    assert_eq!(runs.kinds(id).await, [StepKind::Sleep]);
    assert_eq!(runs.current(id).await.saga_state(), None);
}

// Guarantees: SG3, SG4
pub(in crate::steps) async fn a_permanent_failure_rolls_back_once<H: Harness>(h: &H) {
    let runs = open(h).await;
    let with_notices = |script| {
        let log = runs.log.clone();
        let notice = async move |_, dead: Death<i64>| {
            log.add(dead.error);
            Ok(())
        };
        runs.deploy(script).handle(runs.queue.deaths(), notice)
    };
    let id = runs.start(ORDER).await;
    // The new version has a check that fails before it reaches any stored step.
    runs.drain(&with_notices(&[FailForGood]), 2 * DAY).await;
    let mut log = runs.log.all();
    let notice = "the workflow was rolled back: fraud";
    assert_eq!(log.extract_if(.., |entry| entry == notice).count(), 1);
    assert_eq!(log, UNDONE);
    assert_eq!(runs.state(id).await, (JobState::Dead, Some(RolledBack)));

    runs.requeue(id).await;
    let drained = runs.drain(&with_notices(ORDER), 2 * DAY).await;
    assert_eq!(
        (drained.cancelled, runs.log.all().len()),
        (1, UNDONE.len() + 1)
    );
    assert!(runs.is_gone(id).await);

    let id = runs.start(ORDER).await;
    let fail = async |_, _| Ok(Outcome::Fail { error: "no".into() });
    runs.drain(
        &runs.store.worker("w", ()).handle(runs.queue.slots(1), fail),
        2 * DAY,
    )
    .await;
    assert_eq!(runs.state(id).await, (JobState::Dead, Some(RolledBack)));
    assert_eq!(runs.compensate(NOW).await, UNDONE);
}

// Guarantees: SG3, SG4
pub(in crate::steps) async fn a_request_rolls_back_whatever_the_handler_is<H: Harness>(h: &H) {
    let runs = open(h).await;
    runs.set_policy(Policy::default().keep_done(7 * DAY)).await;
    let id = runs.start(ORDER).await;
    assert_eq!(runs.cancel(id).await, CancelOutcome::Requested);
    assert_eq!(
        runs.play(&[Do("other"), Pivot("ship")], NOW)
            .await
            .cancelled,
        1
    );
    assert_eq!(runs.log.all(), UNDONE);
    assert_eq!(
        runs.state(id).await,
        (JobState::Cancelled, Some(RolledBack))
    );

    // A request wakes it between tries.
    let id = runs.start(&[Owe("refund"), Poll(HOURLY)]).await;
    runs.cancel(id).await;
    runs.play(ORDER, NOW).await;
    assert_eq!(runs.log.all(), ["refund"]);

    // So does a claim without a worker.
    let id = runs.start(ORDER).await;
    runs.cancel(id).await;
    assert!(runs.queue.claim_one("w").await.unwrap().is_none());
    assert_eq!(runs.compensate(NOW).await, UNDONE);
}

// Guarantees: SG3
pub(in crate::steps) async fn a_request_during_a_step_is_seen_by_the_next_call<H: Harness>(h: &H) {
    let runs = open(h).await;
    let nexts: [Script; 4] = [
        &[Owe("release"), Do("reserve")],
        &[Sleep("wait")],
        &[Join(1)],
        &[Pivot("ship")],
    ];
    for (owes, next) in [true, false]
        .into_iter()
        .flat_map(|owes| nexts.map(|next| (owes, next)))
    {
        runs.log.0.lock().unwrap().clear();
        let id = runs.send(0).await;
        let (queues, workflow) = ((runs.undo(), runs.children()), runs.queue.workflow(id));
        let worker = runs.worker(async move |run, _, log| {
            if owes {
                run.add_compensation("refund", queues.0.job(&"refund".to_owned()))
                    .await?;
            }
            run.step("charge", async || {
                workflow.request_cancel().await?;
                Ok(())
            })
            .await?;
            play(next, run, log, queues).await
        });
        let drained = runs.drain(&runs.with_undo(worker), NOW).await;
        assert_eq!((drained.cancelled, errors(&drained)), (1, vec![]));
        let release = matches!(next[0], Owe(_)).then_some("release");
        let expected = release.into_iter().chain(owes.then_some("refund"));
        assert_eq!(runs.log.all(), Vec::from_iter(expected));
    }
    runs.assert_all_tidy(h).await;
}

// Guarantees: SG2
pub(in crate::steps) async fn only_its_own_refusal_rolls_back_a_pivot<H: Harness>(h: &H) {
    let runs = open(h).await;
    let id = runs.start(&[Owe("refund"), ShipmentTimesOut]).await;
    assert_eq!(runs.state(id).await, (JobState::Pending, Some(InDoubt)));
    runs.cancel(id).await;
    runs.play(&[FailForGood], 2 * DAY).await;
    assert_eq!(runs.state(id).await, (JobState::Dead, Some(InDoubt)));
    runs.requeue(id).await;
    let renamed = runs.play(&[Pivot("renamed")], NOW).await;
    assert_failed(&renamed, &[r#"stored step "ship""#]);
    let script = &[Owe("refund"), Pivot("ship"), Sleep("review"), Do("mail")];
    assert_eq!(runs.done(&runs.deploy(script), 2 * DAY).await, 1);
    assert_eq!(runs.log.all(), ["ship", "mail"]);

    let id = runs
        .start(&[Owe("refund"), ShipmentIsRefused, Do("mail")])
        .await;
    assert_eq!(runs.log.all(), ["refund"]);
    assert_eq!(runs.state(id).await, (JobState::Dead, Some(RolledBack)));
}

// Guarantees: SG2
pub(in crate::steps) async fn a_pivot_whose_value_cannot_be_stored_stays_in_doubt<H: Harness>(
    h: &H,
) {
    let runs = open(h).await;
    let id = runs.send(0).await;
    let undo = runs.undo();
    let worker = runs.worker(async move |run, _, _| {
        run.add_compensation("refund", undo.job(&"refund".to_owned()))
            .await?;
        // A failed pivot can be called again, like any step.
        run.point_of_no_return("ship", async || fail("timed out"))
            .await
            .unwrap_err();
        run.point_of_no_return("ship", async || Ok("x".repeat(1 << 20)))
            .await
            .map(drop)
    });
    assert_failed(&runs.drain(&runs.with_undo(worker), HOUR).await, &["bytes"]);
    assert_eq!(runs.state(id).await, (JobState::Dead, Some(InDoubt)));
    assert_eq!(runs.log.all(), [""; 0]);
}

// Guarantees: SG5
pub(in crate::steps) async fn compensations_run_last_to_first_past_a_dead_one<H: Harness>(h: &H) {
    let runs = open(h).await;
    let id = runs
        .start(&[
            Owe("first"),
            Owe(BROKEN),
            Owe("third"),
            Owe("fourth"),
            FailForGood,
        ])
        .await;
    assert_eq!(runs.log.all(), ["fourth", "third", BROKEN, "first"]);
    let dead = runs
        .undo()
        .jobs(JobState::Dead, None, 9)
        .await
        .unwrap()
        .jobs;
    assert_eq!(
        Vec::from_iter(dead.iter().map(Job::compensates)),
        [Some(id)]
    );

    let requeued = runs.undo().requeue(dead[0].id).await.unwrap().unwrap();
    assert_eq!(runs.compensate(NOW).await[4..], [BROKEN]);
    assert!(runs.undo().purge(requeued).await.unwrap());
    assert_eq!(runs.queue.purge_dead(|_| true, 9).await.unwrap().changed, 1);
    assert_eq!(runs.compensate(NOW).await.len(), 5);
    runs.assert_all_tidy(h).await;
}

// Guarantees: SG6
pub(in crate::steps) async fn a_death_releases_nothing<H: Harness>(h: &H) {
    let runs = open(h).await;
    for expires in [false, true] {
        let job = runs
            .queue
            .job(&0)
            .expires(if expires { HOUR } else { 9 * DAY });
        let id = job.send().await.unwrap();
        runs.play(ORDER, NOW).await;
        runs.play(&[Fail], 2 * DAY).await;
        assert_eq!(runs.state(id).await, (JobState::Dead, Some(Owing)));
        assert_eq!(runs.log.all(), BEFORE_THE_WAIT);
        runs.requeue(id).await;
        assert_eq!(runs.done(&runs.deploy(ORDER), NOW).await, 1);
        assert_eq!(std::mem::take(&mut *runs.log.0.lock().unwrap()), SHIPPED);
    }
}

// Guarantees: SG8
pub(in crate::steps) async fn no_ack_succeeds_while_a_workflow_owes<H: Harness>(h: &H) {
    let runs = open(h).await;
    let id = runs.start(ORDER).await;
    let worker = || runs.store.worker("w", ());
    let workers = [
        runs.deploy(&[]),
        runs.deploy(&[
            Owe("refund"),
            Do("charge"),
            Owe("release"),
            Do("reserve"),
            Sleep("wait"),
            Continue,
        ]),
        runs.deploy(&[Fail])
            .around(async |_, attempt| attempt.await.or(Ok(Outcome::Done))),
        worker().handle_tx(runs.queue.slots(1), async |_, _, _| Ok(())),
        worker().handle_tx(runs.queue.slots(1).per_commit(9), async |_, _, _| Ok(())),
        worker().handle(runs.queue.batches(9), async |_, _| Ok(())),
    ];
    for worker in workers {
        let drained = runs.drain(&worker, 2 * DAY).await;
        let errors = errors(&drained);
        assert!(
            errors.len() == 3 && errors[0].contains("point_of_no_return"),
            "{errors:?}"
        );
        assert_eq!(runs.state(id).await, (JobState::Dead, Some(Owing)));
        runs.requeue(id).await;
    }

    let claim = runs.queue.claim_one("w").await.unwrap().unwrap();
    let mut tx = runs.store.begin_tx().await.unwrap();
    let in_tx = error_of(tx.ack_tx(&claim).await);
    tx.rollback().await.unwrap();
    let refusals = [
        in_tx,
        error_of(runs.queue.ack_batch([&claim]).await),
        error_of(claim.ack_with(&1).await),
        error_of(claim.ack().await),
    ];
    for error in refusals {
        assert!(error.to_string().contains("point_of_no_return"), "{error}");
    }
    assert_eq!(runs.state(id).await, (JobState::Processing, Some(Owing)));
}

// Guarantees: SG2, SG8
pub(in crate::steps) async fn a_saga_can_continue_after_its_pivot<H: Harness>(h: &H) {
    let runs = open(h).await;
    let script = &[
        Owe("refund"),
        Sleep("wait"),
        Pivot("ship"),
        Sleep("month"),
        Continue,
    ];
    let id = runs.start(script).await;
    runs.play(script, DAY + HOUR).await;
    // The request waits for the next continuation, which only runs its own compensation.
    runs.cancel(id).await;
    assert_eq!(runs.play(script, HOUR).await.cancelled, 0);
    assert_eq!(runs.play(script, DAY).await.cancelled, 1);
    assert_eq!(runs.log.all(), ["ship", "refund"]);
    runs.assert_all_tidy(h).await;
}

// Guarantees: SG11
pub(in crate::steps) async fn a_request_ends_only_a_cancellable_delay<H: Harness>(h: &H) {
    const CANCELLABLE: Script = &[Poll(HOURLY.cancellable())];
    let runs = open(h).await;
    let id = runs.start(CANCELLABLE).await;
    runs.cancel(id).await;
    assert_eq!(runs.play(CANCELLABLE, NOW).await.cancelled, 1);
    runs.assert_all_tidy(h).await;

    let id = runs.start(&[Poll(HOURLY)]).await;
    runs.cancel(id).await;
    let drained = runs.play(&[Poll(HOURLY)], MINUTE).await;
    assert_eq!((drained.cancelled, drained.snoozed), (0, 0));
}
