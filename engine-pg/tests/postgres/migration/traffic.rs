//! Migrating while other sessions use the tables.

use alkstore_contract_tests::postgres_server::{PostgresServer, ServerOptions};
use alkstore_postgres::PostgresOptions;

use super::create_revision;
use crate::staged_sessions::{begin, run};
use crate::support::{assert_works, empty_database, eventually, open};

#[tokio::test]
async fn a_migration_outwaits_autovacuum() {
    let options = ServerOptions::new()
        .setting("autovacuum_naptime", "1")
        .setting("deadlock_timeout", "1500");
    let Some(server) = PostgresServer::start_or_skip(&options) else {
        return;
    };
    let database = server.create_database();
    create_revision(&database, 1);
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

/// On a busy database, there may be no moment without an open enqueue or append.
#[tokio::test]
async fn an_upgrade_never_needs_the_job_and_append_tables_at_once() {
    let database = empty_database();
    create_revision(&database, 22);
    let url = database.url();
    let revision = "SELECT revision FROM alkstore.schema_version";

    let mut appending = begin(&url, "").await;
    run(&mut appending, "SELECT alkstore.append('events', 1)").await;
    let error = PostgresOptions::new().open(&url).await.unwrap_err();
    assert!(error.is_transient(), "{error:#}");
    assert_eq!(database.sql(revision), "23");

    let mut enqueueing = begin(&url, "").await;
    run(&mut enqueueing, "SELECT alkstore.enqueue('work', 1)").await;
    run(&mut appending, "COMMIT").await;
    let store = open(&database).await;
    run(&mut enqueueing, "COMMIT").await;
    assert_works(&store).await;
}

/// Overloads the `format` call that builds each `LOCK TABLE`. It delays a transaction's first
/// exclusive lock by the deadlock timeout, and records the lock timeout for each further table.
const SLOW_FIRST_LOCK: &str = "
    CREATE TABLE public.lock_timeouts (setting text);
    CREATE FUNCTION public.format(command text, wanted regclass) RETURNS text LANGUAGE plpgsql AS $$
    DECLARE
        held oid[] := ARRAY(
            SELECT relation FROM pg_locks
            WHERE pid = pg_backend_pid() AND locktype = 'relation' AND mode = 'AccessExclusiveLock'
        );
    BEGIN
        IF command LIKE '%ACCESS EXCLUSIVE%' AND wanted <> ALL (held) THEN
            IF held = '{}' THEN
                PERFORM pg_sleep_for(current_setting('deadlock_timeout')::interval);
            ELSE
                INSERT INTO public.lock_timeouts VALUES (current_setting('lock_timeout'));
            END IF;
        END IF;
        RETURN pg_catalog.format(command, wanted);
    END $$;
    -- Without this, a call with two literals would be ambiguous.
    CREATE FUNCTION public.format(text, text) RETURNS text RETURN pg_catalog.format($1, $2)";

/// A request that queued behind the first lock is about to run its deadlock check. If the migration
/// were waiting for one of that request's tables by then, Postgres would abort the request.
#[rstest::rstest]
#[tokio::test]
async fn a_migration_stops_waiting_after_a_slow_first_lock(#[values(false, true)] printed: bool) {
    let database = empty_database();
    create_revision(&database, 22);
    database.sql(SLOW_FIRST_LOCK);
    let set = "SET deadlock_timeout = '100ms'";
    if printed {
        for migration in &PostgresOptions::new().migrations().unwrap()[22..] {
            database.sql(&format!("{set}; {}", migration.sql));
        }
    } else {
        database.sql(&format!("ALTER DATABASE {} {set}", database.name()));
        open(&database).await.close().await;
    }
    assert_eq!(
        database.sql("SELECT DISTINCT setting FROM public.lock_timeouts"),
        "1ms"
    );
}
