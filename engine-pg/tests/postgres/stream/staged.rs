//! Staged events: their locks, the schema's version, and old snapshots.

use std::time::{Duration, Instant};

use alkstore::Store;
use alkstore::engine::{MAX_PER_STEP, NewEvent, Scope, Streams as _};
use alkstore_postgres::{Postgres, PostgresOptions};
use sqlx::{Connection as _, Executor as _, PgConnection};
use tokio::time::timeout;

use crate::support::{database, open, open_with, soon};

const STAGED: &str = "SELECT count(*) FROM alkstore.staged_events";

async fn append(store: &Store<Postgres>, stream: &str, events: i64) {
    let mut tx = store.begin_tx().await.unwrap();
    for n in 0..events {
        store
            .stream(stream)
            .unwrap()
            .typed()
            .event(&n)
            .send_tx(&mut tx)
            .await
            .unwrap();
    }
    tx.commit().await.unwrap();
}

#[tokio::test]
async fn an_append_can_be_read_with_only_one_connection() {
    let database = database();
    let store = open_with(&database, PostgresOptions::new().pool(1)).await;
    append(&store, "s", 1).await;
    let mut tx = store.begin_tx().await.unwrap();
    assert_eq!(tx.read_since_tx("s", 0, 9).await.unwrap().len(), 1);
}

/// A move would create the stream, and lock it against publishers.
#[tokio::test]
async fn staged_events_of_another_stream_start_no_move() {
    let database = database();
    let store = open(&database).await;
    append(&store, "other", 1).await;
    let stream = store.stream("s").unwrap();
    assert_eq!(stream.read_since(0, 9).await.unwrap(), []);
    let created = "SELECT count(*) FROM alkstore.streams WHERE name = 's'";
    assert_eq!(database.sql(created), "0");
}

/// The statement for new streams would draw an id, even though the stream exists.
#[tokio::test]
async fn a_publish_ignores_staged_events_that_it_need_not_move() {
    let database = database();
    let store = open(&database).await;
    append(&store, "s", 1).await;
    let stream = store.stream("s").unwrap();
    assert_eq!(stream.read_since(0, 9).await.unwrap().len(), 1);
    append(&store, "other", 1).await;
    // Only a reset of the staged events' sequence leaves an event with such an id.
    database.sql(
        "INSERT INTO alkstore.staged_events (id, created_at, stream, payload)
        SELECT staged_after, 0, name, '1' FROM alkstore.streams WHERE name = 's'",
    );
    let last_id = "SELECT pg_sequence_last_value(pg_get_serial_sequence('alkstore.streams', 'id'))";
    let before = database.sql(last_id);
    assert_ne!(before, "");
    assert_eq!(stream.publish(&2).await.unwrap(), 2);
    assert_eq!(database.sql(last_id), before);
}

/// In the first round the open transaction has created the stream's row.
#[tokio::test]
async fn a_reader_neither_waits_for_an_open_publish_nor_sleeps_after_its_rollback() {
    let database = database();
    let store = open_with(
        &database,
        PostgresOptions::new().reread_interval(Duration::from_secs(3600)),
    )
    .await;
    let stream = store.stream("s").unwrap();
    let mut events = stream.subscribe("c").await.unwrap();
    for offset in [1, 2] {
        let mut tx = store.begin_tx().await.unwrap();
        tx.publish_tx("s", &0).await.unwrap();
        append(&store, "s", 1).await;
        assert_eq!(stream.read_since(offset - 1, 9).await.unwrap(), []);
        assert!(
            timeout(Duration::from_millis(300), events.recv())
                .await
                .is_err()
        );
        tx.rollback().await.unwrap();
        assert_eq!(soon(events.recv()).await.unwrap().unwrap().offset, offset);
    }
}

