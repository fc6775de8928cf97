//! Citus. The tests in this file run on plain Postgres, with stand-ins for Citus's catalog.

mod cluster;
mod ledger;

use alkstore::{Migrate, Store, Tx};
use alkstore_contract_tests::postgres_server::Database;
use alkstore_postgres::{APPLY, Postgres, PostgresOptions};
use sqlx::{Connection as _, Executor as _, PgConnection};

use crate::logs::Logs;
use crate::support::{Role, database, empty_database, open, open_with, queue};

const FACT: &str = "citus_unprotected_tables";

/// Makes the database look like a coordinator. `two_phase` lists the transactions that write to a
/// registered table, which Citus would commit in two phases.
fn imitate_citus(database: &Database<'_>) {
    database.sql(
        "SET allow_system_table_mods = on;
        CREATE TABLE pg_catalog.pg_dist_partition (logicalrelid regclass);
        CREATE TABLE pg_catalog.pg_dist_local_group AS SELECT 0 AS groupid;
        CREATE TABLE pg_catalog.pg_dist_node AS SELECT 0 AS groupid;
        GRANT SELECT ON pg_dist_partition, pg_dist_local_group, pg_dist_node TO PUBLIC;
        CREATE FUNCTION pg_catalog.citus_is_coordinator() RETURNS bool RETURN (TABLE pg_dist_local_group) = 0;
        CREATE TABLE two_phase (id xid8 PRIMARY KEY DEFAULT pg_current_xact_id());
        CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql
            AS 'BEGIN INSERT INTO public.two_phase DEFAULT VALUES; RETURN NULL; END';
        CREATE FUNCTION pg_catalog.citus_add_local_table_to_metadata(name regclass) RETURNS void LANGUAGE plpgsql AS $$
        BEGIN
            INSERT INTO pg_dist_partition VALUES (name);
            EXECUTE format('CREATE TRIGGER note AFTER DELETE ON %s EXECUTE FUNCTION note()', name);
        END $$",
    );
}

#[tokio::test]
async fn every_kind_of_transaction_asks_for_two_phases_once() {
    const WRITE: &str = "INSERT INTO writes VALUES (pg_current_xact_id())";
    let database = database();
    open(&database).await.close().await;
    let role = Role::with_documented_grants(&database);
    imitate_citus(&database);
    database.sql("CREATE TABLE writes (id xid8); GRANT INSERT ON writes TO PUBLIC");
    tokio::join!(open(&database), open(&database));
    let store = Store::<Postgres>::open(&role.url).await.unwrap();
    let [jobs, steps] = ["jobs", "steps"].map(|name| queue(&store, name).typed::<()>());
    let events = store.stream("events").unwrap().typed::<()>();

    let mut tx = store.begin_tx().await.unwrap();
    tx.connection().execute(WRITE).await.unwrap();
    jobs.job(&()).send_tx(&mut tx).await.unwrap();
    steps.job(&()).send_tx(&mut tx).await.unwrap();
    tx.commit().await.unwrap();

    let mut connection = PgConnection::connect(&role.url).await.unwrap();
    let mut tx = connection.begin().await.unwrap();
    tx.execute(WRITE).await.unwrap();
    store
        .join_tx(&mut tx)
        .publish_tx("events", &())
        .await
        .unwrap();
    tx.commit().await.unwrap();

    let mut tx = connection.begin().await.unwrap();
    let apply = sqlx::query(APPLY).bind(jobs.job(&()).command().unwrap());
    tx.execute(apply).await.unwrap();
    tx.execute(WRITE).await.unwrap();
    tx.commit().await.unwrap();

    async fn write(tx: &mut Tx<Postgres>) -> Result<(), alkstore::worker::Failure> {
        tx.connection().execute(WRITE).await?;
        Ok(())
    }
    let worker = (store.worker("w", ()))
        .handle_tx(jobs.slots(1), async |tx, _, ()| write(tx).await)
        .handle_tx(events.consumer("c"), async |tx, _, ()| write(tx).await)
        .handle(steps.slots(1), async |attempt, ()| {
            attempt
                .step_tx("write", async |tx: &mut Tx<Postgres>| write(tx).await)
                .await
        });
    assert_eq!(worker.drain_now().await.unwrap().failures, vec![]);
    let counts = "SELECT count(*), count(two_phase.id) FROM writes LEFT JOIN two_phase USING (id)";
    assert_eq!(database.sql(counts), "7|7");
}

