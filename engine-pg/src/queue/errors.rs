//! A job's error history.
//!
//! Each job table has an `errors` column, which is null until the first failure and then holds a
//! JSON array of [`JobError`]s. The statement that records a failure also appends the entry.
//!
//! The history is only informational, so a damaged one must never stop a job. Reads skip what they
//! can't decode, and an append replaces anything that isn't an array.

use alkstore::JobError;
use alkstore::engine::RequeuedJob;
use serde_json::{Value, json};

use crate::sql::literal;

/// SQL for a claimed job's history with an entry added for its current attempt.
pub(super) fn append(message: &str, now: &str) -> String {
    let max_entries = JobError::MAX_ENTRIES;
    let message = shorten(message);
    // `errors - 1` removes the second entry.
    format!(
        "CASE WHEN jsonb_typeof(errors) IS DISTINCT FROM 'array' THEN '[]'
            WHEN jsonb_array_length(errors) < {max_entries} THEN errors ELSE errors - 1 END
            || jsonb_build_object('attempt', attempts, 'at', {now}, 'worker', worker_id, 'message', {message})"
    )
}

/// In a `SQL_ASCII` database, `left` counts bytes, and a split character would make the job
/// unreadable. There we keep enough bytes for one character too many and drop that last character.
/// [`decode`] then applies the exact limit.
fn shorten(message: &str) -> String {
    let max_chars = JobError::MAX_CHARS;
    let max_bytes = (max_chars + 1) * char::MAX.len_utf8();
    let last_char = literal(r"[^\x80-\xbf][\x80-\xbf]*$");
    format!(
        "CASE WHEN getdatabaseencoding() = 'UTF8' THEN left({message}, {max_chars})
            ELSE regexp_replace(left({message} || ' ', {max_bytes}), {last_char}, '') END"
    )
}

pub(super) fn decode(stored: Option<&str>) -> Vec<JobError> {
    let entries = stored.and_then(|text| serde_json::from_str::<Vec<Value>>(text).ok());
    let decode_entry = |entry| {
        let mut error: JobError = serde_json::from_value(entry).ok()?;
        error.message = error.message.chars().take(JobError::MAX_CHARS).collect();
        Some(error)
    };
    entries
        .into_iter()
        .flatten()
        .filter_map(decode_entry)
        .collect()
}

/// Returns a JSON object that maps job ids to their histories, omitting empty ones.
pub(super) fn encode_by_job(jobs: &[RequeuedJob<'_>]) -> String {
    let failed = jobs.iter().filter(|job| !job.errors.is_empty());
    Value::from_iter(failed.map(|job| (job.job.to_string(), json!(job.errors)))).to_string()
}
