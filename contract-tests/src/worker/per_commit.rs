//! Jobs that share a transaction.

use std::future::pending;

use alkstore::testing::Explorer;
use alkstore::worker::{Attempt, Failure};
use alkstore::{HOUR, OnConflict, Policy, Tx};
use tokio::runtime::Handle;
use tokio::sync::{Barrier, Mutex};
use tokio::task::block_in_place;
use tokio::time::sleep;

use super::*;
use crate::support::count_rows;

/// Records the call, and inserts a row that can only be committed once per job.
async fn write<H: Harness>(
    tx: &mut Tx<H::Engine>,
    attempt: Attempt<Calls>,
    n: i64,
) -> Result<(), Failure> {
    attempt.state.add(&[n]);
    let key = format!("{} {}", attempt.queue, attempt.id);
    Ok(H::insert_row(tx.connection(), &key).await?)
}

fn calls_of(calls: &Calls, n: i64) -> usize {
    calls.all().iter().filter(|call| **call == [n]).count()
}

/// A transaction commits early on a busy machine, so a case gets several tries, each with a new
/// queue. Panics once they are used up.
fn tries<E: Engine>(store: &Store<E>, name: &str) -> impl Iterator<Item = TypedQueue<E, i64>> {
    (0..).map(move |round| {
        assert!(round < 20, "{name}: the jobs never shared a transaction");
        let opts = QueueOpts::default().constant_backoff(HOUR);
        let queue = store.queue(&format!("{name}-{round}"), opts);
        queue.unwrap().typed()
    })
}

/// A running worker shares commits up to the given size. Wrappers return only after the commit.
// Guarantees: H7
pub(super) async fn per_commit_shares_a_transaction_among_ready_jobs<H: Harness>(h: &H) {
    let store = h.open().await;
    for queue in tries(&store, "work") {
        let rows = count_rows::<H>(&store).await;
        let ids = put(&queue, 0..40).await;
        let open = Arc::new(AtomicUsize::new(0));
        let most_open = Arc::new(AtomicUsize::new(0));
        let captured = (queue.clone(), open, Arc::clone(&most_open));
        let worker = store.worker("w", Calls::default());
        let worker = worker.around(move |job, attempt| {
            let (queue, open, most_open) = captured.clone();
            async move {
                most_open.fetch_max(open.fetch_add(1, Ordering::SeqCst) + 1, Ordering::SeqCst);
                let result = attempt.await;
                // A wrapper that returns before the commit stays counted, which fails the case.
                if result != Ok(Outcome::Done) || queue.get_job(job.id).await?.is_none() {
                    open.fetch_sub(1, Ordering::SeqCst);
                }
                result
            }
        });
        let running = Running::start(worker.handle_tx(queue.slots(1).per_commit(2), write::<H>));
        all_ended(h, &queue, &ids).await;
        assert_eq!(running.stop(h).await.done, 40);
        assert_eq!(count_rows::<H>(&store).await, rows + 40);
        if most_open.load(Ordering::SeqCst) > 1 {
            assert_eq!(most_open.load(Ordering::SeqCst), 2);
            break;
        }
    }
}

/// A handler may set a tenant for its transaction, which a later call would inherit.
///
/// The last call fails once, so the calls that shared its transaction are the ones that run twice.
// Guarantees: H7, K14
pub(super) async fn only_equal_headers_share_a_commit<H: Harness>(h: &H) {
    let store = h.open().await;
    let call = |calls: &Calls, n| {
        calls.add(&[n]);
        let fails = n == 4 && calls_of(calls, n) == 1;
        if fails { Err("bad".into()) } else { Ok(Done) }
    };
    for kind in ["jobs", "events"] {
        for queue in tries(&store, kind) {
            let stream = store.stream(queue.name()).unwrap().typed();
            for (n, tenant) in (0..).zip([Some("acme"), Some("globex"), Some("acme"), None, None]) {
                let mut job = queue.job(&n).header("traceparent", n.to_string());
                let mut event = stream.event(&n).header("traceparent", n.to_string());
                if let Some(tenant) = tenant {
                    job = job.header("tenant", tenant);
                    event = event.header("tenant", tenant);
                }
                job.send().await.unwrap();
                event.send().await.unwrap();
            }
            let calls = Calls::default();
            let worker = store.worker("w", calls.clone());
            let worker = match kind {
                "jobs" => worker.handle_tx(queue.slots(1).per_commit(9), async move |_, job, n| {
                    call(&job.state, n)
                }),
                _ => worker.handle_tx(
                    stream.consumer("c").per_commit(9),
                    async move |_, event, n| call(&event.state, n),
                ),
            };
            worker.drain_now().await.unwrap();
            assert_eq!([0, 1, 2].map(|n| calls_of(&calls, n)), [1; 3], "{kind}");
            if calls_of(&calls, 3) == 2 {
                break;
            }
        }
    }
}

