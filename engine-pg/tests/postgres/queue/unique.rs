//! Unique jobs beside open transactions, and under random interleavings.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use alkstore::engine::{ClaimId, Queues as _};
use alkstore::{
    EnqueueOpts, EnqueueOutcome, Enqueued, Error, JobHandle, OnConflict, Queue, QueueOpts, Store,
};
use alkstore_contract_tests::postgres_server::Database;
use alkstore_postgres::{Postgres, PostgresOptions};
use futures::future::join_all;
use sqlx::{Connection as _, Executor as _, PgConnection};

use crate::support::{database, open, open_with, queue, soon, within};
use EnqueueOutcome::{Kept, New, WillRunAgain};
use OnConflict::{Keep, Replace, RunAgain};

async fn unique(queue: &Queue<Postgres>, payload: i64, on_conflict: OnConflict) -> Enqueued {
    soon(
        queue
            .clone()
            .typed()
            .job(&payload)
            .unique("k", on_conflict)
            .send(),
    )
    .await
    .unwrap()
}

async fn claim(queue: &Queue<Postgres>) -> JobHandle<Postgres> {
    let claimed = soon(queue.claim_one("w")).await;
    claimed.unwrap().expect("a job is ready")
}

/// Makes a second live job of a key an error.
fn forbid_two_jobs(database: &Database<'_>) {
    database.sql("CREATE UNIQUE INDEX two_jobs ON alkstore.jobs (queue, unique_key)");
}

/// Selects keys whose job or next run is missing, and jobs and next runs without their key.
const INCONSISTENT: &str = "SELECT count(*) FROM alkstore.unique_keys AS keys
     FULL JOIN alkstore.jobs ON (jobs.queue, jobs.unique_key, jobs.id) = (keys.queue, key, job)
     FULL JOIN alkstore.next_runs AS runs ON (runs.queue, runs.key) = (keys.queue, keys.key)
     WHERE (jobs.id IS NULL) <> (free_at IS NOT NULL) OR keys.key IS NULL
         OR runs_again <> (runs.key IS NOT NULL)";

/// A job sees the changes of the first transaction that keeps it.
#[tokio::test]
async fn a_kept_job_is_claimed_after_the_commit() {
    let database = database();
    let store = open(&database).await;
    let work = queue(&store, "work");
    let id = unique(&work, 1, Keep).await.id;
    let [mut first, mut second] = [
        store.begin_tx().await.unwrap(),
        store.begin_tx().await.unwrap(),
    ];
    for tx in [&mut first, &mut second] {
        assert_eq!(
            soon(work.clone().typed().job(&2).unique("k", Keep).send_tx(tx))
                .await
                .unwrap(),
            Enqueued::new(id, Kept)
        );
    }
    assert_eq!(unique(&work, 3, Keep).await.outcome, Kept);
    let mut wakes = work.listen().await.unwrap();
    second.commit().await.unwrap();
    assert!(work.claim_one("w").await.unwrap().is_none());
    // A rollback would wake no one, so a worker claims again soon.
    let next = store.engine().next_ready("work").await.unwrap().unwrap();
    assert!(Duration::ZERO < next && next < Duration::from_secs(1));
    first.commit().await.unwrap();
    soon(wakes.recv()).await.unwrap();
    assert_eq!(claim(&work).await.id, id);
}

