//! Frozen: a program that leaves work in the database `ALKSTORE_URL`, or takes it over from another release.
//!
//! It runs the steps `leave` and `take` as its standard input names them.

use std::time::Duration;

use alkstore::{
    BoxedEngine, BoxedStore, Drivers, EnqueueOpts, EnqueueOutcome, OnConflict, Policy, Queue,
    QueueOpts, Result,
};
use alkstore_postgres::Postgres;
use alkstore_sqlite::Sqlite;

#[tokio::main]
async fn main() -> Result<()> {
    let url = std::env::var("ALKSTORE_URL").expect("a database");
    let store = Drivers::new()
        .with::<Sqlite>()
        .with::<Postgres>()
        .open(&url)
        .await?;
    let queue = store.queue("handover", QueueOpts::default())?;
    for line in std::io::stdin().lines() {
        for step in line.expect("a line").split_whitespace() {
            match step {
                "leave" => leave(&store, &queue).await?,
                "take" => take(&store, &queue).await?,
                _ => panic!("unknown step {step}"),
            }
        }
    }
    store.close().await;
    Ok(())
}

fn group(name: &str) -> EnqueueOpts {
    EnqueueOpts::default().group(name)
}

async fn leave(store: &BoxedStore, queue: &Queue<BoxedEngine>) -> Result<()> {
    let policy = Policy::default().group_limit(1).hold_on_dead();
    queue
        .set_policy(policy.keep_done(Duration::from_secs(3600)))
        .await?;
    let claim = async || queue.claim_one("w").await.map(|job| job.expect("a job"));
    let ids = queue
        .enqueue_batch(&["done", "dead", "held"], group("ann"))
        .await?;
    assert!(claim().await?.ack_with(&7).await?);
    assert!(claim().await?.fail(Some("boom")).await?);

    let unique = |payload| queue.enqueue_unique("key", payload, group("bob"), OnConflict::RunAgain);
    assert_eq!(unique("first run").await?.outcome, EnqueueOutcome::New);
    let running = claim().await?;
    assert_eq!(
        unique("next run").await?.outcome,
        EnqueueOutcome::WillRunAgain
    );
    queue.enqueue("last", group("bob")).await?;
    assert!(running.release().await?);
    store
        .with_tx(async |tx| tx.append_tx("handover", None, &ids[0]).await)
        .await
}

async fn take(store: &BoxedStore, queue: &Queue<BoxedEngine>) -> Result<()> {
    let stream = store.stream("handover")?;
    let events = stream.read_from_consumer("taker", 10).await?;
    assert_eq!(events.len(), 1);
    assert!(stream.save_offset("taker", events[0].offset).await?);
    let done = queue.get_job(events[0].payload_as()?).await?;
    assert_eq!(done.expect("a done job").output_as()?, Some(7));

    let unique = queue.enqueue_unique("key", "other", group("bob"), OnConflict::Keep);
    assert_eq!(unique.await?.outcome, EnqueueOutcome::Kept);
    assert_eq!(drain(queue).await?, ["first run", "next run", "last"]);
    queue
        .requeue(queue.held_groups(1).await?[0].dead_job)
        .await?;
    assert_eq!(drain(queue).await?, ["dead", "held"]);
    Ok(())
}

/// Acks the jobs of the only open group, and returns their payloads.
async fn drain(queue: &Queue<BoxedEngine>) -> Result<Vec<String>> {
    let mut payloads = Vec::new();
    while let Some(job) = queue.claim_one("w").await? {
        assert!(queue.claim_one("w").await?.is_none());
        payloads.push(job.payload_as()?);
        assert!(job.ack().await?);
    }
    Ok(payloads)
}
