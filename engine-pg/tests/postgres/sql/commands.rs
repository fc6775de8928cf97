//! The `apply` function: malformed commands, privileges, and checkpoints that overlap other writes.

use alkstore::engine::{ClaimId, Queues as _, Workflows as _};
use alkstore::{JobHandle, Store};
use alkstore_contract_tests::postgres_server::Database;
use alkstore_postgres::{APPLY, Postgres, PostgresOptions};
use rstest::rstest;
use sqlx::{AssertSqlSafe, Connection as _, Executor as _, PgConnection};

use crate::support::{
    Role, database, empty_database, enqueue, open, open_with, poll_sql, queue, soon,
};

const JOB: &str = r#"{"version":1,"jobs":[{"queue":"q","payload":"1"}]}"#;
const EVENT: &str = r#"{"version":1,"events":[{"stream":"s","payload":"1"}]}"#;
const STEPS: &str = "SELECT count(*) FROM alkstore.steps";
const EXPIRE_LEASE: &str = "UPDATE alkstore.jobs SET claim_expires_at = claimed_at - 1";

async fn apply(client: &mut PgConnection, command: &str) -> sqlx::Result<()> {
    sqlx::query(APPLY)
        .bind(command)
        .execute(client)
        .await
        .map(drop)
}

async fn assert_refused(client: &mut PgConnection, command: &str, reason: &str) {
    let error = apply(client, command).await.expect_err(command);
    assert!(error.to_string().contains(reason), "{command}: {error}");
}

/// A claimed workflow, and the command for its first step.
struct Fixture {
    checkpoint: String,
    job: JobHandle<Postgres>,
    store: Store<Postgres>,
    database: Database<'static>,
}

impl Fixture {
    async fn new() -> Self {
        let database = database();
        let store = open(&database).await;
        let work = queue(&store, "work");
        let id = enqueue(&work, 1).await;
        let job = work.claim_one("w").await.unwrap().unwrap();
        let checkpoint = format!(
            r#"{{"version":1,"step":{{"queue":"work","job":{id},"claims":1,"worker":"w","number":1,"name":"book","value":"7"}}}}"#
        );
        let fixture = Self {
            checkpoint,
            job,
            store,
            database,
        };
        assert!(
            fixture
                .store
                .engine()
                .begin_run(&fixture.claim())
                .await
                .unwrap()
        );
        fixture
    }

    fn claim(&self) -> ClaimId<'static> {
        ClaimId {
            queue: "work",
            id: self.job.id,
            claims: self.job.claims,
        }
    }

    async fn client(&self, sql: &'static str) -> PgConnection {
        let mut client = PgConnection::connect(&self.database.url()).await.unwrap();
        client.execute(sql).await.unwrap();
        client
    }

    async fn open_checkpoint(&self) -> PgConnection {
        let mut client = self.client("BEGIN").await;
        apply(&mut client, &self.checkpoint).await.unwrap();
        client
    }

    /// Commits once another session is waiting, either on a lock or between polls for one.
    async fn commit_when_blocking(&self, mut client: PgConnection) {
        let waiting = "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database()
            AND (wait_event_type = 'Lock' OR wait_event = 'PgSleep')";
        poll_sql(&self.database, waiting, |count| count != "0").await;
        client.execute("COMMIT").await.unwrap();
    }
}

/// Repeats a call whose lock timeout expired before a busy machine could commit.
async fn retrying(call: impl AsyncFn() -> alkstore::Result<bool>) -> bool {
    loop {
        match call().await {
            Err(error) if error.is_transient() => {}
            result => return result.unwrap(),
        }
    }
}

