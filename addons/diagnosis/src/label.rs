//! Queue labels: how the CLI and the dashboard refer to queues in input and output.
//!
//! A label is normally the queue's name, or `outbox:NAME` for an outbox. Some names would be
//! ambiguous, or would be altered by an HTML form, such as those with line breaks. These are
//! URL-encoded and given a reserved prefix that no real queue can have.

use std::collections::HashMap;

use alkstore::{BoxedEngine, BoxedStore, Queue, QueueActivity, QueueOpts, QueueStats};

use crate::Result;

const OUTBOX: &str = "outbox:";
const ENCODED_QUEUE: &str = "__alkstore_queue:";
/// Prefix for an encoded outbox label. The stored name of an outbox's queue also starts with it.
const ENCODED_OUTBOX: &str = "__alkstore_outbox:";

pub fn from_stats(queue: &QueueStats) -> String {
    label(&queue.name, queue.is_outbox)
}

pub fn from_activity(queue: &QueueActivity) -> String {
    label(&queue.name, queue.is_outbox)
}

pub(crate) fn index_activity(queues: Vec<QueueActivity>) -> HashMap<String, QueueActivity> {
    queues
        .into_iter()
        .map(|queue| (from_activity(&queue), queue))
        .collect()
}

/// Returns the label for the stored name of a queue.
pub fn from_stored(queue: &str) -> String {
    let outbox = queue.strip_prefix(ENCODED_OUTBOX);
    label(outbox.unwrap_or(queue), outbox.is_some())
}

fn label(name: &str, is_outbox: bool) -> String {
    let is_invisible = |c: char| c.is_control() || c.is_whitespace();
    let is_plain = name
        .split(' ')
        .all(|word| !word.is_empty() && !word.contains(is_invisible));
    let encoded =
        || String::from_iter(form_urlencoded::byte_serialize(name.as_bytes())).replace("%3A", ":");
    if is_outbox && is_plain {
        format!("{OUTBOX}{name}")
    } else if is_outbox {
        format!("{ENCODED_OUTBOX}{}", encoded())
    } else if is_plain && !name.starts_with(OUTBOX) {
        name.to_owned()
    } else {
        format!("{ENCODED_QUEUE}{}", encoded())
    }
}

/// Resolves a label to a queue handle.
pub fn queue(store: &BoxedStore, label: &str) -> Result<Queue<BoxedEngine>> {
    let stored = to_stored(label);
    Ok(match stored.strip_prefix(ENCODED_OUTBOX) {
        Some(outbox) => store.outbox(outbox)?.queue().clone(),
        None => store.queue(&stored, QueueOpts::default())?,
    })
}

fn decode(name: &str) -> String {
    let pair = format!("={}", name.replace('&', "%26"));
    form_urlencoded::parse(pair.as_bytes())
        .map(|(_, value)| value)
        .collect()
}

/// Returns the name under which the engine stores the outbox with this name.
pub fn stored_outbox(name: &str) -> String {
    format!("{ENCODED_OUTBOX}{name}")
}

/// Returns the name under which the engine stores the queue with this label.
pub fn to_stored(label: &str) -> String {
    let decoded = |prefix| label.strip_prefix(prefix).map(decode);
    match decoded(ENCODED_OUTBOX)
        .as_deref()
        .or(label.strip_prefix(OUTBOX))
    {
        Some(outbox) => format!("{ENCODED_OUTBOX}{outbox}"),
        None => decoded(ENCODED_QUEUE).unwrap_or_else(|| label.to_owned()),
    }
}
