//! Databases of earlier releases.

use std::time::{SystemTime, UNIX_EPOCH};

use alkstore::engine::{
    ClaimId, Locks as _, Outcome, Queues as _, Schedules as _, Scope, Settlement,
};
use alkstore::{EnqueueOpts, JobState, Migrate, OnConflict, QueueOpts};
use alkstore_sqlite::SqliteOptions;
use sqlx::Executor as _;

use crate::support::Files;

/// Rows of version 1, with `{now}` for the time.
const ROWS: &str = "
    INSERT INTO __alkstore_jobs (id, queue, priority, run_at, attempts, max_attempts, worker_id,
        claimed_at, created_at, claim_expires_at, expires_at, visibility_timeout_s, backoff_base_s,
        last_error, payload)
    VALUES
        (1, 'q', 0, 5, 0, 3, NULL, NULL, 5, NULL, NULL, 30, 5, NULL, x'31'),
        (2, 'q', 0, 5, 2, 3, 'w', 6, 5, {now} + 1000, NULL, 30, 5, 'once', x'31'),
        (3, 'q', 0, {now} + 1000, 0, 3, NULL, NULL, 5, NULL, NULL, 30, 5, NULL, x'31'),
        (4, 'q', 0, 5, 0, 3, NULL, NULL, 5, NULL, 9, 30, 5, NULL, x'31'),
        (5, 'q', 0, 5, 3, 3, 'w', 6, 5, 7, NULL, 30, 5, NULL, x'31');
    INSERT INTO __alkstore_dead_jobs (id, queue, priority, run_at, attempts, max_attempts, created_at,
        visibility_timeout_s, backoff_base_s, last_error, payload, died_at)
    VALUES (6, 'q', 0, 5, 1, 1, 5, 30, 5, 'broken', x'31', 7);
    UPDATE __alkstore_last_job SET id = 9;
    INSERT INTO __alkstore_streams VALUES (1, 's', 1);
    INSERT INTO __alkstore_events VALUES ((1 << 40) + 2, 5, 'k', x'31');
    INSERT INTO __alkstore_offsets VALUES ('s', 'c', 1);
    INSERT INTO __alkstore_locks VALUES (7, 'l', 'o', {now} + 1000);
    INSERT INTO __alkstore_schedules VALUES
        ('daily', '@every 1d', 86400, 5, 'q', 0, NULL, 3, 30, 5, NULL, x'31');
    INSERT INTO __alkstore_topics VALUES (2, 'q', 5);";

/// Creates a database of version 1 with these indexes of pending jobs.
async fn create_version_1(files: &Files, indexes: &'static str) {
    let pool = files.pool().await;
    let now = SystemTime::now().duration_since(UNIX_EPOCH);
    let now = now.expect("a clock").as_secs().to_string();
    let rows = sqlx::AssertSqlSafe(ROWS.replace("{now}", &now));
    let schema = include_str!("../../migrations/01_tables.sql");
    pool.execute(schema).await.expect("the schema");
    pool.execute(indexes).await.expect("the indexes");
    pool.execute(sqlx::raw_sql(rows)).await.expect("the rows");
    pool.close().await;
}

#[tokio::test]
async fn a_database_of_version_1_is_migrated_with_all_of_its_data() {
    let earlier = "CREATE INDEX __alkstore_jobs_pending
         ON __alkstore_jobs (queue, priority DESC, run_at, id) WHERE claim_expires_at IS NULL";
    let second = include_str!("../../migrations/02_unique_jobs.sql");
    let (later, _) = second
        .split_once("ALTER TABLE")
        .expect("the indexes come first");
    for indexes in [earlier, later] {
        let files = Files::new();
        create_version_1(&files, indexes).await;
        files.open().await.close().await;
        check(&files).await;
    }
}

