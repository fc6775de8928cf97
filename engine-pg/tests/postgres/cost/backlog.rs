//! What claims and acks read when their own queue has a large backlog.

use alkstore::Store;
use alkstore_contract_tests::postgres_server::{Database, PostgresServer, ServerOptions};
use alkstore_postgres::Postgres;

use super::{all_closed, blocks_read, options};
use crate::support::{enqueue, open_with, queue};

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

/// Too many jobs are ready here for a claim to sort them all.
#[tokio::test]
async fn a_claim_does_not_visit_every_lifetime_of_expiring_jobs() {
    // Priority, run_at, created_at and expiry of the n-th job.
    const DUE: &str = "0, n, 0, 90000000000 + n";
    const DUE_LIFETIMES: &str = "0, n, 0, 90000000000";
    const READY_LIFETIMES: &str = "0, n, n, 90000000000";
    const LATER_LIFETIMES: &str = "n % 2, 90000000000 + n % 500, 0, 99000000000";
    const EXPIRED: &str = "9, n - 50000, -50000, n";
    let options = ServerOptions::new().setting("autovacuum", "off");
    let Some(server) = PostgresServer::start_or_skip(&options) else {
        return;
    };
    let blocks = async |kinds| blocks_of_claims(&server.create_database(), kinds, Some(0)).await;
    let base = blocks(&[DUE]).await;
    for kinds in [
        &[DUE_LIFETIMES, LATER_LIFETIMES][..],
        &[READY_LIFETIMES],
        &[DUE, EXPIRED],
    ] {
        let read = blocks(kinds).await;
        assert!(read <= base * 2, "{kinds:?}: {read} instead of {base}");
    }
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
