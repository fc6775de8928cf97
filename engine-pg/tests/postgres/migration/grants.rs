//! Roles keep their access after a migration.

use std::time::Duration;

use alkstore::{EnqueueOutcome, OnConflict, QueueOpts, ScheduleOpts, Store};
use alkstore_postgres::PostgresOptions;

use super::create_revision;
use crate::support::{assert_works, empty_database, open, queue};

/// The roles that the owner had let use version 1 can use version 2.
#[tokio::test]
async fn rights_survive_a_migration() {
    let database = empty_database();
    create_revision(&database, 1);
    let role = format!("{}_user", database.name());
    database.sql(&format!(
        "CREATE ROLE {role} LOGIN PASSWORD 'secret';
         GRANT USAGE ON SCHEMA alkstore TO {role};
         GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA alkstore TO {role};
         GRANT USAGE ON ALL SEQUENCES IN SCHEMA alkstore TO {role};
         ALTER DEFAULT PRIVILEGES REVOKE EXECUTE ON FUNCTIONS FROM PUBLIC"
    ));
    open(&database).await.close().await;
    let server = database.server();
    let url = server.url_of_role(&role, "secret", database.name());
    let store = Store::new(PostgresOptions::new().open(&url).await.unwrap());
    assert_works(&store).await;
    let work = queue(&store, "unique");
    for outcome in [EnqueueOutcome::New, EnqueueOutcome::WillRunAgain] {
        assert_eq!(
            work.clone()
                .typed()
                .job(&1)
                .unique("k", OnConflict::RunAgain)
                .send()
                .await
                .unwrap()
                .outcome,
            outcome
        );
        work.claim_one("w").await.unwrap();
    }
    work.sweep_expired().await.unwrap();
    let capped = QueueOpts::default().backoff_max(Duration::from_secs(9));
    let opts = ScheduleOpts::default().queue_opts(capped);
    store
        .schedule("capped", "@every 1h", "q", &1, opts)
        .await
        .unwrap();
    store.close().await;
    database.sql(&format!("DROP OWNED BY {role}; DROP ROLE {role}"));
}

#[tokio::test]
async fn users_of_the_jobs_may_use_the_tables_of_every_migration() {
    let database = empty_database();
    create_revision(&database, 1);
    database.sql("GRANT SELECT, INSERT ON ALL TABLES IN SCHEMA alkstore TO PUBLIC");
    open(&database).await.close().await;
    let others = "SELECT relname FROM pg_class WHERE relnamespace = 'alkstore'::regnamespace AND relkind = 'r'
        AND (NOT has_table_privilege('public', oid, 'INSERT') OR has_table_privilege('public', oid, 'DELETE'))";
    assert_eq!(database.sql(others), "");
}

#[tokio::test]
async fn sends_do_not_depend_on_the_role_that_migrated() {
    let database = empty_database();
    create_revision(&database, 28);
    let role = format!("{}_admin", database.name());
    database.sql(&format!(
        "CREATE ROLE {role} LOGIN PASSWORD 'secret' SUPERUSER"
    ));
    let url = database
        .server()
        .url_of_role(&role, "secret", database.name());
    Store::new(PostgresOptions::new().open(&url).await.unwrap())
        .close()
        .await;
    database.sql(&format!("DROP ROLE {role}"));
    assert_works(&open(&database).await).await;
}