async fn check(files: &Files) {
    let store = files.open().await;
    let engine = store.engine();
    let queue = store.queue("q", QueueOpts::default()).expect("a queue");

    let claimed = queue.get_job(2).await.expect("read").expect("a job");
    assert_eq!((claimed.claims, claimed.attempts), (2, 2));
    assert_eq!(claimed.state, JobState::Processing);
    assert_eq!((claimed.backoff_max_s, claimed.unique_key), (None, None));
    assert!(claimed.headers.is_empty());
    let claim = ClaimId {
        queue: "q",
        id: 2,
        claims: 2,
    };
    let mut done = Settlement::release(claim);
    done.outcome = Outcome::Done;
    let extended = engine.extend_claims(&[claim], 60).await;
    assert_eq!(extended.expect("extended")[..], [true]);
    let landed = engine.settle_claims(Scope::AutoCommit, &[done]).await;
    assert_eq!(landed.expect("acked")[..], [true]);

    let jobs = queue.claim_batch("w", 10).await.expect("claimed");
    assert_eq!(jobs.iter().map(|job| job.id).collect::<Vec<_>>(), [1]);
    for (id, error) in [(4, "expired"), (5, "max attempts exceeded"), (6, "broken")] {
        let dead = queue.get_job(id).await.expect("read").expect("a job");
        assert_eq!(dead.state, JobState::Dead);
        assert_eq!(dead.last_error.as_deref(), Some(error));
    }
    let next = engine.next_ready("q").await.expect("read");
    assert!(next.is_some_and(|next| next.as_secs() < 31), "{next:?}");
    assert_eq!(
        queue
            .clone()
            .typed()
            .job(&"new")
            .unique("k", OnConflict::Keep)
            .send()
            .await
            .expect("enqueued")
            .id,
        10
    );

    let stream = store.stream("s").expect("a stream");
    assert_eq!(stream.publish("new").await.expect("published"), 3);
    let events = stream.read_from_consumer("c", 10).await.expect("read");
    let offsets: Vec<_> = events.iter().map(|event| event.offset).collect();
    assert_eq!(offsets, [2, 3]);
    assert!(events[0].headers.is_empty());
    assert!(engine.renew_lock("l", 7, 60).await.expect("renewed"));
    let schedules = engine.read_schedules(Scope::AutoCommit, 10).await;
    assert_eq!(schedules.expect("read").due[0].name, "daily");
}

#[tokio::test]
async fn a_tool_can_run_the_migrations_for_a_store_that_only_checks() {
    let files = Files::new();
    let options = || SqliteOptions::new().migrate(Migrate::Check);
    let missing = options().open(&files.database()).await;
    missing.expect_err("there is no file");
    assert!(!files.path("app.db").exists(), "a check changes nothing");
    std::fs::File::create(files.path("app.db")).expect("an empty file");
    let error = options().open(&files.database()).await;
    let error = format!("{:#}", error.expect_err("the schema is missing"));
    assert!(error.contains("found no store"), "{error}");
    let pool = files.pool().await;
    for migration in SqliteOptions::migrations() {
        let mut tx = pool.begin().await.expect("a transaction");
        let sql = sqlx::AssertSqlSafe(migration.sql);
        sqlx::raw_sql(sql)
            .execute(&mut *tx)
            .await
            .expect("migrated");
        tx.commit().await.expect("committed");
    }
    let store = files.open_with(options()).await;
    let queue = store.queue("q", QueueOpts::default()).expect("a queue");
    queue
        .clone()
        .typed()
        .job(&"1")
        .unique("k", OnConflict::Keep)
        .send()
        .await
        .expect("enqueued");
}

#[tokio::test]
async fn a_database_of_each_revision_opens_after_its_tables_were_emptied() {
    let migrations = SqliteOptions::migrations();
    for applied in 1..=migrations.len() {
        let files = Files::new();
        let suite = rusqlite::Connection::open(files.database()).expect("a connection");
        let run = |sql: &str| suite.execute_batch(sql).expect("the statements run");
        migrations[..applied].iter().for_each(|one| run(&one.sql));
        let empty = "SELECT group_concat('DELETE FROM ' || name, ';') FROM sqlite_schema WHERE type = 'table'";
        let empty: String = suite
            .query_row(empty, [], |row| row.get(0))
            .expect("the tables");
        for migrate in [Migrate::Apply, Migrate::Check] {
            run(&empty);
            let store = files.open_with(SqliteOptions::new().migrate(migrate)).await;
            let facts = store.stats().await.expect("statistics").facts;
            let newest = migrations.last().expect("a migration").version;
            assert_eq!(
                (facts["schema_version"], facts["schema_revision"]),
                (crate::versions::LAST_RELEASE, newest)
            );
            let queue = store.queue("q", QueueOpts::default()).expect("a queue");
            for expected in 1..=2 {
                let id = queue.enqueue("x", EnqueueOpts::default()).await;
                assert_eq!(id.expect("enqueued"), expected, "no id is used twice");
                let job = queue.claim_one("w").await.expect("claimed");
                assert!(job.expect("a job").ack().await.expect("acked"));
            }
            store.close().await;
        }
        run(&empty);
        run("ALTER TABLE __alkstore_jobs ADD COLUMN later");
        let error = SqliteOptions::new().open(&files.database()).await;
        let error = format!("{:#}", error.expect_err("its version is unknown"));
        assert!(error.contains("a later release"), "{error}");
    }
}

