//! Servers with a hosting provider's TCP settings and restricted privileges.

use alkstore::Store;
use alkstore_contract_tests::postgres_server::{PostgresServer, ServerOptions};
use alkstore_postgres::Postgres;

use crate::logs::Logs;
use crate::support::{Role, database, enqueue, eventually, open, queue};

#[tokio::test]
async fn keepalives_are_tightened_unless_set_for_the_application() {
    // RDS documents these defaults.
    let options = ServerOptions::new()
        .setting("tcp_keepalives_idle", "300")
        .setting("tcp_keepalives_interval", "30")
        .setting("tcp_keepalives_count", "2");
    let Some(server) = PostgresServer::start_or_skip(&options) else {
        return;
    };
    let database = server.create_database();
    let keepalives = async |parameters| -> String {
        let store = Store::<Postgres>::open(&(database.url() + parameters))
            .await
            .unwrap();
        let mut tx = store.begin_tx().await.unwrap();
        let text = "SELECT concat_ws('/', current_setting('tcp_keepalives_idle'),
            current_setting('tcp_keepalives_interval'), current_setting('tcp_keepalives_count'))";
        sqlx::query_scalar(text)
            .fetch_one(tx.connection())
            .await
            .unwrap()
    };
    assert_eq!(keepalives("").await, "10/5/2");
    assert_eq!(
        keepalives("?options=-ctcp_keepalives_count%3D9").await,
        "10/5/9"
    );
    database.sql(&format!(
        "ALTER ROLE postgres SET tcp_keepalives_idle = 600;
         ALTER DATABASE {} SET tcp_keepalives_interval = 60",
        database.name()
    ));
    assert_eq!(keepalives("").await, "600/60/2");
}

/// A stuck listener's backend holds a snapshot that blocks vacuum.
#[cfg(target_os = "linux")]
#[tokio::test]
async fn the_server_ends_a_listening_session_that_stops_reading() {
    use alkstore::{MINUTE, SECOND};
    use tokio::time::sleep;

    use crate::relay::Relay;
    use crate::support::{poll_sql, within};

    // The stuck session would hold back the shared server's `NOTIFY` queue.
    let Some(server) = PostgresServer::start_or_skip(&ServerOptions::new()) else {
        return;
    };
    let database = server.create_database();
    let observer = sqlx::PgPool::connect_lazy(&database.url()).unwrap();
    let relay = Relay::stalling(server.address().1, observer);
    let url = format!(
        "postgres://postgres@127.0.0.1:{}/{}?sslmode=disable",
        relay.port,
        database.name()
    );
    let store = Store::<Postgres>::open(&url).await.unwrap();
    let _receiver = store.listen("channel").await.unwrap();
    relay.stall();
    database.sql("SELECT count(pg_notify('channel', repeat('x', 7000) || n)) FROM generate_series(1, 1500) n");
    let stuck = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'ClientWrite'";
    poll_sql(&database, stuck, |count| count == "1").await;
    within(MINUTE / 2, async {
        while database.sql(stuck) != "0" {
            sleep(SECOND).await;
        }
    })
    .await;
}

#[tokio::test]
async fn revoked_system_views_are_reported() {
    const FACT: &str = "unreadable_system_views";
    let database = database();
    open(&database).await.close().await;
    let role = Role::with_documented_grants(&database);
    database.sql("REVOKE SELECT ON pg_stat_activity, pg_locks FROM PUBLIC");
    let warnings = Logs::warnings();
    let store = Store::<Postgres>::open(&role.url).await.unwrap();
    enqueue(&queue(&store, "work"), 1).await;
    assert_eq!(store.stats().await.unwrap().facts[FACT], 2);
    eventually(async || warnings.count("SELECT on pg_stat_activity and pg_locks") == 1).await;

    // Appended events wait for the grant, as the warning says.
    assert_eq!(warnings.count("can also stall"), 1);
    database.sql("SELECT count(alkstore.append('log', '1')) FROM generate_series(1, 64)");
    let log = store.stream("log").unwrap();
    let error = log.publish(&1).await.unwrap_err();
    assert!(format!("{error:#}").contains("pg_locks"), "{error:#}");

    database.sql(&format!(
        "GRANT SELECT ON pg_stat_activity, pg_locks TO {role}"
    ));
    assert_eq!(log.publish(&1).await.unwrap(), 65);
    let facts = store.stats().await.unwrap().facts;
    assert!(
        !facts.contains_key(FACT) && facts.contains_key("oldest_snapshot_s"),
        "{facts:?}"
    );
}

#[tokio::test]
async fn row_level_security_on_our_tables_is_refused_or_reported() {
    const FACT: &str = "row_security_tables";
    let database = database();
    let owner = open(&database).await;
    let role = Role::with_documented_grants(&database);
    database
        .sql("CREATE TABLE alkstore.mine (); ALTER TABLE alkstore.mine ENABLE ROW LEVEL SECURITY");
    let warnings = Logs::warnings();
    let facts = async || {
        let store = Store::<Postgres>::open(&role.url).await.unwrap();
        let facts = store.stats().await.unwrap().facts;
        store.close().await;
        facts
    };
    assert!(!facts().await.contains_key(FACT));
    assert_eq!(warnings.count("row-level security"), 0);

    // As a linter advises, on every table.
    database.sql(
        "DO $$ DECLARE name text; BEGIN
             FOR name IN SELECT tablename FROM pg_tables WHERE schemaname = 'alkstore' LOOP
                 EXECUTE format('ALTER TABLE alkstore.%I ENABLE ROW LEVEL SECURITY', name);
             END LOOP;
         END $$",
    );
    let refusal = Store::<Postgres>::open(&role.url).await.unwrap_err();
    assert!(
        format!("{refusal:#}").contains("row-level security"),
        "{refusal:#}"
    );

    // We can't tell what a policy allows.
    database.sql(
        "DO $$ DECLARE name text; BEGIN
             FOR name IN SELECT tablename FROM pg_tables WHERE schemaname = 'alkstore' LOOP
                 EXECUTE format('CREATE POLICY everyone ON alkstore.%I USING (true)', name);
             END LOOP;
         END $$",
    );
    assert!(facts().await[FACT] > 10);
    assert_eq!(warnings.count("row-level security"), 1);
    assert!(!owner.stats().await.unwrap().facts.contains_key(FACT));

    database.sql("ALTER POLICY everyone ON alkstore.jobs TO pg_monitor");
    let refusal = Store::<Postgres>::open(&role.url).await.unwrap_err();
    assert!(format!("{refusal:#}").contains("jobs"), "{refusal:#}");
}
