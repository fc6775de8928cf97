//! Every call of a transaction in sessions that differ from the engine's own: in their isolation
//! level, their cached plans, their rights and their spare connections.

use std::time::Duration;

use alkstore::{
    EnqueueOpts, Error, JobHandle, JoinedTx, OnConflict, Policy, Result, Store, StreamEvent,
};
use alkstore_contract_tests::postgres_server::Database;
use alkstore_postgres::{Postgres, PostgresOptions};
use sqlx::{AssertSqlSafe, Connection as _, Executor as _, PgConnection};

use crate::bouncer::Bouncer;
use crate::support::{database, open, queue};

const LEVELS: [&str; 3] = ["READ COMMITTED", "REPEATABLE READ", "SERIALIZABLE"];

/// The calls that only add rows. Those with parentheses are made in SQL.
const INSERTS: [&str; 8] = [
    "enqueue",
    "enqueue into a group",
    "keep",
    "append",
    "enqueue('q', '1')",
    "enqueue('q', '1', group_key => '{}')",
    "enqueue('q', '1', unique_key => '{} new')",
    "append('{}', '1')",
];
const OTHER_CALLS: [&str; 13] = [
    "replace",
    "run again",
    "run a claimed job again",
    "ack",
    "get a job",
    "cancel",
    "cancel a key",
    "publish",
    "read",
    "save an offset",
    "notify",
    "enqueue('q', '1', unique_key => '{}', on_conflict => 'replace', group_key => '{}')",
    "enqueue('q', '1', unique_key => '{} claimed', on_conflict => 'run_again')",
];

fn calls() -> impl Iterator<Item = &'static str> {
    INSERTS.into_iter().chain(OTHER_CALLS)
}

/// The rows that a call works on. Their keys, groups and stream have one name.
struct Subject {
    name: String,
    claimed: JobHandle<Postgres>,
    pending: i64,
}

impl Subject {
    async fn new(store: &Store<Postgres>, name: &str) -> Self {
        let (work, key) = (queue(store, "q"), format!("{name} claimed"));
        let id = work
            .clone()
            .typed()
            .job(&1)
            .unique(&key, OnConflict::Keep)
            .priority(1)
            .send()
            .await
            .unwrap()
            .id;
        let claimed = work.claim_one("w").await.unwrap().unwrap();
        assert_eq!(claimed.id, id);
        let work = work.typed();
        let pending = work.job(&1).unique(name, OnConflict::Keep).send();
        store.stream(name).unwrap().publish(&1).await.unwrap();
        Self {
            name: name.to_owned(),
            pending: pending.await.unwrap().id,
            claimed,
        }
    }

    async fn call(&self, store: &Store<Postgres>, on: &mut PgConnection, call: &str) -> Result<()> {
        let (name, opts) = (&*self.name, EnqueueOpts::default());
        if call.contains('(') {
            let text = format!("SELECT alkstore.{}", call.replace("{}", name));
            return run(on, &text).await;
        }
        let mut tx = store.join_tx(on);
        let unique = async |tx: &mut JoinedTx<'_, Postgres>, key: &str, rule| {
            let work = queue(store, "q");
            work.clone()
                .typed()
                .job(&1)
                .unique(key, rule)
                .send_tx(tx)
                .await
                .map(drop)
        };
        match call {
            "enqueue" => tx.enqueue_tx("q", opts, &1).await.map(drop),
            "enqueue into a group" => tx.enqueue_tx("q", opts.group(name), &1).await.map(drop),
            "keep" => unique(&mut tx, &format!("{name} new"), OnConflict::Keep).await,
            "replace" => unique(&mut tx, name, OnConflict::Replace).await,
            "run again" => unique(&mut tx, name, OnConflict::RunAgain).await,
            "run a claimed job again" => {
                unique(&mut tx, &format!("{name} claimed"), OnConflict::RunAgain).await
            }
            "ack" => tx.ack_tx(&self.claimed).await.map(|acked| assert!(acked)),
            "get a job" => tx.get_job_tx("q", self.pending).await.map(drop),
            "cancel" => store
                .queue("q", Default::default())
                .unwrap()
                .cancel_tx(&mut tx, self.pending)
                .await
                .map(drop),
            "cancel a key" => store
                .queue("q", Default::default())
                .unwrap()
                .cancel_unique_tx(&mut tx, name)
                .await
                .map(drop),
            "append" => store.stream(name)?.typed().event(&1).send_tx(&mut tx).await,
            "publish" => tx.publish_tx(name, &1).await.map(drop),
            "read" => tx.read_from_consumer_tx(name, "c", 9).await.map(drop),
            "save an offset" => tx.save_offset_tx(name, "c", 1).await.map(drop),
            "notify" => tx.notify_tx(name, &1).await,
            other => panic!("no call is named {other}"),
        }
    }
}