#[tokio::test]
async fn a_database_whose_tables_were_dropped_opens_as_a_new_one() {
    let files = Files::new();
    files.open().await.close().await;
    let suite = rusqlite::Connection::open(files.database()).expect("a connection");
    let run = |sql: &str| suite.execute_batch(sql).expect("the statements run");
    let text = |sql| -> String { suite.query_row(sql, [], |row| row.get(0)).expect("a text") };
    run("CREATE TABLE users (name); CREATE VIEW alkstore_users AS SELECT name FROM users");
    run("INSERT INTO alkstore_enqueue (queue, payload) VALUES ('q', '1')");
    run(&text(
        "SELECT group_concat('DROP TABLE ' || name, ';') FROM sqlite_schema
         WHERE type = 'table' AND name NOT LIKE 'sqlite%'",
    ));
    let store = files.open().await;
    // This connection reads the new schema.
    text("SELECT min(name) FROM sqlite_schema");
    run("INSERT INTO alkstore_enqueue (queue, payload) VALUES ('q', '2')");
    let queue = store.queue("q", QueueOpts::default()).expect("a queue");
    let jobs = queue.claim_batch("w", 9).await.expect("claimed");
    assert_eq!((jobs.len(), &*jobs[0].job().payload), (1, &b"2"[..]));
    store.close().await;

    // Tables that are left may hold jobs, and the application's views are its own.
    run("DROP TABLE __alkstore_meta");
    let error = SqliteOptions::new().open(&files.database()).await;
    let error = format!("{:#}", error.expect_err("the schema is incomplete"));
    assert!(
        error.len() < 400 && error.contains("restore a backup"),
        "{error}"
    );
    run("DROP VIEW alkstore_users; DROP VIEW alkstore_enqueue");
}

/// 0.1.9 shifts such a schedule's times whenever it stores them.
#[tokio::test]
async fn shifted_times_are_read_but_never_written() {
    let files = Files::new();
    let store = files.open().await;
    let queue = store.queue("q", QueueOpts::default()).unwrap().typed();
    queue.job(&1).cron("s", "0 22 L * *", "UTC").await.unwrap();
    let file = rusqlite::Connection::open(files.database()).unwrap();
    let query = "SELECT masked_next_at FROM __alkstore_schedules";
    let stored = || -> i64 { file.query_row(query, [], |row| row.get(0)).unwrap() };
    let next_at = stored();
    assert!(next_at < 1 << 40, "{next_at}");

    let shift = "UPDATE __alkstore_schedules
        SET masked_next_at = masked_next_at + (1 << 62), planned_at = planned_at - (1 << 62)";
    file.execute_batch(shift).unwrap();
    let mut tx = store.begin_tx().await.unwrap();
    for (due_by, expected) in [(next_at - 1, vec![]), (next_at, vec![next_at])] {
        let scope = Scope::InTx(tx.connection());
        let due = store
            .engine()
            .lock_cron_schedules(scope, due_by, next_at, 9);
        let due = due.await.unwrap();
        assert_eq!(Vec::from_iter(due.iter().map(|one| one.next_at)), expected);
    }
    tx.rollback().await.unwrap();
    store.pause_schedule("s").await.unwrap();
    assert_eq!(stored(), next_at);
}

