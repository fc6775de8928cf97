//! The CLI's errors and warnings recommend its own commands and flags.

use alkstore_sqlite::SqliteOptions;
use alkstore_sqlite::sqlx::{self, Connection as _, SqliteConnection};
use rstest::rstest;

use crate::migrate::upgraded;
use crate::support::{Target, check, run};

async fn outdated_sqlite() -> Target {
    let target = Target::sqlite();
    let url = format!("sqlite:{}?mode=rwc", target.url());
    let mut connection = SqliteConnection::connect(&url).await.expect("a file");
    let first = SqliteOptions::migrations().remove(0).sql;
    let first = sqlx::raw_sql(sqlx::AssertSqlSafe(first));
    first.execute(&mut connection).await.expect("the tables");
    target
}

#[rstest]
#[case::sqlite(outdated_sqlite().await)]
#[case::postgres(upgraded("SELECT 1", 22))]
#[tokio::test]
async fn an_outdated_schema_needs_the_migrate_command(#[case] target: Target) {
    let copy = format!("copy {} :memory:", target.url());
    for line in ["export", "queues", "migrate --dry-run", &copy] {
        check(&target, line, 1, "`alkstore migrate`");
    }
    target.run(&["migrate"]);
    target.run(&["export"]);
}

#[test]
fn a_database_without_a_store_suggests_a_wrong_url() {
    let error = check(
        &Target::postgres(),
        "export --schema other",
        1,
        "found no store",
    );
    assert!(!error.contains("version"), "{error}");
}

#[test]
fn a_postgres_schema_is_chosen_with_a_flag() {
    let target = Target::postgres();
    let Target::Postgres(database) = &target else {
        unreachable!();
    };
    database.sql("CREATE SCHEMA shop; CREATE TABLE shop.jobs ()");
    check(&target, "migrate --schema shop", 1, "`--schema`");

    let url = target.url();
    let separator = if url.contains('?') { '&' } else { '?' };
    let url = format!("{url}{separator}schema=shop&connection_limit=1&connect_timeout=5");
    let warnings =
        String::from_utf8(run(&url, &["migrate", "--schema=alkstore"], "").stderr).expect("UTF-8");
    assert_eq!(warnings.matches("has no effect").count(), 3, "{warnings}");
}
