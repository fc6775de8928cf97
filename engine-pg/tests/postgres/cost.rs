//! Cost of operations in commits, rows and blocks.

use std::pin::pin;
use std::time::Duration;

use alkstore::{EnqueueOpts, Queue, Store};
use alkstore_contract_tests::postgres_server::{Database, PostgresServer, ServerOptions};
use alkstore_postgres::{Postgres, PostgresOptions};
use futures::future::{join_all, poll_immediate};
use sqlx::{Connection as _, Executor as _, PgConnection};

use crate::support::{database, enqueue, eventually, open, open_with, queue};
use crate::watermark::hold_snapshot;

/// Returns options without periodic statements.
pub(crate) fn options() -> PostgresOptions {
    PostgresOptions::new()
        .listen(false)
        .wake_debounce(Duration::from_secs(3600))
}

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

/// It holds for plans from when the tables were empty, for plans after statistics of an emptied
/// queue, and for new plans.
#[tokio::test]
async fn an_operation_reads_no_more_of_a_larger_database() {
    // An open transaction in any database would keep dead rows, so the server is not shared.
    let Some(server) = PostgresServer::start_or_skip(&ServerOptions::new()) else {
        return;
    };
    let emptied = [
        "INSERT INTO alkstore.jobs (queue, priority, run_at, max_attempts, created_at,
             visibility_timeout_s, backoff_base_s, payload)
         SELECT 'work', 5, 0, 9, 0, 300, 5, repeat('x', 100)::bytea
         FROM generate_series(1, 30000)",
        "ANALYZE alkstore.jobs",
        "DELETE FROM alkstore.jobs",
        "ANALYZE alkstore.jobs",
        "SELECT pg_stat_reset()",
    ];
    for before in [&[][..], &emptied] {
        let few = touched(&server.create_database(), before, 100).await;
        let many = touched(&server.create_database(), before, 60_000).await;
        for (what, few, many) in [("rows", few.0, many.0), ("blocks", few.1, many.1)] {
            // A B-tree with 200,000 entries is two levels deeper than one with a hundred.
            assert!(
                many <= few * 2,
                "{what}: {few} beside few, {many} beside many"
            );
        }
    }
}

/// Returns the rows and blocks that ten rounds read beside `each` jobs of four kinds. The rows are
/// those under plans from after the SQL `before`, the blocks those under new plans.
async fn touched(database: &Database<'_>, before: &[&str], each: u32) -> (i64, i64) {
    let store = open_with(database, options().pool(1)).await;
    database.sql("ALTER TABLE alkstore.jobs SET (autovacuum_enabled = off)");
    before.iter().for_each(|text| drop(database.sql(text)));
    for _ in 0..10 {
        round(&store, 0).await;
    }
    database.sql(&format!(
        "INSERT INTO alkstore.jobs (queue, priority, run_at, max_attempts, created_at,
             visibility_timeout_s, backoff_base_s, payload, claim_expires_at, expires_at)
         SELECT 'work', 5, CASE WHEN kind = 'delayed' THEN 99999999999 ELSE 0 END, 9, 0, 300, 5, '',
             CASE WHEN kind = 'held' THEN 99999999999 END,
             CASE WHEN kind = 'expiring' THEN 99999999999 END
         FROM generate_series(1, {each}),
             unnest(ARRAY['ready', 'delayed', 'held', 'expiring']) AS kind"
    ));
    for _ in 0..10 {
        round(&store, 10).await;
    }
    store.close().await;
    all_closed(database).await;
    let figure = |text: &str| -> i64 { database.sql(text).parse().unwrap() };
    let rows = figure(
        "SELECT seq_tup_read + idx_tup_fetch + (SELECT sum(idx_tup_read)
             FROM pg_stat_user_indexes WHERE relname = 'jobs')
         FROM pg_stat_user_tables WHERE relname = 'jobs'",
    );
    let blocks = || {
        figure(
            "SELECT heap_blks_hit + heap_blks_read + idx_blks_hit + idx_blks_read
             FROM pg_statio_user_tables WHERE relname = 'jobs'",
        )
    };
    let before = blocks_read(database, &["jobs"]);
    let store = open_with(database, options().pool(1)).await;
    for _ in 0..10 {
        round(&store, 10).await;
    }
    store.close().await;
    all_closed(database).await;
    (rows, blocks() - before)
}

