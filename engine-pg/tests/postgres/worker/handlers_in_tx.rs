//! Handlers in transactions beside pauses, a full pooler, savepoints and locked jobs.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering::SeqCst};
use std::time::Duration;

use alkstore::engine::{ClaimId, Outcome, Queues as _, Scope, Settlement};
use alkstore::testing::Clock;
use alkstore::worker::{Attempt, Done, Failure};
use alkstore::{Policy, Queue, QueueOpts, SECOND, StopToken, Store, Tx};
use alkstore_postgres::{Postgres, PostgresOptions};
use rstest::rstest;
use sqlx::Executor as _;

use crate::bouncer::Bouncer;
use crate::queue::progress::Running;
use crate::support::{database, enqueue, eventually, open, open_with, queue, soon};

async fn count_start(
    _: &mut Tx<Postgres>,
    attempt: Attempt<Arc<AtomicI64>>,
    _: i64,
) -> Result<Done, Failure> {
    attempt.state.fetch_add(1, SeqCst);
    Ok(Done)
}

#[rstest]
#[tokio::test]
async fn a_job_that_has_waited_for_a_connection_follows_new_rules(
    #[values("pause", "limit")] rule: &str,
) {
    let database = database();
    let store = open_with(&database, PostgresOptions::new().pool(1)).await;
    let (other, started) = (
        queue(&open(&database).await, "work"),
        Arc::new(AtomicI64::new(0)),
    );
    let tx = store.begin_tx().await.unwrap();
    let worker = store.worker("w", Arc::clone(&started));
    let running =
        Running::start(worker.handle_tx(queue(&store, "work").typed().slots(1), count_start));
    let id = enqueue(&other, 0).await;
    let attempts = async || other.get_job(id).await.unwrap().map(|job| job.attempts);
    eventually(async || attempts().await == Some(1)).await;
    match rule {
        "pause" => drop(other.pause().await.unwrap()),
        _ => {
            other.set_policy(Policy::default().limit(1)).await.unwrap();
            // Another worker has the only place.
            let first = other.clone().typed::<i64>();
            let first = first.job(&1).priority(1).send().await.unwrap();
            database.sql(&format!(
                "UPDATE alkstore.jobs SET claim_expires_at = created_at + 999, worker_id = 'x' WHERE id = {first}"
            ));
        }
    }
    tokio::time::sleep(Duration::from_millis(600)).await;
    tx.rollback().await.unwrap();
    eventually(async || attempts().await != Some(1)).await;
    assert_eq!(
        (running.stop().await.released, started.load(SeqCst)),
        (1, 0)
    );
    let job = other.get_job(id).await.unwrap().unwrap();
    assert_eq!(job.run_at, job.created_at, "it keeps its place");
}

/// The pooler has two sessions. The handler gets one, and a request keeps the other.
#[tokio::test]
async fn a_job_follows_a_pause_without_a_second_connection() {
    let database = database();
    let (other, started) = (
        queue(&open(&database).await, "work"),
        Arc::new(AtomicI64::new(0)),
    );
    let bouncer = Bouncer::before(&database, "transaction");
    let store = Store::new(
        PostgresOptions::new()
            .pool(2)
            .open(&bouncer.url)
            .await
            .unwrap(),
    );
    let (first, _second) = (
        store.begin_tx().await.unwrap(),
        store.begin_tx().await.unwrap(),
    );
    // Only the reserved connection is left, and it gets a session once a transaction has given its own up.
    let mut first = first;
    first.connection().execute("COMMIT").await.unwrap();
    let worker = store.worker("w", Arc::clone(&started));
    let id = enqueue(&other, 0).await;
    let running =
        Running::start(worker.handle_tx(queue(&store, "work").typed().slots(1), count_start));
    let attempts = async || other.get_job(id).await.unwrap().map(|job| job.attempts);
    eventually(async || attempts().await == Some(1)).await;
    other.pause().await.unwrap();
    tokio::time::sleep(Duration::from_millis(600)).await;
    first.rollback().await.ok();
    eventually(async || attempts().await != Some(1)).await;
    assert_eq!(
        (running.stop().await.released, started.load(SeqCst)),
        (1, 0)
    );
}