/// If these jobs shared a transaction, the second one's failure would make the first run again.
// Guarantees: H7
pub(super) async fn per_commit_runs_retries_and_last_attempts_alone<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = jobs_with_long_backoff(&store);
    for (kind, attempts) in [("last attempts", 1), ("retries", 5)] {
        queue
            .each(&[1, 2, 3])
            .max_attempts(attempts)
            .send()
            .await
            .unwrap();
        if attempts > 1 {
            for claim in queue.claim_batch("w", 3).await.unwrap() {
                assert!(claim.retry("again", Some(0)).await.unwrap());
            }
        }
        let calls = Calls::default();
        let worker = store.worker("w", calls.clone());
        let worker = worker.handle_tx(queue.slots(1).per_commit(3), async |tx, attempt, n| {
            write::<H>(tx, attempt, n).await?;
            if n == 2 { Err("bad".into()) } else { Ok(Done) }
        });
        worker.drain_now().await.unwrap();
        assert_eq!(
            calls.all().concat(),
            [1, 2, 3],
            "{kind} shared a transaction"
        );
    }
}

/// If the second job causes a rollback, the other jobs still commit once, on their first attempt.
// Guarantees: H7
pub(super) async fn per_commit_charges_only_the_bad_job<H: Harness>(h: &H) {
    let store = h.open().await;
    for how in ["fails", "panics", "snoozes", "spoils-commit", "hangs"] {
        for queue in tries(&store, how) {
            let rows = count_rows::<H>(&store).await;
            let ids = put(&queue, 1..=3).await;
            let calls = Calls::default();
            let worker = store.worker("w", calls.clone()).abort_after(Duration::ZERO);
            let worker =
                worker.handle_tx(queue.slots(1).per_commit(2), async move |tx, attempt, n| {
                    write::<H>(tx, attempt.clone(), n).await?;
                    match how {
                        _ if n != 2 => {}
                        "panics" => panic!("bad"),
                        "snoozes" => return Ok(Outcome::Snooze(HOUR)),
                        "spoils-commit" => tx.poison(),
                        "hangs" if calls_of(&attempt.state, 2) == 1 => {
                            sleep(Duration::from_secs(2)).await;
                            return Err("was not dropped".into());
                        }
                        _ => return Err("bad".into()),
                    }
                    Ok(Outcome::Done)
                });
            let started_at = std::time::Instant::now();
            let drained = worker.drain_now().await;
            if how == "panics" {
                assert!(matches!(drained, Err(Error::HandlerPanicked { .. })));
            } else {
                let drained = drained.unwrap();
                assert_eq!((drained.done, drained.retried + drained.snoozed), (2, 1));
            }
            assert_eq!(
                count_rows::<H>(&store).await,
                rows + 2,
                "only the good jobs' rows must commit if a handler {how}"
            );
            let attempts = job(&queue, ids[1]).await.attempts;
            assert_eq!(
                attempts,
                i64::from(how != "snoozes"),
                "wrong attempt count for a job whose handler {how}"
            );
            let was_prompt = started_at.elapsed() < Duration::from_secs(2);
            if calls.all().concat() == [1, 2, 1, 2, 3] && was_prompt {
                break;
            }
        }
    }
}

