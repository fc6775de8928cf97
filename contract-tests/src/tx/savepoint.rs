//! Savepoints: a failed body is undone, and the transaction goes on.

use std::future::pending;
use std::panic::AssertUnwindSafe;
use std::time::Duration;

use alkstore::worker::{Attempt, Failure};
use alkstore::{Engine, EnqueueOpts, Error, JobState, QueueOpts, Result, Store, Tx, TypedQueue};
use futures::FutureExt as _;
use tokio::sync::oneshot;
use tokio::task::yield_now;

use super::observer::{Observer, write_everything};
use crate::Harness;
use crate::support::{DropPoint, count_rows, numbers, offsets, read_all, within};

fn refusal() -> Error {
    Error::database("the body failed", "on purpose")
}

fn outcome(succeeds: bool) -> Result<()> {
    if succeeds { Ok(()) } else { Err(refusal()) }
}

/// Writes a business row, a job and an event for `n`.
async fn write<H: Harness>(tx: &mut Tx<H::Engine>, n: i64) -> Result<()> {
    H::insert_row(tx.connection(), &n.to_string()).await?;
    tx.enqueue_tx("written", EnqueueOpts::default(), &n).await?;
    tx.publish_tx("written", &n).await?;
    Ok(())
}

/// Calls [`write`] in a savepoint that then fails.
async fn write_and_undo<H: Harness>(tx: &mut Tx<H::Engine>, n: i64) {
    let undone = tx.savepoint(async |tx| {
        write::<H>(tx, n).await.unwrap();
        outcome(false)
    });
    assert_eq!(undone.await.unwrap_err().to_string(), refusal().to_string());
}

/// Asserts that exactly these calls of [`write`] are committed, with no gap in the offsets.
async fn assert_written<H: Harness>(store: &Store<H::Engine>, expected: &[i64]) {
    let count = i64::try_from(expected.len()).unwrap();
    let events = read_all(store, "written").await;
    assert_eq!(numbers(&events), expected);
    assert_eq!(offsets(&events), Vec::from_iter(1..=count));
    assert_eq!(count_rows::<H>(store).await, count);
    let queue = store.queue("written", QueueOpts::default()).unwrap();
    let page = queue.jobs(JobState::Pending, None, 999).await.unwrap();
    let mut jobs = page.jobs;
    jobs.sort_by_key(|job| job.id);
    let payloads = jobs.iter().map(|job| job.payload_as::<i64>().unwrap());
    assert_eq!(Vec::from_iter(payloads), expected);
}

/// A savepoint whose body fails leaves no job, event, wake, saved offset or business row. It returns
/// the body's own error.
// Guarantees: X9
pub(super) async fn a_failed_savepoint_leaves_nothing<H: Harness>(h: &H) {
    #[derive(Debug, PartialEq)]
    enum Own {
        Refused,
        Store,
    }
    impl From<Error> for Own {
        fn from(_: Error) -> Self {
            Self::Store
        }
    }
    let store = h.open().await;
    let mut observer = Observer::new(h, &store).await;
    let mut tx = store.begin_tx().await.unwrap();
    let failed = tx.savepoint(async |tx| {
        write_everything::<H, _>(tx).await?;
        Err::<(), _>(Own::Refused)
    });
    assert_eq!(failed.await, Err(Own::Refused));
    assert_eq!(H::count_rows(tx.connection()).await.unwrap(), 0);
    assert!(tx.read_since_tx("stream", 0, 9).await.unwrap().is_empty());
    tx.commit().await.unwrap();
    observer.sees_nothing(h).await;
}