#[tokio::test]
async fn a_copy_waits_for_events_behind_an_open_publish() {
    let (source, target) = (database(), database());
    let (store, copy) = (open(&source).await, open(&target).await);
    let mut tx = store.begin_tx().await.unwrap();
    tx.publish_tx("s", &0).await.unwrap();
    append(&store, "s", 1).await;
    let mut copying = Box::pin(store.copy_to(&copy, "test").await.unwrap().finish(|_| ()));
    assert!(
        timeout(Duration::from_millis(500), &mut copying)
            .await
            .is_err()
    );
    tx.rollback().await.unwrap();
    copying.await.unwrap();
    assert_eq!(target.sql("SELECT count(*) FROM alkstore.events"), "1");
}

#[tokio::test]
async fn a_move_is_bounded_in_rows_and_bytes() {
    let database = database();
    let store = open(&database).await;
    for (name, rows, bytes) in [("many", MAX_PER_STEP + 2, 1), ("large", 10, 1 << 20)] {
        database.sql(&format!(
            "INSERT INTO alkstore.staged_events (created_at, stream, payload)
             SELECT 0, '{name}', repeat('1', {bytes})::bytea FROM generate_series(1, {rows})"
        ));
        store.stream(name).unwrap().read_since(0, 1).await.unwrap();
        assert_eq!(database.sql(STAGED), "2");
        let events = [name, "other"].map(|stream| NewEvent {
            stream,
            key: None,
            payload: b"1",
            headers: None,
        });
        let offsets = store
            .engine()
            .append_events(Scope::AutoCommit, &events)
            .await
            .unwrap();
        assert_eq!(offsets[0].to_string(), (rows + 1).to_string());
    }
}

#[tokio::test]
async fn appends_work_after_a_renamed_schema_and_a_restarted_sequence() {
    let database = database();
    let store = open(&database).await;
    append(&store, "s", 70).await;
    assert_eq!(store.stream("s").unwrap().publish(&0).await.unwrap(), 71);
    store.close().await;
    database.sql("ALTER SEQUENCE alkstore.staged_events_seq RESTART; ALTER SCHEMA alkstore RENAME TO renamed");
    let store = open_with(&database, PostgresOptions::new().schema("renamed")).await;
    append(&store, "s", 1).await;
    assert_eq!(store.stream("s").unwrap().publish(&0).await.unwrap(), 73);
}

/// Appends and reads `ALKSTORE_SIZE` events. Returns the time, and the number of entries in the index
/// of staged events that one more append and read pass.
async fn cost(holds_snapshot: bool) -> (Duration, i64) {
    let events = alkstore_contract_tests::dials::size(1000_u32, 10_000);
    let events = i64::from(events.next_multiple_of(50));
    let database = database();
    let store = open(&database).await;
    let mut report = PgConnection::connect(&database.url()).await.unwrap();
    if holds_snapshot {
        report
            .execute("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT pg_current_xact_id()")
            .await
            .unwrap();
    }
    let (stream, begun) = (store.stream("s").unwrap(), Instant::now());
    for offset in (0..events).step_by(50) {
        append(&store, "s", 50).await;
        assert_eq!(stream.read_since(offset, 99).await.unwrap().len(), 50);
    }
    let took = begun.elapsed();
    let passed = || {
        sqlx::query_scalar(
            "SELECT pg_stat_get_xact_tuples_returned('alkstore.staged_events_pkey'::regclass)",
        )
    };
    let mut tx = store.begin_tx().await.unwrap();
    let before: i64 = passed().fetch_one(tx.connection()).await.unwrap();
    store
        .stream("s")
        .unwrap()
        .typed()
        .event(&0)
        .send_tx(&mut tx)
        .await
        .unwrap();
    assert_eq!(tx.read_since_tx("s", events, 9).await.unwrap().len(), 1);
    let after: i64 = passed().fetch_one(tx.connection()).await.unwrap();
    (took, after - before)
}

#[tokio::test]
async fn reads_do_not_pass_the_staged_rows_that_a_snapshot_keeps() {
    let (free, held) = tokio::join!(cost(false), cost(true));
    println!("time and index entries: {free:?}, beside a snapshot {held:?}");
    // Up to five scans, each over fewer than 64 rows that were moved.
    assert!((1..=320).contains(&held.1), "{held:?}");
}
