//! Sweeping a queue, and deleting a reserved key, a consumer or a schedule.

use std::time::Duration;

use alkstore::__tools::{consumer_lock, just_before};
use alkstore::engine::{__claims_clean_up, KeyInfo, Operate as _, Transfer as _};
use alkstore::{BoxedStore, ConsumerInfo};
use alkstore_diagnosis::output::jobs;
use alkstore_diagnosis::{label, schedules};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::terminal::{Output, escape};
use super::{NOT_FOUND, SUCCESS, locks};
use crate::Result;

/// How long a preview watches a consumer's offset. A busy consumer saves it more often than this.
const WATCH_TIME: Duration = Duration::from_secs(2);
const WATCH_INTERVAL: Duration = Duration::from_millis(100);

/// Accepts any valid name, because a queue that no list shows can still have rows to delete.
pub(crate) async fn sweep(
    store: &BoxedStore,
    name: &str,
    yes: bool,
    output: &Output,
) -> Result<u8> {
    let queue = label::queue(store, name)?;
    let caveat = if store.engine().has_erasure() {
        ""
    } else {
        "\nThis engine lacks erasure, so deleted jobs' group names, signals and results may remain."
    };
    if yes {
        let swept = queue.sweep_expired().await?;
        let answer = json!({ "dry_run": false, "expired": swept.expired, "purged": swept.purged });
        output.print(&answer, || {
            format!(
                "swept {name}: {} expired, {} purged{caveat}",
                jobs(swept.expired),
                swept.purged
            )
        })?;
        if __claims_clean_up(store.engine(), &label::to_stored(name)).await?
            && queue.policy().await?.group_limit.is_some()
        {
            output.note("A worker was recently active, so deleted jobs' group names may remain until a worker has cleared the queue's backlog. To delete them now, pause the queue and sweep again.");
        }
        if swept.expired + swept.purged == 0 {
            output.note("No job was overdue. If you expected some, check the queue's name.");
        }
    } else {
        output.print(&json!({ "dry_run": true }), || {
            format!(
                "this would sweep {name}: add --yes to do it\n\
                 A sweep marks expired jobs as dead, and deletes the jobs and keys that are past their retention.{caveat}"
            )
        })?;
    }
    Ok(SUCCESS)
}

pub(crate) async fn key(
    store: &BoxedStore,
    name: &str,
    key: &str,
    yes: bool,
    output: &Output,
) -> Result<u8> {
    let queue = label::queue(store, name)?;
    if !store.engine().has_erasure() {
        return Err("cannot free a key: the engine lacks erasure".into());
    }
    let what = format!("reserved key {key:?} of {name}");
    if yes && queue.free_key(key).await? {
        return deleted(&what, output);
    }
    match find_key(store, &label::to_stored(name), key).await? {
        Some(found) if found.free_at.is_none() => Err(format!(
            "the key {key:?} belongs to live job {}: let it finish or cancel it first",
            found.job
        )
        .into()),
        Some(_) if yes => Err(format!("the key {key:?} was in use: try again").into()),
        Some(_) => preview(
            &what,
            "The next job with this key will run, even if it is a duplicate. `restart --failed` will skip a dead workflow that has this key.",
            output,
        ),
        None => Ok(not_found(&what)),
    }
}

async fn find_key(store: &BoxedStore, queue: &str, key: &str) -> Result<Option<KeyInfo>> {
    let mut after = just_before(key);
    loop {
        let next = store.engine().export_keys(queue, &after, 1).await?.pop();
        match next.filter(|next| next.queue == queue) {
            Some(next) if *next.key < *key => after = next.key,
            // With `i64::MIN`, the row only records a dead workflow's key, and reserves nothing.
            next => {
                return Ok(next.filter(|next| next.key == key && next.free_at != Some(i64::MIN)));
            }
        }
    }
}

pub(crate) async fn consumer(
    store: &BoxedStore,
    stream: &str,
    name: &str,
    yes: bool,
    output: &Output,
) -> Result<u8> {
    let handle = store.stream(stream)?;
    let what = format!("consumer {name:?} of {stream:?}");
    match find_consumer(store, stream, name).await? {
        Some(found) if !yes => preview_consumer(store, &found, &what, output).await,
        Some(_) if handle.delete_consumer(name).await? => deleted(&what, output),
        _ => Ok(not_found(&what)),
    }
}

/// Nothing stores when a consumer last made progress, so we watch its offset.
async fn preview_consumer(
    store: &BoxedStore,
    found: &ConsumerInfo,
    what: &str,
    output: &Output,
) -> Result<u8> {
    let (stream, first) = (store.stream(&found.stream)?, found.offset);
    let deadline = Instant::now() + WATCH_TIME;
    let mut offset = first;
    while offset == first && Instant::now() < deadline {
        sleep(WATCH_INTERVAL).await;
        offset = stream.get_offset(&found.consumer).await?;
    }
    let lock = consumer_lock(&found.stream, &found.consumer);
    let state = if offset != first {
        format!("It is running: its offset is moving, from {first} to {offset} just now.")
    } else if locks::find_held(store, &lock).await?.is_some() {
        format!("It is at offset {offset}, and a worker holds its lock, so it is probably running.")
    } else {
        format!(
            "It is at offset {offset}, which didn't move in {} seconds, but it may only be idle or slow.",
            WATCH_TIME.as_secs()
        )
    };
    let warning = format!(
        "{state} After --yes, a worker that still runs it stops it. After a restart, that worker reads all stored events again and repeats their effects. Trims will no longer wait for it."
    );
    let mut answer = preview_json(&warning);
    answer["is_moving"] = json!(offset != first);
    output.print(&answer, || preview_text(what, &warning))?;
    Ok(SUCCESS)
}

async fn find_consumer(
    store: &BoxedStore,
    stream: &str,
    name: &str,
) -> Result<Option<ConsumerInfo>> {
    let mut after = just_before(name);
    loop {
        let next = store
            .engine()
            .list_consumers(stream, &after, 1)
            .await?
            .pop();
        match next.filter(|next| next.stream == stream) {
            Some(next) if *next.consumer < *name => after = next.consumer,
            next => return Ok(next.filter(|next| next.consumer == name)),
        }
    }
}

pub(crate) async fn schedule(
    store: &BoxedStore,
    name: &str,
    yes: bool,
    output: &Output,
) -> Result<u8> {
    let what = format!("schedule {name:?}");
    let all = schedules::all(store).await?;
    match all.iter().find(|schedule| schedule.name == name) {
        Some(found) if !yes => {
            let warning = format!(
                "The jobs that it has enqueued in {} remain. A service that still declares it will create it again.",
                label::from_stored(&found.queue)
            );
            preview(&what, &warning, output)
        }
        Some(_) if store.unschedule(name).await? => deleted(&what, output),
        _ => Ok(not_found(&what)),
    }
}

fn preview(what: &str, warning: &str, output: &Output) -> Result<u8> {
    output.print(&preview_json(warning), || preview_text(what, warning))?;
    Ok(SUCCESS)
}

fn preview_json(warning: &str) -> Value {
    json!({ "dry_run": true, "deleted": false, "warning": warning })
}

fn preview_text(what: &str, warning: &str) -> String {
    format!("this would delete the {what}: add --yes to do it\n{warning}")
}

fn deleted(what: &str, output: &Output) -> Result<u8> {
    let answer = json!({ "dry_run": false, "deleted": true });
    output.print(&answer, || format!("deleted the {what}"))?;
    Ok(SUCCESS)
}

fn not_found(what: &str) -> u8 {
    eprintln!("alkstore: there is no {}", escape(what));
    NOT_FOUND
}
