use alkstore::worker::Failure;
use alkstore::{EnqueueOutcome, OnConflict, Waited};
use futures::future::join_all;

use super::*;

/// Each kind of ack keeps its job, also of a claim from before the policy. Claims, counts and keys do not see it.
// Guarantees: Y2
pub(super) async fn acks_keep_done_jobs<H: Harness>(h: &H) {
    let (store, queue) = open(h, Policy::default()).await;
    let unique = async |number: i64| {
        queue
            .clone()
            .typed()
            .job(&number)
            .unique("key", OnConflict::Keep)
            .send()
            .await
            .unwrap()
            .outcome
    };
    for _ in ["claimed before the policy", "claimed under it"] {
        queue
            .clone()
            .typed()
            .each(&[1, 2, 3, 4, 5])
            .send()
            .await
            .unwrap();
        assert_eq!(unique(6).await, EnqueueOutcome::New);
        let [one, two, three, in_tx, cancelled, keyed] = claim(&queue, [1, 2, 3, 4, 5, 6]).await;
        queue.set_policy(keeping()).await.unwrap();
        assert!(one.ack().await.unwrap());
        assert_eq!(queue.ack_batch([&two, &three, &two]).await.unwrap(), 2);
        for (commits, state) in [(false, JobState::Processing), (true, JobState::Done)] {
            let mut tx = store.begin_tx().await.unwrap();
            assert!(tx.ack_tx(&in_tx).await.unwrap());
            if commits {
                tx.commit().await
            } else {
                tx.rollback().await
            }
            .unwrap();
            assert_eq!(queue.get_job(in_tx.id).await.unwrap().unwrap().state, state);
        }
        assert!(queue.cancel(cancelled.id).await.unwrap() && !queue.cancel(two.id).await.unwrap());
        assert!(keyed.ack().await.unwrap());
    }
    assert_eq!(
        listed(&queue, JobState::Done).await,
        [6, 4, 3, 2, 1].repeat(2)
    );
    let stats = &store.stats().await.unwrap().queues[0];
    assert_eq!(
        [stats.done, stats.ready, stats.processing].map(|count| count.at_least),
        [10, 0, 0]
    );
}

/// The output of the attempt that succeeds commits with its ack, in a transaction too.
// Guarantees: Y2
pub(super) async fn a_handler_sets_the_output<H: Harness>(h: &H) {
    let (store, queue) = open(h, keeping()).await;
    fn double(attempt: &Attempt<()>, number: i64) -> Result<(), Failure> {
        if number > 0 || attempt.attempts == 1 {
            attempt.output(&(2 * number))?;
        }
        if number == 0 && attempt.attempts == 1 {
            Err("once".into())
        } else {
            Ok(())
        }
    }
    let typed = queue.clone().typed();
    let plain = store
        .worker("w", ())
        .handle(typed.slots(4), async |attempt, number| {
            double(&attempt, number)
        });
    let in_tx = store
        .worker("w", ())
        .handle_tx(typed.slots(4), async |_, attempt, number| {
            double(&attempt, number)
        });
    for worker in [plain, in_tx] {
        let mut ids = queue.clone().typed().each(&[0, 1, 2]).send().await.unwrap();
        ids.push(
            queue
                .clone()
                .typed()
                .job(&3)
                .unique("key", OnConflict::Keep)
                .group("a")
                .send()
                .await
                .unwrap()
                .id,
        );
        worker.drain_for(&h.clock(), MINUTE / 4).await.unwrap();
        for (id, output) in ids.into_iter().zip([None, Some(2), Some(4), Some(6)]) {
            let job = queue.get_job(id).await.unwrap().unwrap();
            assert_eq!(
                (job.state, job.output_as::<i64>().unwrap()),
                (JobState::Done, output)
            );
        }
    }
}

