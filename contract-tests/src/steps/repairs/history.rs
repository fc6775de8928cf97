//! A job's error history.

use alkstore::engine::EXPIRED;
use alkstore::testing::Explorer;

use super::*;

/// Lookups and lists return the history, but claims don't.
// Guarantees: RP7
pub(in crate::steps) async fn the_history_has_the_first_error_and_the_last_four<H: Harness>(h: &H) {
    let runs = open(h).await;
    let id = runs.queue.job(&1).max_attempts(7).send().await.unwrap();
    let mut all = Vec::new();
    for attempt in 1..=7 {
        let worker = format!("worker \"{attempt}\"");
        let claim = runs.queue.claim_one(&worker).await.unwrap().unwrap();
        assert_eq!(claim.errors, []);
        runs.clock.advance(SECOND);
        let mut error = JobError::default();
        error.attempt = attempt;
        error.at = runs.now().await;
        error.worker = Some(worker);
        error.message = format!("error {attempt}");
        assert!(claim.retry(&error.message, Some(0)).await.unwrap());
        all.push(error);

        let job = runs.job(id).await;
        let recent = all.len().saturating_sub(4).max(1);
        assert_eq!(job.errors, [&all[..1], &all[recent..]].concat());
        assert_eq!(
            runs.queue.jobs(job.state, None, 9).await.unwrap().jobs,
            [job]
        );
    }
    assert_eq!(runs.listed(JobState::Dead).await, [id]);
}