/// Runs each frequent operation of a queue, with claims of `most` jobs that must be ready.
async fn round(store: &Store<Postgres>, most: i64) {
    let work = queue(store, "work");
    if most > 0 {
        enqueue(&work, 1).await;
        let batch = work.clone().typed().each(&[1; 20]).send().await;
        assert_eq!(batch.unwrap().len(), 20);
    }
    let jobs = work.claim_batch("w", most.max(1)).await.unwrap();
    assert_eq!(i64::try_from(jobs.len()), Ok(most));
    if let Some(job) = jobs.first() {
        assert!(job.heartbeat(60).await.unwrap());
    }
    let landed = work.ack_batch(&jobs).await.unwrap();
    assert_eq!(landed, jobs.len());
    for nth in 0..most.min(2) {
        let job = work.claim_one("w").await.unwrap().unwrap();
        let landed = match nth {
            0 => job.ack().await,
            _ => job.retry("again", Some(0)).await,
        };
        assert!(landed.unwrap());
    }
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

/// Waits until the database has no sessions, whose statistics are then complete.
async fn all_closed(database: &Database<'_>) {
    let sessions = format!(
        "SELECT count(*) FROM pg_stat_activity WHERE datname = '{}'",
        database.name()
    );
    let server = database.server();
    eventually(async || server.sql("postgres", &sessions) == "0").await;
    // Up to version 14, the statistics collector publishes the figures twice a second.
    if server.version() < 15 {
        tokio::time::sleep(Duration::from_millis(1200)).await;
    }
}

/// Returns the number of blocks that all sessions have read from `tables` and their indexes.
fn blocks_read(database: &Database<'_>, tables: &[&str]) -> i64 {
    let tables = tables.join("', '");
    let text = format!(
        "SELECT sum(heap_blks_hit + heap_blks_read + idx_blks_hit + idx_blks_read)
         FROM pg_statio_user_tables WHERE relname IN ('{tables}')"
    );
    database.sql(&text).parse().unwrap()
}

/// The number of blocks depends neither on the priorities of delayed jobs nor on the number of
/// expired ones.
#[tokio::test]
async fn a_claim_does_not_scan_delayed_or_expired_jobs() {
    // Priority, run_at, created_at and expiry of the n-th job.
    const READY: &str = "0, n, n, NULL";
    const DELAYED: &str = "9, 90000000000 + n, 0, NULL";
    const LEVELS: &str = "n, 90000000000 + n, 0, NULL";
    const EXPIRED: &str = "9, n, n, n + 100";
    let Some(server) = PostgresServer::start_or_skip(&ServerOptions::new()) else {
        return;
    };
    let blocks = async |kinds: &[&str], found| {
        let database = server.create_database();
        blocks_of_claims(&database, kinds, found).await
    };
    for (others, found) in [(None, None), (Some(READY), Some(0))] {
        let beside = async |delayed| {
            let kinds: Vec<_> = others.into_iter().chain([delayed]).collect();
            blocks(&kinds, found).await
        };
        let (one, many) = (beside(DELAYED).await, beside(LEVELS).await);
        assert!(many <= one * 3, "{one} beside one priority, {many}");
    }
    let alone = blocks(&[READY], Some(0)).await;
    let beside = blocks(&[READY, EXPIRED], Some(0)).await;
    assert!(beside <= alone * 3 / 2, "{alone} alone, {beside}");
}

/// Returns the blocks that ten claims read in a queue with 20,000 jobs of each of `kinds`.
async fn blocks_of_claims(database: &Database<'_>, kinds: &[&str], found: Option<i64>) -> i64 {
    open_with(database, options()).await.close().await;
    for columns in kinds {
        database.sql(&format!(
            "INSERT INTO alkstore.jobs (queue, max_attempts, visibility_timeout_s, backoff_base_s,
                 payload, priority, run_at, created_at, expires_at)
             SELECT 'work', 9, 300, 5, '', {columns} FROM generate_series(1, 20000) AS n"
        ));
    }
    database.sql("VACUUM ANALYZE alkstore.jobs");
    all_closed(database).await;
    let before = blocks_read(database, &["jobs"]);
    let store = open_with(database, options().pool(1)).await;
    for _ in 0..10 {
        let claimed = queue(&store, "work").claim_one("w").await.unwrap();
        assert_eq!(claimed.map(|job| job.priority), found);
    }
    store.close().await;
    all_closed(database).await;
    blocks_read(database, &["jobs"]) - before
}

/// Enqueues, claims and acks a number of jobs, one after the other.
async fn process(queue: &Queue<Postgres>, jobs: i64) {
    for number in 0..jobs {
        enqueue(queue, number).await;
        let job = queue.claim_one("w").await.unwrap().unwrap();
        assert!(job.ack().await.unwrap());
    }
}

/// Checks that some work reads hardly more blocks while an old snapshot is held.
async fn assert_unaffected_by_snapshot(blocks: impl AsyncFn(bool) -> i64) {
    let (without, with) = (blocks(false).await, blocks(true).await);
    assert!(
        with <= without * 3 / 2,
        "{without} without a snapshot, {with} with one"
    );
}

