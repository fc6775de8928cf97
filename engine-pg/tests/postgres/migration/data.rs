//! What a migration does with existing tables and rows.

use alkstore::engine::{ClaimId, Outcome, Queues as _, Schedules as _, Scope, Settlement};
use alkstore::{JobState, Migrate};
use alkstore_postgres::PostgresOptions;

use super::create_revision;
use super::versions::{migrated, versions};
use crate::support::{assert_works, empty_database, open, open_with, queue};

/// Rows of every kind, as version 1 wrote them.
const ROWS: &str = "
    INSERT INTO alkstore.jobs (id, queue, payload, priority, run_at, created_at, attempts, max_attempts,
        visibility_timeout_s, backoff_base_s, worker_id, claimed_at, claim_expires_at, expires_at,
        last_error)
    OVERRIDING SYSTEM VALUE VALUES
        (1, 'work', '1', 9, 5, 5, 0, 3, 300, 5, NULL, NULL, NULL, NULL, NULL),
        (2, 'work', '2', 8, 6, 5, 1, 3, 300, 5, NULL, 5, NULL, NULL, 'retried'),
        (3, 'work', '3', 7, 5, 5, 0, 3, 300, 5, NULL, NULL, NULL, 99999999999, NULL),
        (4, 'work', '4', 6, 5, 5, 2, 3, 300, 5, 'gone', 5, 300, NULL, NULL),
        (5, 'work', '5', 5, 5, 5, 2, 3, 300, 5, 'old', 5, 99999999999, NULL, NULL),
        (6, 'work', '6', 4, 99999999999, 5, 0, 3, 300, 5, NULL, NULL, NULL, NULL, NULL);
    SELECT setval('alkstore.jobs_id_seq', 6);
    INSERT INTO alkstore.dead_jobs (id, queue, payload, priority, run_at, created_at, attempts,
        max_attempts, visibility_timeout_s, backoff_base_s, died_at, last_error)
    VALUES (0, 'work', '0', 0, 5, 5, 3, 3, 300, 5, 7, 'broken');
    INSERT INTO alkstore.streams (name, head) VALUES ('stream', 3);
    INSERT INTO alkstore.events (stream, \"offset\", created_at, key, payload)
    VALUES (1, 2, 5, 'k', '2'), (1, 3, 5, NULL, '3');
    INSERT INTO alkstore.offsets VALUES (2, 'stream', 'c');
    INSERT INTO alkstore.locks VALUES ('lock', 'me', 7, 99999999999);
    INSERT INTO alkstore.schedules (name, spec, interval_s, next_at, queue, priority, max_attempts,
        visibility_timeout_s, backoff_base_s, payload)
    VALUES ('s', '@every 1h', 3600, 5, 'work', 0, 3, 300, 5, '1');";

#[tokio::test]
async fn rows_of_version_1_survive() {
    let database = empty_database();
    create_revision(&database, 1);
    database.sql(ROWS);
    let store = open(&database).await;
    assert_eq!(versions(&database), migrated());

    let work = queue(&store, "work");
    // A process of the old release claimed it.
    let claim = ClaimId {
        queue: "work",
        id: 5,
        claims: 2,
    };
    assert_eq!(
        store.engine().extend_claims(&[claim], 300).await.unwrap()[..],
        [true]
    );
    let mut ack = Settlement::release(claim);
    ack.outcome = Outcome::Done;
    let acked = store
        .engine()
        .settle_claims(Scope::AutoCommit, &[ack])
        .await;
    assert_eq!(acked.unwrap()[..], [true]);
    let jobs = work.claim_batch("w", 9).await.unwrap();
    let claimed = jobs.iter().map(|job| (job.id, job.claims, job.attempts));
    let expected = [(1, 1, 1), (2, 2, 2), (3, 1, 1), (4, 3, 3)];
    assert_eq!(claimed.collect::<Vec<_>>(), expected);
    assert_eq!(jobs[1].last_error.as_deref(), Some("retried"));
    assert!(jobs.iter().all(|job| job.headers.is_empty()));
    let (dead, delayed) = (work.get_job(0).await, work.get_job(6).await);
    let dead = dead.unwrap().unwrap();
    assert_eq!((dead.state, dead.claims), (JobState::Dead, 3));
    assert_eq!(delayed.unwrap().unwrap().state, JobState::Pending);

    let stream = store.stream("stream").unwrap();
    assert_eq!(stream.get_offset("c").await.unwrap(), 2);
    assert_eq!(stream.publish(&4).await.unwrap(), 4);
    let events = stream.read_since(0, 9).await.unwrap();
    let read = events
        .iter()
        .map(|event| (event.offset, event.key.as_deref()));
    assert_eq!(
        read.collect::<Vec<_>>(),
        [(2, Some("k")), (3, None), (4, None)]
    );
    assert!(store.try_lock("lock", "you", 9).await.unwrap().is_none());
    let schedules = store.engine().read_schedules(Scope::AutoCommit, 9).await;
    assert_eq!(schedules.unwrap().due[0].name, "s");
    assert_works(&store).await;
}

#[tokio::test]
async fn a_table_of_the_application_stops_the_migration() {
    let database = empty_database();
    create_revision(&database, 1);
    database.sql("CREATE TABLE alkstore.next_runs (id int)");
    let error = PostgresOptions::new().open(&database.url()).await;
    let error = format!("{:#}", error.unwrap_err());
    assert!(error.contains("next_runs exists"), "{error}");
    let version = "SELECT version FROM alkstore.schema_version";
    assert_eq!(database.sql(version), "1");
    database.sql("DROP TABLE alkstore.next_runs");
    assert_works(&open(&database).await).await;
}

#[tokio::test]
async fn a_schema_of_any_revision_opens_after_its_tables_were_emptied() {
    let database = empty_database();
    let migrations = PostgresOptions::new().migrations().unwrap();
    let empty = || {
        let truncate = "SELECT format('TRUNCATE %s RESTART IDENTITY', string_agg('alkstore.' || tablename, ','))
             FROM pg_tables WHERE schemaname = 'alkstore'";
        database.sql(&database.sql(truncate));
    };
    for applied in 1..=migrations.len() {
        let sql: String = migrations[..applied].iter().map(|one| &*one.sql).collect();
        database.sql(&format!("DROP SCHEMA IF EXISTS alkstore CASCADE; {sql}"));
        empty();
        open(&database).await.close().await;
    }
    empty();
    let store = open_with(&database, PostgresOptions::new().migrate(Migrate::Check)).await;
    assert_works(&store).await;
    let facts = store.stats().await.unwrap().facts;
    assert_eq!(facts["schema_revision"], migrations.last().unwrap().version);
}