/// Repeats the writes of `write_everything` with other values, and fails on a duplicate row.
async fn write_until_a_statement_fails<H: Harness>(tx: &mut Tx<H::Engine>) {
    let failed = tx.savepoint(async |tx| {
        let opts = EnqueueOpts::default();
        tx.enqueue_tx("queue", opts, &9).await.unwrap();
        tx.publish_tx("stream", &9).await.unwrap();
        tx.notify_tx("channel", &1).await.unwrap();
        tx.save_offset_tx("stream", "consumer", 9).await.unwrap();
        H::insert_row(tx.connection(), "twice").await.unwrap();
        H::insert_row(tx.connection(), "twice").await
    });
    failed.await.unwrap_err();
}

/// A failed savepoint keeps the earlier writes and wakes, also for the same queue and stream.
// Guarantees: X9
pub(super) async fn writes_before_a_failed_savepoint_commit<H: Harness>(h: &H) {
    let store = h.open().await;
    let mut observer = Observer::new(h, &store).await;
    let mut tx = store.begin_tx().await.unwrap();
    let written = write_everything::<H, _>(&mut tx).await.unwrap();
    write_until_a_statement_fails::<H>(&mut tx).await;
    tx.commit().await.unwrap();
    observer.sees_everything(h, written).await;
}

/// The transaction goes on after a statement has failed in a savepoint.
// Guarantees: X9
pub(super) async fn writes_after_a_failed_savepoint_commit<H: Harness>(h: &H) {
    let store = h.open().await;
    let mut observer = Observer::new(h, &store).await;
    let mut tx = store.begin_tx().await.unwrap();
    write_until_a_statement_fails::<H>(&mut tx).await;
    let written = write_everything::<H, _>(&mut tx).await.unwrap();
    tx.commit().await.unwrap();
    observer.sees_everything(h, written).await;
}

/// A successful savepoint returns its body's value. Its writes take effect only at the commit.
// Guarantees: X9
pub(super) async fn a_successful_savepoint_commits_with_its_transaction<H: Harness>(h: &H) {
    let store = h.open().await;
    let mut observer = Observer::new(h, &store).await;
    let mut tx = store.begin_tx().await.unwrap();
    let written = tx.savepoint(async |tx| write_everything::<H, _>(tx).await);
    let written = written.await.unwrap();
    observer.was_not_woken(h).await;
    tx.commit().await.unwrap();
    observer.sees_everything(h, written).await;
}

/// Rolling back the transaction undoes a successful savepoint.
// Guarantees: X9
pub(super) async fn a_successful_savepoint_rolls_back_with_its_transaction<H: Harness>(h: &H) {
    let store = h.open().await;
    let mut observer = Observer::new(h, &store).await;
    let mut tx = store.begin_tx().await.unwrap();
    let written = tx.savepoint(async |tx| write_everything::<H, _>(tx).await);
    written.await.unwrap();
    tx.rollback().await.unwrap();
    observer.sees_nothing(h).await;
}

/// A write is kept only if all the savepoints around it succeed.
// Guarantees: X9
pub(super) async fn savepoints_nest<H: Harness>(h: &H) {
    let store = h.open().await;
    let mut tx = store.begin_tx().await.unwrap();
    let mut expected = Vec::new();
    for round in 0..8 {
        let [outer, middle, inner] = [1, 2, 4].map(|bit| round & bit != 0);
        let n = 10 * round;
        let result = tx.savepoint(async |tx| {
            write::<H>(tx, n).await?;
            let result = tx.savepoint(async |tx| {
                write::<H>(tx, n + 1).await?;
                let result = tx.savepoint(async |tx| {
                    write::<H>(tx, n + 2).await?;
                    outcome(inner)
                });
                assert_eq!(result.await.is_ok(), inner);
                write::<H>(tx, n + 3).await?;
                outcome(middle)
            });
            assert_eq!(result.await.is_ok(), middle);
            write::<H>(tx, n + 4).await?;
            outcome(outer)
        });
        assert_eq!(result.await.is_ok(), outer);
        let is_kept = [true, middle, middle && inner, middle, true];
        let kept = (n..).zip(is_kept).filter(|(_, is_kept)| outer && *is_kept);
        expected.extend(kept.map(|(n, _)| n));
    }
    tx.commit().await.unwrap();
    assert_written::<H>(&store, &expected).await;
}

