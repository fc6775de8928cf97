//! Migrating while other sessions use the tables.

use std::cell::Cell;
use std::time::Duration;

use alkstore_contract_tests::postgres_server::{PostgresServer, ServerOptions};
use alkstore_postgres::PostgresOptions;
use futures::future::join_all;
use tokio::time::{Instant, MissedTickBehavior, interval_at, sleep};

use super::{LAST_RELEASE, create_revision};
use crate::stream::staged_sessions::{begin, run};
use crate::support::{assert_works, empty_database, eventually, open, poll_sql};

/// The latest released revision from which an upgrade locks tables exclusively.
const LAST_BLOCKING: usize = 28;

/// A transaction holds one table, and uses all the others once the upgrade waits for it. Trying
/// every table covers whichever ones the new migrations alter.
#[rstest::rstest]
#[tokio::test]
async fn an_upgrade_aborts_no_transaction(#[values(LAST_BLOCKING, LAST_RELEASE)] revision: usize) {
    let template = empty_database();
    create_revision(&template, revision);
    let tables = template.sql(
        "SELECT string_agg('alkstore.' || tablename, ',') FROM pg_tables WHERE schemaname = 'alkstore'",
    );
    let blocks_another = "SELECT EXISTS (
        SELECT FROM pg_locks WHERE NOT granted AND pg_backend_pid() = ANY (pg_blocking_pids(pid)))";
    let mut conflicts = 0;
    for table in tables.split(',') {
        let database = template.duplicate();
        let mut client = begin(&database.url(), "").await;
        run(&mut client, &format!("LOCK {table} IN ROW EXCLUSIVE MODE")).await;
        let is_upgraded = Cell::new(false);
        let upgrade = async {
            open(&database).await.close().await;
            is_upgraded.set(true);
        };
        let transaction = async {
            // A slow poll can miss the migration's wait, so don't hold the table indefinitely.
            let deadline = Instant::now() + Duration::from_secs(5);
            while !is_upgraded.get() && Instant::now() < deadline {
                let is_blocking =
                    sqlx::query_scalar::<_, bool>(blocks_another).fetch_one(&mut client);
                if is_blocking.await.unwrap() {
                    conflicts += 1;
                    break;
                }
                sleep(Duration::from_millis(10)).await;
            }
            let rest = format!(
                "LOCK {tables} IN ROW EXCLUSIVE MODE;
                 SELECT alkstore.enqueue('work', 1), alkstore.append('events', 1); COMMIT"
            );
            run(&mut client, &rest).await;
        };
        tokio::join!(upgrade, transaction);
        let jobs = database.sql("SELECT count(*) FROM alkstore.jobs");
        assert_eq!(jobs, "1", "while holding {table}");
    }
    // An upgrade from the last release must never wait for a writer.
    assert_eq!(conflicts > 0, revision == LAST_BLOCKING, "{conflicts}");
}

#[rstest::rstest]
#[tokio::test]
async fn a_migration_outwaits_autovacuum(#[values(1, 31)] revision: usize) {
    let options = ServerOptions::new()
        .setting("autovacuum_naptime", "1")
        .setting("deadlock_timeout", "1500");
    let Some(server) = PostgresServer::start_or_skip(&options) else {
        return;
    };
    let database = server.create_database();
    create_revision(&database, revision);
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
    let mut enqueueing = begin(&url, "").await;
    let (store, ()) = tokio::join!(open(&database), async {
        poll_sql(&database, revision, |revision| revision == "23").await;
        run(&mut enqueueing, "SELECT alkstore.enqueue('work', 1)").await;
        run(&mut appending, "COMMIT").await;
        poll_sql(&database, revision, |revision| revision == "28").await;
        run(&mut appending, "BEGIN; SELECT alkstore.append('events', 2)").await;
        run(&mut enqueueing, "COMMIT").await;
        poll_sql(&database, revision, |revision| revision == "30").await;
        run(&mut enqueueing, "BEGIN; SELECT alkstore.enqueue('work', 2)").await;
        run(&mut appending, "COMMIT").await;
    });
    run(&mut enqueueing, "COMMIT").await;
    assert_works(&store).await;
}

