//! Opening: schema names, rights, concurrent opens, and errors.

use std::error::Error as _;
use std::time::Duration;

use alkstore::{EnqueueOpts, Error, Store};
use alkstore_contract_tests::postgres_server::Database;
use alkstore_postgres::PostgresOptions;
use futures::future::join_all;
use sqlx::{Connection as _, Executor as _, PgConnection, PgPool};

use crate::logs::Logs;
use crate::support::{assert_works, empty_database, enqueue, eventually, open, open_with, queue};

async fn refused(database: &Database<'_>, url: &str) -> Error {
    let opened = PostgresOptions::new().open(url).await;
    let error = opened.expect_err("this must be refused");
    assert!(!format!("{error:#}").contains("secret"), "{error}");
    let tables = database.sql("SELECT count(*) FROM pg_tables WHERE schemaname = 'alkstore'");
    assert!(["0", "1", "34"].contains(&&*tables), "{tables} tables");
    error
}

#[tokio::test]
async fn a_schema_may_have_any_name_that_the_server_accepts() {
    let database = empty_database();
    let longest = "é".repeat(31) + "x";
    for name in [
        "My \"odd\" schema",
        "select",
        &longest,
        "public",
        "a;b--",
        "{schema}",
        "😀\n",
    ] {
        let store = open_with(&database, PostgresOptions::new().schema(name)).await;
        assert_works(&store).await;
        store.close().await;
    }
    for name in ["", &"x".repeat(64), "a\0"] {
        let error = PostgresOptions::new()
            .schema(name)
            .open(&database.url())
            .await
            .unwrap_err();
        assert!(
            matches!(
                error,
                Error::InvalidArgument {
                    argument: "schema",
                    ..
                }
            ),
            "{error}"
        );
    }
}

