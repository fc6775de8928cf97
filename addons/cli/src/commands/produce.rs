//! The `enqueue` and `publish` commands.

use std::io::Read as _;

use alkstore::BoxedStore;
use alkstore_diagnosis::{label, output, payload};
use serde_json::json;
use serde_json::value::RawValue;

use super::arguments::{Enqueue, Publish};
use super::terminal::Output;
use super::{SUCCESS, export};
use crate::Result;

/// Input from stdin is limited in size and payload count, because it is all held in memory for a
/// single commit.
const MAX_BYTES: u64 = 64 << 20;
const MAX_PAYLOADS: usize = 1_000_000;

pub(crate) async fn enqueue(store: &BoxedStore, new: &Enqueue, output: &Output) -> Result<u8> {
    let queue = label::queue(store, &new.queue)?.typed();
    let payloads = payloads(new.payload.as_deref())?;
    let mut jobs = queue
        .each(&payloads)
        .priority(new.priority)
        .delay(new.delay.unwrap_or_default());
    if let Some(attempts) = new.max_attempts {
        jobs = jobs.max_attempts(attempts);
    }
    if let Some(group) = &new.group {
        jobs = jobs.group(group);
    }
    let ids = jobs.send().await?;
    output.print(&json!({ "ids": ids }), || match ids[..] {
        [id] => format!("enqueued job {id}"),
        _ => format!("enqueued {}", output::jobs(ids.len() as u64)),
    })?;
    if is_piped_array(new.payload.as_deref(), &payloads) {
        output.note(&array_note("job"));
    }
    Ok(SUCCESS)
}

pub(crate) async fn publish(store: &BoxedStore, new: &Publish, output: &Output) -> Result<u8> {
    let stream = store.stream(&new.stream)?.typed();
    let payloads = payloads(new.payload.as_deref())?;
    let mut events = stream.each(&payloads);
    if let Some(key) = &new.key {
        events = events.key(key);
    }
    let offsets = events.send().await?;
    output.print(&json!({ "offsets": offsets }), || match offsets[..] {
        [offset] => format!("published at offset {offset}"),
        _ => format!("published {} events", offsets.len()),
    })?;
    if is_piped_array(new.payload.as_deref(), &payloads) {
        output.note(&array_note("event"));
    }
    Ok(SUCCESS)
}

/// Returns whether stdin held just one array, which the user may have meant as a batch.
fn is_piped_array(argument: Option<&str>, payloads: &[Box<RawValue>]) -> bool {
    argument.is_none_or(|text| text == "-")
        && matches!(payloads, [only] if only.get().starts_with('['))
}

fn array_note(item: &str) -> String {
    format!(
        "the whole array became one {item}; for one {item} per element, pipe it through `jq -c '.[]'`"
    )
}

/// Parses the payload argument, or reads payloads from stdin if it is absent or `-`.
fn payloads(argument: Option<&str>) -> Result<Vec<Box<RawValue>>> {
    if let Some(text) = argument.filter(|text| *text != "-") {
        return Ok(vec![payload::parse(text, super::shell::JSON_STRING)?]);
    }
    let mut input = Vec::new();
    export::as_utf8(std::io::stdin())
        .take(MAX_BYTES + 1)
        .read_to_end(&mut input)?;
    let invalid = |position: usize, error: String| {
        let line = input[..position].split(|byte| *byte == b'\n').count();
        // The parser's positions are relative to the payload, not to the whole input.
        let error = error.replace(" at line 1 column", " at column");
        let error = error.replace(" at line ", " at its line ");
        format!("line {line}: {error}; nothing was stored")
    };
    let too_large = |position| {
        let limits = format!("{} MiB or {MAX_PAYLOADS} payloads", MAX_BYTES >> 20);
        invalid(position, format!("the input has more than {limits}"))
    };
    if input.len() as u64 > MAX_BYTES {
        return Err(too_large(input.len() - 1).into());
    }
    let mut payloads = Vec::new();
    let mut rest = input.trim_ascii_start();
    while !rest.is_empty() {
        let position = input.len() - rest.len();
        if payloads.len() == MAX_PAYLOADS {
            return Err(too_large(position).into());
        }
        payloads.push(take_payload(&mut rest).map_err(|error| invalid(position, error))?);
    }
    Ok(payloads)
}

/// Consumes one payload and any trailing whitespace. A payload may span lines, but may not share a
/// line with the next one.
fn take_payload(input: &mut &[u8]) -> Result<Box<RawValue>, String> {
    let mut values = serde_json::Deserializer::from_slice(input).into_iter();
    let payload = values.next().ok_or("there is no payload")?;
    let payload = payload.map_err(|error| error.to_string())?;
    let after = &input[values.byte_offset()..];
    *input = after.trim_ascii_start();
    let gap = &after[..after.len() - input.len()];
    if !input.is_empty() && !gap.contains(&b'\n') {
        return Err(if gap.contains(&b'\r') {
            r"it ends in a carriage return (CR) without a line feed; pipe the input through `tr '\r' '\n'`"
        } else {
            "unexpected text after the payload"
        }
        .to_owned());
    }
    payload::validate(payload)
}
