//! A compensation as it is stored in its step, until a rollback enqueues it.

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::engine::{Enqueue, JobSettings};
use crate::error::truncated;
use crate::name::MAX_NAME_BYTES;
use crate::payload;

/// The value of a [`StepKind::Compensation`](crate::StepKind::Compensation).
#[derive(Serialize, Deserialize)]
pub(crate) struct Compensation {
    pub(super) queue: String,
    #[serde(with = "payload::text")]
    payload: Vec<u8>,
    /// Encoded.
    headers: Option<String>,
    priority: i64,
    settings: JobSettings,
    /// Whether a deploy has inserted it behind `is_new`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_inserted: bool,
}

impl Compensation {
    pub(crate) fn new(job: &Enqueue<'_>) -> Self {
        Self {
            queue: job.queue.to_owned(),
            payload: job.payload.to_vec(),
            headers: job.headers.map(str::to_owned),
            priority: job.priority,
            settings: job.settings,
            is_inserted: false,
        }
    }

    /// Names the part in which the two jobs differ, apart from the order of keys and from empty fields.
    pub(crate) fn difference(&self, other: &Self) -> Option<String> {
        if self.queue != other.queue {
            return Some("its queue".to_owned());
        } else if self.payload == other.payload {
            return None;
        }
        let path = match (
            payload::decode(&self.payload),
            payload::decode(&other.payload),
        ) {
            (Ok(own), Ok(other)) => path_of_difference(&own, &other)?,
            _ => String::new(),
        };
        Some(match path.strip_prefix('.') {
            Some(path) => format!("the field {:?}", truncated(path, MAX_NAME_BYTES)),
            None => "its payload".to_owned(),
        })
    }

    pub(crate) fn to_enqueue(&self) -> Enqueue<'_> {
        Enqueue {
            priority: self.priority,
            headers: self.headers.as_deref(),
            ..Enqueue::new(&self.queue, &self.payload, self.settings)
        }
    }
}

/// Returns the path to the first difference, such as `.items.0.cents`. It is empty if the values differ as a whole.
fn path_of_difference(one: &Value, other: &Value) -> Option<String> {
    let below = |key: &dyn std::fmt::Display, one, other| {
        Some(format!(".{key}{}", path_of_difference(one, other)?))
    };
    match (one, other) {
        (Value::Array(one), Value::Array(other)) if one.len() == other.len() => {
            (0..one.len()).find_map(|index| below(&index, &one[index], &other[index]))
        }
        (Value::Object(one), Value::Object(other)) => {
            let (lost, gained) = (extra_fields(one, other), extra_fields(other, one));
            // `#[serde(default)]` adds empty fields. But one that replaces another may be a
            // different variant of an enum.
            let is_replaced = !lost.is_empty() && !gained.is_empty();
            match lost
                .iter()
                .chain(&gained)
                .find(|(_, value)| is_replaced || !is_empty(value))
            {
                Some((key, _)) => Some(format!(".{key}")),
                None => one
                    .iter()
                    .find_map(|(key, value)| below(key, value, other.get(key)?)),
            }
        }
        _ => (one != other).then(String::new),
    }
}

fn extra_fields<'v>(
    of: &'v Map<String, Value>,
    other: &Map<String, Value>,
) -> Vec<(&'v String, &'v Value)> {
    of.iter()
        .filter(|(key, _)| !other.contains_key(*key))
        .collect()
}

fn is_empty(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Bool(flag) => !flag,
        Value::Number(number) => number.as_f64() == Some(0.0),
        Value::String(text) => text.is_empty(),
        Value::Array(items) => items.is_empty(),
        Value::Object(fields) => fields.values().all(is_empty),
    }
}