/// Otherwise one transaction could cost a worker all of its claims.
#[tokio::test]
async fn heartbeats_of_many_claims_do_not_wait_for_a_locked_one() {
    let database = database();
    let store = open(&database).await;
    let work = queue(&store, "work");
    work.clone().typed().each(&[1; 3]).send().await.unwrap();
    let jobs = work.claim_batch("w", 3).await.unwrap();
    let id = |job: &JobHandle<Postgres>| (job.id, job.claims);
    let ids: Vec<_> = jobs.iter().map(id).chain([(7, 7)]).collect();
    let claim = |(id, claims): &(i64, i64)| ClaimId {
        queue: "work",
        id: *id,
        claims: *claims,
    };
    let claims: Vec<_> = ids.iter().map(claim).collect();
    let mut tx = store.begin_tx().await.unwrap();
    assert!(tx.ack_tx(&jobs[1]).await.unwrap());
    let extended = store.engine().extend_claims(&claims, 99_999);
    let extended = soon(extended).await.unwrap();
    assert_eq!(extended[..], [true, true, true, false]);
    tx.commit().await.unwrap();
    let extended = store.engine().extend_claims(&claims, 99_999).await.unwrap();
    assert_eq!(extended[..], [true, false, true, false]);
    let deadlines = "SELECT count(*) FROM alkstore.jobs WHERE claim_expires_at > claimed_at + 9999";
    assert_eq!(database.sql(deadlines), "2");
}

/// Each change by another transaction since the first read is a conflict.
#[tokio::test]
async fn conflicts_under_repeatable_read_are_transient_errors() {
    let database = database();
    let store = open(&database).await;
    let work = queue(&store, "work");
    for change in ["new", "claim", "next run", "end"] {
        let mut connection = PgConnection::connect(&database.url()).await.unwrap();
        let begin = "BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1 FROM alkstore.jobs";
        let mut job = None;
        if change != "new" {
            unique(&work, 1, Keep).await;
        }
        if change == "next run" || change == "end" {
            job = Some(claim(&work).await);
        }
        connection.execute(begin).await.unwrap();
        match change {
            "new" => drop(unique(&work, 1, Keep).await),
            "claim" => job = Some(claim(&work).await),
            "next run" => drop(unique(&work, 2, RunAgain).await),
            _ => assert!(job.take().unwrap().ack().await.unwrap()),
        }
        let mut tx = store.join_tx(&mut connection);
        let error = match (&job, change) {
            (Some(job), "next run") => soon(tx.ack_tx(job)).await.map(drop),
            _ => soon(
                work.clone()
                    .typed()
                    .job(&3)
                    .unique("k", RunAgain)
                    .send_tx(&mut tx),
            )
            .await
            .map(drop),
        };
        let error = error.expect_err(change);
        assert!(error.is_transient(), "{change}: {error}");
        connection.close().await.unwrap();
        database.sql("DELETE FROM alkstore.jobs; DELETE FROM alkstore.next_runs");
        database.sql("DELETE FROM alkstore.unique_keys");
    }
}

/// Plain SQL deletes a job without its key.
#[tokio::test]
async fn a_key_without_its_job_is_freed_by_the_next_enqueue() {
    let database = database();
    let store = open(&database).await;
    let work = queue(&store, "work");
    unique(&work, 1, Keep).await;
    database.sql("DELETE FROM alkstore.jobs");
    let next = unique(&work, 2, Keep).await;
    assert_eq!(next.outcome, New);
    let id = claim(&work).await.id;
    assert_eq!(
        unique(&work, 3, RunAgain).await,
        Enqueued::new(id, WillRunAgain)
    );
    database.sql("DELETE FROM alkstore.jobs");
    let mut wakes = work.listen().await.unwrap();
    let kept = unique(&work, 4, Keep).await;
    assert_eq!(kept.outcome, Kept);
    soon(wakes.recv()).await.unwrap();
    let job = claim(&work).await;
    assert_eq!((job.id, job.payload_as::<i64>().unwrap()), (kept.id, 3));
}

