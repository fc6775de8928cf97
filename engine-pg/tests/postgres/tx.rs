//! Transactions on Postgres.

mod callers_session;
mod nested_tx;
pub(crate) mod setups;
mod tenant_role;
mod tx_guards;
mod tx_programs;

use alkstore::EnqueueOpts;
use alkstore::engine::Backend as _;
use alkstore_postgres::{Postgres, PostgresOptions};
use sqlx::postgres::PgPoolOptions;
use sqlx::{Connection as _, Executor as _, PgConnection, PgPool};

use crate::support::{assert_works, database, enqueue, open, open_with, queue, soon};

#[tokio::test]
async fn the_commit_of_a_failed_transaction_is_an_error() {
    let database = database();
    let store = open(&database).await;
    for _ in 0..3 {
        let mut tx = store.begin_tx().await.unwrap();
        tx.enqueue_tx("work", EnqueueOpts::default(), &1)
            .await
            .unwrap();
        assert!(tx.connection().execute("SELECT 1 / 0").await.is_err());
        let error = tx.commit().await.unwrap_err();
        assert!(format!("{error:#}").contains("has failed"), "{error}");
        assert!(!error.is_transient());
    }
    assert!(
        queue(&store, "work")
            .claim_one("w")
            .await
            .unwrap()
            .is_none()
    );
}

#[tokio::test]
async fn nested_transactions_of_the_driver_are_savepoints() {
    let database = database();
    let store = open(&database).await;
    for commit in [true, false, true] {
        let mut tx = store.begin_tx().await.unwrap();
        tx.publish_tx("stream", &"outer").await.unwrap();
        let mut nested = tx.connection().begin().await.unwrap();
        store
            .join_tx(&mut nested)
            .publish_tx("stream", &"inner")
            .await
            .unwrap();
        nested.rollback().await.unwrap();
        let mut nested = tx.connection().begin().await.unwrap();
        store
            .join_tx(&mut nested)
            .publish_tx("stream", &"kept")
            .await
            .unwrap();
        nested.commit().await.unwrap();
        // Dropping it rolls back to the savepoint.
        drop(tx.connection().begin().await.unwrap());
        if commit {
            tx.commit().await.unwrap()
        } else {
            tx.rollback().await.unwrap()
        }
    }
    let events = store
        .stream("stream")
        .unwrap()
        .read_since(0, 10)
        .await
        .unwrap();
    let texts: Vec<String> = events
        .iter()
        .map(|event| event.payload_as().unwrap())
        .collect();
    assert_eq!(texts, ["outer", "kept", "outer", "kept"]);
}

#[tokio::test]
async fn a_deferred_constraint_fails_the_commit() {
    let database = database();
    database.sql("CREATE TABLE t (n int UNIQUE DEFERRABLE INITIALLY DEFERRED)");
    let store = open(&database).await;
    let mut tx = store.begin_tx().await.unwrap();
    tx.enqueue_tx("work", EnqueueOpts::default(), &1)
        .await
        .unwrap();
    tx.connection()
        .execute("INSERT INTO t VALUES (1), (1)")
        .await
        .unwrap();
    tx.commit().await.unwrap_err();
    assert!(
        queue(&store, "work")
            .claim_one("w")
            .await
            .unwrap()
            .is_none()
    );
    assert_eq!(database.sql("SELECT count(*) FROM t"), "0");
}

#[tokio::test]
async fn business_sql_runs_with_the_servers_planner_settings() {
    let database = database();
    let store = open(&database).await;
    for _ in 0..2 {
        let mut tx = store.begin_tx().await.unwrap();
        let planner: (String, String, String) = sqlx::query_as(
            "SELECT current_setting('enable_seqscan'), current_setting('plan_cache_mode'),
                 current_setting('transaction_isolation')",
        )
        .fetch_one(&mut *tx.connection())
        .await
        .unwrap();
        assert_eq!(
            planner,
            ("on".into(), "auto".into(), "read committed".into())
        );
        tx.commit().await.unwrap();
    }
}

#[tokio::test]
async fn a_serialization_failure_in_a_joined_transaction_is_transient() {
    let database = database();
    let store = open(&database).await;
    let stream = store.stream("stream").unwrap();
    stream.publish(&0).await.unwrap();
    let mut connection = PgConnection::connect(&database.url()).await.unwrap();
    let mut own = connection
        .begin_with("BEGIN ISOLATION LEVEL SERIALIZABLE")
        .await
        .unwrap();
    own.execute("SELECT * FROM alkstore.streams").await.unwrap();
    stream.publish(&1).await.unwrap();
    let error = soon(store.join_tx(&mut own).publish_tx("stream", &2))
        .await
        .unwrap_err();
    assert!(error.is_transient(), "{error}");
    own.rollback().await.unwrap();
}

