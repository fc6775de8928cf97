//! The schema version lets the last release open a migrated database, but not a new one.

use alkstore::{HOUR, Migrate, Policy, QueueOpts};
use alkstore_sqlite::SqliteOptions;
use rstest::rstest;
use rusqlite::Connection;

use crate::support::Files;

type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error>>;

/// The revision of the last release, 0.1.9.
pub(crate) const LAST_RELEASE: i64 = 22;

fn newest() -> i64 {
    let migrations = SqliteOptions::migrations();
    migrations.last().expect("a migration").version
}

fn run_printed(files: &Files, numbers: std::ops::RangeInclusive<i64>) -> Result {
    let tool = Connection::open(files.database())?;
    for migration in SqliteOptions::migrations() {
        if numbers.contains(&migration.version) {
            tool.execute_batch(&migration.sql)?;
        }
    }
    Ok(())
}

/// Returns the version and the revision of a database that needs no migration.
async fn versions(files: &Files) -> Result<(i64, i64)> {
    let checking = SqliteOptions::new().migrate(Migrate::Check);
    let facts = files.open_with(checking).await.stats().await?.facts;
    Ok((facts["schema_version"], facts["schema_revision"]))
}

#[tokio::test]
async fn a_new_database_starts_at_this_releases_version() -> Result {
    let (opened, installed) = (Files::new(), Files::new());
    opened.open().await.close().await;
    assert_eq!(versions(&opened).await?, (newest(), newest()));
    Connection::open(installed.database())?.execute_batch(&SqliteOptions::install_sql())?;
    assert_eq!(versions(&installed).await?, (newest(), newest()));
    Ok(())
}

#[rstest]
#[tokio::test]
async fn a_migrated_database_has_the_last_releases_version(
    #[values(3, LAST_RELEASE)] start: i64,
    #[values(false, true)] is_printed: bool,
) -> Result {
    let files = Files::new();
    run_printed(&files, 1..=start)?;
    let checking = SqliteOptions::new().migrate(Migrate::Check);
    let error = checking.open(&files.database()).await;
    let error = format!("{:#}", error.expect_err("migrations are missing"));
    assert!(
        error.contains(&format!("up to version {start},")),
        "{error}"
    );

    if is_printed {
        run_printed(&files, start + 1..=newest())?;
    } else {
        files.open().await.close().await;
    }
    assert_eq!(versions(&files).await?, (LAST_RELEASE, newest()));
    Ok(())
}

#[tokio::test]
async fn a_later_releases_revision_is_accepted() -> Result {
    let files = Files::new();
    files.open().await.close().await;
    let later = "UPDATE __alkstore_meta SET value = 99 WHERE key = 'schema_revision'";
    Connection::open(files.database())?.execute_batch(later)?;
    files.open().await.close().await;
    assert_eq!(versions(&files).await?, (newest(), 99));
    Ok(())
}

/// Any feature that still raised the version would lift it from the low value that this test stores.
#[tokio::test]
async fn using_features_never_changes_the_version() -> Result {
    let files = Files::new();
    run_printed(&files, 1..=LAST_RELEASE)?;
    let store = files.open().await;
    let lower = "UPDATE __alkstore_meta SET value = 3 WHERE key = 'schema_version'";
    Connection::open(files.database())?.execute_batch(lower)?;

    let work = store.queue("work", QueueOpts::default())?.typed::<i64>();
    let policy = Policy::default().group_limit(1).group_rate(1, HOUR);
    work.set_policy(policy.free_group_on_wait().free_group_on_retry())
        .await?;
    work.job(&0).cron("s", "@daily", "UTC").await?;
    work.each(&[0]).then(work.job(&0)).send().await?;
    let workflow = work.workflow(work.job(&0).group("a").send().await?);
    let _ = workflow.signal_untyped("paid", &()).await?;
    workflow.request_cancel().await?;
    assert_eq!(store.stats().await?.facts["schema_version"], 3);
    Ok(())
}