#[tokio::test]
async fn a_sweep_deletes_keys_whose_time_is_over() {
    const KEYS: usize = 2500;
    let database = database();
    let store = open(&database).await;
    let work = queue(&store, "work");
    let keys: Vec<_> = (0..KEYS).map(|n| n.to_string()).collect();
    let enqueued = work
        .clone()
        .typed()
        .each(&keys)
        .unique_by(String::as_str, Keep)
        .unique_for(Duration::from_secs(1000))
        .send()
        .await
        .unwrap();
    assert!(enqueued.iter().all(|job| job.outcome == New));
    let claims = work.claim_batch("w", 9999).await.unwrap();
    assert_eq!(work.ack_batch(&claims).await.unwrap(), KEYS);
    let left = || database.sql("SELECT count(*) FROM alkstore.unique_keys");
    work.sweep_expired().await.unwrap();
    assert_eq!(left(), KEYS.to_string());
    // The builder adds a second, because the job may finish at any point within one.
    database.sql("UPDATE alkstore.unique_keys SET free_at = free_at - 1001");
    assert_eq!(work.sweep_expired().await.unwrap(), Default::default());
    assert_eq!(left(), "0");
}

/// Without a listening session, the process that acks wakes only its own receivers.
#[tokio::test]
async fn an_ack_in_a_transaction_wakes_the_queue_for_the_next_run() {
    for listens in [true, false] {
        next_run_wakes(listens).await;
    }
}

async fn next_run_wakes(listens: bool) {
    let database = database();
    let store = open_with(&database, PostgresOptions::new().listen(listens)).await;
    let other = match listens {
        true => open(&database).await,
        false => store.clone(),
    };
    let work = queue(&store, "work");
    unique(&work, 1, Keep).await;
    let job = claim(&work).await;
    unique(&work, 2, RunAgain).await;
    let mut wakes = queue(&other, "work").listen().await.unwrap();
    let mut tx = store.begin_tx().await.unwrap();
    assert!(tx.ack_tx(&job).await.unwrap());
    assert!(work.claim_one("w").await.unwrap().is_none());
    assert_eq!(wakes.try_recv().unwrap(), None);
    tx.commit().await.unwrap();
    soon(wakes.recv()).await.unwrap();
    assert_eq!(
        claim(&queue(&other, "work"))
            .await
            .payload_as::<i64>()
            .unwrap(),
        2
    );
}

/// The last change is never lost: after it, a run with the last payload starts.
#[tokio::test(flavor = "multi_thread")]
async fn the_last_payload_runs_last() {
    const LAST: i64 = 150;
    let database = database();
    let stores = join_all((0..3).map(|_| open(&database))).await;
    forbid_two_jobs(&database);
    let worker = |n: u64| {
        let work = queue(&stores[usize::try_from(n).unwrap()], "work");
        tokio::spawn(async move {
            let mut random = fastrand::Rng::with_seed(n);
            loop {
                let Some(job) = work.claim_one("w").await.unwrap() else {
                    tokio::task::yield_now().await;
                    continue;
                };
                let payload: i64 = job.payload_as().unwrap();
                for _ in 0..random.u8(0..9) {
                    tokio::task::yield_now().await;
                }
                match random.u8(0..4) {
                    0 if payload < LAST => drop(job.fail(None).await.unwrap()),
                    1 => drop(job.release().await.unwrap()),
                    _ => assert!(job.ack().await.unwrap()),
                }
                if payload == LAST {
                    return;
                }
            }
        })
    };
    let workers = [worker(0), worker(1)];
    let work = queue(&stores[2], "work");
    for n in 1..=LAST {
        let outcome = unique(&work, n, RunAgain).await.outcome;
        assert_ne!(outcome, Kept);
    }
    let (ended, _, others) = soon(futures::future::select_all(workers)).await;
    ended.unwrap();
    others.iter().for_each(tokio::task::JoinHandle::abort);
    assert_eq!(database.sql(INCONSISTENT), "0");
}

