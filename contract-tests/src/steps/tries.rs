//! Steps with their own retries, and permanent failures.

use std::future::pending;

use super::*;

/// Each retry is a suspension that updates one row and keeps the step key. The final failure is
/// stored, so the workflow compensates in the same way after a sleep and after a requeue.
// Guarantees: WC1
pub(super) async fn a_final_failure_is_stored_for_every_replay<H: Harness>(h: &H) {
    let runs = open(h).await;
    let id = runs.queue.job(&1).max_attempts(1).send().await.unwrap();
    let worker = runs.worker(async |mut run, _, log| {
        let book = async || fail(&format!("full\0é {}", log.add(run.step_key("flight"))));
        let error = run.try_step("flight", HOURLY, book).await?.unwrap_err();
        log.step(&run, "undo").await?;
        run.sleep("pause", MINUTE).await?;
        Err(error.message().replace('\0', " ").into())
    });
    for (tries, time) in [(1, HOUR - SECOND), (2, HOUR)] {
        let drained = runs.drain(&worker, time).await;
        assert_eq!((errors(&drained), drained.snoozed), (vec![], 1));
        assert_eq!(runs.kinds(id).await, [StepKind::Retry]);
        let steps = runs.queue.workflow(id).steps().await.unwrap();
        let value: serde_json::Value = steps[0].value_as().unwrap().unwrap();
        assert_eq!(value["tries"], tries);
        // Not even a signal with the step's name shortens the backoff.
        runs.signal_live(id, "flight", 1).await;
    }
    for _ in 0..2 {
        assert_failed(
            &runs.drain(&worker, 2 * MINUTE).await,
            &["flight", "full é 3"],
        );
        assert_eq!(
            runs.kinds(id).await,
            [StepKind::Failed, StepKind::Step, StepKind::Sleep]
        );
        runs.requeue(id).await;
    }
    let log = runs.log.all();
    assert_eq!(log[1..], [&*log[0], &log[0], "undo"]);
}

/// A timeout uses a try, whereas a panic and a lost lease use the job's attempts. The try that
/// succeeds turns the row into a plain step.
// Guarantees: WC1
pub(super) async fn only_errors_and_timeouts_use_tries<H: Harness>(h: &H) {
    let runs = open(h).await;
    let id = runs.send(1).await;
    let clock = runs.clock.clone();
    let worker = runs.worker(async move |mut run, _, log| {
        let book = async || match log.add("try") {
            1 => pending().await,
            2 => panic!("a bug"),
            3 => {
                clock.advance(2 * MINUTE);
                Ok(0)
            }
            4 => Err(format!("attempt {}", run.attempts).into()),
            calls => Ok(calls),
        };
        let retry = HOURLY.timeout(Duration::from_millis(1));
        let booked = run.try_step("flight", retry, book).await?;
        log.add(format!("{booked:?}"));
        run.sleep("pause", DAY).await
    });
    for (time, tries, error) in [(HOUR / 2, 1, "timed out after 1ms"), (HOUR, 2, "attempt 3")] {
        let drained = Box::pin(worker.drain_for(&runs.clock, time)).await;
        let has_panicked = matches!(drained, Err(alkstore::Error::HandlerPanicked { .. }));
        assert_eq!(has_panicked, tries == 2, "{drained:?}");
        let steps = runs.queue.workflow(id).steps().await.unwrap();
        let value: serde_json::Value = steps[0].value_as().unwrap().unwrap();
        let since = value["since"].as_i64().unwrap();
        let expected = serde_json::json!({ "since": since, "tries": tries, "error": error });
        assert_eq!(value, expected);
    }
    assert_eq!(runs.done(&worker, HOUR).await, 0);
    let step = &runs.queue.workflow(id).steps().await.unwrap()[0];
    assert_eq!((step.kind, step.deadline), (StepKind::Step, None));
    assert_eq!(runs.job(id).await.attempts, 0);
    assert_eq!(runs.done(&worker, DAY).await, 1);
    assert_eq!(runs.log.all()[5..], ["Ok(5)", "Ok(5)"]);
    runs.assert_tidy(h).await;
}

/// A new version of the handler can use `try_step` for a step that is already stored.
// Guarantees: WC1
pub(super) async fn try_step_accepts_a_stored_step<H: Harness>(h: &H) {
    let runs = open(h).await;
    runs.send(1).await;
    let worker = runs.worker(async |mut run, _, log| {
        if run.claims == 1 {
            log.step(&run, "book").await?;
        } else {
            assert_eq!(run.try_step("book", HOURLY, async || Ok(9)).await?, Ok(1));
        }
        run.sleep("deploy", MINUTE).await
    });
    assert_eq!(runs.done(&worker, MINUTE).await, 1);
}

/// A permanent failure skips a step's remaining tries, and a job's remaining attempts.
// Guarantees: WC2
pub(super) async fn a_permanent_failure_is_not_retried<H: Harness>(h: &H) {
    let runs = open(h).await;
    let worker = runs.worker(async |run, payload, log| {
        let decline = async || Err::<(), _>(Failure::permanent("declined"));
        match payload {
            0 => decline().await,
            1 => run.step("pay", decline).await,
            _ => {
                let paid = run.try_step("pay", HOURLY, decline).await?;
                log.step(&run, "undo").await?;
                paid
            }
        }
    });
    for payload in 0..3 {
        let id = runs.send(payload).await;
        assert_failed(&runs.drain(&worker, NOW).await, &["declined"]);
        assert_eq!(runs.job(id).await.state, JobState::Dead);
    }
    assert_eq!(runs.log.all(), ["undo"]);
}

// Guarantees: WC2
pub(super) async fn batches_and_consumers_do_not_retry_a_permanent_failure<H: Harness>(h: &H) {
    let runs = open(h).await;
    runs.queue.each(&[0, 1]).send().await.unwrap();
    let stream = runs.store.stream("orders").unwrap();
    stream.publish(&0).await.unwrap();
    let consumer = stream.typed::<i64>().consumer("billing");
    let skipped = runs.store.queue("skipped", QueueOpts::default()).unwrap();
    let charge = |amount| match amount {
        0 => Err(Failure::permanent("declined")),
        _ => Ok(()),
    };
    let worker = runs
        .store
        .worker("w", ())
        .handle(runs.queue.batches(2), async move |_, amounts| {
            Ok(Vec::from_iter(amounts.into_iter().map(charge)))
        })
        .handle(
            consumer.skip_after(5, &skipped.typed()),
            async move |_, amount| charge(amount),
        );
    let drained = runs.drain(&worker, NOW).await;
    assert_eq!((drained.done, drained.dead, drained.retried), (1, 2, 0));
}

/// The error for skipping a failed plain step has the original cause, and points to `try_step`.
// Guarantees: WC2
pub(super) async fn skipping_a_failed_step_reports_its_cause<H: Harness>(h: &H) {
    let runs = open(h).await;
    let worker = runs.worker(async |mut run, payload, log| {
        run.step("flight", async || fail("sold out"))
            .await
            .unwrap_err();
        match payload {
            0 => log.step(&run, "undo").await.map(drop),
            _ => run.continue_with(&0).await,
        }
    });
    for payload in 0..2 {
        runs.send(payload).await;
        assert_failed(
            &runs.drain(&worker, NOW).await,
            &["flight", "sold out", "`try_step`"],
        );
    }
}
