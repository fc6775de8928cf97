//! A job's error history.
//!
//! Each job table has an `errors` column, which is null until the first failure and then holds a
//! JSON array of [`JobError`]s. The statement that records a failure also appends to it, so
//! successful jobs run nothing extra. Claims don't read the column.
//!
//! The history is only a diagnostic, so damage to it is never an error. Reads skip what they can't
//! decode, and an append replaces anything that isn't an array.

use alkstore::JobError;
use const_format::formatcp;
use serde_json::{Value, json};

pub(super) const LEASE_EXPIRED: &str = JobError::LEASE_EXPIRED;

/// The history as a valid array with room for another entry.
pub(super) const WITH_ROOM: &str = formatcp!(
    "CASE WHEN typeof(errors) <> 'text' OR NOT json_valid(errors) OR json_type(errors) <> 'array' THEN '[]'
        WHEN json_array_length(errors) >= {} THEN json_remove(errors, '$[1]') ELSE errors END",
    JobError::MAX_ENTRIES
);

/// Builds an expression for a claimed job's history with one more entry.
macro_rules! with_error {
    ($now:literal, $message:literal) => {
        formatcp!(
            "json_insert({}, '$[#]', json_object('attempt', attempts, 'at', {}, 'worker', worker_id, 'message', {}))",
            $crate::queue::errors::WITH_ROOM, $now, formatcp!($message)
        )
    };
}
pub(super) use with_error;

/// Shortens a message for the history. SQL's `substr` would stop at the first NUL.
pub(super) fn truncate(message: &str) -> &str {
    let end = message.char_indices().nth(JobError::MAX_CHARS);
    end.map_or(message, |(end, _)| &message[..end])
}

pub(super) fn encode(errors: &[JobError]) -> Option<String> {
    (!errors.is_empty()).then(|| json!(errors).to_string())
}

pub(super) fn decode(text: &str) -> Vec<JobError> {
    let entries: Vec<Value> = serde_json::from_str(text).unwrap_or_default();
    let decode = |entry| serde_json::from_value(entry).ok();
    entries.into_iter().filter_map(decode).collect()
}
