//! Migrations that would take long on a large database.

use std::time::Duration;

use alkstore_contract_tests::postgres_server::Database;
use alkstore_postgres::PostgresOptions;

use super::create_revision;
use crate::support::{database, empty_database, eventually, open};

#[tokio::test]
async fn indexes_built_as_documented_are_kept_unless_they_are_invalid() {
    const INDEXES: &str = "SELECT pg_get_indexdef(indexrelid) || indisvalid FROM pg_index
        WHERE indrelid IN ('alkstore.done_jobs'::regclass, 'alkstore.ended_members'::regclass) ORDER BY 1";
    const FILES: &str = "SELECT relfilenode FROM pg_class
        WHERE relname IN ('done_jobs_keys', 'ended_members_dead') ORDER BY relname";
    let guide = include_str!("../../../../docs/upgrading-old.md");
    let expected = database().sql(INDEXES);
    for (revision, is_valid) in [(22, true), (25, true), (25, false)] {
        let old = empty_database();
        create_revision(&old, revision);
        for (start, _) in guide.match_indices("CREATE INDEX CONCURRENTLY") {
            old.sql(guide[start..].split_once(';').unwrap().0);
        }
        // An interrupted build leaves an invalid index.
        old.sql(&format!(
            "UPDATE pg_index SET indisvalid = {is_valid} WHERE indexrelid = 'alkstore.done_jobs_keys'::regclass"
        ));
        let built = old.sql(FILES);
        open(&old).await.close().await;
        assert_eq!(old.sql(FILES) == built, is_valid);
        assert_eq!(old.sql(INDEXES), expected);
    }
}

#[tokio::test]
async fn wrongly_defined_indexes_are_rebuilt() {
    const INDEXES: &str = "SELECT indexdef FROM pg_indexes
        WHERE indexname IN ('done_jobs_keys', 'ended_members_dead') ORDER BY 1";
    let old = empty_database();
    create_revision(&old, 25);
    old.sql(
        "CREATE INDEX done_jobs_keys ON alkstore.done_jobs (queue);
         CREATE UNIQUE INDEX ended_members_dead ON alkstore.ended_members ((job + 0)) WHERE how IN ('dead', 'expired')",
    );
    open(&old).await.close().await;
    assert_eq!(old.sql(INDEXES), database().sql(INDEXES));
}

#[test]
fn later_migrations_scan_no_table_that_can_be_large() {
    let database = empty_database();
    create_revision(&database, 27);
    let migrations = PostgresOptions::new().migrations().unwrap();
    let later = String::from_iter(migrations[27..].iter().map(|migration| &*migration.sql));
    // Index builds, rewrites and constraint checks all count as scans. The search for the shortest
    // lease reads `jobs` and `locks` before it blocks anyone, so we disable that search.
    let later = later.replace("IF tables <> '{}' AND", "IF false AND");
    let scanned = database.sql(&format!(
        "{later} SELECT relname FROM pg_stat_xact_user_tables WHERE seq_scan + idx_scan > 0 ORDER BY 1"
    ));
    assert_eq!(scanned, "schema_version\nstep_key_salt");
}

/// Creates a database in which each migration after 27 takes at least this long.
fn slow_to_migrate(seconds: f64) -> Database<'static> {
    let database = empty_database();
    create_revision(&database, 27);
    database.sql(&format!(
        "CREATE FUNCTION slow() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM pg_sleep({seconds}); RETURN NULL; END';
         CREATE TRIGGER slow AFTER UPDATE ON alkstore.schema_version EXECUTE FUNCTION slow()"
    ));
    database
}

#[tokio::test]
async fn a_slow_migration_says_how_to_allow_more_time() {
    let database = slow_to_migrate(600.0);
    // On a busy machine, the timeout can pass before the migration starts.
    eventually(async || {
        let options = PostgresOptions::new().operation_timeout(Duration::from_secs(2));
        let error = options.open(&database.url()).await.unwrap_err();
        assert!(error.is_transient(), "{error}");
        let message = error.to_string();
        message.contains("from revision 27") && message.contains("alkstore migrate --timeout")
    })
    .await;
}

/// Five migrations commit one by one, and together they take longer than the timeout.
#[tokio::test]
async fn the_timeout_starts_again_after_each_commit() {
    let options = PostgresOptions::new().operation_timeout(Duration::from_millis(2500));
    let mut errors = Vec::new();
    // On a busy machine, even one migration can take too long.
    for _ in 0..3 {
        let database = slow_to_migrate(0.65);
        match options.clone().open(&database.url()).await {
            Ok(_) => return,
            Err(error) => errors.push(error.to_string()),
        }
    }
    panic!("{errors:?}");
}

#[tokio::test]
async fn the_sessions_own_time_limits_do_not_end_a_migration() {
    let database = slow_to_migrate(2.1);
    let limit = match database.server().version() {
        17.. => "transaction_timeout",
        _ => "statement_timeout",
    };
    database.sql(&format!(
        "ALTER DATABASE {} SET {limit} = '2s'",
        database.name()
    ));
    open(&database).await.close().await;
    let is_migrated = "SELECT (revision > 27)::int FROM alkstore.schema_version";
    assert_eq!(database.sql(is_migrated), "1");
}