#[tokio::test]
async fn a_missing_set_up_is_reported_until_the_owner_migrates() {
    const WARNING: &str = "not atomic on Citus";
    let database = database();
    let store = open(&database).await;
    let unprotected = async || store.stats().await.unwrap().facts.get(FACT).copied();
    assert_eq!(unprotected().await, None);
    assert_eq!(
        database.sql("SELECT count(to_regclass('alkstore.two_phase_commit'))"),
        "0"
    );
    let all = database.sql("SELECT count(*) FROM pg_tables WHERE schemaname = 'alkstore'");
    let all = all.parse().unwrap();
    let role = Role::with_documented_grants(&database);
    imitate_citus(&database);
    for (change, expected) in [
        ("CREATE TABLE alkstore.the_applications ()", all),
        ("ALTER TABLE alkstore.events DISABLE TRIGGER ALL", 1),
        // A restored dump lacks Citus's metadata.
        (
            "DELETE FROM pg_dist_partition; DROP TRIGGER note ON alkstore.two_phase_commit",
            all,
        ),
    ] {
        database.sql(change);
        let warnings = Logs::warnings();
        open_with(&database, PostgresOptions::new().migrate(Migrate::Check)).await;
        Store::<Postgres>::open(&role.url).await.unwrap();
        assert_eq!(
            (warnings.count(WARNING), unprotected().await),
            (2, Some(expected)),
            "{change}"
        );
        open(&database).await;
        assert_eq!(
            (warnings.count(WARNING), unprotected().await),
            (2, None),
            "{change}"
        );
    }
}

#[tokio::test]
async fn a_missing_set_up_is_refused_if_there_are_nodes() {
    let database = database();
    open(&database).await.close().await;
    let role = Role::with_documented_grants(&database);
    imitate_citus(&database);
    database.sql("INSERT INTO pg_dist_node VALUES (1)");
    for (url, migrate) in [
        (&database.url(), Migrate::Check),
        (&role.url, Migrate::Apply),
    ] {
        let opened = PostgresOptions::new().migrate(migrate).open(url).await;
        let error = format!("{:#}", opened.unwrap_err());
        assert!(error.contains("alkstore migrate"), "{error}");
    }
    // A reader commits nothing.
    let read_only = with_setting(&role.url, "default_transaction_read_only", "on");
    Store::<Postgres>::open(&read_only).await.unwrap();
    open(&database).await;
    Store::<Postgres>::open(&role.url).await.unwrap();
}

#[tokio::test]
async fn a_refused_installation_says_what_works() {
    let database = empty_database();
    imitate_citus(&database);
    database.sql(
        "CREATE FUNCTION refuse() RETURNS event_trigger LANGUAGE plpgsql AS $$BEGIN RAISE 'refused'; END$$;
         CREATE EVENT TRIGGER refuse ON ddl_command_start EXECUTE FUNCTION refuse()",
    );
    assert_advice(&database.url(), "alkstore").await;
    database.sql("UPDATE pg_dist_local_group SET groupid = 1");
    let error = PostgresOptions::new()
        .open(&database.url())
        .await
        .unwrap_err();
    assert!(
        error.to_string().contains("connect to the coordinator"),
        "{error}"
    );
}

fn with_setting(url: &str, name: &str, value: &str) -> String {
    let separator = if url.contains('?') { '&' } else { '?' };
    format!("{url}{separator}options=-c{name}%3D{value}")
}

/// Asserts that opening names each setting that would hand our tables to Citus.
async fn assert_advice(url: &str, schema: &str) {
    for name in [
        "citus.enable_schema_based_sharding",
        "citus.use_citus_managed_tables",
    ] {
        let options = PostgresOptions::new().schema(schema);
        let error = options
            .open(&with_setting(url, name, "on"))
            .await
            .unwrap_err();
        assert!(error.to_string().contains(name), "{error:#}");
    }
}
