//! Facts about transactions and replicas that keep deleted rows.

use std::time::Duration;

use alkstore::Store;
use alkstore_contract_tests::postgres_server::{PostgresServer, ServerOptions};
use alkstore_postgres::Postgres;
use sqlx::{Connection as _, Executor as _, PgConnection};

use crate::support::{eventually, open};

/// Returns whether an age is reported in seconds, and in transactions.
async fn reported(store: &Store<Postgres>) -> [bool; 2] {
    let facts = store.stats().await.unwrap().facts;
    ["oldest_snapshot_s", "oldest_snapshot_xids"].map(|name| facts[name] > 0)
}

#[tokio::test]
async fn transactions_are_reported_in_their_own_database() {
    let options = ServerOptions::new()
        .setting("max_prepared_transactions", "1")
        .setting("autovacuum", "off");
    let Some(server) = PostgresServer::start_or_skip(&options) else {
        return;
    };
    let (database, other) = (server.create_database(), server.create_database());
    let (store, beside) = (open(&database).await, open(&other).await);
    let mut session = PgConnection::connect(&database.url()).await.unwrap();
    for sql in [
        "BEGIN; INSERT INTO alkstore.paused_queues VALUES ('q')",
        "PREPARE TRANSACTION 'forgotten'",
    ] {
        session.execute(sql).await.unwrap();
        tokio::time::sleep(Duration::from_millis(1050)).await;
        assert_eq!(reported(&store).await, [true; 2], "{sql}");
        assert_eq!(reported(&beside).await, [false; 2], "{sql}");
    }
    database.sql("ROLLBACK PREPARED 'forgotten'");
    assert_eq!(reported(&store).await, [false; 2]);
}

#[tokio::test]
async fn the_snapshot_of_a_replica_is_reported() {
    let options = ServerOptions::new()
        .setting("hot_standby_feedback", "on")
        .setting("wal_receiver_status_interval", "1")
        .setting("autovacuum", "off");
    let Some(server) = PostgresServer::start_or_skip(&options) else {
        return;
    };
    let standby = server.start_standby();
    let mut report = PgConnection::connect(&standby.url("postgres"))
        .await
        .unwrap();
    let begin = "BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1";
    report.execute(begin).await.unwrap();
    let database = server.create_database();
    let store = open(&database).await;
    eventually(async || reported(&store).await == [false, true]).await;
}