#[tokio::test]
async fn two_schemas_of_one_database_are_separate() {
    let database = empty_database();
    let one = open_with(&database, PostgresOptions::new().schema("one")).await;
    let two = open_with(&database, PostgresOptions::new().schema("two")).await;
    let mut wakes = queue(&two, "work").listen().await.unwrap();
    enqueue(&queue(&one, "work"), 1).await;
    assert!(queue(&two, "work").claim_one("w").await.unwrap().is_none());
    enqueue(&queue(&two, "other"), 1).await;
    assert_eq!(wakes.try_recv().unwrap(), None);
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_opens_create_one_schema() {
    let database = empty_database();
    let stores = join_all((0..20).map(|_| open(&database))).await;
    for store in &stores {
        enqueue(&queue(store, "work"), 1).await;
    }
    assert_eq!(database.sql("SELECT count(*) FROM alkstore.jobs"), "20");
    assert_eq!(
        database.sql("SELECT version FROM alkstore.schema_version"),
        crate::migration::newest().to_string()
    );
}

#[tokio::test]
async fn a_newer_schema_is_refused_and_left_unchanged() {
    let database = empty_database();
    open(&database).await.close().await;
    database.sql("UPDATE alkstore.schema_version SET version = 99");
    let error = refused(&database, &database.url()).await;
    assert!(!error.is_transient());
    assert!(format!("{error:#}").contains("newer"), "{error}");
    assert!(
        error.source().unwrap().to_string().contains("99"),
        "{error}"
    );
    assert_eq!(
        database.sql("SELECT version FROM alkstore.schema_version"),
        "99"
    );
}

#[tokio::test]
async fn the_search_path_and_isolation_of_the_database_have_no_effect() {
    let database = empty_database();
    database.sql(&format!(
        "ALTER DATABASE {0} SET search_path = nowhere;
         ALTER DATABASE {0} SET default_transaction_isolation = 'serializable'",
        database.name()
    ));
    assert_works(&open(&database).await).await;
    let uncached = PostgresOptions::new()
        .statement_cache(false)
        .schema("uncached");
    assert_works(&open_with(&database, uncached).await).await;
    let pool = PgPool::connect(&database.url()).await.unwrap();
    let shared = PostgresOptions::new()
        .schema("shared")
        .over_pool(pool.clone())
        .await
        .unwrap();
    assert_works(&Store::new(shared)).await;
}

#[tokio::test]
async fn the_application_and_the_engine_share_a_pool() {
    let database = empty_database();
    let pool = sqlx::postgres::PgPoolOptions::new().max_connections(1);
    let pool = pool.connect(&database.url()).await.unwrap();
    let store = Store::new(
        PostgresOptions::new()
            .over_pool(pool.clone())
            .await
            .unwrap(),
    );
    assert_works(&store).await;
    for commit in [true, false] {
        let mut tx = store.begin_tx().await.unwrap();
        tx.publish_tx("stream", &1).await.unwrap();
        if commit {
            tx.commit().await.unwrap();
        } else {
            drop(tx);
        }
        let mut own = pool.begin().await.unwrap();
        store
            .join_tx(&mut own)
            .publish_tx("stream", &2)
            .await
            .unwrap();
        own.commit().await.unwrap();
    }
    let events = store
        .stream("stream")
        .unwrap()
        .read_since(0, 10)
        .await
        .unwrap();
    assert_eq!(events.len(), 3);
    store.close().await;
    let one: (i32,) = sqlx::query_as("SELECT 1").fetch_one(&pool).await.unwrap();
    assert_eq!(one.0, 1);
}

#[tokio::test]
async fn a_role_needs_rights_on_the_schema_only() {
    let database = empty_database();
    let name = database.name();
    let (owner, user) = (format!("{name}_owner"), format!("{name}_user"));
    for role in [&owner, &user] {
        database.sql(&format!("CREATE ROLE {role} LOGIN PASSWORD 'secret'"));
    }
    let url = |role: &str| database.server().url_of_role(role, "secret", name);
    let error = refused(&database, &url(&owner)).await;
    assert!(format!("{error:#}").contains("privileges"), "{error}");

    database.sql(&format!("CREATE SCHEMA alkstore AUTHORIZATION {owner}"));
    let store = Store::new(PostgresOptions::new().open(&url(&owner)).await.unwrap());
    assert_works(&store).await;
    let error = refused(&database, &url(&user)).await;
    assert!(format!("{error:#}").contains("privileges"), "{error}");
    assert!(!error.is_transient());

    database.sql(&format!(
        "GRANT USAGE ON SCHEMA alkstore TO {user};
         GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA alkstore TO {user};
         GRANT USAGE ON ALL SEQUENCES IN SCHEMA alkstore TO {user}"
    ));
    let store = Store::new(PostgresOptions::new().open(&url(&user)).await.unwrap());
    assert_works(&store).await;
    database.sql(&format!(
        "REVOKE INSERT ON ALL TABLES IN SCHEMA alkstore FROM {user}"
    ));
    let error = store
        .stream("events")
        .unwrap()
        .publish(&1)
        .await
        .unwrap_err();
    assert!(
        format!("{error:#}").contains("privileges") && !error.is_transient(),
        "{error}"
    );
    assert!(
        store
            .stream("events")
            .unwrap()
            .read_since(0, 9)
            .await
            .is_ok()
    );

    // A server from the environment may accept any password.
    if database.server().is_own() {
        let wrong = database.server().url_of_role(&user, "secrets", name);
        let error = refused(&database, &wrong).await;
        assert!(
            format!("{error:#}").contains("authentication failed for role"),
            "{error}"
        );
    }
    store.close().await;
    database.sql(&format!(
        "DROP OWNED BY {owner}, {user}; DROP ROLE {owner}, {user}"
    ));
}

#[tokio::test]
async fn errors_name_their_cause() {
    let database = empty_database();
    let missing = refused(&database, &database.server().url("no_such_database")).await;
    assert!(
        missing.to_string().contains("does not exist")
            && missing.to_string().contains("no_such_database"),
        "{missing}"
    );
    let unreachable = refused(&database, "postgres://postgres:secret@127.0.0.1:1/postgres").await;
    assert!(unreachable.is_transient(), "{unreachable}");
    assert!(
        unreachable
            .to_string()
            .contains("database postgres at 127.0.0.1:1 as role postgres failed"),
        "{unreachable}"
    );
    let garbage = PostgresOptions::new()
        .open("mysql://me:secret@host/db")
        .await;
    assert!(garbage.is_err());
    let read_only = |on: &str| {
        let name = database.name();
        let set = format!("ALTER DATABASE {name} SET default_transaction_read_only = {on}");
        database.server().sql("postgres", &set);
    };
    read_only("on");
    let error = refused(&database, &database.url()).await;
    assert!(
        format!("{error:#}").contains("read-only") && error.is_transient(),
        "{error}"
    );
    read_only("off");
    assert_works(&open(&database).await).await;
    read_only("on");
    let store = open(&database).await;
    let stream = store.stream("events").unwrap();
    let error = stream.publish(&1).await.unwrap_err();
    assert!(
        format!("{error:#}").contains("read-only") && error.is_transient(),
        "{error}"
    );
    assert_eq!(stream.read_since(0, 9).await.unwrap().len(), 1);
}

#[tokio::test]
async fn older_indexes_of_pending_jobs_are_replaced() {
    let database = empty_database();
    let indexes = || {
        database.sql(
            "SELECT string_agg(indexname, ' ' ORDER BY indexname) FROM pg_indexes
             WHERE schemaname = 'alkstore' AND tablename = 'jobs'",
        )
    };
    open(&database).await.close().await;
    let newest = indexes();
    for older in [
        "DROP INDEX alkstore.jobs_ready, alkstore.jobs_due;
         CREATE INDEX jobs_pending ON alkstore.jobs (queue)",
        "DROP INDEX alkstore.jobs_ready_expiring, alkstore.jobs_delayed_expiring;
         CREATE INDEX jobs_lifetime ON alkstore.jobs (queue)",
    ] {
        database.sql(older);
        assert_ne!(indexes(), newest);
        for _ in 0..2 {
            open(&database).await.close().await;
            assert_eq!(indexes(), newest);
        }
    }
}

#[tokio::test]
async fn tokens_of_an_older_schema_continue_after_the_greatest() {
    for schema in ["alkstore", "it's \\ \"odd\""] {
        let database = empty_database();
        let open = || open_with(&database, PostgresOptions::new().schema(schema));
        open().await.close().await;
        let quoted = schema.replace('"', "\"\"");
        database.sql(&format!(
            "SET search_path = \"{quoted}\";
             DROP TRIGGER before_draw ON locks;
             ALTER TABLE locks ALTER token DROP IDENTITY;
             DROP INDEX locks_lapsed;
             INSERT INTO locks VALUES
                 ('released', 'me', 70, NULL), ('held', 'me', 6, 99999999999), ('lapsed', 'me', 5, 9)"
        ));
        for _ in 0..2 {
            open().await.close().await;
        }
        let store = open().await;
        let held = store.try_lock("held", "me", 9).await.unwrap().unwrap();
        assert_eq!(held.token(), 6);
        assert!(store.try_lock("held", "you", 9).await.unwrap().is_none());
        let lock = store.try_lock("released", "me", 9).await.unwrap().unwrap();
        assert!(lock.token() > 70);
    }
}

/// Logical replication copies tables without their sequences.
#[tokio::test]
async fn sequences_behind_their_tables_are_repaired() {
    let database = empty_database();
    let store = open(&database).await;
    let jobs = queue(&store, "jobs");
    let last = jobs.clone().typed().each(&[1; 2500]).send().await;
    let last = last.unwrap().pop().unwrap();
    store.stream("stream").unwrap().publish(&1).await.unwrap();
    let held = store.try_lock("held", "me", 9).await.unwrap().unwrap();
    store.close().await;
    let drawn = || {
        database.sql(
            "SELECT string_agg(last_value::text, ' ' ORDER BY sequencename) FROM pg_sequences
             WHERE schemaname = 'alkstore'",
        )
    };
    let before = drawn();
    open(&database).await.close().await;
    assert_eq!(drawn(), before, "nothing is wrong with these");
    database.sql(
        "ALTER SEQUENCE alkstore.jobs_id_seq RESTART; ALTER SEQUENCE alkstore.streams_id_seq RESTART;
         ALTER SEQUENCE alkstore.locks_token_seq RESTART",
    );
    let store = open(&database).await;
    let jobs = queue(&store, "jobs");
    let ids = jobs.clone().typed().each(&[1; 2500]).send().await;
    assert!(ids.unwrap()[0] > last);
    assert_eq!(store.stream("new").unwrap().publish(&1).await.unwrap(), 1);
    let lock = store.try_lock("other", "me", 9).await.unwrap().unwrap();
    assert!(lock.token() > held.token());
}

#[tokio::test]
async fn a_database_closed_to_connections_is_a_transient_error() {
    let database = empty_database();
    let store = open(&database).await;
    let allow = |allow: bool| {
        let text = format!(
            "ALTER DATABASE {} ALLOW_CONNECTIONS {allow}",
            database.name()
        );
        database.server().sql("postgres", &text);
    };
    allow(false);
    let sessions = format!(
        "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = '{}'",
        database.name()
    );
    database.server().sql("postgres", &sessions);
    for _ in 0..3 {
        let jobs = queue(&store, "jobs");
        let error = jobs.enqueue(&1, EnqueueOpts::default()).await.unwrap_err();
        assert!(error.is_transient(), "{error}");
    }
    allow(true);
    assert_works(&store).await;
}

#[tokio::test]
async fn a_migration_that_times_out_names_the_session_that_blocked_it() {
    let database = empty_database();
    let store = open(&database).await;
    store.try_lock("lock", "me", 9).await.unwrap().unwrap();
    database.sql(
        "ALTER TABLE alkstore.locks ALTER token DROP IDENTITY; DROP INDEX alkstore.locks_lapsed",
    );
    let mut reader = PgConnection::connect(&database.url()).await.unwrap();
    let read = "BEGIN; SELECT FROM alkstore.locks";
    reader.execute(read).await.unwrap();
    let pid = sqlx::query_scalar::<_, i32>("SELECT pg_backend_pid()");
    let pid = pid.fetch_one(&mut reader).await.unwrap().to_string();
    // On a busy machine, the timeout can pass before the migration has found its blockers.
    eventually(async || {
        let options = PostgresOptions::new().operation_timeout(Duration::from_secs(3));
        let error = options.open(&database.url()).await.unwrap_err();
        assert!(error.is_transient(), "{error}");
        error.to_string().contains(&pid)
    })
    .await;
    let waiting = "SELECT count(*) FROM pg_locks WHERE NOT granted
         AND relation = 'alkstore.locks'::regclass";
    assert_eq!(database.sql(waiting), "0");
    reader.execute("ROLLBACK").await.unwrap();
    assert_works(&open(&database).await).await;
}

#[tokio::test]
async fn parameters_of_other_clients_are_accepted_with_a_warning() {
    let database = empty_database();
    let mut url = database.url();
    url.push(if url.contains('?') { '&' } else { '?' });
    url.push_str("pgbouncer=true");
    let ignored = [
        ("connect_timeout", "10"),
        ("target_session_attrs", "read-write"),
        ("sslpassword", "secret"),
        ("supa", "base-pooler.x"),
    ];
    url.extend(ignored.map(|(name, value)| format!("&{name}={value}")));
    let warnings = Logs::warnings();
    assert_works(&Store::new(
        PostgresOptions::new().open(&url).await.unwrap(),
    ))
    .await;
    for (name, _) in ignored {
        assert!(warnings.count(name) > 0, "{name}");
    }
    assert_eq!(warnings.count("secret") + warnings.count("pgbouncer"), 0);
}

#[tokio::test]
async fn a_search_path_in_a_url_or_a_pool_needs_a_chosen_schema() {
    let database = empty_database();
    let mut url = database.url();
    url.push(if url.contains('?') { '&' } else { '?' });
    url.push_str("options=-c%20search_path%3Dstaging");
    let pool = PgPool::connect(&url).await.unwrap();
    let over_pool = PostgresOptions::new().over_pool(pool.clone()).await;
    for error in [refused(&database, &url).await, over_pool.unwrap_err()] {
        assert!(matches!(error, Error::InvalidArgument { .. }), "{error}");
        assert!(
            error.to_string().contains(r#".schema("alkstore")"#),
            "{error}"
        );
    }
    let chosen = || PostgresOptions::new().schema("alkstore");
    assert_works(&Store::new(chosen().open(&url).await.unwrap())).await;
    chosen().over_pool(pool).await.unwrap();
}