#[tokio::test]
async fn an_upgrade_outwaits_a_reader_without_blocking_clients() {
    let database = empty_database();
    create_revision(&database, 22);
    let mut reader = begin(&database.url(), "").await;
    run(&mut reader, "SELECT FROM alkstore.jobs").await;
    let mut client = begin(&database.url(), "").await;
    let (store, ()) = tokio::join!(open(&database), async {
        // The migration's first try has failed once it polls for the reader.
        let polling = "SELECT count(*) FROM pg_stat_activity
            WHERE datname = current_database() AND pid <> pg_backend_pid() AND query LIKE '%virtualtransaction%'";
        poll_sql(&database, polling, |count| count != "0").await;
        for _ in 0..8 {
            let enqueue = "LOCK alkstore.jobs IN ROW EXCLUSIVE MODE NOWAIT; SELECT alkstore.enqueue('other', 1); COMMIT AND CHAIN";
            run(&mut client, enqueue).await;
            sleep(Duration::from_millis(100)).await;
        }
        run(&mut reader, "COMMIT").await;
    });
    run(&mut client, "COMMIT").await;
    assert_works(&store).await;
}

/// Some transaction always has over a second left, so repeating a short wait wouldn't help.
#[rstest::rstest]
#[tokio::test]
async fn an_upgrade_succeeds_while_clients_enqueue_in_overlapping_transactions(
    #[values(22, LAST_BLOCKING, LAST_RELEASE)] revision: usize,
) {
    let database = empty_database();
    create_revision(&database, revision);
    let url = database.url();
    let is_upgraded = Cell::new(false);
    let sent = Cell::new(0);
    let client = async |delay_ms: u64| {
        let mut connection = begin(&url, "").await;
        sleep(Duration::from_millis(delay_ms)).await;
        while !is_upgraded.get() {
            run(&mut connection, "SELECT alkstore.enqueue('work', 1)").await;
            sent.set(sent.get() + 1);
            run(&mut connection, "SELECT pg_sleep(2); COMMIT AND CHAIN").await;
        }
    };
    let upgrade = async {
        eventually(async || sent.get() >= 3).await;
        let store = open(&database).await;
        is_upgraded.set(true);
        store.close().await;
    };
    tokio::join!(join_all([client(0), client(650), client(1300)]), upgrade);
    assert_eq!(
        database.sql("SELECT count(*) FROM alkstore.jobs"),
        sent.get().to_string()
    );
}

/// While the migration waits for one table, new transactions start on the other.
#[rstest::rstest]
#[tokio::test]
async fn an_upgrade_succeeds_while_two_tables_are_always_in_use(
    #[values(22, LAST_BLOCKING, LAST_RELEASE)] revision: usize,
) {
    use sqlx::{AssertSqlSafe, Connection as _, Executor as _, PgConnection};

    let database = empty_database();
    create_revision(&database, revision);
    let is_upgraded = Cell::new(false);
    let finished = Cell::new(0);
    let start = Instant::now();
    // Four clients per table take turns on a fixed schedule, so that their transactions overlap.
    let client = async |n: u64| {
        let table = if n < 4 { "jobs" } else { "offsets" };
        let work = format!("LOCK alkstore.{table} IN ROW SHARE MODE NOWAIT; SELECT pg_sleep(0.5)");
        let mut connection = PgConnection::connect(&database.url()).await.unwrap();
        let first = start + Duration::from_millis(150 * (n % 4));
        let mut schedule = interval_at(first, Duration::from_millis(600));
        schedule.set_missed_tick_behavior(MissedTickBehavior::Skip);
        while !is_upgraded.get() {
            schedule.tick().await;
            let result = connection.execute(AssertSqlSafe(work.clone())).await;
            finished.set(finished.get() + u32::from(result.is_ok()));
        }
    };
    let upgrade = async {
        eventually(async || finished.get() >= 8).await;
        let store = open(&database).await;
        is_upgraded.set(true);
        assert_works(&store).await;
    };
    tokio::join!(join_all((0..8).map(&client)), upgrade);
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
