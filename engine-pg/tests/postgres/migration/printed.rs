//! Applying the printed migrations with another tool.

use alkstore::{EnqueueOutcome, Migrate, OnConflict, Store};
use alkstore_postgres::PostgresOptions;

use super::create_revision;
use crate::support::{empty_database, open, queue};

#[tokio::test]
async fn a_tool_can_run_the_migrations_for_a_store_that_only_checks() {
    let database = empty_database();
    let options = || {
        PostgresOptions::new()
            .schema("a \"b\"")
            .migrate(Migrate::Check)
    };
    let error = options().open(&database.url()).await;
    let error = format!("{:#}", error.expect_err("the schema is missing"));
    assert!(error.contains("found no store"), "{error}");
    for migration in options().migrations().unwrap() {
        database.sql(&format!("BEGIN; {} COMMIT", migration.sql));
    }
    let store = Store::new(options().open(&database.url()).await.unwrap());
    let work = queue(&store, "work");
    assert_eq!(
        work.clone()
            .typed()
            .job(&"1")
            .unique("k", OnConflict::Keep)
            .send()
            .await
            .unwrap()
            .outcome,
        EnqueueOutcome::New
    );
    assert!(
        work.claim_one("w")
            .await
            .unwrap()
            .unwrap()
            .ack()
            .await
            .unwrap()
    );
    assert!(store.try_lock("l", "o", 5).await.unwrap().is_some());
}

#[tokio::test]
async fn the_owner_of_the_schema_gets_the_same_from_printed_migrations() {
    const OBJECTS: &str = "
        SELECT concat_ws(' ', table_name, ordinal_position, column_name, data_type, column_default)
        FROM information_schema.columns WHERE table_schema = 'alkstore'
        UNION ALL SELECT concat_ws(' ', relname, reloptions, attname, attstattarget)
        FROM pg_attribute JOIN pg_class ON oid = attrelid WHERE relnamespace = 'alkstore'::regnamespace AND relkind = 'r' AND NOT attisdropped
        UNION ALL SELECT indexdef FROM pg_indexes WHERE schemaname = 'alkstore'
        UNION ALL SELECT pg_get_triggerdef(oid) FROM pg_trigger
        UNION ALL SELECT pg_get_functiondef(oid) FROM pg_proc WHERE pronamespace = 'alkstore'::regnamespace
        UNION ALL SELECT stored::text FROM alkstore.schema_version AS stored
        ORDER BY 1";
    let (printed, applied) = (empty_database(), empty_database());
    let role = format!("{}_owner", printed.name());
    printed.sql(&format!(
        "CREATE ROLE {role}; CREATE SCHEMA alkstore AUTHORIZATION {role}"
    ));
    for migration in PostgresOptions::new().migrations().unwrap() {
        printed.sql(&format!("SET ROLE {role}; {}", migration.sql));
        if migration.version == 1 {
            // As the earliest releases made it.
            printed.sql(
                "ALTER TABLE alkstore.locks ALTER token DROP IDENTITY;
                 DROP INDEX alkstore.locks_lapsed, alkstore.jobs_ready;
                 CREATE INDEX jobs_pending ON alkstore.jobs (queue)",
            );
        }
    }
    create_revision(&applied, 1);
    open(&applied).await.close().await;
    assert_eq!(printed.sql(OBJECTS), applied.sql(OBJECTS));
    printed.sql(&format!("DROP OWNED BY {role}; DROP ROLE {role}"));
}