/// Returns the blocks that the work on 10,000 jobs and 2000 events reads.
async fn blocks_after_much_work(with_snapshot: bool) -> i64 {
    let database = database();
    let store = open_with(&database, options().low_thresholds().pool(1)).await;
    let snapshot = match with_snapshot {
        true => Some(hold_snapshot(&database).await),
        false => None,
    };
    let (work, stream) = (queue(&store, "work"), store.stream("events").unwrap());
    for _ in 0..10 {
        let batch = work.clone().typed().each(&[1; 1000]).send().await;
        assert_eq!(batch.unwrap().len(), 1000);
        for _ in 0..10 {
            let jobs = work.claim_batch("w", 100).await.unwrap();
            assert_eq!(work.ack_batch(&jobs).await.unwrap(), 100);
        }
    }
    process(&work, 300).await;
    for _ in 0..2000 {
        stream.publish(&1).await.unwrap();
    }
    store.close().await;
    drop(snapshot);
    all_closed(&database).await;
    blocks_read(&database, &["jobs", "streams"])
}

#[tokio::test]
async fn an_old_snapshot_does_not_slow_claims_and_publishes_down() {
    assert_unaffected_by_snapshot(blocks_after_much_work).await;
}

#[tokio::test]
async fn single_claims_are_cheap_soon_after_batches_beside_an_old_snapshot() {
    let database = database();
    let store = open_with(&database, options().low_thresholds().pool(1)).await;
    database.sql("ALTER TABLE alkstore.jobs SET (autovacuum_enabled = false)");
    let work = queue(&store, "work");
    let _snapshot = hold_snapshot(&database).await;
    // A session reports its statistics when it ends.
    let entries = async || -> i64 {
        database.terminate("application_name LIKE 'alkstore%'");
        if database.server().version() < 15 {
            tokio::time::sleep(Duration::from_millis(1200)).await;
        }
        eventually(async || work.get_job(0).await.is_ok()).await;
        let read =
            "SELECT idx_tup_read FROM pg_stat_user_indexes WHERE indexrelname = 'jobs_ready'";
        database.sql(read).parse().unwrap()
    };
    process(&work, 60).await;
    let batches: i64 =
        std::env::var("ALKSTORE_TEST_BATCHES").map_or(4, |text| text.parse().unwrap());
    // The jobs of the second round are late.
    for opts in [EnqueueOpts::default(), EnqueueOpts::default().run_at(1)] {
        for _ in 0..batches {
            #[expect(deprecated, reason = "covers the calls that take `EnqueueOpts`")]
            work.enqueue_batch(&[1; 1000], opts.clone()).await.unwrap();
            let jobs = work.claim_batch("w", 1000).await.unwrap();
            assert_eq!(work.ack_batch(&jobs).await.unwrap(), 1000);
        }
        // A mark is 40 ms behind the clock.
        tokio::time::sleep(Duration::from_millis(50)).await;
        for _ in 0..8 {
            process(&work, 1).await;
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        let before = entries().await;
        process(&work, 20).await;
        // One full survey may pass the entries of all batches.
        let read = entries().await - before;
        assert!(
            (20..2000 * batches + 4000).contains(&read),
            "{read} index entries"
        );
    }
}

/// Returns the blocks that 300 jobs read after 5000 have ended whose deadlines have passed.
async fn blocks_beside_passed_deadlines(with_snapshot: bool) -> i64 {
    let database = database();
    let store = open_with(&database, options().low_thresholds().pool(1)).await;
    let snapshot = match with_snapshot {
        true => Some(hold_snapshot(&database).await),
        false => None,
    };
    let work = queue(&store, "work");
    // The store notices the snapshot after some claims.
    process(&work, 300).await;
    let batch = work.clone().typed().each(&[1; 5000]).send().await;
    assert_eq!(batch.unwrap().len(), 5000);
    for _ in 0..50 {
        assert_eq!(work.claim_batch("w", 100).await.unwrap().len(), 100);
    }
    database.sql(
        "UPDATE alkstore.jobs SET claim_expires_at = claim_expires_at - 1000;
         DELETE FROM alkstore.jobs",
    );
    process(&work, 300).await;
    store.close().await;
    drop(snapshot);
    all_closed(&database).await;
    blocks_read(&database, &["jobs"])
}

#[tokio::test]
async fn passed_deadlines_do_not_slow_claims_down_beside_an_old_snapshot() {
    assert_unaffected_by_snapshot(blocks_beside_passed_deadlines).await;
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
