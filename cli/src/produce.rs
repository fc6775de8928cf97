//! New jobs and events.

use std::io::{BufRead as _, BufReader, Read as _};

use alkstore::{BoxedStore, EnqueueOpts};
use serde_json::json;
use serde_json::value::RawValue;

use crate::arguments::{Enqueue, Publish};
use crate::output::{self, Output};
use crate::{Result, file, label};

/// Maximum size of the standard input, and its number of payloads. They are held in memory for one commit.
const MAX_BYTES: u64 = 64 << 20;
const MAX_PAYLOADS: usize = 1_000_000;

pub(crate) async fn enqueue(store: &BoxedStore, new: &Enqueue, output: &Output) -> Result<u8> {
    let queue = label::queue(store, &new.queue)?;
    let mut opts = EnqueueOpts::default().priority(new.priority);
    opts.delay = new.delay.map(i64::from);
    opts.max_attempts = new.max_attempts;
    opts.group.clone_from(&new.group);
    let ids = queue
        .enqueue_batch(&payloads(new.payload.as_deref())?, opts)
        .await?;
    output.print(&json!({ "ids": ids }), || match ids[..] {
        [id] => format!("enqueued job {id}"),
        _ => format!("enqueued {}", output::jobs(ids.len() as u64)),
    })?;
    Ok(0)
}

pub(crate) async fn publish(store: &BoxedStore, new: &Publish, output: &Output) -> Result<u8> {
    let stream = store.stream(&new.stream)?;
    let payloads = payloads(new.payload.as_deref())?;
    let events: Vec<_> = payloads
        .iter()
        .map(|payload| (new.key.as_deref(), payload))
        .collect();
    let offsets = stream.publish_batch(&events).await?;
    output.print(&json!({ "offsets": offsets }), || match offsets[..] {
        [offset] => format!("published at offset {offset}"),
        _ => format!("published {} events", offsets.len()),
    })?;
    Ok(0)
}

/// Returns the payload of the argument, or those of the lines of the standard input.
fn payloads(argument: Option<&str>) -> Result<Vec<Box<RawValue>>> {
    if let Some(text) = argument.filter(|text| *text != "-") {
        let refused = |error| {
            format!("the payload is not JSON: {error}; a text needs quotes, as in '\"ada\"'")
        };
        return Ok(vec![parse(text.as_bytes()).map_err(refused)?]);
    }
    let mut input = BufReader::new(file::text_input()).take(MAX_BYTES + 1);
    let (mut payloads, mut line, mut number) = (Vec::new(), Vec::new(), 0);
    while input.read_until(b'\n', &mut line)? > 0 {
        number += 1;
        let refused = |error| format!("line {number}: {error}; nothing was stored");
        let is_blank = line.trim_ascii().is_empty();
        if input.limit() == 0 || payloads.len() == MAX_PAYLOADS && !is_blank {
            let limits = format!("{} MiB or {MAX_PAYLOADS} payloads", MAX_BYTES >> 20);
            return Err(refused(format!("the input has more than {limits}")).into());
        }
        if !is_blank {
            payloads.push(parse(line.trim_ascii_end()).map_err(refused)?);
        }
        line.clear();
    }
    Ok(payloads)
}

/// Checks that a handler can decode the text, and keeps it as it is: decoding would round long numbers.
fn parse(text: &[u8]) -> Result<Box<RawValue>, String> {
    serde_json::from_slice::<serde_json::Value>(text)
        .and_then(|_| serde_json::from_slice(text))
        .map_err(|error| error.to_string().replace(" at line 1 column", " at column"))
}
