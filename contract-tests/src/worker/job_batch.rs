//! Handlers that get several jobs at once.

use std::future::pending;
use std::time::Duration;

use alkstore::worker::{Failure, Outcome};
use alkstore::{HOUR, Policy, SECOND};
use tokio::time::{Instant, sleep};

use super::sources::{Calls, with_attempts};
use super::{Running, all_ended, jobs, put};
use crate::Harness;
use crate::support::{count_rows, eventually, never};

/// A batch starts when it is full, or its time after the first job. A stop releases one that still fills.
// Guarantees: H6
pub(super) async fn a_batch_waits_until_it_is_full_or_its_time_is_up<H: Harness>(h: &H) {
    let (store, calls) = (h.open().await, Calls::default());
    let (queue, brief) = (jobs(&store), Duration::from_millis(300));
    let start = |wait| {
        let (batches, calls) = (queue.batches(3).wait(wait), calls.clone());
        Running::start(
            store
                .worker("w", ())
                .handle(batches, async move |_, numbers| {
                    calls.add(&numbers);
                    Ok(())
                }),
        )
    };
    let running = start(HOUR);
    put(&queue, [1, 2]).await;
    never(h, calls.first(h, 1)).await;
    let last = put(&queue, [3, 4]).await[1];
    assert_eq!(calls.first(h, 1).await, [[1, 2, 3]]);
    let attempts = async || queue.get_job(last).await.unwrap().unwrap().attempts;
    eventually(h, async || (attempts().await == 1).then_some(())).await;
    // The worker may not have the claim's reply yet, and wouldn't count a job that it never got.
    never(h, calls.first(h, 2)).await;
    let released = running.stop(h).await.released;
    // A claim that is in flight at shutdown can take the released job, which is then released again.
    let job = queue.get_job(last).await.unwrap().unwrap();
    assert_eq!((job.attempts, job.claims), (0, released.cast_signed()));
    let (begun, running) = (Instant::now(), start(brief));
    assert_eq!(calls.first(h, 2).await[1], [4]);
    assert!(begun.elapsed() >= brief);
    running.stop(h).await;
}

/// A claim lapses unnoticed while its batch fills, and the worker claims the job again. A last
/// attempt is a call of its own.
// Guarantees: H6
pub(super) async fn a_batch_has_no_job_twice<H: Harness>(h: &H) {
    let store = h.open().await;
    for (max_attempts, in_tx) in [(2, false), (3, false), (2, true), (3, true)] {
        let name = format!("work-{max_attempts}-{in_tx}");
        let (queue, calls) = (with_attempts(&store, &name, max_attempts), Calls::default());
        let id = put(&queue, [1]).await[0];
        let (worker, batches) = (
            store.worker("w", calls.clone()),
            queue.batches(3).wait(HOUR),
        );
        let running = Running::start(match in_tx {
            true => worker.handle_tx(batches, async |_, batch, numbers| {
                batch.state.add(&numbers);
                Ok(())
            }),
            false => worker.handle(batches, async |batch, numbers| {
                batch.state.add(&numbers);
                Ok(())
            }),
        });
        let attempts = async || queue.get_job(id).await.unwrap().unwrap().attempts;
        eventually(h, async || (attempts().await == 1).then_some(())).await;
        h.advance(400);
        put(&queue, [2]).await;
        all_ended(h, &queue, &[id]).await;
        assert_eq!(
            running.stop(h).await.lost,
            1,
            "exactly one claim must be lost ({name})"
        );
        let runs = calls.all().concat().into_iter().filter(|n| *n == 1);
        assert_eq!(runs.count(), 1, "{name}: {:?}", calls.all());
    }
}

/// A batch fills although a rate hands out its jobs one by one.
// Guarantees: H6
pub(super) async fn a_batch_fills_under_a_rate<H: Harness>(h: &H) {
    let (store, calls) = (h.open().await, Calls::default());
    let (queue, seen) = (jobs(&store), calls.clone());
    queue
        .set_policy(Policy::default().rate(20, SECOND))
        .await
        .unwrap();
    put(&queue, 1..=8).await;
    let worker =
        store
            .worker("w", ())
            .handle_tx(queue.batches(4).wait(HOUR), async move |_, _, numbers| {
                seen.add(&numbers);
                Ok(())
            });
    let running = Running::start(worker);
    assert_eq!(calls.first(h, 2).await, [[1, 2, 3, 4], [5, 6, 7, 8]]);
    assert_eq!(running.stop(h).await.done, 8);
}

