//! The memory that Postgres connections keep. This is a program of its own, because it measures the whole process.

#![cfg(target_os = "linux")]

use alkstore::{EnqueueOpts, QueueOpts, Store};
use alkstore_postgres::Postgres;
use alkstore_test_postgres::{PostgresServer, ServerOptions};
use serde_json::value::RawValue;

type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error>>;

/// glibc always returns a block of more than 32 MiB to the system when it is freed.
const LARGE_KIB: usize = 33 << 10;

fn resident_kib() -> Result<usize> {
    let status = std::fs::read_to_string("/proc/self/status")?;
    let mut words = status
        .split_whitespace()
        .skip_while(|word| *word != "RssAnon:");
    Ok(words.nth(1).ok_or("no RssAnon")?.parse()?)
}

#[tokio::test]
async fn connections_keep_no_room_for_a_large_job() -> Result {
    let Some(server) = PostgresServer::start_or_skip(&ServerOptions::new()) else {
        return Ok(());
    };
    let database = server.create_database();
    let store = Store::<Postgres>::open(&database.url()).await?;
    let queue = store.queue("mail", QueueOpts::default())?;
    let before = resident_kib()?;
    for kib in std::iter::once(LARGE_KIB).chain([1; 50]) {
        let payload = RawValue::from_string(format!("\"{}\"", "x".repeat(kib << 10)))?;
        queue.enqueue(&payload, EnqueueOpts::default()).await?;
        assert!(queue.claim_one("w").await?.ok_or("no job")?.ack().await?);
    }
    let kept = resident_kib()?.saturating_sub(before);
    assert!(kept < LARGE_KIB / 2, "the process has grown by {kept} KiB");
    store.close().await;
    Ok(())
}