/// Calls that wait learn of ends in another store, of their timeout, and of the close of their own store.
// Guarantees: Y3
pub(super) async fn wait_answers_with_the_end_of_a_job<H: Harness>(h: &H) {
    let (store, queue) = open(h, keeping()).await;
    let other = work(&h.open().await);
    let ids = queue
        .clone()
        .typed()
        .each(&[1, 2, 3, 4])
        .send()
        .await
        .unwrap();
    let [done, dead, cancelled, live] = claim(&other, [1, 2, 3, 4]).await;
    let mut waits = Box::pin(join_all(
        ids[..3].iter().map(|id| queue.wait(*id, Duration::MAX)),
    ));
    never(h, &mut waits).await;
    assert!(done.ack_with("result").await.unwrap() && dead.fail(Some("broken")).await.unwrap());
    other.cancel(cancelled.id).await.unwrap();
    let answers = within(h, waits).await;
    let [
        Ok(Waited::Done(done)),
        Ok(Waited::Dead(dead)),
        Ok(Waited::Unknown),
    ] = &answers[..]
    else {
        panic!("{answers:?}")
    };
    assert_eq!(done.output.as_deref(), Some(&b"\"result\""[..]));
    assert_eq!(dead.last_error.as_deref(), Some("broken"));
    assert!(matches!(
        queue.wait(live.id, Duration::from_millis(5)).await,
        Ok(Waited::Live(_))
    ));

    let mut waiting = Box::pin(queue.wait(live.id, Duration::MAX));
    never(h, &mut waiting).await;
    store.close().await;
    assert!(is_store_closed(&error_of(within(h, waiting).await)));
    other.set_policy(Policy::default()).await.unwrap();
    assert!(
        error_of(within(h, other.wait(live.id, Duration::MAX)).await)
            .to_string()
            .contains("keep_done")
    );
}

/// The latest progress becomes visible while the handler runs.
// Guarantees: Y4
pub(super) async fn progress_is_visible_during_the_attempt<H: Harness>(h: &H) {
    let (store, queue) = open(h, Policy::default()).await;
    let id = queue.enqueue(&100, EnqueueOpts::default()).await.unwrap();
    let stop = StopToken::new();
    let worker = store.worker("w", stop.clone()).handle(
        queue.clone().typed().slots(1),
        async |attempt, steps: i64| {
            (1..=steps).try_for_each(|step| attempt.progress(&step))?;
            // Values that can't be stored are skipped.
            attempt.progress(&"x".repeat(16 << 10))?;
            attempt.progress(&f64::NAN)?;
            attempt.state.cancelled().await;
            Ok(Done)
        },
    );
    let running = tokio::spawn(worker.run(stop.clone()));
    // Progress gathers for a quarter of a second.
    tokio::time::sleep(Duration::from_millis(250)).await;
    eventually(h, || async {
        queue
            .get_job(id)
            .await
            .unwrap()?
            .progress_as::<i64>()
            .unwrap()
            .filter(|step| *step == 100)
    })
    .await;
    stop.cancel();
    assert_eq!(running.await.unwrap().unwrap().done, 1);
}

/// A retry would repeat the job's work, and then fail in the same way.
// Guarantees: Y14
pub(super) async fn an_output_that_cannot_be_encoded_fails_permanently<H: Harness>(h: &H) {
    let store = h.open().await.with_payload_limit(99);
    let handler = async |attempt: Attempt<()>, way: i64| {
        match way {
            0 => attempt.output(&f64::NAN)?,
            1 => attempt.output(&"x".repeat(99))?,
            // The handler does without its output, and then fails for another reason.
            _ => assert!(attempt.output(&f64::NAN).is_err()),
        }
        Err::<(), _>(Failure::from("no route"))
    };
    for kind in ["plain", "tx", "batch"] {
        let queue = store.queue(kind, QueueOpts::default()).unwrap().typed();
        let worker = store.worker("w", ());
        let worker = match kind {
            "plain" => worker.handle(queue.slots(1), handler),
            "tx" => worker.handle_tx(queue.slots(1), async move |_, attempt, way| {
                handler(attempt, way).await
            }),
            _ => worker.handle(queue.batches(3), async move |batch, ways| {
                handler(batch[0].clone(), ways[0]).await
            }),
        };
        for (way, attempts) in [(0, 1), (1, 1), (2, 3)] {
            let id = queue.job(&way).send().await.unwrap();
            worker.drain_for(&h.clock(), 10 * MINUTE).await.unwrap();
            let job = queue.get_job(id).await.unwrap().unwrap();
            let ended = (job.state, job.attempts);
            assert_eq!(ended, (JobState::Dead, attempts), "{kind} {way}");
        }
    }
}

/// A done job is not returned after its retention. Later acks delete it, or a sweep does.
// Guarantees: Y5
pub(super) async fn done_jobs_end_with_their_retention<H: Harness>(h: &H) {
    let (_, queue) = open(h, keeping()).await;
    for queue in [&queue, &work(&h.open().await)] {
        let id = queue.enqueue(&1, EnqueueOpts::default()).await.unwrap();
        run_one(queue).await.unwrap();
        assert_eq!(listed(queue, JobState::Done).await, [1]);
        h.advance(60);
        assert_eq!(queue.wait(id, MINUTE).await.unwrap(), Waited::Unknown);
        assert!(listed(queue, JobState::Done).await.is_empty());
    }
    queue.set_policy(Policy::default()).await.unwrap();
    assert_eq!(
        queue.sweep_expired().await.unwrap().purged,
        1,
        "the second ack has deleted the first job"
    );
}
