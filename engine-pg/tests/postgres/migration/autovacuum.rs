//! The tables' autovacuum settings, in a new database and after an upgrade.

use alkstore_contract_tests::postgres_server::{Database, PostgresServer, ServerOptions};
use alkstore_postgres::PostgresOptions;
use rstest::rstest;

use super::create_revision;
use super::nonblocking::WAITING;
use crate::stream::staged_sessions::{begin, run};
use crate::support::{empty_database, open, poll_sql};

const OURS: &str = "cost_limit=2000 scale_factor=0.01";

fn settings(database: &Database<'_>, table: &str) -> String {
    database.sql(&format!(
        "SELECT string_agg(replace(setting, 'autovacuum_vacuum_', ''), ' ' ORDER BY setting)
         FROM pg_class, unnest(reloptions) AS setting
         WHERE oid = 'alkstore.{table}'::regclass AND setting LIKE 'autovacuum%'"
    ))
}

#[tokio::test]
async fn an_upgraded_database_has_the_settings_of_a_new_one() {
    let (new, upgraded) = (empty_database(), empty_database());
    create_revision(&upgraded, 31);
    let mut all_settings = Vec::new();
    for database in [&new, &upgraded] {
        open(database).await.close().await;
        for table in [
            "jobs",
            "done_jobs",
            "unique_keys",
            "group_checks",
            "steps",
            "events",
        ] {
            assert_eq!(settings(database, table), OURS, "{table}");
        }
        all_settings.push(database.sql(
            "SELECT relname, reloptions FROM pg_class
             WHERE relnamespace = 'alkstore'::regnamespace AND relkind = 'r' ORDER BY relname",
        ));
    }
    assert_eq!(all_settings[0], all_settings[1]);
}

#[rstest]
#[case("scale_factor = 0.5", "cost_limit=2000 scale_factor=0.5")]
#[case("cost_limit = 100", "cost_limit=100 scale_factor=0.01")]
#[case("cost_delay = 20", "cost_delay=20 scale_factor=0.01")]
#[case("threshold = 7", "cost_limit=2000 scale_factor=0.01 threshold=7")]
#[tokio::test]
async fn an_upgrade_keeps_an_operators_settings(#[case] own: &str, #[case] expected: &str) {
    let database = empty_database();
    create_revision(&database, 31);
    database.sql(&format!(
        "ALTER TABLE alkstore.jobs SET (autovacuum_vacuum_{own})"
    ));
    open(&database).await.close().await;
    assert_eq!(settings(&database, "jobs"), expected);
    assert_eq!(settings(&database, "events"), OURS);
}

#[rstest]
#[case("autovacuum_vacuum_scale_factor", "0.001", "cost_limit=2000")]
#[case("autovacuum_vacuum_cost_limit", "3000", "scale_factor=0.01")]
#[case("vacuum_cost_limit", "3000", "scale_factor=0.01")]
#[tokio::test]
async fn no_setting_is_slower_than_the_servers(
    #[case] name: &str,
    #[case] value: &str,
    #[case] expected: &str,
) {
    let Some(server) = PostgresServer::start_or_skip(&ServerOptions::new().setting(name, value))
    else {
        return;
    };
    let (new, upgraded) = (server.create_database(), server.create_database());
    create_revision(&upgraded, 31);
    for database in [new, upgraded] {
        open(&database).await.close().await;
        assert_eq!(settings(&database, "jobs"), expected);
    }
}

#[tokio::test]
async fn a_sessions_cost_limit_is_not_taken_for_the_servers() {
    let database = empty_database();
    create_revision(&database, 31);
    let migration = &PostgresOptions::new().migrations().unwrap()[31].sql;
    database.sql(&format!("SET vacuum_cost_limit = 5000; {migration}"));
    assert_eq!(settings(&database, "jobs"), OURS);
}

#[tokio::test]
async fn an_upgrade_keeps_a_setting_that_commits_while_it_waits() {
    let database = empty_database();
    create_revision(&database, 31);
    let mut operator = begin(&database.url(), "").await;
    let change = "ALTER TABLE alkstore.unique_keys SET (autovacuum_vacuum_scale_factor = 0.5)";
    run(&mut operator, change).await;
    tokio::join!(async { open(&database).await.close().await }, async {
        poll_sql(&database, WAITING, |count| count != "0").await;
        run(&mut operator, "COMMIT").await;
    });
    assert_eq!(
        settings(&database, "unique_keys"),
        "cost_limit=2000 scale_factor=0.5"
    );
}