/// Some databases can't keep a savepoint in which a statement has failed. If the body ignores that
/// error, the savepoint's result still says whether its writes were kept.
// Guarantees: X9
pub(super) async fn a_savepoint_that_ignores_an_error_returns_its_outcome<H: Harness>(h: &H) {
    let store = h.open().await;
    let mut tx = store.begin_tx().await.unwrap();
    write::<H>(&mut tx, 1).await.unwrap();
    let careless = tx.savepoint(async |tx| {
        write::<H>(tx, 2).await.unwrap();
        H::insert_row(tx.connection(), "1").await.unwrap_err();
        outcome(true)
    });
    let expected: &[i64] = match careless.await {
        Ok(()) => &[1, 2, 3],
        Err(_) => &[1, 3],
    };
    write::<H>(&mut tx, 3).await.unwrap();
    tx.commit().await.unwrap();
    assert_written::<H>(&store, expected).await;
}

/// Postgres changes how it tracks subtransactions after 64, so this uses more.
// Guarantees: X9
pub(super) async fn many_savepoints_can_fail_in_one_transaction<H: Harness>(h: &H) {
    let store = h.open().await;
    let mut tx = store.begin_tx().await.unwrap();
    for n in 0..150 {
        let kept = n - n % 50;
        let result = tx.savepoint(async |tx| write::<H>(tx, kept).await).await;
        assert_eq!(result.is_ok(), n == kept, "{n}: {result:?}");
    }
    tx.commit().await.unwrap();
    assert_written::<H>(&store, &[0, 50, 100]).await;
}

/// Asserts that the commit fails, and that a later savepoint can't change that.
async fn assert_cannot_commit<H: Harness>(h: &H, mut tx: Tx<H::Engine>) {
    for succeeds in [true, false] {
        let savepoint = tx.savepoint(async |_| outcome(succeeds));
        within(h, savepoint).await.ok();
    }
    within(h, tx.commit()).await.unwrap_err();
}

/// Dropping a savepoint's future at any point after its first poll makes the commit fail.
// Guarantees: X5, X9
pub(super) async fn a_dropped_savepoint_prevents_the_commit<H: Harness>(h: &H) {
    let store = h.open().await;
    let (mut n, mut expected) = (0, Vec::new());
    for succeeds in [true, false] {
        for when in DropPoint::points() {
            n += 2;
            let mut tx = store.begin_tx().await.unwrap();
            write::<H>(&mut tx, n).await.unwrap();
            let savepoint = tx.savepoint(async |tx| {
                // Without this, an engine that never waits couldn't be interrupted.
                yield_now().await;
                write::<H>(tx, n + 1).await?;
                outcome(succeeds)
            });
            let result = when.run(savepoint).await;
            if result.is_none() && !matches!(when, DropPoint::AfterPolls(0)) {
                assert_cannot_commit(h, tx).await;
                continue;
            }
            tx.commit().await.unwrap();
            expected.push(n);
            if let Some(result) = result {
                assert_eq!(result.is_ok(), succeeds, "{when:?}: {result:?}");
                expected.extend(succeeds.then_some(n + 1));
            }
        }
    }
    assert_written::<H>(&store, &expected).await;
}

/// Starts a savepoint, and abandons it in the middle of its body.
async fn abandon_savepoint<H: Harness>(tx: &mut Tx<H::Engine>, how: &str) {
    let (written, when_written) = oneshot::channel();
    let savepoint = tx.savepoint(async |tx| {
        write::<H>(tx, 2).await?;
        assert_ne!(how, "panic", "the body panics on purpose");
        written.send(()).unwrap();
        pending::<Result<()>>().await
    });
    let mut savepoint = Box::pin(AssertUnwindSafe(savepoint).catch_unwind());
    tokio::select! {
        result = &mut savepoint => assert!(how == "panic" && result.is_err(), "{result:?}"),
        Ok(()) = when_written => {}
    }
    if how == "leak" {
        std::mem::forget(savepoint);
    }
}

