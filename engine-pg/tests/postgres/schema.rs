//! Schemas with other relations, of older releases, and in publications.

mod process;
mod rights;
mod statistics;
mod triggers;

use std::collections::BTreeSet;
use std::error::Error as _;

use alkstore_contract_tests::postgres_server::Database;
use alkstore_postgres::PostgresOptions;

use crate::support::{assert_works, empty_database, open, open_with};

/// Returns the reason for which a schema is refused.
async fn refused(database: &Database<'_>, schema: &str) -> String {
    let opened = PostgresOptions::new()
        .schema(schema)
        .open(&database.url())
        .await;
    let error = opened.expect_err("this must be refused");
    assert!(!error.is_transient(), "{error}");
    format!("{error}: {}", error.source().unwrap())
}

#[tokio::test]
async fn options_replace_an_earlier_driver() {
    let database = empty_database();
    let drivers = alkstore::Drivers::new().with::<alkstore_postgres::Postgres>();
    let drivers = drivers.with_options(PostgresOptions::new().schema("other"));
    drivers.open(&database.url()).await.unwrap();
    let check = || PostgresOptions::new().migrate(alkstore::Migrate::Check);
    check().schema("other").open(&database.url()).await.unwrap();
    check().open(&database.url()).await.unwrap_err();
}

/// The error names the relation.
#[tokio::test]
async fn relations_of_the_application_are_left_unchanged() {
    for (name, made) in [
        ("schema_version", "TABLE schema_version (version bigint)"),
        ("jobs", "TABLE jobs (id int)"),
        ("locks", "VIEW locks AS SELECT 1 AS name"),
        ("jobs_id_seq", "SEQUENCE jobs_id_seq"),
        ("late_jobs_seq", "SEQUENCE late_jobs_seq"),
    ] {
        let database = empty_database();
        database.sql(&format!("CREATE {made}"));
        let filled = database.try_sql(&format!("INSERT INTO {name} VALUES (7)"));
        let before = database.sql(&format!("SELECT * FROM {name}"));
        let reason = refused(&database, "public").await;
        assert!(
            reason.contains(name) && reason.contains("choose another schema"),
            "{reason}"
        );
        assert_eq!(database.sql(&format!("SELECT * FROM {name}")), before);
        assert!(filled.is_err() || before == "7");
        let relations = "SELECT count(*) FROM pg_class WHERE relnamespace = 'public'::regnamespace
             AND relkind IN ('r', 'v', 'S')";
        assert_eq!(database.sql(relations), "1");
        assert_works(&open(&database).await).await;
    }
}

/// Older releases had indexes of these names.
#[tokio::test]
async fn indexes_of_the_application_are_kept() {
    let database = empty_database();
    database.sql(
        "CREATE TABLE business (id int);
         CREATE INDEX jobs_pending ON business (id);
         CREATE INDEX jobs_lifetime ON business (id)",
    );
    for _ in 0..2 {
        let options = PostgresOptions::new().schema("public");
        assert_works(&open_with(&database, options).await).await;
        let indexes = "SELECT count(*) FROM pg_indexes WHERE tablename = 'business'";
        assert_eq!(database.sql(indexes), "2");
    }
}

/// The upgrade from the last release, and a repair, grant their own functions only.
#[tokio::test]
async fn functions_of_the_application_may_have_the_same_names() {
    const RELEASED: usize = 13;
    let (database, options) = (empty_database(), PostgresOptions::new().schema("public"));
    let migrations = options.migrations().unwrap();
    let (released, later) = migrations.split_at(RELEASED);
    for migration in released {
        database.sql(&migration.sql);
    }
    let later = String::from_iter(later.iter().map(|migration| &*migration.sql));
    let functions = later.split("OR REPLACE FUNCTION \"public\".").skip(1);
    let names = BTreeSet::from_iter(functions.filter_map(|rest| rest.split('(').next()));
    assert!(names.contains("has_member"), "{names:?}");
    let own =
        |name| format!("CREATE FUNCTION {name}(point) RETURNS int LANGUAGE sql AS 'SELECT 1';");
    database.sql(&String::from_iter(names.iter().map(own)));
    for _ in 0..2 {
        assert_works(&open_with(&database, options.clone()).await).await;
        assert_eq!(database.sql("SELECT has_member(point(0, 0))"), "1");
        database.sql("DROP FUNCTION fit_jobs(bigint[], bigint)");
    }
}

/// Selects the tables without a primary key.
const WITHOUT_KEY: &str = "SELECT relname FROM pg_class
     WHERE relnamespace = 'alkstore'::regnamespace AND relkind = 'r' AND NOT EXISTS (
         SELECT FROM pg_constraint WHERE conrelid = pg_class.oid AND contype = 'p'
     )";

/// Each table needs a primary key for that.
#[tokio::test]
async fn a_schema_works_in_a_publication_of_all_tables() {
    let database = empty_database();
    database.sql("CREATE PUBLICATION everything FOR ALL TABLES");
    assert_works(&open(&database).await).await;
    assert_eq!(database.sql(WITHOUT_KEY), "");
}

