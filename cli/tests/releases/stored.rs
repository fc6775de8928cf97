//! Databases and exports that releases wrote: all of their content is there, and work continues.
//!
//! The name of a file in `stored` has the commit that wrote it. The SQL files are the output of
//! `pg_dump --inserts`. Each `-keys` database has its export beside it. The other databases were
//! filled by the same calls as the database of `export-1658019.jsonl`.

use std::fs;
use std::sync::Arc;
use std::sync::atomic::AtomicI64;
use std::time::UNIX_EPOCH;

use alkstore::{
    BoxedStore, EnqueueOpts, EnqueueOutcome, OnConflict, QueueOpts, Record, Result, Store,
};
use alkstore_contract_tests::postgres_server::{Database, PostgresServer};
use alkstore_postgres::PostgresOptions;
use alkstore_sqlite::SqliteOptions;
use serde_json::Value;
use tempfile::TempDir;

const FOLDER: &str = "tests/releases/stored";

/// Time of the engines' clocks: shortly after the files were written.
const NOW: i64 = 1_798_162_000;
/// Length of the leases and delays in the files: twenty years.
const LEASE: i64 = 630_720_000;

enum Target {
    Sqlite(TempDir),
    Postgres(Database<'static>),
}

impl Target {
    fn sqlite() -> Self {
        Self::Sqlite(tempfile::tempdir().expect("a folder"))
    }

    fn postgres() -> Self {
        Self::Postgres(PostgresServer::shared().create_database())
    }

    /// Restores a database file or a dump.
    fn restore(self, file: &str) -> Self {
        match &self {
            Self::Sqlite(folder) => {
                fs::copy(format!("{FOLDER}/{file}"), folder.path().join("app.db")).expect("a copy");
            }
            Self::Postgres(database) => drop(database.sql(&read(file))),
        }
        self
    }

    async fn import(self, records: &[Value]) -> Result<Self> {
        let records: Vec<Record> = serde_json::from_value(records.into()).expect("records");
        let store = self.open(NOW).await?;
        let import = store.import("export").await?;
        import.write(&records).await?;
        import.finish().await?;
        store.close().await;
        Ok(self)
    }

