//! Streams in the caller's session: at each isolation level, read-only, without a spare connection, and with old plans.

use alkstore::engine::{NewEvent, Scope::InTx, Streams as _};
use alkstore::{Result, Store, StreamEvent};
use alkstore_contract_tests::postgres_server::Database;
use alkstore_postgres::{Postgres, PostgresOptions};
use sqlx::{AssertSqlSafe, Connection as _, Executor as _, PgConnection};

use crate::bouncer::Bouncer;
use crate::support::{database, enqueue, eventually, open, open_with, queue, soon};

const STAGED: &str = "SELECT count(*) FROM alkstore.staged_events";
const SNAPSHOTS: [&str; 2] = [
    "ISOLATION LEVEL REPEATABLE READ",
    "ISOLATION LEVEL SERIALIZABLE",
];

/// Begins a transaction of the application, which has its snapshot.
pub(crate) async fn begin(url: &str, mode: &str) -> PgConnection {
    let mut connection = PgConnection::connect(url).await.unwrap();
    run(&mut connection, &format!("BEGIN {mode}; SELECT 1")).await;
    connection
}

pub(crate) async fn run(connection: &mut PgConnection, sql: &str) {
    connection
        .execute(AssertSqlSafe(sql.to_owned()))
        .await
        .unwrap();
}

fn append(database: &Database<'_>, stream: &str, events: i64) {
    database.sql(&format!(
        "SELECT count(alkstore.append('{stream}', n)) FROM generate_series(1, {events}) AS n"
    ));
}

async fn read(
    store: &Store<Postgres>,
    url: &str,
    mode: &str,
    stream: &str,
) -> Result<Vec<StreamEvent>> {
    let mut connection = begin(url, mode).await;
    let events = store
        .join_tx(&mut connection)
        .read_since_tx(stream, 0, 9)
        .await;
    run(&mut connection, "ROLLBACK").await;
    events
}

#[tokio::test]
async fn a_snapshot_reads_appended_events_after_a_retry() {
    let database = database();
    let (store, url) = (open(&database).await, database.url());
    for mode in SNAPSHOTS
        .map(|level| [level.to_owned(), format!("{level} READ ONLY")])
        .concat()
    {
        append(&database, &mode, 1);
        assert!(
            read(&store, &url, &mode, &mode)
                .await
                .unwrap_err()
                .is_transient()
        );
        assert_eq!(read(&store, &url, &mode, &mode).await.unwrap().len(), 1);
    }
}

/// It holds no stream either.
#[tokio::test]
async fn the_offsets_that_a_snapshot_reads_outlast_its_rollback() {
    let database = database();
    let (store, url) = (open(&database).await, database.url());
    let stream = store.stream("s").unwrap();
    stream.publish(&0).await.unwrap();
    let mut late = begin(&url, "").await;
    run(&mut late, "SELECT alkstore.append('s', 9)").await;
    append(&database, "s", 1);
    let mut reader = begin(&url, SNAPSHOTS[0]).await;
    let seen = store
        .join_tx(&mut reader)
        .read_since_tx("s", 0, 9)
        .await
        .unwrap();
    assert_eq!(soon(stream.publish(&2)).await.unwrap(), 3);
    run(&mut late, "COMMIT").await;
    run(&mut reader, "ROLLBACK").await;
    assert!(stream.read_since(0, 9).await.unwrap().starts_with(&seen));
}

#[tokio::test]
async fn a_snapshot_publishes_after_many_appends_of_its_own() {
    let database = database();
    let store = open(&database).await;
    let mut connection = begin(&database.url(), SNAPSHOTS[0]).await;
    run(
        &mut connection,
        "SELECT count(alkstore.append('s', n)) FROM generate_series(1, 1000) AS n",
    )
    .await;
    assert_eq!(
        store
            .join_tx(&mut connection)
            .publish_tx("s", &0)
            .await
            .unwrap(),
        1001
    );
}

/// Its row is gone after `delete_consumer`.
#[tokio::test]
async fn a_consumer_without_a_row_advances_from_zero() {
    let database = database();
    let store = open(&database).await;
    let mut connection = begin(&database.url(), "").await;
    for has_moved in [true, false] {
        let moved = store
            .engine()
            .advance_offset(InTx(&mut connection), "s", "c", 0, 1);
        assert_eq!(moved.await.unwrap(), has_moved);
    }
}