/// A job that times out in a shared transaction is rerun with a new token and a full run limit.
// Guarantees: H7
pub(super) async fn per_commit_reruns_a_job_that_timed_out<H: Harness>(h: &H) {
    let store = h.open().await;
    for queue in tries(&store, "work") {
        put(&queue, 1..=2).await;
        let source = queue.slots(1).per_commit(2);
        let worker = store.worker("w", Calls::default());
        let worker = worker.abort_after(Duration::ZERO).handle_tx(
            source.run_limit(Duration::from_millis(200)),
            async |_, attempt, n| {
                if attempt.state.add(&[n]) == 2 || attempt.cancel.is_cancelled() {
                    pending::<()>().await;
                }
                Ok(())
            },
        );
        if worker.drain_now().await.unwrap().done == 2 {
            break;
        }
    }
}

/// The writes of a job that a later one cancels are rolled back. Reruns store their own outputs.
// Guarantees: H7
pub(super) async fn per_commit_drops_the_writes_of_a_cancelled_job<H: Harness>(h: &H) {
    let store = h.open().await;
    for queue in tries(&store, "work") {
        let policy = Policy::default().keep_done(HOUR);
        queue.set_policy(policy).await.unwrap();
        let rows = count_rows::<H>(&store).await;
        let ids = put(&queue, 1..=3).await;
        let calls = Calls::default();
        let cancelled = ids[1];
        let own = queue.clone();
        let worker = store.worker("w", calls.clone()).handle_tx(
            queue.slots(1).per_commit(3),
            async move |tx, attempt, n| {
                write::<H>(tx, attempt.clone(), n).await?;
                if n == 3 {
                    own.cancel_tx(tx, cancelled).await?;
                }
                Ok(attempt.output(&calls_of(&attempt.state, n))?)
            },
        );
        assert_eq!(worker.drain_now().await.unwrap().failures, []);
        if calls.all().concat() == [1, 2, 3, 1, 3] {
            assert_eq!(count_rows::<H>(&store).await, rows + 2);
            assert_eq!(job(&queue, ids[0]).await.output_as().unwrap(), Some(2));
            break;
        }
    }
}

/// A handler can enqueue the key of the job that ran just before it.
// Guarantees: H7
pub(super) async fn per_commit_frees_a_unique_key_before_the_next_call<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = jobs(&store);
    let first = queue.job(&1).unique("k", OnConflict::Keep);
    first.send().await.unwrap();
    put(&queue, 2..=2).await;
    let worker = store.worker("w", queue.clone());
    let worker = worker.handle_tx(queue.slots(1).per_commit(2), async |tx, attempt, n| {
        if n == 2 {
            let again = attempt.state.job(&3).unique("k", OnConflict::Keep);
            again.send_tx(tx).await?;
        }
        Ok(())
    });
    assert_eq!(worker.drain_now().await.unwrap().done, 3);
}

/// If every shared transaction fails, only the first few jobs have to run twice.
// Guarantees: H7
pub(super) async fn per_commit_stops_sharing_if_it_always_fails<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = jobs(&store);
    put(&queue, 1..=40).await;
    let calls = Calls::default();
    let worker = store.worker("w", calls.clone());
    let worker = worker.handle_tx(queue.slots(1).per_commit(40), async |_, attempt, n| {
        attempt.state.add(&[n]);
        Ok(if n % 2 == 0 {
            Outcome::Snooze(HOUR)
        } else {
            Outcome::Done
        })
    });
    assert_eq!(worker.drain_now().await.unwrap().done, 20);
    assert!(calls.all().len() < 80, "{:?}", calls.all());
}

/// Shared acks advance groups in order, complete fan-ins and free unique keys.
// Guarantees: H7
pub(super) async fn per_commit_completes_every_kind_of_job<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = jobs(&store);
    let policy = Policy::default().group_limit(1);
    queue.set_policy(policy).await.unwrap();
    for n in [1, 11] {
        queue.job(&n).group("g").send().await.unwrap();
    }
    let fan_in = queue.each(&[2, 3]).then(queue.job(&12));
    fan_in.send().await.unwrap();
    let unique = || queue.job(&4).unique("k", OnConflict::Keep).send();
    let id = unique().await.unwrap().id;

    let calls = Calls::default();
    let worker = store.worker("w", calls.clone());
    let worker = worker.handle_tx(queue.slots(1).per_commit(9), write::<H>);
    assert_eq!(worker.drain_now().await.unwrap().done, 6);
    assert!(calls.all().concat().is_sorted_by_key(|n| *n > 10));
    assert_eq!(count_rows::<H>(&store).await, 6);
    assert_ne!(unique().await.unwrap().id, id);
}