async fn undo_own_cancel(
    tx: &mut Tx<Postgres>,
    attempt: Attempt<Queue<Postgres>>,
    _: i64,
) -> Result<Done, Failure> {
    tx.connection()
        .execute("INSERT INTO effects VALUES (1); SAVEPOINT s")
        .await?;
    assert!(attempt.state.cancel_tx(tx, attempt.id).await?);
    tx.connection().execute("ROLLBACK TO s").await?;
    assert!(attempt.state.cancel(attempt.id).await?);
    Ok(Done)
}

#[tokio::test]
async fn the_cancel_of_a_request_does_not_pass_for_that_of_the_handler() {
    let database = database();
    let store = open(&database).await;
    database.sql("CREATE TABLE effects (n int)");
    let work = queue(&store, "work").typed();
    enqueue(&work, 0).await;
    let worker = store
        .worker("w", (*work).clone())
        .handle_tx(work.slots(1), undo_own_cancel);
    assert_eq!(worker.drain_now().await.unwrap().lost, 1);
    assert_eq!(database.sql("SELECT count(*) FROM effects"), "0");
}

#[tokio::test]
async fn a_handler_that_has_waited_can_set_its_isolation_level() {
    let database = database();
    let store = open_with(&database, PostgresOptions::new().pool(1)).await;
    let other = queue(&open(&database).await, "work");
    let tx = store.begin_tx().await.unwrap();
    let work = queue(&store, "work").typed::<i64>();
    let running = Running::start(store.worker("w", ()).handle_tx(
        work.slots(1),
        async |tx, _, _| {
            tx.connection()
                .execute("SET TRANSACTION ISOLATION LEVEL SERIALIZABLE")
                .await?;
            let timeout: String = sqlx::query_scalar("SHOW lock_timeout")
                .fetch_one(tx.connection())
                .await?;
            assert!(
                !["0", "20ms"].contains(&&*timeout),
                "a transaction has its own limit"
            );
            Ok(Done)
        },
    ));
    let id = enqueue(&other, 0).await;
    let state = async || {
        other
            .get_job(id)
            .await
            .unwrap()
            .map(|job| (job.attempts, job.last_error))
    };
    eventually(async || state().await == Some((1, None))).await;
    tokio::time::sleep(Duration::from_millis(600)).await;
    tx.rollback().await.unwrap();
    eventually(async || state().await != Some((1, None))).await;
    assert_eq!(running.stop().await.retried, 0);
}

#[tokio::test]
async fn an_open_cancel_holds_up_only_its_job_of_a_batch() {
    let database = database();
    let store = open(&database).await;
    database.sql("CREATE TABLE effects (n bigint PRIMARY KEY)");
    let work = queue(&store, "work").typed::<i64>();
    let ids = work.each(&[1, 2, 3]).send().await.unwrap();
    let (request, own) = (
        Arc::new(tokio::sync::Mutex::new(store.begin_tx().await.unwrap())),
        work.clone(),
    );
    let (held, second) = (Arc::clone(&request), ids[1]);
    let worker = store
        .worker("w", ())
        .handle_tx(work.batches(9), async move |tx, _, numbers| {
            own.cancel_tx(&mut *held.lock().await, second).await?;
            sqlx::query("INSERT INTO effects SELECT unnest($1)")
                .bind(numbers)
                .execute(tx.connection())
                .await?;
            Ok(())
        });
    let running = Running::start(worker);
    eventually(async || {
        database.sql("SELECT string_agg(n::text, ' ' ORDER BY n) FROM effects") == "1 3"
    })
    .await;
    let mut request = request.lock().await;
    request.connection().execute("COMMIT").await.unwrap();
    drop(request);
    assert_eq!(running.stop().await.done, 2);
}

