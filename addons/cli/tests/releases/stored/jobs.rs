//! Checks for the stored jobs, unique keys, policies, streams, locks and schedules.

use std::iter::zip;
use std::time::Duration;

use alkstore::{
    BoxedStore, EnqueueOpts, EnqueueOutcome, ExportWriter, OnConflict, QueueOpts, Result, Waited,
};
use serde_json::Value;

use super::expected::parse_lines;
use super::{LEASE, NOW, POLICY_LEASE, Target};

/// Compares the fields that a release knew. Later releases may add others.
fn has_fields(found: &Value, expected: &Value) -> bool {
    match (found, expected) {
        (_, Value::Object(fields)) if !fields.is_empty() => fields
            .iter()
            .all(|(name, value)| has_fields(&found[name], value)),
        (Value::Array(found), Value::Array(expected)) => {
            found.len() == expected.len() && zip(found, expected).all(|(a, b)| has_fields(a, b))
        }
        _ => found == expected,
    }
}

/// Checks every record, and then that ids, tokens and offsets continue.
async fn assert_whole(store: &BoxedStore, expected: &[Value]) -> Result<()> {
    let (last_ids, expected) = expected.split_first().expect("records");
    let (mut export, mut file) = (store.export(), Vec::new());
    let mut writer = ExportWriter::new(&mut file);
    while let Some(page) = export.next().await? {
        writer.write(&page).expect("the page is written");
    }
    writer.finish().expect("the export is written");
    let mut found = parse_lines(&String::from_utf8(file).expect("UTF-8"));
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
pub(super) async fn drain(store: &BoxedStore, queue: &str) -> Result<Vec<Value>> {
    let (queue, mut payloads) = (store.queue(queue, QueueOpts::default())?, Vec::new());
    while let Some(job) = queue.claim_one("new").await? {
        payloads.push(job.payload_as()?);
        assert!(job.ack().await?);
    }
    Ok(payloads)
}

pub(super) async fn check_plain(target: Target, now: i64, expected: &[Value]) -> Result<()> {
    let store = target.open(now).await?;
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

    let store = target.open(now + 86_400).await?;
    store.worker("new", ()).schedules().drain_now().await?;
    assert_eq!(drain(&store, "ticks").await?, [7]);
    store.close().await;

    let store = target.open(now + LEASE).await?;
    assert_eq!(drain(&store, "mäil").await?, ["claimed", "later"]);
    store.close().await;
    Ok(())
}

pub(super) async fn check_keys(target: Target, expected: &[Value]) -> Result<()> {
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
        let index = index.clone().typed();
        let enqueued = index.job(&"new").unique(key, OnConflict::Keep).send();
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

/// Continues the groups, results, appended events and cron schedule, which [`check_plain`] only reads.
pub(super) async fn check_policies(target: Target, now: i64, expected: &[Value]) -> Result<()> {
    let store = target.open(now).await?;
    assert_eq!(store.stream("appended")?.publish(&8).await?, 2);

    let done = expected.iter().find(|record| record["state"] == "done");
    let done = done.and_then(|job| job["id"].as_i64()).expect("an id");
    let exports = store.queue("exports", QueueOpts::default())?;
    let Waited::Done(job) = exports.wait(done, Duration::from_secs(60)).await? else {
        panic!("the job is not done");
    };
    assert_eq!(job.output_as::<String>()?.as_deref(), Some("report.csv"));

    let sync = store.queue("sync", QueueOpts::default())?;
    let typed = sync.clone().typed();
    let unique = || typed.job(&"new").unique("key", OnConflict::Keep).send();
    assert_eq!(unique().await?.outcome, EnqueueOutcome::Kept);
    assert_eq!(drain(&store, "sync").await?, ["free 1", "free 2"]);
    assert_eq!(unique().await?.outcome, EnqueueOutcome::New);
    assert_eq!(drain(&store, "sync").await?, ["new"]);
    let held = sync.held_groups(10).await?;
    assert_eq!(
        (held.len(), &*held[0].group, held[0].waiting),
        (1, "held", 1)
    );
    sync.requeue(held[0].dead_job).await?;
    assert_eq!(drain(&store, "sync").await?, ["held 1", "held 2"]);

    // The stored claim takes one of the five that the limit allows.
    sync.clone().typed().each(&[0; 5]).send().await?;
    assert_eq!(sync.ack_batch(&sync.claim_batch("new", 5).await?).await?, 4);
    assert_eq!(drain(&store, "sync").await?, [0]);
    store.close().await;

    // The schedule fires on weekdays. The Unix epoch was on a Thursday.
    let report = expected.iter().find(|record| record["name"] == "report");
    let stored_tick = report.and_then(|schedule| schedule["next_at"].as_i64());
    let stored_tick = stored_tick.expect("a time");
    let is_friday = stored_tick / 86_400 % 7 == 1;
    let next_tick = stored_tick + if is_friday { 3 * 86_400 } else { 86_400 };
    let store = target.open(next_tick + 60).await?;
    let exports = store.queue("exports", QueueOpts::default())?;
    store.worker("new", ()).schedules().drain_now().await?;
    assert!(exports.claim_one("new").await?.is_none());
    assert!(store.resume_schedule("report").await?);
    store.worker("new", ()).schedules().drain_now().await?;
    let fired = exports.claim_batch("new", 5).await?;
    assert_eq!(
        (fired.len(), fired[0].boundary(), fired[0].payload_as()?),
        (1, Some(next_tick), 2)
    );
    assert_eq!(exports.ack_batch(&fired).await?, 1);
    store.close().await;

    let store = target.open(now + POLICY_LEASE).await?;
    assert_eq!(drain(&store, "sync").await?, ["busy 1", "busy 2"]);
    let exports = store.queue("exports", QueueOpts::default())?;
    assert!(exports.get_job(done).await?.is_none());
    assert!(exports.get_job(fired[0].id).await?.is_some());
    store.close().await;
    Ok(())
}