async fn run(connection: &mut PgConnection, text: &str) -> Result<()> {
    let done = connection.execute(AssertSqlSafe(text)).await;
    done.map(drop)
        .map_err(|error| Error::database("the application's SQL failed", error))
}

async fn connect(database: &Database<'_>) -> PgConnection {
    PgConnection::connect(&database.url()).await.unwrap()
}

/// Begins a transaction and takes its snapshot.
async fn begin(connection: &mut PgConnection, level: &str) {
    let text = format!("BEGIN ISOLATION LEVEL {level}; SET LOCAL lock_timeout = '10s'; SELECT 1");
    run(connection, &text).await.unwrap();
}

/// Opens a store whose queue keeps done jobs, and whose schema has the version of all features.
async fn open_used(database: &Database<'_>) -> Store<Postgres> {
    let store = open(database).await;
    let policy = Policy::default().keep_done(Duration::from_secs(3600));
    queue(&store, "q").set_policy(policy).await.unwrap();
    store
}

#[track_caller]
fn assert_none(failures: &[String]) {
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[tokio::test]
async fn calls_on_unrelated_keys_commit_side_by_side_at_each_level() {
    let database = database();
    let store = open_used(&database).await;
    let mut sessions = [connect(&database).await, connect(&database).await];
    let mut failures = Vec::new();
    for level in LEVELS {
        for (number, call) in calls().enumerate() {
            let mut subjects = Vec::new();
            for nth in 0..4 {
                subjects.push(Subject::new(&store, &format!("{nth} {level} {number}")).await);
            }
            for session in &mut sessions {
                begin(session, level).await;
            }
            // In turns, so that each writes after the other has read.
            let mut results = Vec::new();
            for (nth, subject) in subjects.iter().enumerate() {
                results.push(subject.call(&store, &mut sessions[nth % 2], call).await);
            }
            for session in &mut sessions {
                results.push(run(session, "COMMIT").await);
            }
            // The server tracks reads by index page, so it may refuse calls that read stored rows.
            let may_conflict = level == "SERIALIZABLE" && !INSERTS.contains(&call);
            if let Some(error) = results.into_iter().find_map(Result::err)
                && !(may_conflict && is_conflict(&error))
            {
                failures.push(format!("{call} at {level}: {error:#}"));
            }
        }
    }
    assert_none(&failures);
}

fn is_conflict(error: &Error) -> bool {
    format!("{error:#}").contains("could not serialize")
}

#[tokio::test]
async fn committed_appends_come_first_at_each_level() {
    let database = database();
    let (store, mut session) = (open_used(&database).await, connect(&database).await);
    let mut failures = Vec::new();
    for (level, publishes) in LEVELS.into_iter().flat_map(|l| [(l, false), (l, true)]) {
        let name = format!("{level} {publishes}");
        database.sql(&format!("SELECT alkstore.append('{name}', '1')"));
        let mut result = Ok(0);
        // A transient error is an answer too, if the retry succeeds.
        for _ in 0..2 {
            begin(&mut session, level).await;
            let mut tx = store.join_tx(&mut session);
            let last = |events: Vec<StreamEvent>| events.last().map_or(0, |event| event.offset);
            result = match publishes {
                true => tx.publish_tx(&name, &2).await.map(|offset| offset - 1),
                false => tx.read_since_tx(&name, 0, 9).await.map(last),
            };
            drop(tx);
            run(&mut session, "ROLLBACK").await.unwrap();
            if !result.as_ref().is_err_and(Error::is_transient) {
                break;
            }
        }
        if !matches!(result, Ok(1)) {
            failures.push(format!("{level}, publishes: {publishes}: {result:?}"));
        }
    }
    assert_none(&failures);
}

/// The rows that the session has read, by any kind of scan, and has not yet reported.
const ROWS_READ: &str = "SELECT sum(pg_stat_get_xact_tuples_returned(oid))::bigint FROM pg_class
    WHERE relnamespace = 'alkstore'::regnamespace";

#[tokio::test]
async fn plans_from_empty_tables_read_no_rows_of_others() {
    const OTHERS: i64 = 1000;
    let database = database();
    let (store, mut session) = (open_used(&database).await, connect(&database).await);
    // Autovacuum would replace the plans.
    database.sql(
        "DO $$ DECLARE name text; BEGIN
            FOR name IN SELECT tablename FROM pg_tables WHERE schemaname = 'alkstore' LOOP
                EXECUTE format('ALTER TABLE alkstore.%I SET (autovacuum_enabled = off)', name);
            END LOOP;
        END $$",
    );
    let subject = Subject::new(&store, "subject").await;
    database.sql("VACUUM ANALYZE");
    let mut rows_read = async |call| {
        begin(&mut session, LEVELS[0]).await;
        let count = || sqlx::query_scalar::<_, i64>(ROWS_READ);
        let before = count().fetch_one(&mut session).await.unwrap();
        subject.call(&store, &mut session, call).await.unwrap();
        let after = count().fetch_one(&mut session).await.unwrap();
        run(&mut session, "ROLLBACK").await.unwrap();
        after - before
    };
    // The server settles on a plan at the sixth execution.
    for call in (0..7).flat_map(|_| calls()) {
        rows_read(call).await;
    }
    database.sql(&format!(
        "SELECT alkstore.enqueue('other', '1', unique_key => n::text, group_key => n::text),
            alkstore.append('other', '1') FROM generate_series(1, {OTHERS}) AS n"
    ));
    let events = vec![1; usize::try_from(OTHERS).unwrap()];
    let published = store.stream("published").unwrap();
    published.typed().each(&events).send().await.unwrap();
    let mut failures = Vec::new();
    for call in calls() {
        let rows = rows_read(call).await;
        if rows >= OTHERS / 2 {
            failures.push(format!("{call} reads {rows} rows"));
        }
    }
    assert_none(&failures);
}

#[tokio::test]
#[ignore = "needs pgbouncer"]
async fn no_first_call_needs_a_second_connection_of_a_pooler() {
    let database = database();
    let direct = open(&database).await;
    let bouncer = Bouncer::before(&database, "transaction\ndefault_pool_size = 1");
    let mut failures = Vec::new();
    for (number, call) in calls().enumerate() {
        let subject = Subject::new(&direct, &number.to_string()).await;
        let options = PostgresOptions::new().operation_timeout(Duration::from_secs(10));
        let store = Store::new(options.listen(false).open(&bouncer.url).await.unwrap());
        let mut tx = store.begin_tx().await.unwrap();
        let result = subject.call(&store, tx.connection(), call).await;
        if let Err(error) = result.and(tx.commit().await) {
            failures.push(format!("{call}: {error:#}"));
        }
        store.close().await;
    }
    assert_none(&failures);
}