/// Jobs go to free slots first, and a wrapper that waits for an earlier one doesn't deadlock.
// Guarantees: H7
pub(super) async fn per_commit_does_not_block_jobs_that_wait_for_each_other<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = jobs(&store);
    put(&queue, 1..=2).await;
    let lock = Arc::new(Mutex::new(()));
    let worker = store.worker("w", Calls::default());
    let worker = worker.around(move |_, attempt| {
        let lock = Arc::clone(&lock);
        async move {
            let _guard = lock.lock().await;
            attempt.await
        }
    });
    let worker = worker.handle_tx(queue.slots(1).per_commit(9), write::<H>);
    assert_eq!(within(h, worker.drain_now()).await.unwrap().done, 2);

    if h.concurrent_writers() {
        put(&queue, 1..=2).await;
        let worker = store.worker("w", Arc::new(Barrier::new(2)));
        let worker = worker.handle_tx(queue.slots(2).per_commit(9), async |_, attempt, _| {
            attempt.state.wait().await;
            Ok(())
        });
        assert_eq!(within(h, worker.drain_now()).await.unwrap().done, 2);
    }
}

/// Shutdown commits the jobs that have run, and releases the rest.
// Guarantees: H7
pub(super) async fn per_commit_starts_no_job_during_shutdown<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = jobs(&store);
    let ids = put(&queue, 1..=30).await;
    let stop = StopToken::new();
    let worker = store.worker("w", stop.clone());
    let worker = worker.handle_tx(queue.slots(1).per_commit(99), async |_, attempt, n| {
        if n == 20 {
            attempt.state.cancel();
        }
        Ok(())
    });
    assert_eq!(within(h, worker.run(stop)).await.unwrap().done, 20);
    for id in &ids[20..] {
        assert_eq!(job(&queue, *id).await.attempts, 0);
    }
}

/// Each job's writes commit once, wherever the process crashes or a write fails.
// Guarantees: H7
pub(super) async fn per_commit_survives_the_crash_explorer<H: Harness>(_: &H) {
    let explored = Explorer::new().lasting(HOUR).explore(
        async |clock, _| {
            let database = H::new().await;
            let store = database.open_with_stopped_clock(&clock).await;
            put(&jobs(&store), 1..=3).await;
            Ok((store, database))
        },
        |store, _| {
            let worker = store.worker("w", Calls::default());
            Ok(worker.handle_tx(jobs(store).slots(4).per_commit(3), write::<H>))
        },
        async |store, _| {
            assert_eq!(count_rows::<H>(store).await, 3);
            Ok(())
        },
    );
    // The explorer's future isn't `Send`, so a case can't await it.
    block_in_place(|| Handle::current().block_on(explored)).unwrap();
}

/// A worker refuses to start if `per_commit` is combined with options that prevent sharing.
// Guarantees: K7
pub(super) async fn per_commit_is_refused_where_it_cannot_work<H: Harness>(h: &H) {
    let store = h.open().await;
    let worker = || store.worker("w", Calls::default());
    let source = |size| jobs(&store).slots(1).per_commit(size);
    let single_attempt = with_attempts(&store, "once", 1).slots(1).per_commit(2);
    for (worker, size) in [
        (worker().handle_tx(source(0), write::<H>), 0),
        (worker().handle_tx(source(2).no_prefetch(), write::<H>), 2),
        (worker().handle_tx(single_attempt, write::<H>), 2),
        (worker().handle(source(2), async |_, _| Ok(())), 2),
    ] {
        assert_invalid_argument(&error_of(worker.drain_now().await), "per_commit", size);
    }
}
