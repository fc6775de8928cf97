//! The schema version lets the last release open a migrated schema, but not a new one.

use alkstore::{HOUR, Migrate, Policy};
use alkstore_contract_tests::postgres_server::Database;
use alkstore_postgres::PostgresOptions;
use rstest::rstest;

use super::{LAST_RELEASE, create_revision, newest};
use crate::stream::staged_sessions::{begin, run};
use crate::support::{
    assert_works, empty_database, enqueue, open, open_with, queue, send_each_kind,
};

/// Returns the version table's rows.
pub(super) fn versions(database: &Database<'_>) -> String {
    database.sql("SELECT concat(version, ' at ', revision) FROM alkstore.schema_version")
}

pub(super) fn migrated() -> String {
    format!("{LAST_RELEASE} at {}", newest())
}

fn new() -> String {
    format!("{0} at {0}", newest())
}

fn run_printed(database: &Database<'_>, after: usize) {
    for migration in &PostgresOptions::new().migrations().unwrap()[after..] {
        database.sql(&migration.sql);
    }
}

#[tokio::test]
async fn a_new_schema_starts_at_this_releases_version() {
    let (opened, installed) = (empty_database(), empty_database());
    open(&opened).await.close().await;
    assert_eq!(versions(&opened), new());
    installed.sql(&PostgresOptions::new().install_sql().unwrap());
    assert_eq!(versions(&installed), new());

    // A tool that repeats this release's migrations must not lower the version.
    run_printed(&installed, LAST_RELEASE);
    assert_eq!(versions(&installed), new());
}

#[rstest]
#[tokio::test]
async fn a_migrated_schema_has_the_last_releases_version(
    #[values(4, LAST_RELEASE)] start: usize,
    #[values(false, true)] is_printed: bool,
) {
    let database = empty_database();
    create_revision(&database, start);
    let checking = || PostgresOptions::new().migrate(Migrate::Check);
    let error = checking().open(&database.url()).await.unwrap_err();
    let expected = format!("up to version {start},");
    assert!(format!("{error:#}").contains(&expected), "{error:#}");

    if is_printed {
        run_printed(&database, start);
    } else {
        open(&database).await.close().await;
    }
    assert_eq!(versions(&database), migrated());
    assert_works(&open_with(&database, checking()).await).await;
}

/// The last release leaves a second row when it raises the version from an old snapshot.
#[rstest]
#[case::two_rows("INSERT INTO alkstore.schema_version VALUES (21, 32)")]
#[case::no_row("TRUNCATE alkstore.schema_version")]
#[tokio::test]
async fn a_migration_leaves_one_version_row(#[case] change: &str) {
    let database = empty_database();
    create_revision(&database, 32);
    database.sql(change);
    open(&database).await.close().await;
    assert_eq!(versions(&database), migrated());
}

#[tokio::test]
async fn a_later_releases_revision_is_accepted() {
    let database = empty_database();
    open(&database).await.close().await;
    database.sql("UPDATE alkstore.schema_version SET revision = 99");
    for migrate in [Migrate::Check, Migrate::Apply] {
        assert_works(&open_with(&database, PostgresOptions::new().migrate(migrate)).await).await;
    }
    assert_eq!(versions(&database), format!("{} at 99", newest()));
}

/// The test locks the version table, so even reading it would time out.
#[rstest]
#[tokio::test]
async fn using_features_never_touches_the_version(#[values(false, true)] is_migrated: bool) {
    let database = empty_database();
    if is_migrated {
        create_revision(&database, LAST_RELEASE);
    }
    let store = open(&database).await;
    let mut locker = begin(&database.url(), "").await;
    run(&mut locker, "LOCK alkstore.schema_version").await;

    let work = queue(&store, "work").typed::<i64>();
    let policy = Policy::default().group_limit(1).group_rate(9, HOUR);
    let policy = policy.free_group_on_wait().free_group_on_retry();
    work.set_policy(policy).await.unwrap();
    work.job(&1).cron("s", "@daily", "UTC").await.unwrap();
    let job = enqueue(&queue(&store, "work"), 1).await;
    work.workflow(job).request_cancel().await.unwrap();
    let job = enqueue(&queue(&store, "work"), 2).await;
    let mut client = begin(&database.url(), "ISOLATION LEVEL SERIALIZABLE").await;
    run(&mut client, "SET lock_timeout = '5s'").await;
    send_each_kind(&store, &mut client, job).await;
    let from_sql = "SELECT alkstore.append('s', 1), alkstore.enqueue('q', 1, group_key => 'g')";
    run(&mut client, &format!("{from_sql}; COMMIT")).await;
    run(&mut locker, "COMMIT").await;
    assert_eq!(
        versions(&database),
        if is_migrated { migrated() } else { new() }
    );
}

/// The last release calls its functions by their signatures. It also refuses a schema in which one
/// is missing, or no longer names the schema.
#[tokio::test]
async fn a_migration_keeps_what_the_last_release_requires_of_its_functions() {
    let functions = r#"SELECT concat(oid::regprocedure, ' ', pg_get_function_result(oid), ' ',
            strpos(prosrc, ' "alkstore".') > 0, ' ', has_function_privilege('public', oid, 'EXECUTE'))
        FROM pg_proc WHERE pronamespace = 'alkstore'::regnamespace"#;
    let database = empty_database();
    create_revision(&database, LAST_RELEASE);
    let before = database.sql(functions);
    open(&database).await.close().await;
    let after = database.sql(functions);
    assert!(before.lines().count() > 100, "{before}");
    for function in before.lines() {
        assert!(after.lines().any(|line| line == function), "{function}");
    }
}

/// A repair doesn't update the functions of the triggers that only migrated schemas have.
#[tokio::test]
async fn a_migrated_schema_can_be_renamed() {
    let database = empty_database();
    create_revision(&database, LAST_RELEASE);
    open(&database).await.close().await;
    database.sql("ALTER SCHEMA alkstore RENAME TO renamed");
    let store = open_with(&database, PostgresOptions::new().schema("renamed")).await;
    let job = enqueue(&queue(&store, "work"), 1).await;
    let mut client = begin(&database.url(), "").await;
    send_each_kind(&store, &mut client, job).await;
    run(&mut client, "COMMIT").await;
    assert_eq!(database.sql("SELECT count(*) FROM renamed.signals"), "1");
}