#[tokio::test]
async fn malformed_and_newer_commands_store_nothing() {
    let fixture = Fixture::new().await;
    let client = &mut fixture.client("").await;
    for (command, reason) in [
        ("{", "type json"),
        ("1", "version 1"),
        ("[]", "version 1"),
        (r#"{"version":1}"#, "exactly one"),
        (r#"{"version":1,"jobs":{}}"#, "exactly one"),
        (r#"{"version":1,"step":null}"#, "exactly one"),
        (r#"{"version":1,"step":{}}"#, "a step with"),
        (r#"{"version":1,"jobs":[],"events":[]}"#, "exactly one"),
    ] {
        assert_refused(client, command, reason).await;
    }
    assert!(client.execute("SELECT alkstore.apply(NULL)").await.is_err());
    for command in [JOB, EVENT, &fixture.checkpoint] {
        assert_refused(client, &command.replacen('1', "2", 1), "newer release").await;
    }
    for (command, from, to, reason) in [
        (JOB, "}]", "},1]", "arguments of enqueue"),
        (JOB, "}]", r#","colour":1}]"#, "arguments of enqueue"),
        (JOB, "}]", r#","priority":0.5}]"#, "bigint"),
        (JOB, "}]", r#"},{"queue":"","payload":"1"}]"#, "queue must"),
        (JOB, r#""1""#, "{}", "arguments of enqueue"),
        (EVENT, "}]", "},[]]", "arguments of append"),
        (EVENT, "}]", r#","colour":1}]"#, "arguments of append"),
        (&fixture.checkpoint, r#""7""#, "null", "a step with"),
        (&fixture.checkpoint, r#""7""#, r#""{""#, "type json"),
        (
            &fixture.checkpoint,
            r#""number":1"#,
            r#""number":0"#,
            "a step with",
        ),
        (
            &fixture.checkpoint,
            r#""claims":1"#,
            r#""claims":2"#,
            "claim is lost",
        ),
        (&fixture.checkpoint, r#""w""#, r#""other""#, "claim is lost"),
        (
            &fixture.checkpoint,
            r#""work""#,
            r#""other""#,
            "claim is lost",
        ),
    ] {
        assert_refused(client, &command.replace(from, to), reason).await;
    }
    for rows in [
        "jobs WHERE queue <> 'work'",
        "staged_events",
        "events",
        "steps",
    ] {
        assert_eq!(
            fixture
                .database
                .sql(&format!("SELECT count(*) FROM alkstore.{rows}")),
            "0"
        );
    }
}

#[tokio::test]
async fn a_custom_schema_stores_exact_payloads_and_integers() {
    let database = empty_database();
    let options = PostgresOptions::new().schema("My \"odd\" 'schema' $1");
    let store = open_with(&database, options).await;
    let mut client = PgConnection::connect(&database.url()).await.unwrap();
    let payload = r#" {"b":1.0e0, "a":"é\u0000", "b":18446744073709551615}"#;
    for priority in [i64::MIN, i64::MIN + 1, i64::MAX - 1] {
        let command = JOB.replace(r#""1""#, &format!(r#"{payload:?},"priority":{priority}"#));
        let query = sqlx::query(AssertSqlSafe(store.apply_sql().unwrap()));
        query.bind(command).execute(&mut client).await.unwrap();
        let job = queue(&store, "q").claim_one("w").await.unwrap().unwrap();
        assert_eq!(job.payload, payload.as_bytes());
        assert_eq!(job.priority, priority);
    }
}

#[tokio::test]
async fn a_role_needs_usage_and_execute_only() {
    let fixture = Fixture::new().await;
    assert_eq!(fixture.store.apply_sql().unwrap(), APPLY);
    let database = &fixture.database;
    let role = Role::new(database);
    database.sql(&format!(
        "GRANT USAGE ON SCHEMA alkstore TO {role};
         CREATE FUNCTION public.convert_to(text, name) RETURNS bytea RETURN '2'::bytea;
         CREATE FUNCTION public.jsonb_typeof(jsonb) RETURNS text RETURN 'null'"
    ));
    let client = &mut PgConnection::connect(&role.url).await.unwrap();
    client
        .execute("SET search_path = public, pg_catalog")
        .await
        .unwrap();
    assert_refused(client, JOB, "permission denied").await;
    database.sql(&format!(
        "GRANT EXECUTE ON FUNCTION alkstore.apply TO {role}"
    ));
    for command in [JOB, EVENT, &fixture.checkpoint] {
        apply(client, command).await.unwrap();
    }
    assert_eq!(
        database.sql("SELECT encode(value, 'escape') FROM alkstore.steps"),
        "7"
    );
}

#[tokio::test]
async fn a_restore_without_grants_lets_no_reader_store_a_step() {
    let fixture = Fixture::new().await;
    let database = &fixture.database;
    let reader = Role::new(database);
    database.sql(&format!(
        "UPDATE pg_proc SET proacl = NULL WHERE pronamespace = 'alkstore'::regnamespace;
         GRANT USAGE ON SCHEMA alkstore TO {reader}"
    ));
    let client = &mut PgConnection::connect(&reader.url).await.unwrap();
    assert_refused(client, &fixture.checkpoint, "permission denied").await;
    // Release 0.1.3 revokes the default grant from its own functions only.
    database.sql("REVOKE ALL ON FUNCTION alkstore.enqueue, alkstore.append, alkstore.require_staged_events FROM PUBLIC");
    for command in [JOB, EVENT, &fixture.checkpoint] {
        assert_refused(client, command, "permission denied").await;
    }
    open(database).await.close().await;
    let is_public =
        "SELECT has_function_privilege('public', 'alkstore.apply(text)', 'EXECUTE')::int";
    assert_eq!(database.sql(is_public), "0");
    let service = Role::with_documented_grants(database);
    let client = &mut PgConnection::connect(&service.url).await.unwrap();
    apply(client, &fixture.checkpoint).await.unwrap();
}

#[tokio::test]
async fn repeatable_read_refuses_a_checkpoint_after_a_concurrent_change() {
    let fixture = Fixture::new().await;
    let checkpoint = &fixture.checkpoint;
    let snapshot = || fixture.client("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1");

    let mut before_heartbeat = snapshot().await;
    assert!(fixture.job.heartbeat(3600).await.unwrap());
    assert_refused(&mut before_heartbeat, checkpoint, "could not serialize").await;

    // This checkpoint leaves the job unchanged, so only the step's key reveals the repeat.
    let mut before_step = snapshot().await;
    let mut client = snapshot().await;
    apply(&mut client, checkpoint).await.unwrap();
    client.execute("COMMIT").await.unwrap();
    assert_refused(&mut before_step, checkpoint, "could not serialize").await;

    let mut before_cancel = snapshot().await;
    assert!(
        queue(&fixture.store, "work")
            .cancel(fixture.job.id)
            .await
            .unwrap()
    );
    let next = checkpoint.replace(r#""number":1"#, r#""number":2"#);
    assert_refused(&mut before_cancel, &next, "could not serialize").await;
}

#[rstest]
#[tokio::test]
async fn an_open_checkpoint_prevents_a_reclaim(#[values(true, false)] commits: bool) {
    let fixture = Fixture::new().await;
    let work = queue(&fixture.store, "work");
    fixture.database.sql(EXPIRE_LEASE);
    let mut client = fixture.open_checkpoint().await;
    assert!(soon(work.claim_one("w")).await.unwrap().is_none());
    if commits {
        client.execute("COMMIT").await.unwrap();
        // The checkpoint has renewed the lease.
        assert!(work.claim_one("w").await.unwrap().is_none());
        assert!(fixture.job.heartbeat(60).await.unwrap());
        assert_eq!(fixture.database.sql(STEPS), "1");
    } else {
        client.execute("ROLLBACK").await.unwrap();
        assert!(work.claim_one("w").await.unwrap().is_some());
        assert_refused(&mut client, &fixture.checkpoint, "claim is lost").await;
    }
}

#[tokio::test]
async fn a_cancel_waits_for_an_open_checkpoint_and_deletes_its_step() {
    let fixture = Fixture::new().await;
    let work = queue(&fixture.store, "work");
    let client = fixture.open_checkpoint().await;
    let cancel = retrying(async || work.cancel(fixture.job.id).await);
    assert!(tokio::join!(soon(cancel), fixture.commit_when_blocking(client)).0);
    assert_eq!(fixture.database.sql(STEPS), "0");
    assert_refused(
        &mut fixture.client("").await,
        &fixture.checkpoint,
        "claim is lost",
    )
    .await;
}

#[tokio::test]
async fn heartbeats_keep_the_claim_during_an_open_checkpoint() {
    let fixture = Fixture::new().await;
    let client = fixture.open_checkpoint().await;
    // A worker's heartbeat skips the job, while a manual one waits.
    let claims = [fixture.claim()];
    let skipping = fixture.store.engine().try_extend_claims(&claims, 60);
    assert_eq!(soon(skipping).await.unwrap()[0], None);
    let heartbeat = retrying(async || fixture.job.heartbeat(60).await);
    assert!(tokio::join!(soon(heartbeat), fixture.commit_when_blocking(client)).0);
}

#[tokio::test]
async fn a_repeat_waits_for_an_open_checkpoint_and_fails() {
    let fixture = Fixture::new().await;
    let first = fixture.open_checkpoint().await;
    let mut second = fixture.client("BEGIN ISOLATION LEVEL READ COMMITTED").await;
    let repeat = assert_refused(&mut second, &fixture.checkpoint, "already stored");
    tokio::join!(repeat, fixture.commit_when_blocking(first));
}

#[tokio::test]
async fn a_checkpoint_with_an_invalid_field_is_refused() {
    let database = database();
    open(&database).await.close().await;
    let apply = |change: &str| {
        let step = r#"{"queue": "q", "job": 1, "claims": 1, "worker": "w", "number": 1, "name": "a", "value": "0"}"#;
        let sql = format!("SELECT alkstore.apply_step('{step}' || jsonb_build_object({change}))");
        database.try_sql(&sql).unwrap_err().to_string()
    };
    assert!(apply("'name', repeat('a', 255)").contains("the claim is lost"));
    for change in [
        "'name', ''",
        "'name', repeat('a', 256)",
        "'number', 0",
        "'worker', 1",
        "'unknown', 1",
    ] {
        let error = apply(change);
        assert!(error.contains("have a step with a valid"), "{error}");
    }
}
