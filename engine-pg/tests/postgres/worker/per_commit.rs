//! Jobs and events that share a transaction must not damage each other.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use alkstore::worker::{FailedAttempt, Failure};
use alkstore::{StopToken, Store, Tx};
use alkstore_postgres::{Postgres, PostgresOptions};
use rstest::rstest;
use sqlx::{AssertSqlSafe, Executor as _, PgConnection, PgPool};

use crate::support::{Role, database, open, queue, soon};

/// Like [`try_drain`], but expects no failures.
async fn drain(url: &str, opened_by: &str, source: &str, statements: &[String]) {
    assert_eq!(try_drain(url, opened_by, source, statements).await, []);
}

/// Runs each statement as a job or an event of its own, all with one `per_commit`. A statement
/// marked `/* once */` is left out of the rerun.
async fn try_drain(
    url: &str,
    opened_by: &str,
    source: &str,
    statements: &[String],
) -> Vec<FailedAttempt> {
    async fn run(tx: &mut Tx<Postgres>, has_run: &AtomicBool, sql: String) -> Result<(), Failure> {
        if sql.ends_with("/* once */") && has_run.swap(true, Ordering::Relaxed) {
            return Ok(());
        }
        // A handler that ignores the error is the harder case.
        tx.connection().execute(AssertSqlSafe(sql)).await.ok();
        Ok(())
    }

    let options = match opened_by {
        "pooler" => PostgresOptions::new().session_pooler(false),
        _ => PostgresOptions::new(),
    };
    let engine = if opened_by == "pool" {
        options.over_pool(PgPool::connect(url).await.unwrap()).await
    } else {
        options.open(url).await
    };
    let store = Store::new(engine.unwrap());
    let worker = store.worker("w", Arc::<AtomicBool>::default());
    let worker = if source == "jobs" {
        let jobs = queue(&store, "work").typed::<String>();
        jobs.each(statements).send().await.unwrap();
        let source = jobs.slots(1).per_commit(10);
        worker.handle_tx(source, async |tx, call, sql| {
            run(tx, &call.state, sql).await
        })
    } else {
        let events = store.stream("events").unwrap().typed::<String>();
        events.each(statements).send().await.unwrap();
        let source = events.consumer("c").per_commit(10);
        worker.handle_tx(source, async |tx, call, sql| {
            run(tx, &call.state, sql).await
        })
    };
    soon(worker.drain_now()).await.unwrap().failures
}

#[rstest]
#[tokio::test]
async fn ending_the_transaction_neither_loses_nor_repeats_other_writes(
    #[values("url", "pool", "pooler")] opened_by: &str,
    #[values("jobs", "events")] source: &str,
    #[values("COMMIT", "ROLLBACK", "ROLLBACK AND CHAIN")] ending: &str,
) {
    let database = database();
    database.sql("CREATE TABLE writes (n int)");
    let write = |n| format!("INSERT INTO writes VALUES ({n})");
    let statements = [write(1), write(2), format!("{ending} /* once */"), write(4)];
    drain(&database.url(), opened_by, source, &statements).await;
    assert_eq!(
        database.sql("SELECT array_agg(n ORDER BY n) FROM writes"),
        "{1,2,4}"
    );
}

#[rstest]
#[tokio::test]
async fn rolling_back_to_an_earlier_calls_savepoint_loses_no_writes(
    #[values("url", "pool")] opened_by: &str,
    #[values("jobs", "events")] source: &str,
    #[values(3, 4)] rolling_back_call: usize,
) {
    let mut statements =
        Vec::from([1, 2, 3, 4].map(|n| format!("INSERT INTO writes VALUES ({n})")));
    statements[1].insert_str(0, "SAVEPOINT s; ");
    let rollback = "ROLLBACK TO s; RELEASE s /* once */";
    statements.insert(rolling_back_call, rollback.to_owned());
    let rolling_back_id = i64::try_from(rolling_back_call + 1).unwrap();
    // On a busy machine, the shared transaction can reach its 100 ms limit and commit before
    // `ROLLBACK TO s`. That call then fails because the savepoint is gone, so retry.
    for _ in 0..10 {
        let database = database();
        database.sql("CREATE TABLE writes (n int)");
        let failures = try_drain(&database.url(), opened_by, source, &statements).await;
        if failures.is_empty() {
            let writes = database.sql("SELECT array_agg(n ORDER BY n) FROM writes");
            assert_eq!(writes, "{1,2,3,4}");
            return;
        }
        let is_expected = |failure: &FailedAttempt| failure.id == rolling_back_id;
        assert!(failures.iter().all(is_expected), "{failures:?}");
    }
    panic!("the rollback failed in every try");
}

#[rstest]
#[tokio::test]
async fn a_calls_own_savepoints_cause_no_reruns(#[values("jobs", "events")] source: &str) {
    let database = database();
    database.sql("CREATE TABLE writes (call int); CREATE SEQUENCE calls");
    let statement = "SAVEPOINT s; INSERT INTO writes VALUES (0); ROLLBACK TO s;
        INSERT INTO writes VALUES (nextval('calls'))";
    drain(&database.url(), "url", source, &vec![statement.into(); 3]).await;
    assert_eq!(
        database.sql("SELECT array_agg(call ORDER BY call) FROM writes"),
        "{1,2,3}"
    );
}