/// In the second round the stream has a row.
#[tokio::test]
async fn a_publish_does_not_pass_an_append_that_its_snapshot_lacks() {
    let database = database();
    let (store, url) = (open(&database).await, database.url());
    for (level, offset) in std::iter::zip(SNAPSHOTS, [2, 4]) {
        let mut old = begin(&url, level).await;
        append(&database, "s", 1);
        assert_eq!(
            store
                .join_tx(&mut old)
                .publish_tx("other", &0)
                .await
                .unwrap(),
            1
        );
        assert!(
            store
                .join_tx(&mut old)
                .publish_tx("s", &0)
                .await
                .unwrap_err()
                .is_transient()
        );
        run(&mut old, "ROLLBACK").await;
        let mut new = begin(&url, level).await;
        let mut tx = store.join_tx(&mut new);
        assert_eq!(tx.publish_tx("s", &0).await.unwrap(), offset);
        run(&mut new, "COMMIT").await;
    }
}

#[tokio::test]
async fn a_session_that_cannot_write_reads_the_events_that_have_offsets() {
    let database = database();
    let writer = open(&database).await;
    writer.stream("s").unwrap().publish(&1).await.unwrap();
    append(&database, "s", 1);
    let role = format!("{}_reader", database.name());
    database.sql(&format!(
        "CREATE ROLE {role} LOGIN PASSWORD 'secret'; GRANT USAGE ON SCHEMA alkstore TO {role};
         GRANT SELECT ON ALL TABLES IN SCHEMA alkstore TO {role};
         ALTER DATABASE {} SET default_transaction_read_only = on",
        database.name()
    ));
    database.sql(&format!("BEGIN READ WRITE; ALTER ROLE {role} IN DATABASE {} SET default_transaction_read_only = off; COMMIT", database.name()));
    for url in [
        database.url(),
        database
            .server()
            .url_of_role(&role, "secret", database.name()),
    ] {
        let store = Store::new(PostgresOptions::new().open(&url).await.unwrap());
        let stream = store.stream("s").unwrap();
        assert_eq!(stream.read_since(0, 9).await.unwrap().len(), 1);
        assert_eq!(stream.read_from_consumer("c", 9).await.unwrap().len(), 1);
        for mode in ["", SNAPSHOTS[0]] {
            assert_eq!(read(&store, &url, mode, "s").await.unwrap().len(), 1);
        }
        store.close().await;
    }
    database.sql(&format!(
        "BEGIN READ WRITE; DROP OWNED BY {role}; DROP ROLE {role}; COMMIT"
    ));
}

#[tokio::test]
async fn a_rollback_does_not_undo_the_move_of_many_events() {
    let database = database();
    let (store, url) = (open(&database).await, database.url());
    for mode in ["ISOLATION LEVEL READ COMMITTED", SNAPSHOTS[0]] {
        append(&database, mode, 3000);
        let mut connection = begin(&url, mode).await;
        match store.join_tx(&mut connection).publish_tx(mode, &0).await {
            Ok(offset) => assert_eq!(offset, 3001),
            Err(error) => assert!(mode == SNAPSHOTS[0] && error.is_transient(), "{error}"),
        }
        run(&mut connection, "ROLLBACK").await;
        assert_eq!(database.sql(STAGED), "0");
    }
}

#[tokio::test]
async fn an_own_append_does_not_hide_many_of_others() {
    let database = database();
    let store = open(&database).await;
    let mut tx = store.begin_tx().await.unwrap();
    store
        .stream("s")
        .unwrap()
        .typed()
        .event(&0)
        .send_tx(&mut tx)
        .await
        .unwrap();
    append(&database, "s", 3000);
    tx.publish_tx("s", &0).await.unwrap();
    tx.rollback().await.unwrap();
    assert_eq!(database.sql(STAGED), "0");
}

#[tokio::test]
async fn a_transaction_reads_an_event_whose_move_is_slow_after_a_retry() {
    let database = database();
    let store = open(&database).await;
    database.sql(
        "CREATE FUNCTION slow() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN PERFORM pg_sleep(1.5); RETURN new; END $$;
        CREATE TRIGGER slow BEFORE INSERT ON alkstore.events FOR EACH ROW EXECUTE FUNCTION slow()",
    );
    append(&database, "s", 1);
    eventually(async || {
        let read = store.with_tx(async |tx| tx.read_since_tx("s", 0, 9).await);
        read.await.is_ok_and(|events| events.len() == 1)
    })
    .await;
}

