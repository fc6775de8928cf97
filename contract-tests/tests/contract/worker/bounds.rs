//! The guarantees' bounds on how long a worker waits, and on how much it reads.

use std::sync::mpsc;

use alkstore::worker::SharedSlots;
use alkstore::{HOUR, JobState, MINUTE, Tx};
use serde_json::value::RawValue;
use tokio::task::spawn_blocking;

use super::*;

/// A claim that returns in time has its job released, but still counts toward the rate (K4).
#[tokio::test(start_paused = true)]
async fn shutdown_waits_ten_seconds_for_a_claim() {
    for returns_in_time in [true, false] {
        let store = Store::new(Reference::new(Database::on_tokio_time()).busy_timeout(HOUR));
        let jobs = queue(&store, "work");
        jobs.set_policy(Policy::default().rate(1, HOUR))
            .await
            .unwrap();
        let id = jobs.job(&0).send().await.unwrap();
        let blocker = store.begin_tx().await.unwrap();
        let worker = store.worker("w", ()).grace(HOUR);
        let (stop, run) = start(worker.handle(jobs.slots(1), async |_, _| Ok(Done)));
        sleep(SECOND).await;
        stop.cancel();
        sleep(if returns_in_time { 9 } else { 11 } * SECOND).await;
        blocker.rollback().await.unwrap();
        let summary = run.await.unwrap().unwrap();
        assert_eq!(summary.released, u64::from(returns_in_time));
        if returns_in_time {
            let job = jobs.get_job(id).await.unwrap().unwrap();
            assert_eq!(
                (job.state, job.attempts, job.claims),
                (JobState::Pending, 0, 1)
            );
            assert!(jobs.claim_one("next").await.unwrap().is_none());
        }
    }
}

/// The handler blocks its own thread, while the heartbeats run on the test's paused clock (K12).
#[tokio::test(start_paused = true)]
async fn a_thread_that_blocks_during_a_steps_wait_gets_thirty_more_seconds() {
    let store = process(&Database::on_tokio_time());
    let opts = QueueOpts::default().lease(3 * SECOND);
    let jobs = store.queue("work", opts).unwrap().typed::<i64>();
    jobs.job(&0).send().await.unwrap();
    let (sender, blocked) = mpsc::channel();
    let worker = store.worker("w", (store.clone(), sender));
    let source = jobs.slots(1).run_limit(MINUTE);
    let worker = worker
        .abort_after(10 * SECOND)
        .handle(source, async |run, _| {
            let (store, blocked) = &run.state;
            let blocker = store.begin_tx().await?;
            let step = run.step_tx("step", async |_: &mut Tx<Reference>| Ok(()));
            let mut step = Box::pin(step);
            // The step yields several times before it waits. Count polls, because a busy machine
            // could use up any timeout first.
            for _ in 0..100 {
                assert!(futures::poll!(&mut step).is_pending());
                tokio::task::yield_now().await;
            }
            drop(blocker);
            let (unblock, unblocked) = mpsc::channel::<()>();
            blocked.send(unblock)?;
            unblocked.recv().ok();
            Ok(Done)
        });
    let stop = StopToken::new();
    let run = worker.run(stop.clone());
    let thread = std::thread::spawn(move || {
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        runtime.enable_time().build().unwrap().block_on(run)
    });
    // The paused clock doesn't advance during `spawn_blocking`.
    let unblock = spawn_blocking(move || blocked.recv_timeout(MINUTE));
    let unblock = unblock.await.unwrap().unwrap();
    // The run limit, `abort_after` and the extra time add up to 100 seconds.
    sleep(95 * SECOND).await;
    assert!(jobs.claim_one("rival").await.unwrap().is_none());
    sleep(15 * SECOND).await;
    assert!(jobs.claim_one("rival").await.unwrap().is_some());
    stop.cancel();
    drop(unblock);
    spawn_blocking(|| thread.join().unwrap().unwrap())
        .await
        .unwrap();
}