#[tokio::test(flavor = "multi_thread")]
async fn no_interleaving_makes_two_live_jobs_of_a_key() {
    let database = database();
    let clock = Arc::new(AtomicI64::new(0));
    let options =
        || PostgresOptions::new().clock(&alkstore::testing::Clock::from_offset(Arc::clone(&clock)));
    let stores = join_all((0..3).map(|_| open_with(&database, options()))).await;
    forbid_two_jobs(&database);
    let tasks = (0..9).map(|n| {
        let (store, clock) = (stores[n % 3].clone(), Arc::clone(&clock));
        tokio::spawn(async move {
            let mut random = fastrand::Rng::with_seed(n as u64);
            for _ in 0..80 {
                match random.u8(0..10) {
                    0 => drop(clock.fetch_add(1, Ordering::SeqCst)),
                    1..4 => enqueue_some(&store, &mut random).await,
                    4..6 => enqueue_in_tx(&store, &mut random).await,
                    _ => work_on_some(&store, &mut random).await,
                }
            }
        })
    });
    for task in tasks.collect::<Vec<_>>() {
        within(Duration::from_secs(60), task).await.unwrap();
    }
    assert_eq!(database.sql(INCONSISTENT), "0");
    clock.fetch_add(1000, Ordering::SeqCst);
    let work = queue(&stores[0], "work");
    while let Some(job) = work.claim_one("w").await.unwrap() {
        assert!(job.ack().await.unwrap());
    }
    work.sweep_expired().await.unwrap();
    clock.fetch_add(1000, Ordering::SeqCst);
    // A dead job keeps its key's row until its retention ends.
    database.sql("UPDATE alkstore.dead_jobs SET purge_at = 0");
    work.sweep_expired().await.unwrap();
    let left =
        "SELECT (SELECT count(*) FROM alkstore.jobs) + (SELECT count(*) FROM alkstore.next_runs)
         + (SELECT count(*) FROM alkstore.unique_keys)";
    assert_eq!(database.sql(left), "0");
}

fn random_queue(store: &Store<Postgres>) -> Queue<Postgres> {
    let opts = QueueOpts::default().lease(Duration::from_secs(1));
    store.queue("work", opts.max_attempts(2)).unwrap()
}

fn random_enqueue(random: &mut fastrand::Rng) -> (EnqueueOpts, Duration, OnConflict) {
    let unique_for = Duration::from_secs(random.u64(0..2));
    let mut opts = EnqueueOpts::default();
    if random.bool() {
        opts = opts.expires(Duration::from_secs(random.u64(0..3)));
    }
    let policies = [Keep, Replace, RunAgain];
    (opts, unique_for, policies[random.usize(0..3)])
}

async fn enqueue_some(store: &Store<Postgres>, random: &mut fastrand::Rng) {
    let mut jobs = [("a", 1), ("b", 2), ("c", 3), ("a", 4), ("d", 5)];
    random.shuffle(&mut jobs);
    let (opts, unique_for, policy) = random_enqueue(random);
    let jobs = &jobs[..random.usize(1..5)];
    let work = random_queue(store).typed();
    let batch = work.each(jobs).unique_by(|(key, _)| *key, policy);
    let enqueued = batch.unique_for(unique_for).__exact(opts).send().await;
    assert_eq!(enqueued.unwrap().len(), jobs.len());
}

async fn enqueue_in_tx(store: &Store<Postgres>, random: &mut fastrand::Rng) {
    let work = random_queue(store).typed();
    let claimed = match random.bool() {
        true => work.claim_one("w").await.unwrap(),
        false => None,
    };
    let mut tx = store.begin_tx().await.unwrap();
    let done = async {
        for _ in 0..random.u8(0..3) {
            let key = ["a", "b", "c", "d"][random.usize(0..4)];
            let (opts, unique_for, policy) = random_enqueue(random);
            let job = work.job(&6).unique(key, policy).unique_for(unique_for);
            job.__exact(opts).send_tx(&mut tx).await?;
        }
        match &claimed {
            Some(job) => tx.ack_tx(job).await,
            None => Ok::<_, Error>(true),
        }
    };
    match done.await {
        Ok(true) if random.u8(0..4) > 0 => tx.commit().await.unwrap(),
        Ok(_) => drop(tx),
        // Two transactions can wait for each other.
        Err(error) => assert!(error.is_transient(), "{error}"),
    }
}