#[tokio::test]
async fn unusual_text_is_stored_or_refused() {
    let database = database();
    let store = open(&database).await;
    let odd = [
        "\u{0}",
        "\"quoted\"",
        "line\nbreak",
        "😀",
        "\\",
        "'; DROP TABLE jobs; --",
    ];
    for text in odd {
        let jobs = queue(&store, "work");
        let id = jobs.enqueue(&text, EnqueueOpts::default()).await.unwrap();
        let job = jobs.claim_one("w").await.unwrap().unwrap();
        assert_eq!(job.payload_as::<String>().unwrap(), text);
        assert!(job.fail(Some(text)).await.unwrap());
        let error = jobs.get_job(id).await.unwrap().unwrap().last_error.unwrap();
        assert_eq!(error, text.replace('\0', "\u{fffd}"));
        if text != "\0" {
            let stream = store.stream(text).unwrap();
            stream.publish_with_key(Some(text), &text).await.unwrap();
            let events = stream.read_since(0, 9).await.unwrap();
            assert_eq!(events[0].key.as_deref(), Some(text));
        }
    }
}

/// Transactions that wait for a second connection while they hold one deadlock when the pool is empty.
#[tokio::test]
async fn a_transaction_needs_one_connection() {
    let database = database();
    let options = PostgresOptions::new().pool(1).listen(false);
    let store = open_with(&database, options).await;
    let work = queue(&store, "work");
    soon(async {
        // Enough for the operations that look at the server now and then.
        for number in 0..120 {
            enqueue(&work, number).await;
            let claim = work.claim_one("w").await.unwrap().unwrap();
            let mut tx = store.begin_tx().await.unwrap();
            tx.publish_tx("stream", &number).await.unwrap();
            tx.save_offset_tx("stream", "c", 1).await.unwrap();
            tx.enqueue_tx("other", EnqueueOpts::default(), &number)
                .await
                .unwrap();
            tx.outbox_enqueue_tx("outbox", EnqueueOpts::default(), &number)
                .await
                .unwrap();
            assert!(tx.ack_tx(&claim).await.unwrap());
            tx.commit().await.unwrap();
        }
    })
    .await;
}

#[tokio::test]
async fn settings_and_role_of_a_transaction_end_with_it() {
    let database = database();
    let role = format!("{}_nobody", database.name());
    database.sql(&format!("CREATE ROLE {role}"));
    let store = open_with(&database, PostgresOptions::new().pool(1).listen(false)).await;
    let session = "SELECT concat_ws(' ', current_user, current_setting('search_path'),
         current_setting('statement_timeout'), current_setting('default_transaction_read_only'))";
    let look = async || {
        let mut tx = store.begin_tx().await.unwrap();
        let row = sqlx::query_scalar::<_, String>(session).fetch_one(&mut *tx.connection());
        let found = row.await.unwrap();
        tx.rollback().await.unwrap();
        found
    };
    let before = look().await;
    let mut tx = store.begin_tx().await.unwrap();
    let set = format!(
        "SET search_path = nowhere; SET statement_timeout = 9999; SET ROLE {role};
         SET default_transaction_read_only = on"
    );
    let set = sqlx::raw_sql(sqlx::AssertSqlSafe(set));
    set.execute(&mut *tx.connection()).await.unwrap();
    tx.commit().await.unwrap();
    assert_works(&store).await;
    assert_eq!(look().await, before);
    database.sql(&format!("DROP ROLE {role}"));
}

#[tokio::test]
async fn the_commit_after_a_rollback_by_sql_is_an_error() {
    let database = database();
    let pool = sqlx::PgPool::connect(&database.url()).await.unwrap();
    let over = PostgresOptions::new().over_pool(pool).await.unwrap();
    for store in [open(&database).await, alkstore::Store::new(over)] {
        let mut tx = store.begin_tx().await.unwrap();
        tx.publish_tx("stream", &1).await.unwrap();
        tx.connection().execute("ROLLBACK").await.unwrap();
        let error = tx.commit().await.unwrap_err();
        assert!(format!("{error:#}").contains("already ended"), "{error:#}");
        assert!(!error.is_transient());
        assert_works(&store).await;
    }
}