#[test]
fn tables_are_rebuilt_under_a_running_process_and_next_to_a_broken_view() -> rusqlite::Result<()> {
    let files = Files::new();
    let old = rusqlite::Connection::open(files.database())?;
    let migrations = SqliteOptions::migrations();
    let released = String::from_iter(migrations[..17].iter().map(|migration| &*migration.sql));
    old.execute_batch(&format!(
        "BEGIN; {released} CREATE VIEW broken AS SELECT * FROM gone; COMMIT"
    ))?;
    let mut save = old.prepare(
        "INSERT OR IGNORE INTO __alkstore_steps VALUES (?1, 1, '007', 'step', NULL, 5, NULL, NULL, x'31')",
    )?;
    save.execute([1])?;

    let tool = rusqlite::Connection::open(files.database())?;
    tool.execute_batch(&format!(
        "PRAGMA foreign_keys = ON; BEGIN; {} COMMIT",
        migrations[17].sql
    ))?;
    // A null key is how a worker's statement skips the step of a lost claim.
    for (run_id, saved) in [(Some(1), 0), (None, 0), (Some(2), 1)] {
        assert_eq!(save.execute([run_id])?, saved);
    }
    let whole = "SELECT count(*) FROM __alkstore_steps WHERE name = '007' AND value = x'31'";
    assert_eq!(old.query_row(whole, [], |row| row.get::<_, i64>(0))?, 2);
    Ok(())
}

#[tokio::test]
async fn rebuilding_a_table_keeps_referring_rows_and_added_triggers() {
    let files = Files::new();
    let mut file = rusqlite::Connection::open(files.database()).unwrap();
    let migrations = SqliteOptions::migrations();
    for migration in &migrations[..17] {
        file.execute_batch(&migration.sql).unwrap();
    }
    let rows = "PRAGMA foreign_keys = ON;
        INSERT INTO __alkstore_schedules (name, spec, interval_s, next_at, queue, priority, max_attempts,
            visibility_timeout_s, backoff_base_s, payload) VALUES ('daily', '@every 1d', 86400, 5, 'q', 0, 3, 30, 5, x'31');
        CREATE TABLE reports (schedule TEXT REFERENCES __alkstore_schedules (name) ON DELETE CASCADE);
        CREATE INDEX my_index ON __alkstore_steps (name);
        CREATE INDEX __alkstore_steps_my_index ON __alkstore_steps (kind);
        CREATE INDEX my_other_index ON __alkstore_jobs (worker_id);
        CREATE TRIGGER my_trigger AFTER DELETE ON __alkstore_schedules BEGIN DELETE FROM reports; END;
        INSERT INTO reports VALUES ('daily')";
    file.execute_batch(rows).unwrap();

    let by_tool = file
        .transaction()
        .unwrap()
        .execute_batch(&migrations[17].sql);
    let error = by_tool.unwrap_err().to_string();
    assert!(error.contains("turn_foreign_keys_off"), "{error}");

    files.open().await.close().await;
    let count = "SELECT count(*) FROM reports JOIN __alkstore_schedules ON name = schedule";
    assert_eq!(file.query_row(count, [], |row| row.get(0)), Ok(1));
    let added = "SELECT count(*) FROM sqlite_schema WHERE name GLOB '*my_*'";
    assert_eq!(file.query_row(added, [], |row| row.get(0)), Ok(4));
}

#[test]
fn rebuilding_a_table_writes_it_once_and_keeps_the_applications_views() {
    let files = Files::new();
    let file = rusqlite::Connection::open(files.database()).unwrap();
    let migrations = SqliteOptions::migrations();
    for migration in &migrations[..17] {
        file.execute_batch(&migration.sql).unwrap();
    }
    let rows = "INSERT INTO __alkstore_steps (run_id, number, name, kind, value)
            VALUES (1, 1, 'large', 'step', zeroblob(4000000));
        CREATE VIEW sizes AS SELECT length(value) FROM __alkstore_steps;
        CREATE VIEW broken AS SELECT * FROM dropped_long_ago;
        PRAGMA secure_delete = OFF;
        PRAGMA journal_mode = WAL";
    file.execute_batch(rows).unwrap();

    let migration = format!("BEGIN; {}; COMMIT", migrations[17].sql);
    file.execute_batch(&migration).unwrap();

    let log = std::fs::metadata(format!("{}-wal", file.path().unwrap())).unwrap();
    assert!(log.len() < 6_000_000, "{} bytes", log.len());
    let size = file.query_row("SELECT * FROM sizes", [], |row| row.get(0));
    assert_eq!(size, Ok(4_000_000));
}