/// After a savepoint panics, or is dropped or leaked, not even the savepoint around it can recover.
// Guarantees: X9
pub(super) async fn an_abandoned_savepoint_prevents_the_commit<H: Harness>(h: &H) {
    let store = h.open().await;
    for how in ["drop", "panic", "leak"] {
        for outer_succeeds in [None, Some(true), Some(false)] {
            let mut tx = store.begin_tx().await.unwrap();
            write::<H>(&mut tx, 1).await.unwrap();
            if let Some(succeeds) = outer_succeeds {
                let outer = tx.savepoint(async |tx| {
                    abandon_savepoint::<H>(tx, how).await;
                    outcome(succeeds)
                });
                outer.await.ok();
            } else {
                abandon_savepoint::<H>(&mut tx, how).await;
            }
            assert_cannot_commit(h, tx).await;
            assert_written::<H>(&store, &[]).await;
        }
    }
}

/// Returns a queue with these jobs, which are retried without a delay.
async fn work<E: Engine>(store: &Store<E>, payloads: &[i64]) -> TypedQueue<E, i64> {
    let opts = QueueOpts::default().constant_backoff(Duration::ZERO);
    let queue = store.queue("work", opts).unwrap().typed();
    queue.each(payloads).send().await.unwrap();
    queue
}

/// Keeps the writes for `n` and `n + 2`, and undoes those for `n + 1` and a failed statement.
async fn keep_two_of_three<H: Harness>(tx: &mut Tx<H::Engine>, n: i64) -> Result<(), Failure> {
    write::<H>(tx, n).await?;
    write_and_undo::<H>(tx, n + 1).await;
    let duplicate = tx.savepoint(async |tx| write::<H>(tx, n).await);
    duplicate.await.unwrap_err();
    tx.savepoint(async |tx| Ok(write::<H>(tx, n + 2).await?))
        .await
}

/// A handler's job is acked together with the writes that its savepoints have kept.
// Guarantees: K5, X9
pub(super) async fn a_handler_goes_on_after_a_failed_savepoint<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = work(&store, &[10, 20]).await;
    let worker = store.worker("w", ());
    let worker = worker.handle_tx(queue.slots(1), async |tx, _, n| {
        keep_two_of_three::<H>(tx, n).await
    });
    let drained = worker.drain_now().await.unwrap();
    assert_eq!((drained.done, drained.failures), (2, vec![]));
    assert_written::<H>(&store, &[10, 12, 20, 22]).await;
}

/// A failed savepoint doesn't undo the writes of the jobs that share its transaction.
// Guarantees: H7, X9
pub(super) async fn a_failed_savepoint_spares_the_other_jobs_of_a_commit<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = work(&store, &[10, 20, 30, 40]).await;
    let worker = store.worker("w", ());
    let worker = worker.handle_tx(queue.slots(1).per_commit(4), async |tx, _, n| {
        write_and_undo::<H>(tx, n).await;
        keep_two_of_three::<H>(tx, n).await
    });
    let drained = worker.drain_now().await.unwrap();
    assert_eq!((drained.done, drained.failures), (4, vec![]));
    assert_written::<H>(&store, &[10, 12, 20, 22, 30, 32, 40, 42]).await;
}