// Guarantees: RP7
pub(in crate::steps) async fn the_history_stores_any_text_up_to_its_limit<H: Harness>(h: &H) {
    let runs = open(h).await;
    let id = runs.queue.job(&1).max_attempts(5).send().await.unwrap();
    let odd = "'\"\\u0000 \\ \n\u{1}]},";
    for error in ["", r#"{"a":[1]}"#, odd, "a\0b", &"🙂".repeat(501)] {
        runs.retry_only(id, error, 0).await;
    }
    let expected = ["", r#"{"a":[1]}"#, odd, "a\u{fffd}b", &"🙂".repeat(500)];
    assert_eq!(runs.messages(id).await, expected);
    runs.requeue(id).await;
    assert_eq!(runs.messages(id).await, expected);
}

/// The entry names the worker that lost the lease, whose late report adds nothing.
// Guarantees: RP7
pub(in crate::steps) async fn the_history_records_expired_leases<H: Harness>(h: &H) {
    let runs = open(h).await;
    for job in [runs.queue.job(&1), runs.queue.job(&1).group("a")] {
        let id = job.max_attempts(2).send().await.unwrap();
        let start = runs.now().await;
        for worker in ["first", "second"] {
            let claim = runs.queue.claim_one(worker).await.unwrap().unwrap();
            runs.clock.advance(2 * MINUTE);
            assert!(!claim.fail(Some("late")).await.unwrap());
        }
        runs.claim_all(&[]).await;
        assert_eq!(runs.messages(id).await, [JobError::LEASE_EXPIRED; 2]);
        let errors = runs.job(id).await.errors;
        let entries = errors
            .iter()
            .map(|error| (error.attempt, error.at - start, error.worker.as_deref()));
        assert_eq!(
            Vec::from_iter(entries),
            [(1, 120, Some("first")), (2, 240, Some("second"))]
        );
    }
}

/// Releases, snoozes and the job's own expiry aren't failures.
// Guarantees: RP7
pub(in crate::steps) async fn only_failures_add_to_the_history<H: Harness>(h: &H) {
    let runs = open(h).await;
    let id = runs.queue.job(&1).expires(HOUR).send().await.unwrap();
    runs.retry_only(id, "busy", 0).await;
    assert!(runs.claim_only(id).await.release().await.unwrap());
    assert!(runs.claim_only(id).await.snooze(0).await.unwrap());
    runs.claim_only(id).await;
    runs.clock.advance(HOUR);
    runs.claim_all(&[]).await;
    assert_eq!(runs.job(id).await.last_error.as_deref(), Some(EXPIRED));
    assert_eq!(runs.messages(id).await, ["busy"]);
}

/// Each try adds one entry. Completed steps keep the history, and a continuation clears it.
// Guarantees: RP7, RP8
pub(in crate::steps) async fn the_history_records_failed_tries<H: Harness>(h: &H) {
    let runs = open(h).await;
    let id = runs.send(1).await;
    runs.retry_only(id, "outage", 0).await;
    let worker = runs.worker(async |mut run, payload, _| {
        if payload == 1 {
            run.try_step("book", HOURLY, async || fail("full\0"))
                .await?
                .unwrap_err();
        }
        run.sleep("pause", DAY).await?;
        run.continue_with(&0).await
    });
    runs.done(&worker, 2 * HOUR).await;
    let tries = [1, 2, 3].map(|number| format!("step \"book\", try {number}: full\u{fffd}"));
    assert_eq!(
        runs.messages(id).await,
        ["outage", &tries[0], &tries[1], &tries[2]]
    );
    let errors = runs.job(id).await.errors;
    assert_eq!(
        Vec::from_iter(errors.iter().map(|error| error.attempt)),
        [1, 2, 2, 2]
    );
    assert!(errors.iter().all(|error| error.worker.is_some()));
    runs.done(&worker, DAY).await;
    assert_eq!(runs.job(id).await.errors, []);
}

/// In a bulk requeue of different kinds of jobs, each keeps its own history.
// Guarantees: RP8
pub(in crate::steps) async fn the_history_survives_requeues_and_completion<H: Harness>(h: &H) {
    let runs = open(h).await;
    runs.set_policy(Policy::default().keep_done(DAY)).await;
    let children = runs.children();
    let ids = [
        runs.send(0).await,
        runs.send_keyed(1).await,
        runs.send_grouped(2).await,
        children
            .each(&[0])
            .then(runs.queue.job(&3))
            .send()
            .await
            .unwrap()
            .id,
        runs.send(4).await,
    ];
    runs.finish_child().await;
    let worker = runs.worker(async |run, payload, log| {
        if payload == 4 {
            log.step(&run, "charge").await?;
        }
        match log.add(payload) {
            3 => Ok(()),
            round => Err(Failure::permanent(format!("{payload}.{round}"))),
        }
    });
    for _ in 0..2 {
        runs.drain(&worker, NOW).await;
        assert_eq!(
            runs.queue.requeue_where(|_| true, 9).await.unwrap().changed,
            5
        );
    }
    assert_eq!(runs.cancel(ids[0]).await, CancelOutcome::Cancelled);
    assert_eq!(runs.done(&worker, NOW).await, 4);
    for (payload, id) in ids.into_iter().enumerate() {
        assert_eq!(
            runs.messages(id).await,
            [format!("{payload}.1"), format!("{payload}.2")]
        );
        let job = runs.current(id).await;
        assert!(
            runs.queue
                .jobs(job.state, None, 9)
                .await
                .unwrap()
                .jobs
                .contains(&job)
        );
    }
}

// Guarantees: RP8
pub(in crate::steps) async fn a_replacement_or_rerun_has_no_history<H: Harness>(h: &H) {
    let runs = open(h).await;
    for job in [runs.queue.job(&2), runs.queue.job(&2).group("a")] {
        let id = runs.send_keyed(1).await;
        runs.retry_only(id, "old", 0).await;
        runs.send_keyed(1).await;
        assert_eq!(runs.messages(id).await, ["old"]);
        job.unique(KEY, OnConflict::Replace).send().await.unwrap();
        runs.retry_only(id, "new", 0).await;
        assert_eq!(runs.messages(id).await, ["new"]);

        let claim = runs.claim_only(id).await;
        runs.queue
            .job(&3)
            .unique(KEY, OnConflict::RunAgain)
            .send()
            .await
            .unwrap();
        assert!(claim.ack().await.unwrap());
        let rerun = runs
            .queue
            .workflow_by_key(KEY)
            .get()
            .await
            .unwrap()
            .unwrap();
        assert_eq!(rerun.errors, []);
        runs.ack_only(rerun.id).await;
    }
}

/// The store repeats a save whose reply was lost, both for a retried try and for the last one.
// Guarantees: RP7
pub(in crate::steps) async fn a_repeated_save_adds_one_error<H: Harness>(h: &H) {
    // Each trial has a new database, whose first job gets this id too.
    let id = open(h).await.send(1).await;
    let trial = format!(r#"a lost answer to the save in step "book" of job {id} in "runs""#);
    for retry in [HOURLY, StepRetry::attempts(1)] {
        let explorer = Explorer::new().lasting(MINUTE).only(&trial);
        let explored = explorer.explore(
            async |clock, _| {
                let database = H::new().await;
                let runs = Runs::of(database.open_with_stopped_clock(&clock).await, &clock);
                let id = runs.send(1).await;
                Ok((runs.store.clone(), (runs, id, database)))
            },
            |store, (runs, ..)| {
                let runs = Runs::of(store.clone(), &runs.clock);
                Ok(runs.worker(async move |mut run, _, _| {
                    run.try_step("book", retry, async || fail("busy"))
                        .await?
                        .unwrap_err();
                    run.sleep("pause", DAY).await
                }))
            },
            async |_, (runs, id, _)| {
                assert_eq!(runs.messages(*id).await, ["step \"book\", try 1: busy"]);
                Ok(())
            },
        );
        // The explorer's future isn't `Send`, so a case can't await it.
        block_on(explored).unwrap();
    }
}
