//! Ingests deliveries, each in a transaction.

use futures::{StreamExt as _, TryStreamExt as _, stream};
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::run::{ACKS, CHANNEL, EVENTS, JOBS, Service};
use crate::{BoxError, business};

/// Every tenth delivery is ingested twice, as if the sender had missed the response and retried.
const REPEAT_EVERY: usize = 10;

/// Deliveries arrive concurrently, as requests do, so their commits share flushes to disk.
const CONCURRENCY: usize = 4;

/// A line of the input.
#[derive(Deserialize)]
struct Delivery {
    delivery: String,
    event: String,
    payload: Value,
}

/// Payload of the job, the event and the message.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Work {
    pub(crate) delivery: String,
    pub(crate) event: String,
    pub(crate) action: Option<String>,
}

/// Fails if the input as a whole has the wrong format. Single malformed lines are skipped later.
pub(crate) fn check_format(input: &str) -> Result<(), String> {
    const EXPECTED: &str =
        "expected one JSON object with `delivery`, `event` and `payload` per line";
    if serde_json::from_str::<Vec<IgnoredAny>>(input).is_ok() {
        return Err(format!("it is a JSON array; {EXPECTED}"));
    }
    let lines = non_empty(input.lines()).count();
    if lines == 0 {
        return Err(format!("it is empty; {EXPECTED}"));
    }
    let errors = Vec::from_iter(non_empty(input.lines()).filter_map(|(index, line)| {
        Some((index + 1, serde_json::from_str::<Delivery>(line).err()?))
    }));
    match errors.first() {
        // In other JSON, the odd line can pass for a delivery, such as an array's last element.
        Some((line, error)) if errors.len() > lines / 2 => Err(format!(
            "most lines aren't deliveries (line {line}: {error}); {EXPECTED}"
        )),
        _ => Ok(()),
    }
}

/// Returns the lines that aren't empty, each with its index.
fn non_empty<'a>(lines: impl Iterator<Item = &'a str>) -> impl Iterator<Item = (usize, &'a str)> {
    let lines = lines.map(str::trim);
    lines.enumerate().filter(|(_, line)| !line.is_empty())
}

/// Ingests all lines.
pub(crate) async fn ingest(
    service: &Service,
    lines: impl Iterator<Item = &str>,
) -> Result<(), BoxError> {
    let lines = stream::iter(non_empty(lines).enumerate()).map(Ok);
    let ingest = async |(number, (index, line)): (usize, _)| {
        let delivery: Delivery = match serde_json::from_str(line) {
            Ok(delivery) => delivery,
            Err(error) => {
                service.counters.malformed(index + 1, &error);
                return Ok(());
            }
        };
        let times = if (number + 1).is_multiple_of(REPEAT_EVERY) {
            2
        } else {
            1
        };
        for _ in 0..times {
            if ingest_delivery(service, &delivery).await? {
                service.counters.ingested(1);
            } else {
                service.counters.rolled_back(1);
            }
        }
        Ok(())
    };
    lines.try_for_each_concurrent(CONCURRENCY, &ingest).await
}

/// Ingests one delivery in a transaction. Rolls back and returns `false` for a duplicate.
async fn ingest_delivery(service: &Service, delivery: &Delivery) -> Result<bool, BoxError> {
    let repository = repository(&delivery.payload);
    let work = Work {
        delivery: delivery.delivery.clone(),
        event: delivery.event.clone(),
        action: delivery.payload["action"].as_str().map(Into::into),
    };
    let store = &service.store;
    let mut tx = store.begin_tx().await?;
    // Insert the application's row last, to show that a failure also undoes the earlier sends.
    let job = store.queue_of(JOBS).job(&work).send_tx(&mut tx).await?;
    let events = store.stream_of(EVENTS);
    events.event(&work).key(repository).send_tx(&mut tx).await?;
    store.queue_of(ACKS).job(&work).send_tx(&mut tx).await?;
    tx.notify_tx(CHANNEL, &delivery.delivery).await?;
    let is_new =
        business::insert_delivery(&mut tx, &delivery.delivery, &delivery.event, repository).await?;
    if !is_new {
        tx.rollback().await?;
        return Ok(false);
    }
    business::set_job(&mut tx, &delivery.delivery, job).await?;
    tx.commit().await?;
    Ok(true)
}

/// Returns the repository of a delivery, which is the key of its event.
fn repository(payload: &Value) -> &str {
    payload["repository"]["full_name"]
        .as_str()
        .unwrap_or("no repository")
}