/// A handler that drops a savepoint and returns `Ok` is retried, and its first writes are undone.
// Guarantees: K5, X9
pub(super) async fn a_handler_that_drops_a_savepoint_is_retried<H: Harness>(h: &H) {
    let store = h.open().await;
    let mut expected = Vec::new();
    for (n, per_commit) in [(10, 1), (20, 2)] {
        let queue = work(&store, &[n]).await;
        let source = queue.slots(1).per_commit(per_commit);
        let worker = store.worker("w", ());
        let worker = worker.handle_tx(source, async |tx, attempt, n| {
            write::<H>(tx, n + attempt.attempts).await?;
            if attempt.attempts == 1 {
                abandon_savepoint::<H>(tx, "drop").await;
            }
            Ok(())
        });
        let drained = worker.drain_now().await.unwrap();
        assert_eq!((drained.retried, drained.done), (1, 1), "{drained:?}");
        expected.push(n + 2);
        assert_written::<H>(&store, &expected).await;
    }
}

/// Cancels the handler's own job in a savepoint, and checks that the cancel shares its outcome.
async fn cancel_in_savepoint<E: Engine>(
    tx: &mut Tx<E>,
    attempt: &Attempt<TypedQueue<E, i64>>,
    succeeds: bool,
) {
    let result = tx.savepoint(async |tx| {
        assert!(attempt.state.cancel_tx(tx, attempt.id).await.unwrap());
        outcome(succeeds)
    });
    assert_eq!(result.await.is_ok(), succeeds);
    let job = tx.get_job_tx("work", attempt.id).await.unwrap();
    assert_eq!(job.is_none(), succeeds);
}

/// If a handler's cancel of its own job is undone, the job is acked as usual. If it is kept, later
/// savepoints that fail don't affect it.
// Guarantees: K5, X9
pub(super) async fn a_handler_can_cancel_its_own_job_in_a_savepoint<H: Harness>(h: &H) {
    let store = h.open().await;
    let mut expected = Vec::new();
    for (first, per_commit) in [(10, 1), (20, 3)] {
        let payloads = [first, first + 1, first + 2];
        let queue = work(&store, &payloads).await;
        let source = queue.slots(1).per_commit(per_commit);
        let worker = store.worker("w", queue.clone());
        let worker = worker.handle_tx(source, async |tx, attempt, n| {
            write::<H>(tx, n).await?;
            let outcomes: &[bool] = match n % 10 {
                0 => &[false],
                1 => &[true],
                _ => &[false, true],
            };
            for succeeds in outcomes {
                cancel_in_savepoint(tx, &attempt, *succeeds).await;
            }
            write_and_undo::<H>(tx, -n).await;
            Ok(())
        });
        let drained = worker.drain_now().await.unwrap();
        assert_eq!((drained.done, drained.failures), (3, vec![]));
        expected.extend(payloads);
        assert_written::<H>(&store, &expected).await;
        // A job that was neither acked nor cancelled would come back after its lease.
        h.advance(1000);
        assert!(queue.claim_one("next").await.unwrap().is_none());
    }
}

/// A step is saved with the writes that its savepoints have kept, so a retry doesn't repeat them.
// Guarantees: X9
pub(super) async fn a_step_goes_on_after_a_failed_savepoint<H: Harness>(h: &H) {
    async fn workflow<H: Harness>(
        run: Attempt<TypedQueue<H::Engine, i64>>,
        n: i64,
    ) -> Result<(), Failure> {
        let saved_by = run.step_tx("write", async |tx: &mut Tx<H::Engine>| {
            cancel_in_savepoint(tx, &run, false).await;
            keep_two_of_three::<H>(tx, n).await?;
            Ok(run.attempts)
        });
        assert_eq!(saved_by.await?, 1);
        match run.attempts {
            1 => Err("again".into()),
            _ => Ok(()),
        }
    }
    let store = h.open().await;
    let queue = work(&store, &[10]).await;
    let worker = store.worker("w", queue.clone());
    let worker = worker.handle(queue.slots(1), workflow::<H>);
    let drained = worker.drain_now().await.unwrap();
    assert_eq!((drained.retried, drained.done), (1, 1), "{drained:?}");
    assert_written::<H>(&store, &[10, 12]).await;
}
