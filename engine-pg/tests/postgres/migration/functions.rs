//! Opening a store repairs missing and outdated functions.

use alkstore::{EnqueueOpts, EnqueueOutcome, Migrate, OnConflict, Store};
use alkstore_postgres::PostgresOptions;

use super::LAST_RELEASE;
use crate::support::{assert_works, empty_database, open, open_with, queue};

/// Functions contain the name of their schema, and a copy of the tables has none.
#[tokio::test]
async fn functions_are_those_of_their_schema() {
    let database = empty_database();
    open(&database).await.close().await;
    for change in [
        "ALTER SCHEMA alkstore RENAME TO renamed; CREATE SCHEMA alkstore",
        "DROP FUNCTION renamed.end_key, renamed.put_keyed",
    ] {
        database.sql(change);
        let store = open_with(&database, PostgresOptions::new().schema("renamed")).await;
        let work = queue(&store, "work");
        for _ in 0..2 {
            let enqueued = work
                .clone()
                .typed()
                .job(&1)
                .unique("k", OnConflict::Keep)
                .send()
                .await;
            assert_eq!(enqueued.unwrap().outcome, EnqueueOutcome::New);
            let job = work.claim_one("w").await.unwrap().unwrap();
            assert!(job.ack().await.unwrap());
        }
        store.close().await;
    }
}

/// Another body of a function, as an earlier or a later release would leave it.
const OTHER_BODY: &str =
    "CREATE OR REPLACE FUNCTION alkstore.set_retry_policy(of_queue text, frees_group boolean)
    RETURNS boolean LANGUAGE sql AS 'SELECT false FROM \"alkstore\".schema_version'";
const IS_OWN_BODY: &str = "SELECT alkstore.set_retry_policy('q', false)::int";

#[tokio::test]
async fn an_open_replaces_other_bodies_and_keeps_the_grants() {
    let database = empty_database();
    let store = open(&database).await;
    database.sql(OTHER_BODY);
    database.sql("REVOKE ALL ON FUNCTION alkstore.set_retry_policy FROM PUBLIC");
    open_with(&database, PostgresOptions::new().migrate(Migrate::Check)).await;
    assert_eq!(database.sql(IS_OWN_BODY), "0");

    let mut tx = store.begin_tx().await.unwrap();
    tx.enqueue_tx("work", EnqueueOpts::default().group("ada"), &1)
        .await
        .unwrap();
    open(&database).await;
    assert_eq!(database.sql(IS_OWN_BODY), "1");
    let is_public = "SELECT has_function_privilege('public', 'alkstore.set_retry_policy(text, boolean)', 'EXECUTE')::int";
    assert_eq!(database.sql(is_public), "0");
    tx.commit().await.unwrap();
}

#[tokio::test]
async fn the_functions_of_a_later_revision_are_never_replaced() {
    let database = empty_database();
    open(&database).await.close().await;
    database.sql(OTHER_BODY);
    database.sql("UPDATE alkstore.schema_version SET revision = 99");
    assert_works(&open(&database).await).await;
    assert_eq!(database.sql(IS_OWN_BODY), "0");

    database.sql("DROP FUNCTION alkstore.end_key");
    let error = PostgresOptions::new()
        .open(&database.url())
        .await
        .unwrap_err();
    assert!(format!("{error:#}").contains("revision 99"), "{error:#}");
    assert_eq!(database.sql(IS_OWN_BODY), "0");
}

#[tokio::test]
async fn a_function_that_cannot_be_replaced_does_not_stop_a_migration() {
    let database = empty_database();
    let role = format!("{}_owner", database.name());
    database.sql(&format!(
        "CREATE ROLE {role} LOGIN PASSWORD 'secret'; CREATE SCHEMA alkstore AUTHORIZATION {role}"
    ));
    for migration in &PostgresOptions::new().migrations().unwrap()[..LAST_RELEASE] {
        database.sql(&format!("SET ROLE {role}; {}", migration.sql));
    }
    database.sql(
        "UPDATE pg_proc SET prosrc = prosrc || ' ', proowner = current_user::regrole WHERE proname = 'refuse_argument'",
    );
    let warnings = crate::logs::Logs::warnings();
    let url = database
        .server()
        .url_of_role(&role, "secret", database.name());
    let store = Store::new(PostgresOptions::new().open(&url).await.unwrap());
    assert_eq!(warnings.count("must be owner of function"), 1);
    assert_works(&store).await;
    store.close().await;
    database.sql(&format!("DROP OWNED BY {role} CASCADE; DROP ROLE {role}"));
}