/// Only the owner adds it, and does not wait for a lock.
#[tokio::test]
async fn an_older_version_table_gets_a_primary_key() {
    let database = empty_database();
    assert_works(&open(&database).await).await;
    database.sql(
        "ALTER TABLE alkstore.schema_version DROP CONSTRAINT schema_version_pkey;
         COMMENT ON TABLE alkstore.schema_version IS NULL",
    );
    let role = format!("{}_user", database.name());
    database.sql(&format!(
        "CREATE ROLE {role} LOGIN PASSWORD 'secret';
         GRANT USAGE ON SCHEMA alkstore TO {role};
         GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA alkstore TO {role};
         GRANT USAGE ON ALL SEQUENCES IN SCHEMA alkstore TO {role}"
    ));
    let url = database
        .server()
        .url_of_role(&role, "secret", database.name());
    let store = alkstore::Store::new(PostgresOptions::new().open(&url).await.unwrap());
    assert_works(&store).await;
    store.close().await;
    database.sql(&format!("DROP OWNED BY {role}; DROP ROLE {role}"));
    assert_eq!(database.sql(WITHOUT_KEY), "schema_version");

    let mut reader = <sqlx::PgConnection as sqlx::Connection>::connect(&database.url())
        .await
        .unwrap();
    let read = "BEGIN; SELECT * FROM alkstore.schema_version";
    sqlx::Executor::execute(&mut reader, read).await.unwrap();
    assert_works(&open(&database).await).await;
    assert_eq!(database.sql(WITHOUT_KEY), "schema_version");
    sqlx::Connection::close(reader).await.unwrap();
    assert_works(&open(&database).await).await;
    assert_eq!(database.sql(WITHOUT_KEY), "");
    assert_eq!(
        database.sql("SELECT version FROM alkstore.schema_version"),
        crate::migration::newest().to_string()
    );
}

#[tokio::test]
async fn a_schema_name_may_have_backslashes() {
    let database = empty_database();
    // Postgres 19 can't turn this off.
    if database.server().version() < 19 {
        database.sql(&format!(
            "ALTER DATABASE {} SET standard_conforming_strings = off",
            database.name()
        ));
    }
    for name in ["back\\slash", "it's", "\\'; --", "\"\\\"\\\\\"'"] {
        let store = open_with(&database, PostgresOptions::new().schema(name)).await;
        assert_works(&store).await;
        store.close().await;
    }
}

#[tokio::test]
async fn encodings_that_cannot_hold_every_text_are_refused() {
    let server = empty_database();
    let server = server.server();
    for (encoding, fits) in [
        ("LATIN1", false),
        ("EUC_JP", false),
        ("SQL_ASCII", true),
        ("UTF8", true),
    ] {
        let database = server.create_database_with(&format!("ENCODING '{encoding}' LOCALE 'C'"));
        if fits {
            assert_works(&open(&database).await).await;
            continue;
        }
        let reason = refused(&database, "alkstore").await;
        assert!(
            reason.contains(encoding) && reason.contains("UTF8"),
            "{reason}"
        );
        let schemas = "SELECT count(*) FROM pg_namespace WHERE nspname = 'alkstore'";
        assert_eq!(database.sql(schemas), "0");
    }
}

/// Concurrent publishes create a stream once.
#[tokio::test(flavor = "multi_thread")]
async fn a_publish_to_a_known_stream_draws_no_id() {
    let database = empty_database();
    let store = open(&database).await;
    let drawn =
        "SELECT CASE WHEN is_called THEN last_value ELSE 0 END FROM alkstore.streams_id_seq";
    let streams: Vec<_> = ["b", "a", "c"]
        .map(|name| store.stream(name).unwrap())
        .into();
    for round in 0..5 {
        for stream in &streams {
            stream.publish(&round).await.unwrap();
        }
        let published: alkstore::Result<()> = store
            .with_tx(async |tx| {
                for name in ["c", "a", "b"] {
                    tx.publish_tx(name, &round).await?;
                }
                Ok(())
            })
            .await;
        published.unwrap();
    }
    assert_eq!(database.sql(drawn), "3");
    assert_eq!(database.sql("SELECT max(id) FROM alkstore.streams"), "3");

    let others = [open(&database).await, open(&database).await];
    let tasks = (0..24).map(|n| {
        let stream = others[n % 2].stream(&format!("new {}", n % 4)).unwrap();
        tokio::spawn(async move { stream.publish(&n).await.unwrap() })
    });
    let mut offsets = Vec::new();
    for task in tasks.collect::<Vec<_>>() {
        offsets.push(task.await.unwrap());
    }
    offsets.sort_unstable();
    let expected: Vec<i64> = (1..=6).flat_map(|offset| [offset; 4]).collect();
    assert_eq!(offsets, expected);
}

#[tokio::test]
async fn a_schema_whose_tables_were_dropped_opens_as_a_new_one() {
    let database = empty_database();
    assert_works(&open(&database).await).await;
    let drop = "SELECT format('DROP TABLE %s CASCADE', string_agg('alkstore.' || tablename, ','))
         FROM pg_tables WHERE schemaname = 'alkstore'";
    database.sql(&database.sql(drop));
    assert_works(&open(&database).await).await;
    database.sql("SELECT alkstore.enqueue('q', '1'), alkstore.append('s', '1')");
}

#[tokio::test]
async fn no_slow_statement_warning_has_a_whole_install_or_upgrade() {
    use sqlx::ConnectOptions as _;

    for applied in [0, 4] {
        let database = empty_database();
        for migration in &PostgresOptions::new().migrations().unwrap()[..applied] {
            database.sql(&migration.sql);
        }
        let options: sqlx::postgres::PgConnectOptions = database.url().parse().unwrap();
        let options =
            options.log_slow_statements("warn".parse().unwrap(), std::time::Duration::ZERO);
        let pool = sqlx::PgPool::connect_with(options).await.unwrap();
        let warnings = crate::logs::Logs::warnings();
        PostgresOptions::new().over_pool(pool).await.unwrap();
        assert!(warnings.count("CREATE TABLE") > 0);
        assert!(warnings.longest() < 48 * 1024, "{}", warnings.longest());
    }
}
