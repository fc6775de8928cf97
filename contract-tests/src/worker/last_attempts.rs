//! A job's last attempt is not put at risk by prefetching or by other jobs in its batch.

use std::future::pending;
use std::time::Duration;

use alkstore::{JobState, QueueOpts, SECOND};

use super::sources::Calls;
use super::{Running, all_ended, job, jobs};
use crate::Harness;

/// A last attempt is claimed only when it has a slot, even if the sender set `max_attempts`.
/// Otherwise a worker crash would kill jobs that never started.
// Guarantees: H5
pub(super) async fn a_last_attempt_is_never_prefetched<H: Harness>(h: &H) {
    let store = h.open().await;
    let mut failures = Vec::new();
    for (kind, single_attempt_every) in [("all", 1), ("mixed", 5), ("grouped", 5)] {
        let queue = store
            .queue(kind, QueueOpts::default())
            .unwrap()
            .typed::<i64>();
        let mut ids = Vec::new();
        for n in 0..100 {
            let group = n.to_string();
            let mut job = queue.job(&n);
            if n % single_attempt_every == 0 {
                job = job.max_attempts(1);
            }
            if kind == "grouped" {
                job = job.group(&group);
            }
            ids.push(job.send().await.unwrap());
        }
        let prefetched = Calls::default();
        let started = Calls::default();
        let worker = store.worker("w", (queue.clone(), ids.clone(), prefetched.clone()));
        let running = Running::start(worker.handle(queue.slots(1), async move |attempt, n| {
            let (queue, ids, prefetched) = &attempt.state;
            started.add(&[n]);
            // This handler holds the only slot, so the next job must not have been claimed. Only
            // some handlers check, because the worker doesn't prefetch for slow ones.
            if n % 10 == 9
                // After a stall, released jobs can run behind those of later groups.
                && !started.all().contains(&vec![n + 1])
                && let Some(next) = ids.get(usize::try_from(n + 1)?)
                && job(queue, *next).await.claims > 0
            {
                prefetched.add(&[n + 1]);
            }
            Ok(())
        }));
        all_ended(h, &queue, &ids).await;
        assert_eq!(
            running.stop(h).await.done,
            100,
            "all jobs must finish ({kind})"
        );
        if !prefetched.all().is_empty() {
            failures.push((kind, prefetched.all().concat()));
        }
    }
    assert!(
        failures.is_empty(),
        "prefetched last attempts: {failures:?}"
    );
}

/// When a batch exceeds `run_limit`, jobs on their last attempt are rerun alone, so only the job
/// that hangs dies.
// Guarantees: H6
pub(super) async fn a_batch_timeout_kills_only_the_hanging_job<H: Harness>(h: &H) {
    const HANGING: i64 = 4;
    let work = async |numbers: Vec<i64>| {
        if numbers.contains(&HANGING) {
            pending::<()>().await;
        }
    };
    let store = h.open().await;
    let queue = jobs(&store);
    for in_tx in [false, true] {
        let numbers = Vec::from_iter(0..10);
        let ids = queue.each(&numbers).max_attempts(1).send().await.unwrap();
        let batches = queue.batches(10).run_limit(SECOND);
        let worker = store.worker("w", ()).abort_after(Duration::ZERO);
        let running = Running::start(if in_tx {
            worker.handle_tx(batches, async move |_, _, numbers| {
                work(numbers).await;
                Ok(())
            })
        } else {
            worker.handle(batches, async move |_, numbers| {
                work(numbers).await;
                Ok(())
            })
        });
        all_ended(h, &queue, &ids).await;
        let summary = running.stop(h).await;
        assert_eq!((summary.done, summary.dead), (9, 1), "in_tx: {in_tx}");
        let hanging = ids[usize::try_from(HANGING).unwrap()];
        assert_eq!(job(&queue, hanging).await.state, JobState::Dead);
    }
}

/// A crash would kill a last attempt that was waiting for its batch to fill.
// Guarantees: H6
pub(super) async fn a_last_attempt_does_not_wait_for_its_batch<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = jobs(&store);
    let id = queue.job(&1).max_attempts(1).send().await.unwrap();
    let batches = queue.batches(10).wait(alkstore::HOUR);
    let running = Running::start(store.worker("w", ()).handle(batches, async |_, _| Ok(())));
    all_ended(h, &queue, &[id]).await;
    assert_eq!(running.stop(h).await.done, 1);
}

/// After a crash, last attempts run one at a time. Each must not claim and release all the others.
// Guarantees: K13
pub(super) async fn isolating_last_attempts_takes_linear_work<H: Harness>(h: &H) {
    const JOBS: u64 = 12;
    let store = h.open().await;
    let queue = jobs(&store);
    let mut ids = Vec::new();
    for _ in 0..JOBS {
        ids.push(queue.job(&0).max_attempts(2).send().await.unwrap());
        queue.claim_one("crashed").await.unwrap().unwrap();
    }
    h.advance(400);
    let worker = store.worker("w", ());
    let running = Running::start(worker.handle(queue.slots(20), async |_, _| Ok(())));
    all_ended(h, &queue, &ids).await;
    let summary = running.stop(h).await;
    assert_eq!(summary.done, JOBS);
    assert!(summary.released <= 4 * JOBS, "{summary:?}");
}