/// A job for which a batch fails, panics or hangs as a whole dies alone.
// Guarantees: H6
pub(super) async fn one_bad_job_kills_no_other_of_its_batch<H: Harness>(h: &H) {
    let (store, limit) = (h.open().await, Duration::from_millis(200));
    for (how, attempts) in [("fails", 1), ("panics", 1), ("hangs", 2)] {
        let queue = with_attempts(&store, how, attempts);
        let ids = put(&queue, [1, 2, 3]).await;
        let worker = store.worker("w", ()).abort_after(Duration::ZERO);
        let running = Running::start(worker.handle(
            queue.batches(9).run_limit(limit),
            async move |_, numbers| match how {
                _ if !numbers.contains(&2) => Ok(()),
                "fails" => Err("bad".into()),
                "panics" => panic!("bad"),
                _ => pending().await,
            },
        ));
        all_ended(h, &queue, &ids).await;
        let summary = running.stop(h).await;
        assert_eq!(
            (summary.done, summary.dead),
            (2, 1),
            "only the bad job must die ({how})"
        );
        assert!(queue.get_job(ids[1]).await.unwrap().is_some());
    }
}

/// A batch in a transaction commits only the effects of jobs that are done and still claimed.
// Guarantees: H4
pub(super) async fn a_batch_in_a_transaction_commits_only_what_is_done<H: Harness>(h: &H) {
    let (store, calls) = (h.open().await, Calls::default());
    let queue = with_attempts(&store, "work", 1);
    let (ids, seen, own) = (put(&queue, 1..=5).await, calls.clone(), queue.clone());
    let worker =
        store
            .worker("w", ())
            .handle_tx(queue.batches(9), async move |tx, batch, numbers| {
                seen.add(&numbers);
                let mut results = Vec::<Result<_, Failure>>::new();
                for (attempt, n) in std::iter::zip(&*batch, numbers) {
                    H::insert_row(tx.connection(), &n.to_string()).await?;
                    if n == 5 {
                        own.cancel_tx(tx, attempt.id).await?;
                    }
                    results.push(if n % 2 == 0 {
                        Err("even".into())
                    } else {
                        Ok(())
                    });
                }
                Ok(results)
            });
    let running = Running::start(worker);
    all_ended(h, &queue, &ids).await;
    let summary = running.stop(h).await;
    assert_eq!(calls.all(), [&[1, 2, 3, 4, 5][..], &[1, 3, 5]]);
    assert_eq!(
        (summary.done, summary.dead, count_rows::<H>(&store).await),
        (3, 2, 3)
    );
}

/// A batch leaves out a job that was cancelled while it filled or that its wrapper refuses, and
/// does not wait for an expiry.
// Guarantees: H6
pub(super) async fn a_batch_has_only_jobs_that_may_run<H: Harness>(h: &H) {
    let (store, calls) = (h.open().await, Calls::default());
    let (queue, seen) = (jobs(&store), calls.clone());
    let worker = store.worker("w", ()).around(|job, attempt| async move {
        if job.payload == b"2" {
            Ok(Outcome::Snooze(HOUR))
        } else {
            attempt.await
        }
    });
    let running = Running::start(worker.handle(
        queue.batches(9).wait(HOUR),
        async move |_, numbers| {
            seen.add(&numbers);
            Ok(())
        },
    ));
    let ids = put(&queue, 1..=3).await;
    eventually(h, async || {
        queue
            .get_job(ids[2])
            .await
            .unwrap()
            .filter(|job| job.attempts == 1)
    })
    .await;
    assert!(queue.cancel(ids[0]).await.unwrap());
    queue.job(&4).expires(HOUR).send().await.unwrap();
    assert_eq!(calls.first(h, 1).await, [[3, 4]]);
    running.stop(h).await;
}

/// A handler gets no call if the wrapper of attempts has ended all jobs of its batch.
// Guarantees: H6
pub(super) async fn no_batch_is_empty<H: Harness>(h: &H) {
    let (store, calls) = (h.open().await, Calls::default());
    let (queue, seen) = (with_attempts(&store, "work", 1), calls.clone());
    put(&queue, [1]).await;
    let worker = store.worker("w", ()).around(|_, attempt| async {
        drop(attempt);
        sleep(SECOND / 100).await;
        Err("refused".into())
    });
    let worker = worker.handle(queue.batches(9), async move |_, numbers| {
        seen.add(&numbers);
        Ok(())
    });
    assert_eq!(worker.drain_now().await.unwrap().dead, 1);
    assert_eq!(calls.all().len(), 0);
}

/// The time of a batch is up although a transaction holds the only writer.
// Guarantees: H6
pub(super) async fn a_batch_starts_beside_an_open_transaction<H: Harness>(h: &H) {
    let (store, calls) = (h.open().await, Calls::default());
    let (queue, seen) = (jobs(&store), calls.clone());
    let worker =
        store
            .worker("w", ())
            .handle(queue.batches(9).wait(SECOND), async move |_, numbers| {
                seen.add(&numbers);
                Ok(())
            });
    let (id, running) = (put(&queue, [1]).await[0], Running::start(worker));
    let is_waiting = async || {
        queue
            .get_job(id)
            .await
            .unwrap()
            .is_some_and(|job| job.attempts == 0)
    };
    eventually(h, async || (!is_waiting().await).then_some(())).await;
    let mut tx = store.begin_tx().await.unwrap();
    H::insert_row(tx.connection(), "other").await.unwrap();
    assert_eq!(calls.first(h, 1).await, [[1]]);
    tx.commit().await.unwrap();
    running.stop(h).await;
}