#[rstest]
#[tokio::test]
async fn deferred_triggers_run_as_the_tenant_that_wrote(
    #[values("url", "pool")] opened_by: &str,
    #[values("jobs", "events")] source: &str,
) {
    let database = database();
    let tenants = [Role::new(&database), Role::new(&database)];
    database.sql(
        "CREATE TABLE writes (writer name); CREATE TABLE audit (is_writer bool, lines int);
         GRANT ALL ON writes, audit TO PUBLIC;
         CREATE FUNCTION audit() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN
             INSERT INTO audit SELECT new.writer = current_user, count(*) FROM writes;
             RETURN NULL;
         END';
         CREATE CONSTRAINT TRIGGER audited AFTER INSERT ON writes INITIALLY DEFERRED
             FOR EACH ROW EXECUTE FUNCTION audit()",
    );
    let write = "INSERT INTO writes VALUES (current_user)";
    let statements = [0, 1, 0].map(|n| format!("SET LOCAL ROLE {}; {write}; {write}", tenants[n]));
    drain(&database.url(), opened_by, source, &statements).await;
    assert_eq!(
        database.sql("SELECT array_agg(lines ORDER BY lines) FROM audit WHERE is_writer"),
        "{2,2,4,4,6,6}"
    );
}

async fn lock(connection: &mut PgConnection, key: i64) -> sqlx::Result<()> {
    // Keep the server from resolving the deadlock.
    let sql = "SELECT set_config('deadlock_timeout', '1h', true), pg_advisory_xact_lock($1)";
    sqlx::query(sql).bind(key).execute(connection).await?;
    Ok(())
}

#[rstest]
#[tokio::test]
async fn a_shared_transaction_backs_off_from_a_deadlock(#[values("jobs", "events")] source: &str) {
    async fn run(tx: &mut Tx<Postgres>, started: &StopToken, key: i64) -> Result<(), Failure> {
        if key == 2 {
            started.cancel();
        }
        Ok(lock(tx.connection(), key).await?)
    }

    let database = database();
    let store = open(&database).await;
    let work = queue(&store, "work").typed::<i64>();
    work.each(&[1, 2]).send().await.unwrap();
    let events = store.stream("events").unwrap().typed::<i64>();
    events.each(&[1, 2]).send().await.unwrap();
    let mut request = store.begin_tx().await.unwrap();
    lock(request.connection(), 2).await.unwrap();

    let second_started = StopToken::new();
    let worker = store.worker("w", second_started.clone());
    let worker = if source == "jobs" {
        let source = work.slots(1).per_commit(2);
        worker.handle_tx(source, async |tx, call, key| {
            run(tx, &call.state, key).await
        })
    } else {
        let source = events.consumer("c").per_commit(2);
        worker.handle_tx(source, async |tx, call, key| {
            run(tx, &call.state, key).await
        })
    };
    let finish_request = async {
        second_started.cancelled().await;
        lock(request.connection(), 1).await.unwrap();
        request.commit().await.unwrap();
    };
    let (drained, ()) = tokio::join!(worker.drain_now(), soon(finish_request));
    let drained = drained.unwrap();
    assert_eq!(drained.failures, vec![]);
}

#[rstest]
#[tokio::test]
async fn immediate_triggers_stay_immediate(#[values("jobs", "events")] source: &str) {
    let database = database();
    let tenant = Role::new(&database);
    // The second trigger is in a schema that the tenant can't use.
    database.sql(
        "CREATE TABLE writes (is_checked bool DEFAULT false); CREATE TABLE seen (was_checked bool);
         CREATE SEQUENCE calls; GRANT ALL ON writes, seen, calls TO PUBLIC;
         CREATE FUNCTION mark() RETURNS trigger LANGUAGE plpgsql
             AS 'BEGIN UPDATE writes SET is_checked = true; RETURN NULL; END';
         CREATE CONSTRAINT TRIGGER marked AFTER INSERT ON writes DEFERRABLE
             FOR EACH ROW EXECUTE FUNCTION mark();
         CREATE SCHEMA other; CREATE TABLE other.writes ();
         CREATE CONSTRAINT TRIGGER marked AFTER INSERT ON other.writes INITIALLY DEFERRED
             FOR EACH ROW EXECUTE FUNCTION mark()",
    );
    let statement = format!(
        "SET LOCAL ROLE {tenant}; SELECT nextval('calls'); INSERT INTO writes DEFAULT VALUES;
         INSERT INTO seen SELECT bool_and(is_checked) FROM writes"
    );
    drain(&database.url(), "url", source, &vec![statement; 3]).await;
    assert_eq!(
        database.sql("SELECT array_agg(was_checked) FROM seen"),
        "{t,t,t}"
    );
    assert_eq!(database.sql("SELECT last_value FROM calls"), "3");
}

#[rstest]
#[tokio::test]
async fn a_deferred_trigger_waits_for_the_one_that_fires_it(
    #[values("jobs", "events")] source: &str,
) {
    let database = database();
    database.sql(
        "CREATE TABLE orders (id int); CREATE TABLE legs (id int, cents int);
         CREATE TABLE invoices (id int PRIMARY KEY, cents int);
         CREATE FUNCTION post() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN
             INSERT INTO legs VALUES (new.id, 100); INSERT INTO legs VALUES (new.id, 20); RETURN NULL;
         END';
         CREATE FUNCTION bill() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN
             INSERT INTO invoices SELECT new.id, sum(cents) FROM legs WHERE id = new.id ON CONFLICT DO NOTHING;
             RETURN NULL;
         END';
         CREATE CONSTRAINT TRIGGER post AFTER INSERT ON orders INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION post();
         CREATE CONSTRAINT TRIGGER bill AFTER INSERT ON legs INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION bill()",
    );
    let statements = [1, 2, 3].map(|id| format!("INSERT INTO orders VALUES ({id})"));
    drain(&database.url(), "url", source, &statements).await;
    assert_eq!(
        database.sql("SELECT array_agg(cents) FROM invoices"),
        "{120,120,120}"
    );
}
