//! The JSON form of imported records. Payloads are left out and sent separately as bytes.

use std::mem::take;

use alkstore::engine::KeyInfo;
use alkstore::{Job, Result, StreamEvent};
use serde::Serialize;

/// A record whose headers are already encoded, because Postgres rejects JSON containing NUL.
#[derive(Serialize)]
pub(super) struct Entry<T> {
    #[serde(flatten)]
    fields: T,
    stored_headers: Option<String>,
    /// The output or the progress of a job, in the hex format of `bytea`.
    value: Option<String>,
}

pub(super) fn job(job: &Job) -> Result<Entry<Job>> {
    let mut fields = job.clone();
    fields.payload = Vec::new();
    let stored_headers = take(&mut fields.headers).encode()?;
    let value = fields
        .output
        .take()
        .or(fields.progress.take())
        .map(|bytes| {
            let digits = bytes.iter().flat_map(|byte| [byte >> 4, byte & 15]);
            "\\x"
                .chars()
                .chain(digits.filter_map(|digit| char::from_digit(digit.into(), 16)))
                .collect()
        });
    Ok(Entry {
        fields,
        stored_headers,
        value,
    })
}

pub(super) fn event(event: &StreamEvent) -> Result<Entry<StreamEvent>> {
    let mut fields = event.clone();
    fields.payload = Vec::new();
    let stored_headers = take(&mut fields.headers).encode()?;
    Ok(Entry {
        fields,
        stored_headers,
        value: None,
    })
}

/// Replaces the key's rerun with a placeholder. The rerun itself is imported separately.
pub(super) fn key(key: &KeyInfo) -> KeyInfo {
    let mut fields = key.clone();
    fields.next_run = fields.next_run.map(|_| Job::new(0, "", Vec::new()));
    fields
}
