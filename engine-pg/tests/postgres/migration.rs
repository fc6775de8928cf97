//! Migration of databases of earlier versions.

use std::time::Duration;

use alkstore::engine::{ClaimId, Completion, Outcome, Queues as _, Schedules as _, Scope};
use alkstore::{
    EnqueueOpts, EnqueueOutcome, JobState, Migrate, OnConflict, QueueOpts, ScheduleOpts, Store,
};
use alkstore_contract_tests::postgres_server::{Database, PostgresServer, ServerOptions};
use alkstore_postgres::PostgresOptions;

use crate::support::{assert_works, empty_database, eventually, open, open_with, queue};

/// Creates the schema `alkstore` in version 1.
fn create_version_1(database: &Database<'_>) {
    database.sql(&PostgresOptions::new().migrations().unwrap()[0].sql);
}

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
    create_version_1(&database);
    database.sql(ROWS);
    let store = open(&database).await;
    let version = "SELECT version FROM alkstore.schema_version";
    assert_eq!(database.sql(version), "4");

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
    let ack = Completion {
        claim,
        outcome: Outcome::Done,
        unique: false,
    };
    let acked = store
        .engine()
        .complete_claims(Scope::AutoCommit, &[ack])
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

/// The roles that the owner had let use version 1 can use version 2.
#[tokio::test]
async fn rights_survive_a_migration() {
    let database = empty_database();
    create_version_1(&database);
    let role = format!("{}_user", database.name());
    database.sql(&format!(
        "CREATE ROLE {role} LOGIN PASSWORD 'secret';
         GRANT USAGE ON SCHEMA alkstore TO {role};
         GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA alkstore TO {role};
         GRANT USAGE ON ALL SEQUENCES IN SCHEMA alkstore TO {role};
         ALTER DEFAULT PRIVILEGES REVOKE EXECUTE ON FUNCTIONS FROM PUBLIC"
    ));
    open(&database).await.close().await;
    let server = database.server();
    let url = server.url_of_role(&role, "secret", database.name());
    let store = Store::new(PostgresOptions::new().open(&url).await.unwrap());
    assert_works(&store).await;
    let work = queue(&store, "unique");
    for outcome in [EnqueueOutcome::New, EnqueueOutcome::WillRunAgain] {
        assert_eq!(
            work.clone()
                .typed()
                .job(&1)
                .unique("k", OnConflict::RunAgain)
                .send()
                .await
                .unwrap()
                .outcome,
            outcome
        );
        work.claim_one("w").await.unwrap();
    }
    work.sweep_expired().await.unwrap();
    let capped = QueueOpts::default().backoff_max(Duration::from_secs(9));
    let opts = ScheduleOpts::default().queue_opts(capped);
    store
        .schedule("capped", "@every 1h", "q", &1, opts)
        .await
        .unwrap();
    let version = "SELECT version FROM alkstore.schema_version";
    assert_eq!(database.sql(version), "6");
    store.close().await;
    database.sql(&format!("DROP OWNED BY {role}; DROP ROLE {role}"));
}

#[tokio::test]
async fn a_table_of_the_application_stops_the_migration() {
    let database = empty_database();
    create_version_1(&database);
    database.sql("CREATE TABLE alkstore.next_runs (id int)");
    let error = PostgresOptions::new().open(&database.url()).await;
    let error = format!("{:#}", error.unwrap_err());
    assert!(error.contains("next_runs exists"), "{error}");
    let version = "SELECT version FROM alkstore.schema_version";
    assert_eq!(database.sql(version), "1");
    database.sql("DROP TABLE alkstore.next_runs");
    assert_works(&open(&database).await).await;
}

/// Functions contain the name of their schema, and a copy of the tables has none.
#[tokio::test]
async fn functions_are_those_of_their_schema() {
    let database = empty_database();
    open(&database).await.close().await;
    for change in [
        "ALTER SCHEMA alkstore RENAME TO renamed; CREATE SCHEMA alkstore",
        "DROP FUNCTION renamed.end_unique, renamed.insert_unique",
    ] {
        database.sql(change);
        let store = open_with(&database, PostgresOptions::new().schema("renamed")).await;
        let work = queue(&store, "work");
        for _ in 0..2 {
            let enqueued = work
                .clone()
                .typed()
                .job(&1)
                .unique("k", OnConflict::Keep)
                .send()
                .await;
            assert_eq!(enqueued.unwrap().outcome, EnqueueOutcome::New);
            let job = work.claim_one("w").await.unwrap().unwrap();
            assert!(job.ack().await.unwrap());
        }
        store.close().await;
    }
}

