//! Moves to another database, which copy tables without their sequences.

use alkstore::{Migrate, Store};
use alkstore_contract_tests::postgres_server::{PostgresServer, ServerOptions};
use alkstore_postgres::{Postgres, PostgresOptions};

use crate::support::{empty_database, enqueue, eventually, open, queue};

/// Returns a new job id and a new fencing token, of which no row remains.
async fn draw(store: &Store<Postgres>) -> (i64, i64) {
    let work = queue(store, "work");
    let id = enqueue(&work, 1).await;
    let job = work.claim_one("w").await.unwrap().unwrap();
    assert!(job.ack().await.unwrap());
    let lock = store.try_lock("lock", "me", 60).await.unwrap().unwrap();
    let token = lock.token();
    assert!(lock.release().await.unwrap());
    (id, token)
}

async fn append(store: &Store<Postgres>, number: i64) {
    let old = store.stream("old").unwrap().typed();
    let appended = store.with_tx(async |tx| old.event(&number).send_tx(tx).await);
    appended.await.unwrap();
}

/// The sequences of the subscriber are in use but behind, and its role does not own them.
#[tokio::test]
async fn a_subscriber_gives_out_no_number_again() {
    let options = ServerOptions::new()
        .setting("wal_level", "logical")
        .setting("wal_retrieve_retry_interval", "20");
    let Some(server) = PostgresServer::start_or_skip(&options) else {
        return;
    };
    let (source, copy) = (server.create_database(), server.create_database());
    draw(&open(&copy).await).await;
    let store = open(&source).await;
    store.stream("old").unwrap().publish(&1).await.unwrap();
    source.sql("CREATE PUBLICATION moving FOR ALL TABLES");
    source.sql("SELECT pg_create_logical_replication_slot('moving', 'pgoutput')");
    copy.sql(&format!(
        "TRUNCATE alkstore.schema_version, alkstore.step_key_salt;
         CREATE ROLE app LOGIN PASSWORD 'secret';
         GRANT USAGE ON SCHEMA alkstore TO app;
         GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA alkstore TO app;
         GRANT USAGE ON ALL SEQUENCES IN SCHEMA alkstore TO app;
         CREATE SUBSCRIPTION moving CONNECTION '{}' PUBLICATION moving WITH (create_slot = false)",
        source.url()
    ));
    let mut last = (0, 0);
    for number in 2..=4 {
        last = draw(&store).await;
        append(&store, number).await;
    }
    store.close().await;
    let copied = "SELECT bool_and(srsubstate IN ('s', 'r')), (SELECT count(*) FROM alkstore.staged_events),
         EXISTS (SELECT FROM alkstore.jobs UNION ALL SELECT FROM alkstore.locks) FROM pg_subscription_rel";
    eventually(async || copy.sql(copied) == "t|3|f").await;
    copy.sql("DROP SUBSCRIPTION moving");

    let url = server.url_of_role("app", "secret", copy.name());
    let checking = PostgresOptions::new().migrate(Migrate::Check);
    let store = Store::new(checking.open(&url).await.unwrap());
    let next = draw(&store).await;
    assert!(next.0 > last.0 && next.1 > last.1, "{last:?}, {next:?}");
    assert_eq!(store.stream("new").unwrap().publish(&1).await.unwrap(), 1);
    append(&store, 5).await;
    assert_eq!(store.stream("old").unwrap().publish(&6).await.unwrap(), 6);
    let events = "SELECT string_agg(encode(payload, 'escape'), '' ORDER BY \"offset\")
         FROM alkstore.events WHERE stream = 1";
    assert_eq!(copy.sql(events), "123456");
    assert_eq!(draw(&open(&copy).await).await, (next.0 + 1000, next.1 + 1));
}

#[tokio::test]
async fn a_copy_from_a_release_without_reservations_skips_one() {
    let database = empty_database();
    for migration in &PostgresOptions::new().migrations().unwrap()[..4] {
        database.sql(&migration.sql);
    }
    database.sql("ALTER SEQUENCE alkstore.locks_token_seq RESTART");
    let (id, token) = draw(&open(&database).await).await;
    assert!(id.min(token) > 10_i64.pow(13), "{id}, {token}");
}

#[tokio::test]
async fn an_open_store_renews_its_reservation() {
    let database = empty_database();
    let store = open(&database).await;
    assert_eq!(draw(&store).await.0, 1);
    database.sql("SELECT setval('alkstore.jobs_id_seq', 5e12::bigint)");
    let renewed = "SELECT max(reserved) > 15e12 FROM alkstore.reserved_ids";
    eventually(async || {
        draw(&store).await;
        database.sql(renewed) == "t"
    })
    .await;
}