    /// Opens a store whose clock starts at `time`.
    async fn open(&self, time: i64) -> Result<BoxedStore> {
        let now = UNIX_EPOCH.elapsed().expect("a time").as_secs();
        let offset = Arc::new(AtomicI64::new(time - now.cast_signed()));
        Ok(match self {
            Self::Sqlite(folder) => {
                let path = folder.path().join("app.db");
                let options = SqliteOptions::new().clock_offset(offset);
                Store::new(options.open(&path.to_string_lossy()).await?).boxed()
            }
            Self::Postgres(database) => {
                let options = PostgresOptions::new().clock_offset(offset);
                Store::new(options.open(&database.url()).await?).boxed()
            }
        })
    }
}

fn read(file: &str) -> String {
    fs::read_to_string(format!("{FOLDER}/{file}")).expect("the file exists")
}

fn records(file: &str) -> Vec<Value> {
    let parse = |line| serde_json::from_str(line).expect("JSON");
    read(file).lines().map(parse).collect()
}

/// Returns the export's records for a database that was filled `later_s` seconds later, with job ids
/// that are `id_step` apart and with another token of the lock.
fn plain_records(later_s: i64, id_step: i64, token: i64) -> Vec<Value> {
    let mut records = records("export-1658019.jsonl");
    for (field, value) in records
        .iter_mut()
        .filter_map(Value::as_object_mut)
        .flatten()
    {
        match (field.as_str(), value.as_i64()) {
            ("id" | "job", Some(id)) => *value = ((id - 1) * id_step + 1).into(),
            ("token" | "lock_token", _) => *value = token.into(),
            (_, Some(time)) if field.ends_with("_at") => *value = (time + later_s).into(),
            _ => {}
        }
    }
    records
}

/// Compares the fields that a release knew. Later releases may add others.
fn has_fields(found: &Value, expected: &Value) -> bool {
    match expected.as_object() {
        Some(fields) if !fields.is_empty() => fields
            .iter()
            .all(|(name, value)| has_fields(&found[name], value)),
        _ => found == expected,
    }
}

/// Checks every record, and then that ids, tokens and offsets continue.
async fn assert_whole(store: &BoxedStore, expected: &[Value]) -> Result<()> {
    let (last_ids, expected) = expected.split_first().expect("records");
    let (mut export, mut found) = (store.export(), Vec::new());
    while let Some(page) = export.next().await? {
        found.extend(page.iter().map(|record| serde_json::json!(record)));
    }
    found.retain(|record| record["record"] != "last_ids");
    for record in expected {
        assert!(
            found.iter().any(|found| has_fields(found, record)),
            "{record} is not in {}",
            Value::from(found)
        );
    }
    assert_eq!(found.len(), expected.len(), "{found:?}");

    let last = |field: &str| last_ids[field].as_i64().expect("a number");
    let queue = store.queue("new", QueueOpts::default())?;
    assert!(queue.enqueue(&1, EnqueueOpts::default()).await? > last("job"));
    assert!(store.try_lock("night", "other", 60).await?.is_none());
    let own = store.try_lock("night", "me", 60).await?;
    assert!(own.expect("the owner's lock").release().await?);
    let next = store.try_lock("night", "other", 60).await?;
    assert!(next.expect("a free lock").token() > last("lock_token"));
    let orders = store.stream("orders")?;
    assert_eq!(orders.publish(&10).await?, 10);
    let unread = orders.read_from_consumer("billing", 100).await?;
    assert_eq!(
        Vec::from_iter(unread.iter().map(|event| event.offset)),
        [6, 7, 8, 9, 10]
    );
    Ok(())
}

/// Claims and acks all ready jobs, and returns their payloads.
async fn drain(store: &BoxedStore, queue: &str) -> Result<Vec<Value>> {
    let (queue, mut payloads) = (store.queue(queue, QueueOpts::default())?, Vec::new());
    while let Some(job) = queue.claim_one("new").await? {
        payloads.push(job.payload_as()?);
        assert!(job.ack().await?);
    }
    Ok(payloads)
}

async fn check_plain(target: Target, expected: &[Value]) -> Result<()> {
    let store = target.open(NOW).await?;
    assert_whole(&store, expected).await?;
    assert_eq!(drain(&store, "mäil").await?, ["urgent", "ready \0 🙂"]);
    store
        .queue("mäil", QueueOpts::default())?
        .requeue(1)
        .await?;
    assert_eq!(drain(&store, "mäil").await?, ["dead"]);
    let message = store.outbox("hooks")?.queue().claim_one("new").await?;
    assert_eq!(message.expect("a message").payload, b"\"message\"");
    store.close().await;

    let store = target.open(NOW + 86_400).await?;
    store.worker("new", ()).schedules().drain().await?;
    assert_eq!(drain(&store, "ticks").await?, [7]);
    store.close().await;

    let store = target.open(NOW + LEASE).await?;
    assert_eq!(drain(&store, "mäil").await?, ["claimed", "later"]);
    store.close().await;
    Ok(())
}

async fn check_keys(target: Target, expected: &[Value]) -> Result<()> {
    let store = target.open(NOW).await?;
    assert_whole(&store, expected).await?;
    assert_eq!(store.stream("trimmed")?.publish(&3).await?, 3);
    let index = store.queue("index", QueueOpts::default())?;
    for (key, outcome) in [
        ("done", EnqueueOutcome::Kept),
        ("running", EnqueueOutcome::Kept),
        ("pending", EnqueueOutcome::Kept),
        ("dead", EnqueueOutcome::New),
    ] {
        let enqueued = index.enqueue_unique(key, "new", EnqueueOpts::default(), OnConflict::Keep);
        assert_eq!(enqueued.await?.outcome, outcome, "{key}");
    }
    assert!(index.claim_one("new").await?.is_none());
    assert!(index.resume().await?);
    assert_eq!(drain(&store, "index").await?, ["pending", "new"]);
    store.close().await;

    let store = target.open(NOW + LEASE).await?;
    assert_eq!(drain(&store, "index").await?, ["first run", "next run"]);
    store.close().await;
    Ok(())
}

#[tokio::test]
async fn sqlite_1_opens_whole() -> Result<()> {
    let target = Target::sqlite().restore("sqlite-bb61c16.db");
    check_plain(target, &plain_records(-5, 1, 1)).await
}

#[tokio::test]
async fn sqlite_3_opens_whole() -> Result<()> {
    let target = Target::sqlite().restore("sqlite-1658019.db");
    check_plain(target, &plain_records(0, 1, 1)).await
}

#[tokio::test]
async fn sqlite_3_keeps_keys_headers_and_pauses() -> Result<()> {
    let target = Target::sqlite().restore("sqlite-1658019-keys.db");
    check_keys(target, &records("sqlite-1658019-keys.jsonl")).await
}

#[tokio::test]
async fn postgres_1_opens_whole() -> Result<()> {
    let target = Target::postgres().restore("postgres-bb61c16.sql");
    check_plain(target, &plain_records(-2, 1000, 1)).await
}

#[tokio::test]
async fn postgres_4_opens_whole() -> Result<()> {
    let target = Target::postgres().restore("postgres-1658019.sql");
    check_plain(target, &plain_records(1, 1000, 2)).await
}

#[tokio::test]
async fn postgres_4_keeps_keys_headers_and_pauses() -> Result<()> {
    let target = Target::postgres().restore("postgres-1658019-keys.sql");
    check_keys(target, &records("postgres-1658019-keys.jsonl")).await
}

#[tokio::test]
async fn exports_are_imported_whole_by_both_engines() -> Result<()> {
    for empty in [Target::sqlite, Target::postgres] {
        let plain = records("export-1658019.jsonl");
        check_plain(empty().import(&plain).await?, &plain).await?;
        for keys in ["sqlite-1658019-keys.jsonl", "postgres-1658019-keys.jsonl"].map(records) {
            check_keys(empty().import(&keys).await?, &keys).await?;
        }
    }
    Ok(())
}
