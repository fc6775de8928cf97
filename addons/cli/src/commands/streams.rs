//! The `consumers`, `rewind` and `tail` commands.

use alkstore::engine::Streams as _;
use alkstore::{BoxedStore, ConsumerStats, StreamEvent};
use alkstore_diagnosis::output::{time, truncate};
use serde_json::json;

use super::arguments::{Rewind, Tail};
use super::terminal::{Output, escape, sparse_table};
use super::{NOT_FOUND, SUCCESS};
use crate::Result;

/// Number of events that are read at a time.
const PAGE_SIZE: i64 = 1000;
/// A page of events ends early once it reaches this size.
const PAGE_BYTES: i64 = 1 << 20;

pub(crate) async fn consumers(
    store: &BoxedStore,
    only: Option<String>,
    output: &Output,
) -> Result<u8> {
    let stats = store.full_stats().await?;
    let streams = stats.streams.iter();
    let streams = streams.filter(|stream| only.as_ref().is_none_or(|only| *only == stream.name));
    let consumers: Vec<_> = streams
        .flat_map(|stream| {
            stream
                .consumers
                .iter()
                .map(|consumer| (&stream.name, consumer))
        })
        .collect();
    let json: Vec<_> = consumers
        .iter()
        .map(|(stream, one)| {
            let mut entry = json!({
                "stream": stream,
                "consumer": one.name,
                "offset": one.offset,
                "lag": one.lag,
                "attempts": one.attempts_so_far(),
            });
            if let Some(failure) = &one.failure {
                entry["failure"] = json!(failure);
            }
            entry
        })
        .collect();
    output.print(&json, || {
        let rows = consumers.iter().map(|(stream, one)| row(stream, one));
        let headings = [
            "stream",
            "consumer",
            "offset",
            "lag",
            "attempts",
            "failing event",
            "since",
            "last error",
        ];
        sparse_table(
            headings,
            &[2, 3, 4, 5],
            &[4, 5, 6, 7],
            rows.collect(),
            "no consumers",
        )
    })?;
    Ok(SUCCESS)
}

/// Returns a consumer's table row, whose last four cells are empty if it is healthy.
fn row(stream: &str, consumer: &ConsumerStats) -> [String; 8] {
    let failure = consumer.failure.as_ref();
    [
        stream.to_owned(),
        consumer.name.clone(),
        consumer.offset.to_string(),
        consumer.lag.to_string(),
        match consumer.attempts_so_far() {
            0 => String::new(),
            attempts => attempts.to_string(),
        },
        failure.map_or_else(String::new, |failure| failure.event.to_string()),
        failure.map_or_else(String::new, |failure| time(failure.since)),
        failure.map_or_else(String::new, |failure| truncate(&failure.error, 80)),
    ]
}

pub(crate) async fn rewind(store: &BoxedStore, rewind: &Rewind, output: &Output) -> Result<u8> {
    let stream = store.stream(&rewind.stream)?;
    let consumer = &rewind.consumer;
    let to = rewind.offset;
    let from = stream.get_offset(consumer).await?;
    if from == 0 {
        eprintln!(
            "alkstore: nothing to rewind: consumer {consumer:?} does not exist or is at the \
             start of {:?}",
            rewind.stream
        );
        return Ok(NOT_FOUND);
    }
    if to > from {
        return Err(
            format!("{consumer:?} is at offset {from}: cannot rewind to a later offset").into(),
        );
    }
    let first = stream.read_since(to, 1).await?.pop();
    let trimmed = first.map_or(from, |first| from.min(first.offset - 1)) - to;
    let changed = rewind.yes && stream.rewind(consumer, to).await?;
    let answer = json!({ "from": from, "to": to, "trimmed": trimmed, "changed": changed });
    output.print(&answer, || {
        let change = format!("{consumer:?} from offset {from} to {to}");
        let text = match (changed, rewind.yes || to == from) {
            (true, _) => format!("rewound {change}"),
            (_, true) => format!("{consumer:?} is not past offset {to}"),
            _ => format!("this would rewind {change}, and repeat its effects: add --yes to do it"),
        };
        match trimmed {
            0 => text,
            _ => format!(
                "{text}\nevents up to offset {} have been trimmed and will not be replayed",
                to + trimmed
            ),
        }
    })?;
    Ok(SUCCESS)
}

pub(crate) async fn tail(store: &BoxedStore, tail: &Tail, output: &Output) -> Result<u8> {
    let stream = store.stream(&tail.stream)?;
    // Listen before the first read. Otherwise an event published in between wouldn't wake us.
    let mut wakes = stream.listen().await?;
    let mut offset = match tail.after {
        Some(after) => after.max(0),
        None => last(store, &tail.stream)
            .await?
            .saturating_sub(i64::from(tail.last))
            .max(0),
    };
    loop {
        let events = store
            .engine()
            .read_page(&tail.stream, offset, PAGE_SIZE, PAGE_BYTES)
            .await?;
        for event in &events {
            output.print_line(event, || show(event))?;
            offset = event.offset;
        }
        if !events.is_empty() {
            continue;
        }
        if !tail.follow {
            return Ok(SUCCESS);
        }
        tokio::select! {
            wake = wakes.recv() => if wake.is_none() {
                return Ok(SUCCESS);
            },
            _ = tokio::signal::ctrl_c() => return Ok(SUCCESS),
        }
    }
}

/// Returns the last offset of a stream.
async fn last(store: &BoxedStore, name: &str) -> Result<i64> {
    let mut after = String::new();
    loop {
        let page = store.streams(&after, 1000).await?;
        if let Some(stream) = page.iter().find(|stream| stream.name == name) {
            return Ok(stream.head);
        }
        match page.into_iter().next_back() {
            Some(last) => after = last.name,
            None => return Ok(0),
        }
    }
}

fn show(event: &StreamEvent) -> String {
    let key = event
        .key
        .as_ref()
        .map_or(String::new(), |key| format!("[{}] ", escape(key)));
    let payload = String::from_utf8_lossy(&event.payload);
    format!(
        "{} {} {key}{}",
        event.offset,
        time(event.created_at),
        escape(&payload)
    )
}
