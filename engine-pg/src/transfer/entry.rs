//! Entries as the server reads them: as JSON without their payloads, which are sent as bytes.

use std::mem::take;

use alkstore::engine::KeyInfo;
use alkstore::{Job, Result, StreamEvent};
use serde::Serialize;

/// An entry with its headers as a text, because the server refuses JSON that has a NUL character.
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

/// Keeps only the presence of the next run, which is an entry of its own.
pub(super) fn key(key: &KeyInfo) -> KeyInfo {
    let mut fields = key.clone();
    fields.next_run = fields.next_run.map(|_| Job::new(0, "", Vec::new()));
    fields
}