/// The delay survives being boxed, but not a restart (K21).
#[tokio::test(start_paused = true)]
async fn a_consumer_keeps_its_retry_delay_in_memory() {
    let store = process(&Database::on_tokio_time());
    let events = store.stream("stream").unwrap().typed::<i64>();
    events.event(&1).send().await.unwrap();
    for _ in 0..2 {
        let worker = store.worker("w", ());
        let (stop, run) = start(worker.handle(events.consumer("c"), async |_, _| {
            let boxed: Box<dyn std::error::Error + Send + Sync> =
                Failure::retry_after(HOUR, "429").into();
            Err::<Done, _>(boxed.into())
        }));
        sleep(MINUTE).await;
        stop.cancel();
        assert_eq!(run.await.unwrap().unwrap().retried, 1);
    }
}

/// None of these jobs is due, but in a paused queue the unread ones count as due (K22).
#[tokio::test(start_paused = true)]
async fn the_check_for_work_left_reads_eight_mebibytes() {
    let store = process(&Database::on_tokio_time());
    let jobs = store.queue("work", QueueOpts::default()).unwrap();
    let jobs = jobs.typed::<Box<RawValue>>();
    jobs.set_policy(Policy::default().group_limit(1))
        .await
        .unwrap();
    jobs.pause().await.unwrap();
    let payload = RawValue::from_string(format!("\"{}\"", "x".repeat(1 << 20))).unwrap();
    for (more_jobs, has_work_left) in [(7, false), (3, true)] {
        for _ in 0..more_jobs {
            jobs.job(&payload)
                .group("a")
                .delay(HOUR)
                .send()
                .await
                .unwrap();
        }
        let worker = store.worker("w", ());
        let worker = worker.handle(jobs.slots(1), async |_, _| Ok(Done));
        let summary = worker.run_until_idle(StopToken::new()).await.unwrap();
        assert_eq!(summary.has_work_left, has_work_left);
    }
}

/// The urgent sources have jobs, but a delay, a rate or a limit holds them back (H9).
#[tokio::test(start_paused = true)]
async fn no_shared_slot_waits_for_a_job_that_cannot_start() {
    let (store, pool) = (process(&Database::on_tokio_time()), SharedSlots::new(1));
    let [delayed, rated, limited, ready] =
        ["delayed", "rated", "limited", "ready"].map(|name| queue(&store, name));
    delayed.job(&0).delay(HOUR).send().await.unwrap();
    for (jobs, policy) in [
        (&rated, Policy::default().rate(1, HOUR)),
        (&limited, Policy::default().limit(1)),
    ] {
        jobs.set_policy(policy).await.unwrap();
        jobs.each(&[0; 2]).send().await.unwrap();
        jobs.claim_one("other").await.unwrap().unwrap();
    }
    ready.each(&[0; 3]).send().await.unwrap();
    let mut worker = store.worker("w", ());
    for (jobs, priority) in [(delayed, 1), (rated, 1), (limited, 1), (ready, 0)] {
        let source = jobs.slots(1).within(&pool.priority(priority));
        worker = worker.handle(source, async |_, _| Ok(Done));
    }
    let (stop, run) = start(worker);
    sleep(SECOND / 2).await;
    stop.cancel();
    assert_eq!(run.await.unwrap().unwrap().done, 3);
}

/// After a crash, the second urgent job must wait for the first, because both are on their last attempt (H9).
#[tokio::test(start_paused = true)]
async fn no_shared_slot_waits_for_a_job_that_must_run_alone() {
    let (store, pool) = (process(&Database::on_tokio_time()), SharedSlots::new(2));
    let (urgent, ready) = (queue(&store, "urgent"), queue(&store, "ready"));
    urgent.each(&[0; 2]).max_attempts(2).send().await.unwrap();
    urgent.claim_batch("crashed", 2).await.unwrap();
    sleep(2 * MINUTE).await;
    ready.each(&[0; 3]).send().await.unwrap();
    let worker = store
        .worker("w", ())
        .handle(urgent.slots(2).within(&pool.priority(1)), async |_, _| {
            std::future::pending::<Result<Done, Failure>>().await
        })
        .handle(ready.slots(1).within(&pool), async |_, _| Ok(Done));
    let (stop, run) = start(worker);
    sleep(SECOND / 2).await;
    stop.cancel();
    assert_eq!(run.await.unwrap().unwrap().done, 3);
}