#[tokio::test]
async fn a_tool_can_run_the_migrations_for_a_store_that_only_checks() {
    let database = empty_database();
    let options = || {
        PostgresOptions::new()
            .schema("a \"b\"")
            .migrate(Migrate::Check)
    };
    let error = options().open(&database.url()).await;
    let error = format!("{:#}", error.expect_err("the schema is missing"));
    assert!(error.contains("version 0"), "{error}");
    for migration in options().migrations().unwrap() {
        database.sql(&format!("BEGIN; {} COMMIT", migration.sql));
    }
    let store = Store::new(options().open(&database.url()).await.unwrap());
    let work = queue(&store, "work");
    assert_eq!(
        work.clone()
            .typed()
            .job(&"1")
            .unique("k", OnConflict::Keep)
            .send()
            .await
            .unwrap()
            .outcome,
        EnqueueOutcome::New
    );
    assert!(
        work.claim_one("w")
            .await
            .unwrap()
            .unwrap()
            .ack()
            .await
            .unwrap()
    );
    assert!(store.try_lock("l", "o", 5).await.unwrap().is_some());
}

/// Earlier releases check only the version, and this one accepts later revisions.
#[tokio::test]
async fn revisions_leave_the_version_until_something_needs_them() {
    let database = empty_database();
    let (url, run) = (database.url(), |sql: &str| database.sql(sql));
    let checking = || PostgresOptions::new().migrate(Migrate::Check);
    let migrations = checking().migrations().unwrap();
    for migration in migrations.iter().filter(|one| !one.is_additive) {
        run(&migration.sql);
    }
    let error = checking()
        .open(&url)
        .await
        .expect_err("revisions are missing");
    assert!(
        format!("{error:#}").contains("up to version 4,"),
        "{error:#}"
    );

    let store = open(&database).await;
    let fact = async |name| store.stats().await.expect("statistics").facts[name];
    let newest = migrations.last().expect("a migration").version;
    assert_eq!(fact("schema_revision").await, newest);
    let hour = Duration::from_secs(3600);
    let slow = QueueOpts::default().backoff_base(hour);
    for (opts, version) in [(slow.clone(), 4), (slow.backoff_max(hour), 6)] {
        let opts = ScheduleOpts::default().queue_opts(opts);
        store
            .schedule("s", "@every 1h", "q", &1, opts)
            .await
            .expect("scheduled");
        assert_eq!(fact("schema_version").await, version);
    }

    run("UPDATE alkstore.schema_version SET revision = 99");
    checking().open(&url).await.expect("a later revision");
    open(&database).await;
    assert_eq!(fact("schema_revision").await, 99);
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

#[tokio::test]
async fn a_migration_outwaits_autovacuum() {
    let options = ServerOptions::new()
        .setting("autovacuum_naptime", "1")
        .setting("deadlock_timeout", "1500");
    let Some(server) = PostgresServer::start_or_skip(&options) else {
        return;
    };
    let database = server.create_database();
    create_version_1(&database);
    database.sql(
        "ALTER TABLE alkstore.jobs SET (autovacuum_vacuum_cost_delay = 100, autovacuum_vacuum_cost_limit = 1);
         INSERT INTO alkstore.jobs (queue, max_attempts, visibility_timeout_s, backoff_base_s, payload,
             priority, run_at, created_at)
         SELECT 'old', 1, 1, 1, '', 0, 0, 0 FROM generate_series(1, 10000);
         DELETE FROM alkstore.jobs",
    );
    let vacuums =
        "SELECT count(*) FROM pg_stat_progress_vacuum WHERE relid = 'alkstore.jobs'::regclass";
    eventually(async || database.sql(vacuums) == "1").await;
    assert_works(&open(&database).await).await;
}

#[tokio::test]
async fn the_owner_of_the_schema_gets_the_same_from_printed_migrations() {
    const OBJECTS: &str = "
        SELECT concat_ws(' ', table_name, ordinal_position, column_name, data_type, column_default)
        FROM information_schema.columns WHERE table_schema = 'alkstore'
        UNION ALL SELECT indexdef FROM pg_indexes WHERE schemaname = 'alkstore'
        UNION ALL SELECT pg_get_triggerdef(oid) FROM pg_trigger
        UNION ALL SELECT pg_get_functiondef(oid) FROM pg_proc WHERE pronamespace = 'alkstore'::regnamespace
        UNION ALL SELECT stored::text FROM alkstore.schema_version AS stored
        ORDER BY 1";
    let (printed, applied) = (empty_database(), empty_database());
    let role = format!("{}_owner", printed.name());
    printed.sql(&format!(
        "CREATE ROLE {role}; CREATE SCHEMA alkstore AUTHORIZATION {role}"
    ));
    for migration in PostgresOptions::new().migrations().unwrap() {
        printed.sql(&format!("SET ROLE {role}; {}", migration.sql));
        if migration.version == 1 {
            // As the earliest releases made it.
            printed.sql(
                "ALTER TABLE alkstore.locks ALTER token DROP IDENTITY;
                 DROP INDEX alkstore.locks_lapsed, alkstore.jobs_ready;
                 CREATE INDEX jobs_pending ON alkstore.jobs (queue)",
            );
        }
    }
    open(&applied).await.close().await;
    assert_eq!(printed.sql(OBJECTS), applied.sql(OBJECTS));
    printed.sql(&format!("DROP OWNED BY {role}; DROP ROLE {role}"));
}

#[tokio::test]
async fn the_first_schedule_with_rules_raises_the_version() {
    for is_cron in [true, false] {
        let database = empty_database();
        let store = open(&database).await;
        let version = async || store.stats().await.unwrap().facts["schema_version"];
        let queue = store.queue("q", QueueOpts::default()).unwrap().typed();
        let cron = || queue.job(&1).cron("s", "@daily", "UTC");
        cron().await.unwrap();
        assert_eq!(version().await, 11);
        let schedule = match is_cron {
            true => cron().skip_while_live(),
            false => queue.job(&1).every("s", alkstore::HOUR),
        };
        schedule.await.unwrap();
        assert_eq!(version().await, 18);
    }
}

#[tokio::test]
async fn the_first_cron_schedule_or_pause_raises_the_version() {
    for is_cron in [true, false] {
        let database = empty_database();
        let store = open(&database).await;
        let version = async || store.stats().await.unwrap().facts["schema_version"];
        store
            .schedule("s", "@every 1h", "q", &1, ScheduleOpts::default())
            .await
            .unwrap();
        store.run_schedule("s").await.unwrap();
        store.resume_schedule("s").await.unwrap();
        assert_eq!(version().await, 4);
        if is_cron {
            let queue = store.queue("q", QueueOpts::default()).unwrap();
            queue
                .typed()
                .job(&1)
                .cron("c", "@daily", "UTC")
                .await
                .unwrap();
        } else {
            store.pause_schedule("s").await.unwrap();
        }
        assert_eq!(version().await, 11);

        // A process of an earlier release sets these columns when it registers the name.
        let mut tx = store.begin_tx().await.unwrap();
        let replace = sqlx::query("UPDATE alkstore.schedules SET interval_s = 60, next_at = 5");
        let error = replace
            .execute(tx.connection())
            .await
            .unwrap_err()
            .to_string();
        assert!(error.contains("schedule_needs_a_later_release"), "{error}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_migration_does_not_deadlock_with_a_business_transaction() {
    use sqlx::{AssertSqlSafe, Connection as _, Executor as _, PgConnection};

    for [first, second] in [["jobs", "streams"], ["streams", "jobs"]] {
        let database = empty_database();
        for released in &PostgresOptions::new().migrations().unwrap()[..4] {
            database.sql(&released.sql);
        }
        let mut business = PgConnection::connect(&database.url()).await.unwrap();
        business
            .execute(AssertSqlSafe(format!(
                "BEGIN; DELETE FROM alkstore.{first}"
            )))
            .await
            .unwrap();
        // It goes on as soon as the migration waits for it.
        let rest = format!(
            "DO $$ BEGIN
                WHILE NOT EXISTS (SELECT FROM pg_locks WHERE NOT granted AND pg_backend_pid() = ANY (pg_blocking_pids(pid))) LOOP
                    PERFORM pg_sleep(0.01);
                END LOOP;
            END $$;
            DELETE FROM alkstore.{second}; COMMIT"
        );
        let (store, committed) =
            tokio::join!(open(&database), business.execute(AssertSqlSafe(rest)));
        committed.unwrap();
        assert_works(&store).await;
    }
}

/// Another body of a function, as an earlier or a later release would leave it.
const OTHER_BODY: &str = "CREATE OR REPLACE FUNCTION alkstore.require_policies() RETURNS boolean
    LANGUAGE sql AS 'SELECT false FROM \"alkstore\".schema_version'";
const IS_OWN_BODY: &str = "SELECT alkstore.require_policies()::int";

#[tokio::test]
async fn an_open_replaces_other_bodies_and_keeps_the_grants() {
    let database = empty_database();
    let store = open(&database).await;
    database.sql(OTHER_BODY);
    database.sql("REVOKE ALL ON FUNCTION alkstore.require_policies FROM PUBLIC");
    open_with(&database, PostgresOptions::new().migrate(Migrate::Check)).await;
    assert_eq!(database.sql(IS_OWN_BODY), "0");

    let mut tx = store.begin_tx().await.unwrap();
    tx.enqueue_tx("work", EnqueueOpts::default().group("ada"), &1)
        .await
        .unwrap();
    open(&database).await;
    assert_eq!(database.sql(IS_OWN_BODY), "1");
    let is_public =
        "SELECT has_function_privilege('public', 'alkstore.require_policies()', 'EXECUTE')::int";
    assert_eq!(database.sql(is_public), "0");
    tx.commit().await.unwrap();
}

#[tokio::test]
async fn the_functions_of_a_later_revision_are_never_replaced() {
    let database = empty_database();
    open(&database).await.close().await;
    database.sql(OTHER_BODY);
    database.sql("UPDATE alkstore.schema_version SET revision = 99");
    assert_works(&open(&database).await).await;
    assert_eq!(database.sql(IS_OWN_BODY), "0");

    database.sql("DROP FUNCTION alkstore.end_key");
    let error = PostgresOptions::new()
        .open(&database.url())
        .await
        .unwrap_err();
    assert!(format!("{error:#}").contains("revision 99"), "{error:#}");
    assert_eq!(database.sql(IS_OWN_BODY), "0");
}

#[tokio::test]
async fn users_of_the_jobs_may_use_the_tables_of_every_migration() {
    let database = empty_database();
    create_version_1(&database);
    database.sql("GRANT SELECT, INSERT ON ALL TABLES IN SCHEMA alkstore TO PUBLIC");
    open(&database).await.close().await;
    let others = "SELECT relname FROM pg_class WHERE relnamespace = 'alkstore'::regnamespace AND relkind = 'r'
        AND (NOT has_table_privilege('public', oid, 'INSERT') OR has_table_privilege('public', oid, 'DELETE'))";
    assert_eq!(database.sql(others), "");
}

#[tokio::test]
async fn a_function_that_cannot_be_replaced_does_not_stop_a_migration() {
    let database = empty_database();
    let role = format!("{}_owner", database.name());
    database.sql(&format!(
        "CREATE ROLE {role} LOGIN PASSWORD 'secret'; CREATE SCHEMA alkstore AUTHORIZATION {role}"
    ));
    for migration in &PostgresOptions::new().migrations().unwrap()[..4] {
        database.sql(&format!("SET ROLE {role}; {}", migration.sql));
    }
    database.sql(
        "UPDATE pg_proc SET prosrc = prosrc || ' ', proowner = current_user::regrole WHERE proname = 'end_unique'",
    );
    let warnings = crate::support::Warnings::capture();
    let url = database
        .server()
        .url_of_role(&role, "secret", database.name());
    let store = Store::new(PostgresOptions::new().open(&url).await.unwrap());
    assert_eq!(warnings.count("must be owner of function"), 1);
    assert_works(&store).await;
    store.close().await;
    database.sql(&format!("DROP OWNED BY {role} CASCADE; DROP ROLE {role}"));
}