#[tokio::test]
async fn a_slow_move_does_not_keep_the_connection_of_acks() {
    let database = database();
    let store = open_with(&database, PostgresOptions::new().pool(1)).await;
    let work = queue(&store, "work");
    enqueue(&work, 1).await;
    let job = work.claim_one("w").await.unwrap().unwrap();
    database.sql(
        "CREATE FUNCTION slow() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN PERFORM pg_sleep(60); RETURN new; END $$;
        CREATE TRIGGER slow BEFORE INSERT ON alkstore.events FOR EACH ROW EXECUTE FUNCTION slow()",
    );
    append(&database, "s", 1);
    let mut tx = store.begin_tx().await.unwrap();
    let read = tx.read_since_tx("s", 0, 9).await;
    assert!(read.unwrap_err().is_transient());
    assert!(soon(job.ack()).await.unwrap());
}

#[tokio::test]
async fn appends_that_nobody_reads_get_their_offsets_in_the_background() {
    let database = database();
    let store = open(&database).await;
    let mut tx = store.begin_tx().await.unwrap();
    for n in 0..1000 {
        store
            .stream("s")
            .unwrap()
            .typed()
            .event(&n)
            .send_tx(&mut tx)
            .await
            .unwrap();
    }
    tx.commit().await.unwrap();
    eventually(async || database.sql(STAGED) == "0").await;
}

/// The pooler has two sessions, and the transactions hold both.
#[tokio::test]
async fn writes_in_a_transaction_need_no_second_connection() {
    let database = database();
    open(&database).await.close().await;
    let bouncer = Bouncer::before(&database, "transaction");
    let store = Store::new(PostgresOptions::new().open(&bouncer.url).await.unwrap());
    append(&database, "read", 1);
    append(&database, "published", 3000);
    let (mut tx, _other) = (
        store.begin_tx().await.unwrap(),
        store.begin_tx().await.unwrap(),
    );
    soon(
        store
            .stream("s")
            .unwrap()
            .typed()
            .event(&1)
            .send_tx(&mut tx),
    )
    .await
    .unwrap();
    // Only another connection can give offsets that outlast a rollback.
    assert!(
        soon(tx.read_since_tx("read", 0, 9))
            .await
            .unwrap_err()
            .is_transient()
    );
    assert_eq!(soon(tx.publish_tx("published", &1)).await.unwrap(), 3001);
    tx.commit().await.unwrap();
}

/// The plans are made while the server takes all tables for empty.
#[tokio::test]
async fn no_plan_in_a_transaction_scans_a_table() {
    const SCANS: &str = "SELECT coalesce(string_agg(relname, ' '), '') FROM pg_stat_xact_all_tables
        WHERE schemaname = 'alkstore' AND seq_scan > 0";
    let database = database();
    let store = open(&database).await;
    database.sql("VACUUM ANALYZE");
    let mut connection = begin(&database.url(), "").await;
    run(&mut connection, "SET plan_cache_mode = force_generic_plan").await;
    let mut tx = store.join_tx(&mut connection);
    for _ in 0..2 {
        tx.read_since_tx("s", 0, 9).await.unwrap();
        tx.publish_tx("s", &1).await.unwrap();
        store
            .stream("s")
            .unwrap()
            .typed()
            .event(&1)
            .send_tx(&mut tx)
            .await
            .unwrap();
        tx.read_from_consumer_tx("s", "c", 9).await.unwrap();
        store
            .stream("s")
            .unwrap()
            .typed()
            .event(&1)
            .send_tx(&mut tx)
            .await
            .unwrap();
        tx.publish_tx("s", &1).await.unwrap();
        tx.get_offset_tx("s", "c").await.unwrap();
        tx.save_offset_tx("s", "c", 1).await.unwrap();
    }
    let (engine, c) = (store.engine(), &mut connection);
    let events = ["s", "t"].map(|stream| NewEvent {
        stream,
        key: None,
        payload: b"1",
        headers: None,
    });
    engine.append_events(InTx(c), &events).await.unwrap();
    assert!(
        engine
            .advance_offset(InTx(c), "s", "c", 1, 2)
            .await
            .unwrap()
    );
    assert!(engine.rewind_offset(InTx(c), "s", "c", 1).await.unwrap());
    engine.save_attempts(InTx(c), "s", "c", 3).await.unwrap();
    assert_eq!(
        engine.find_attempts(InTx(c), "s", "c").await.unwrap(),
        Some(3)
    );
    run(c, "SELECT alkstore.append('s', 1)").await;
    let scanned: String = sqlx::query_scalar(SCANS).fetch_one(c).await.unwrap();
    assert_eq!(scanned, "");
}
