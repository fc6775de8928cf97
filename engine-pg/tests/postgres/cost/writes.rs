//! What writes cost in commits, ids and write-ahead log.

use std::pin::pin;

use alkstore_contract_tests::postgres_server::{PostgresServer, ServerOptions};
use futures::future::{join_all, poll_immediate};
use sqlx::{Connection as _, Executor as _, PgConnection};

use super::{all_closed, options, process};
use crate::support::{database, enqueue, open, open_with, queue};

/// Runs calls of which none can finish before the last has started.
async fn at_once<T>(
    lock: &mut PgConnection,
    calls: impl Iterator<Item = impl Future<Output = T>>,
) -> Vec<T> {
    let tables = "BEGIN; LOCK TABLE alkstore.jobs, alkstore.streams IN EXCLUSIVE MODE";
    lock.execute(tables).await.unwrap();
    let mut calls = pin!(join_all(calls));
    // `join_all` does not poll all futures in one turn of the task.
    for _ in 0..8 {
        assert!(poll_immediate(&mut calls).await.is_none());
        tokio::task::yield_now().await;
    }
    lock.execute("COMMIT").await.unwrap();
    calls.await
}

#[tokio::test]
async fn concurrent_calls_share_commits() {
    const CALLS: i64 = 400;
    // Autovacuum commits in the same database, and would be counted.
    let options_without_vacuum = ServerOptions::new().setting("autovacuum", "off");
    let Some(server) = PostgresServer::start_or_skip(&options_without_vacuum) else {
        return;
    };
    let database = server.create_database();
    open(&database).await.close().await;
    let commits = || -> i64 {
        let text = format!(
            "SELECT xact_commit FROM pg_stat_database WHERE datname = '{}'",
            database.name()
        );
        server.sql("postgres", &text).parse().unwrap()
    };
    all_closed(&database).await;
    // On a busy machine the test's own lock outlasts the wait of a batch, whose calls then run alone.
    let mut rounds = Vec::new();
    while rounds.last().is_none_or(|commits| *commits >= CALLS / 8) {
        assert!(
            rounds.len() < 5,
            "{rounds:?} commits for {} calls",
            4 * CALLS
        );
        let before = commits();
        let store = open_with(&database, options()).await;
        let (work, stream) = (queue(&store, "work"), store.stream("stream").unwrap());
        let mut lock = PgConnection::connect(&database.url()).await.unwrap();
        let ids = at_once(&mut lock, (0..CALLS).map(|n| enqueue(&work, n))).await;
        assert_eq!(ids.len(), 400);
        let claims = at_once(&mut lock, (0..CALLS).map(|_| work.claim_one("w"))).await;
        let jobs: Vec<_> = claims
            .into_iter()
            .map(|job| job.unwrap().unwrap())
            .collect();
        let acks = at_once(&mut lock, jobs.into_iter().map(|job| job.ack())).await;
        assert!(acks.into_iter().all(|landed| landed.unwrap()));
        let published = (0..CALLS).map(async |n| stream.publish(&n).await);
        let offsets = at_once(&mut lock, published).await;
        assert!(offsets.into_iter().all(|offset| offset.is_ok()));
        lock.close().await.unwrap();
        store.close().await;
        all_closed(&database).await;
        rounds.push(commits() - before);
    }
}

/// All ids are distinct.
#[tokio::test(flavor = "multi_thread")]
async fn a_batch_draws_one_id_for_a_thousand_jobs() {
    const STEP: i64 = 1000;
    let database = database();
    let store = open(&database).await;
    let drawn = || -> i64 {
        let last = "SELECT last_value FROM alkstore.jobs_id_seq";
        (database.sql(last).parse::<i64>().unwrap() - 1) / STEP
    };
    let work = queue(&store, "work");
    let first = enqueue(&work, -1).await;
    let before = drawn();
    let numbers: Vec<_> = (0..2500).collect();
    let ids = work.clone().typed().each(&numbers).send().await.unwrap();
    assert_eq!(drawn() - before, 3);
    assert!(first < ids[0] && ids.is_sorted_by(|a, b| a < b));
    let claimed = work.claim_batch("w", 9999).await.unwrap();
    let claimed = claimed.iter().skip(1);
    for ((id, number), job) in std::iter::zip(&ids, numbers).zip(claimed) {
        assert_eq!((*id, number), (job.id, job.payload_as().unwrap()));
    }
    let stores = join_all((0..4).map(|_| open(&database))).await;
    let mixed = (0..4).map(|n| {
        let store = stores[n].clone();
        tokio::spawn(async move {
            let work = queue(&store, "more");
            let mut ids = Vec::new();
            for size in [1, 2, 999, 1000, 1001, 1] {
                let numbers = vec![0; size];
                ids.extend(work.clone().typed().each(&numbers).send().await.unwrap());
                ids.push(enqueue(&work, 0).await);
            }
            ids
        })
    });
    let mut ids = Vec::new();
    for task in join_all(mixed.collect::<Vec<_>>()).await {
        ids.extend(task.unwrap());
    }
    let count = ids.len();
    ids.sort_unstable();
    ids.dedup();
    assert_eq!(ids.len(), count);
}

#[tokio::test]
async fn a_transaction_acks_the_plain_jobs_of_its_batch_together() {
    let database = database();
    let store = open(&database).await;
    let work = queue(&store, "work").typed::<i64>();
    work.each(&[1; 1000]).send().await.unwrap();
    let worker = store.worker("w", ());
    let worker = worker.handle_tx(work.batches(500), async |_, _, _| Ok(()));
    assert_eq!(worker.drain_now().await.unwrap().summary.done, 1000);
    store.close().await;
    all_closed(&database).await;
    // The end of each single job reads the policy.
    let reads = "SELECT seq_scan + idx_scan FROM pg_stat_user_tables WHERE relname = 'policies'";
    let reads: i64 = database.sql(reads).parse().unwrap();
    assert!((1..100).contains(&reads), "{reads}");
}

/// Index entries and row versions are what a commit waits for, and what replicas receive.
#[tokio::test]
async fn a_job_writes_few_bytes_of_log() {
    const JOBS: i64 = 500;
    let Some(server) = PostgresServer::start_or_skip(&ServerOptions::new()) else {
        return;
    };
    let database = server.create_database();
    let store = open_with(&database, options().pool(1)).await;
    let work = queue(&store, "work");
    let written = async || -> i64 {
        let text = "SELECT (pg_current_wal_insert_lsn() - '0/0')::bigint";
        let before: i64 = database.sql(text).parse().unwrap();
        process(&work, JOBS).await;
        database.sql(text).parse::<i64>().unwrap() - before
    };
    // After a checkpoint, the first change of a page writes all of it.
    written().await;
    let bytes = written().await / JOBS;
    assert!(bytes < 1500, "{bytes} bytes");
}