#[tokio::test]
async fn the_ack_of_a_batch_tells_the_claims_of_one_job_apart() {
    let (database, clock) = (database(), Clock::new());
    let store = open_with(&database, PostgresOptions::new().clock(&clock)).await;
    let work = queue(&store, "work");
    enqueue(&work, 1).await;
    let lapsed = work.claim_one("w").await.unwrap().unwrap();
    clock.advance(Duration::from_secs(400));
    let current = work.claim_one("w").await.unwrap().unwrap();
    let acks = [&lapsed, &current, &current].map(|job| {
        let (queue, id, claims) = ("work", job.id, job.claims);
        let mut ack = Settlement::release(ClaimId { queue, id, claims });
        (ack.outcome, ack.gives_way) = (Outcome::Done, true);
        ack
    });
    let mut tx = store.begin_tx().await.unwrap();
    let scope = Scope::InTx(tx.connection());
    let landed = store.engine().settle_claims(scope, &acks).await.unwrap();
    assert_eq!(landed[..], [false, true, false]);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_next_claim_overlaps_with_the_commit() {
    let database = database();
    let store = open(&database).await;
    // The deferred constraint makes the handler's commit wait for `blocker`.
    database.sql("CREATE TABLE gate (n int UNIQUE DEFERRABLE INITIALLY DEFERRED)");
    let mut blocker = store.begin_tx().await.unwrap();
    blocker
        .connection()
        .execute("INSERT INTO gate VALUES (1)")
        .await
        .unwrap();
    let work = queue(&store, "work").typed();
    let ids = work.each(&[true, false]).send().await.unwrap();
    // Without prefetch, only a free slot leads to a claim.
    let source = work.slots(1).no_prefetch();
    let worker = store
        .worker("w", ())
        .handle_tx(source, async |tx, _, is_first| {
            if is_first {
                tx.connection()
                    .execute("INSERT INTO gate VALUES (1)")
                    .await?;
            }
            Ok(Done)
        });
    let stop = StopToken::new();
    let run = tokio::spawn(worker.run(stop.clone()));
    eventually(async || {
        work.get_job(ids[1])
            .await
            .unwrap()
            .is_none_or(|job| job.claims > 0)
    })
    .await;
    let first = work.get_job(ids[0]).await.unwrap().unwrap();
    assert_eq!(
        (first.state, first.claims),
        (alkstore::JobState::Processing, 1)
    );
    blocker.rollback().await.unwrap();
    eventually(async || work.get_job(ids[1]).await.unwrap().is_none()).await;
    stop.cancel();
    assert_eq!(soon(run).await.unwrap().unwrap().done, 2);
}

/// A crash would kill a last attempt that was waiting for another queue's handler.
#[tokio::test]
async fn a_last_attempt_is_not_held_while_other_handlers_have_all_permits() {
    let database = database();
    // Two connections give handlers one permit.
    let options = PostgresOptions::new().pool(2);
    let store = Store::new(options.open(&database.url()).await.unwrap());
    let [slow, once] = ["slow", "once"].map(|name| queue(&store, name).typed::<i64>());
    let [started, may_end] = [(); 2].map(|()| StopToken::new());
    let worker = store
        .worker("w", (started.clone(), may_end.clone()))
        .handle_tx(slow.slots(1), async |_, attempt, _| {
            attempt.state.0.cancel();
            attempt.state.1.cancelled().await;
            Ok(())
        })
        .handle_tx(once.slots(4), async |_, _, _| Ok(()));
    let stop = StopToken::new();
    let run = tokio::spawn(worker.run(stop.clone()));
    slow.job(&0).send().await.unwrap();
    soon(started.cancelled()).await;

    let id = once.job(&0).max_attempts(1).send().await.unwrap();
    eventually(async || {
        let job = once.get_job(id).await.unwrap().unwrap();
        (job.claims, job.attempts) == (1, 0)
    })
    .await;
    may_end.cancel();
    eventually(async || once.get_job(id).await.unwrap().is_none()).await;
    stop.cancel();
    let summary = soon(run).await.unwrap().unwrap();
    assert_eq!((summary.done, summary.released), (2, 1));
}

/// The cancel locks the job, so heartbeats can't renew its lease.
#[tokio::test]
async fn a_handler_that_has_cancelled_its_own_job_may_outlast_its_lease() {
    let database = database();
    let store = open(&database).await;
    let opts = QueueOpts::default().lease(5 * SECOND);
    let work = store.queue("work", opts).unwrap().typed::<i64>();
    work.job(&1).send().await.unwrap();
    let stop = StopToken::new();
    let worker = store.worker("w", (work.clone(), stop.clone()));
    let worker = worker.handle_tx(work.slots(1), async |tx, attempt, _| {
        let (work, stop) = &attempt.state;
        assert!(work.cancel_tx(tx, attempt.id).await?);
        if attempt.attempts == 1 {
            tokio::time::sleep(8 * SECOND).await;
        }
        stop.cancel();
        Ok(())
    });
    let summary = worker.abort_after(SECOND).run(stop).await.unwrap();
    assert_eq!((summary.done, summary.retried, summary.lost), (1, 0, 0));
}