async fn work_on_some(store: &Store<Postgres>, random: &mut fastrand::Rng) {
    let work = random_queue(store);
    for job in work.claim_batch("w", random.i64(1..4)).await.unwrap() {
        match random.u8(0..8) {
            0 => drop(job.fail(None).await.unwrap()),
            1 => drop(job.retry("again", Some(0)).await.unwrap()),
            2 => drop(job.release().await.unwrap()),
            3 => drop(work.cancel(job.id).await.unwrap()),
            4 => drop(work.sweep_expired().await.unwrap()),
            5 => drop(job.heartbeat(1).await.unwrap()),
            _ => drop(work.ack_batch([&job]).await.unwrap()),
        }
    }
}

/// With statistics, the planner would join the claims and the jobs by comparing all pairs. That exceeds the timeout.
#[tokio::test]
async fn one_call_acks_many_jobs_with_keys() {
    const KEYS: usize = 20_000;
    let database = database();
    let store = open(&database).await;
    let (other, work) = (queue(&store, "other"), queue(&store, "work"));
    other
        .clone()
        .typed()
        .each(&vec![1; 50_000])
        .send()
        .await
        .unwrap();
    database.sql("ANALYZE");
    let keys = Vec::from_iter((0..KEYS).map(|n| n.to_string()));
    // Sending all keys takes seconds of CPU time, so one call could time out on a busy machine.
    let typed = work.clone().typed();
    for chunk in keys.chunks(1_000) {
        let jobs = typed.each(chunk).unique_by(String::as_str, Keep);
        jobs.send().await.unwrap();
    }
    let claims = work.claim_batch("w", i64::MAX).await.unwrap();
    assert_eq!(work.ack_batch(&claims).await.unwrap(), KEYS);
}

/// The transaction takes its keys in order, so a batch that waits for the first mustn't hold the second.
#[rstest::rstest]
#[tokio::test]
async fn a_waiting_batch_holds_no_later_key(#[values(false, true)] is_first_key_new: bool) {
    let database = database();
    let store = open(&database).await;
    let work = queue(&store, "work").typed::<String>();
    let keys = Vec::from_iter((100..200).map(|n| n.to_string()));
    let send = |n: usize| work.job(&keys[n]).unique(&keys[n], Replace);
    if !is_first_key_new {
        send(0).send().await.unwrap();
    }
    let mut tx = store.begin_tx().await.unwrap();
    send(0).send_tx(&mut tx).await.unwrap();
    let application = async {
        tokio::time::sleep(Duration::from_millis(50)).await;
        assert_eq!(send(99).send_tx(&mut tx).await.unwrap().outcome, New);
        tx.commit().await.unwrap();
    };
    let batch = work.each(&keys).unique_by(String::as_str, Replace).send();
    let (results, ()) = tokio::join!(batch, application);
    let new = results
        .unwrap()
        .into_iter()
        .filter(|one| one.outcome == New);
    assert_eq!(new.count(), 98);
    assert_eq!(work.claim_batch("w", 999).await.unwrap().len(), 100);
}

#[tokio::test]
async fn a_waiting_batch_gives_up_its_earlier_keys() {
    let database = database();
    let store = open(&database).await;
    let work = queue(&store, "work").typed::<String>();
    let keys = ["a", "b"].map(String::from);
    let send = |n: usize| work.job(&keys[n]).unique(&keys[n], Replace);
    let mut tx = store.begin_tx().await.unwrap();
    send(1).send_tx(&mut tx).await.unwrap();
    // If the batch kept the first key for a second, Postgres would find a deadlock.
    let application = async {
        tokio::time::sleep(Duration::from_millis(1500)).await;
        assert_eq!(send(0).send_tx(&mut tx).await.unwrap().outcome, New);
        tx.commit().await.unwrap();
    };
    let batch = work.each(&keys).unique_by(String::as_str, Replace).send();
    let (results, ()) = tokio::join!(batch, application);
    assert!(results.unwrap().iter().all(|one| one.outcome != New));
}
