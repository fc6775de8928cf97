//! Opening a store after a restore or a fixture loader has changed when the triggers fire.

use alkstore::Migrate;
use alkstore_contract_tests::postgres_server::Database;
use alkstore_postgres::PostgresOptions;

use crate::stream::staged_sessions::{begin, run};
use crate::support::{Role, database, open};

const NOT_ALWAYS: &str =
    "SELECT concat(tgname, ' ', tgenabled) FROM pg_trigger WHERE tgenabled <> 'A'";

fn alter_all_triggers(database: &Database<'_>, action: &str) {
    database.sql(&database.sql(&format!(
        "SELECT format('ALTER TABLE alkstore.%I {action} TRIGGER ALL;', tablename)
         FROM pg_tables WHERE schemaname = 'alkstore'"
    )));
}

fn set_default(database: &Database<'_>, setting: &str) {
    database.sql(&format!("ALTER DATABASE {} SET {setting}", database.name()));
}

#[tokio::test]
async fn the_owner_repairs_the_triggers() {
    let database = database();
    open(&database).await.close().await;
    for action in ["ENABLE", "DISABLE"] {
        alter_all_triggers(&database, action);
        open(&database).await.close().await;
        assert_eq!(database.sql(NOT_ALWAYS), "note_commits O", "{action}");
    }
}

#[tokio::test]
async fn without_a_repair_opening_fails_only_if_writes_would_skip_triggers() {
    let database = database();
    open(&database).await.close().await;
    let role = Role::with_documented_grants(&database);
    let assert_opens = async |expected: Result<(), &str>| {
        for (url, migrate) in [
            (&role.url, Migrate::Apply),
            (&database.url(), Migrate::Check),
        ] {
            let opened = PostgresOptions::new().migrate(migrate).open(url).await;
            match expected {
                Ok(()) => drop(opened.unwrap()),
                Err(cause) => {
                    let error = format!("{:#}", opened.unwrap_err());
                    assert!(error.contains(cause), "{error}");
                }
            }
        }
    };
    alter_all_triggers(&database, "DISABLE");
    assert_opens(Err("ALTER TABLE alkstore.dead_jobs ENABLE ALWAYS TRIGGER")).await;
    alter_all_triggers(&database, "ENABLE");
    assert_opens(Ok(())).await;
    set_default(&database, "session_replication_role = replica");
    assert_opens(Err("session_replication_role")).await;

    database.sql(&format!(
        "REVOKE INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA alkstore FROM {role}"
    ));
    PostgresOptions::new().open(&role.url).await.unwrap();
}

#[tokio::test]
async fn a_busy_table_postpones_the_repair() {
    let database = database();
    open(&database).await.close().await;
    database.sql("ALTER TABLE alkstore.jobs ENABLE TRIGGER ALL");
    let mut request = begin(&database.url(), "").await;
    run(&mut request, "SELECT alkstore.enqueue('work', 1)").await;
    open(&database).await.close().await;

    set_default(&database, "session_replication_role = replica");
    let error = PostgresOptions::new()
        .open(&database.url())
        .await
        .unwrap_err();
    assert!(error.is_transient(), "{error:#}");
    run(&mut request, "COMMIT").await;
    open(&database).await.close().await;
    assert_eq!(database.sql(NOT_ALWAYS), "note_commits O");
}