/// A commit or rollback by SQL leaves the connection of a `Tx` outside of a transaction. Later
/// writes must not commit by themselves.
#[tokio::test]
async fn writes_after_sql_has_ended_the_transaction_fail() {
    let database = database();
    database.sql("CREATE TABLE business (n int)");
    let store = open_with(&database, PostgresOptions::new().pool(1)).await;
    let id = queue(&store, "work")
        .enqueue(&0, EnqueueOpts::default())
        .await
        .unwrap();
    for (end, commit) in [("COMMIT", true), ("ROLLBACK", true), ("COMMIT", false)] {
        let mut tx = store.begin_tx().await.unwrap();
        tx.connection().execute(end).await.unwrap();
        let errors = [
            tx.enqueue_tx("work", EnqueueOpts::default(), &1)
                .await
                .unwrap_err(),
            tx.publish_tx("stream", &1).await.unwrap_err(),
            tx.save_offset_tx("stream", "c", 1).await.unwrap_err(),
            tx.outbox_enqueue_tx("outbox", EnqueueOpts::default(), &1)
                .await
                .unwrap_err(),
        ];
        for error in errors {
            assert!(format!("{error:#}").contains("already ended"), "{error:#}");
            assert!(!error.is_transient(), "{error}");
        }
        let insert = "INSERT INTO business VALUES (1)";
        assert!(tx.connection().execute(insert).await.is_err());
        if commit {
            let error = tx.commit().await.unwrap_err();
            assert!(format!("{error:#}").contains("already ended"), "{error:#}");
        } else {
            drop(tx);
        }
        assert!(store.begin_tx().await.unwrap().commit().await.is_ok());
    }
    let counts =
        "SELECT (SELECT count(*) FROM alkstore.jobs), (SELECT count(*) FROM alkstore.events),
         (SELECT count(*) FROM alkstore.offsets), (SELECT count(*) FROM business)";
    assert_eq!(database.sql(counts), "1|0|0|0");
    let job = queue(&store, "work").claim_one("w").await.unwrap().unwrap();
    assert_eq!(job.id, id);
    assert_works(&store).await;
}

/// The engine's own sessions keep their settings after transactions that change them, and so do the
/// sessions of an application's pool.
#[tokio::test]
async fn sessions_keep_their_settings_after_transactions() {
    let database = database();
    open(&database).await.close().await;
    database.sql(
        "CREATE TABLE seen (settings text);
         CREATE FUNCTION see() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
             INSERT INTO public.seen VALUES (concat_ws(' ', current_setting('plan_cache_mode'),
                 current_setting('enable_seqscan'), current_setting('lock_timeout'),
                 current_setting('transaction_read_only'), current_setting('work_mem')));
             RETURN new;
         END $$;
         CREATE TRIGGER see BEFORE INSERT ON alkstore.jobs FOR EACH ROW EXECUTE FUNCTION see();",
    );
    let own = open_with(&database, PostgresOptions::new().pool(1).listen(false)).await;
    let pool = PgPoolOptions::new()
        .max_connections(1)
        .after_connect(|connection, _| {
            Box::pin(async move {
                let set = "SET work_mem = '7MB'; SET lock_timeout = '9s'";
                connection.execute(set).await.map(drop)
            })
        });
    let pool = pool.connect(&database.url()).await.unwrap();
    let shared = PostgresOptions::new().listen(false).over_pool(pool).await;
    let shared = alkstore::Store::new(shared.unwrap());
    for (store, changes, expected) in [
        (
            own,
            "SET work_mem = '5MB'",
            "force_generic_plan off 20ms off 4MB",
        ),
        (shared, "SELECT 1", "auto on 9s off 7MB"),
    ] {
        for commit in [true, false] {
            let mut tx = store.begin_tx().await.unwrap();
            tx.connection().execute(changes).await.unwrap();
            match commit {
                true => tx.commit().await.unwrap(),
                false => tx.rollback().await.unwrap(),
            }
            enqueue(&queue(&store, "work"), 1).await;
        }
        let seen = database.sql("SELECT DISTINCT settings FROM seen; TRUNCATE seen");
        assert_eq!(seen, expected);
    }
}

#[tokio::test]
async fn downcast_accepts_the_drivers_connection_types() {
    let database = database();
    let pool = PgPool::connect(&database.url())
        .await
        .expect("the database is there");
    let mut tx = pool.begin().await.expect("a transaction begins");
    assert!(Postgres::downcast(&mut tx).is_some());
    assert!(Postgres::downcast(&mut *tx).is_some());
    let mut pooled = pool.acquire().await.expect("a connection is free");
    assert!(Postgres::downcast(&mut pooled).is_some());
    assert!(Postgres::downcast(&mut 1).is_none());
}
