//! Enqueues and appends in plain SQL, which a harness writes in its engine's dialect.

mod client;
mod request;

use std::collections::BTreeMap;

pub use client::run_client;
pub(crate) use request::{Request, call_api};

/// A call for [`Harness::call_sql`](crate::Harness::call_sql).
///
/// ```
/// use alkstore_contract_tests::sql::SqlCall;
///
/// let call = SqlCall::enqueue("mail", r#""ada""#).with("delay_s", 60);
/// assert_eq!((call.function, call.arguments.len()), ("enqueue", 3));
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct SqlCall {
    /// Name of the function: `enqueue` or `append`.
    pub function: &'static str,
    /// Arguments by their names. `payload` and `headers` are JSON text.
    pub arguments: BTreeMap<&'static str, SqlValue>,
}

/// The value of an argument.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum SqlValue {
    /// A text.
    Text(String),
    /// An integer.
    Integer(i64),
    /// A boolean.
    Boolean(bool),
}

impl SqlCall {
    /// Creates an enqueue without options.
    #[must_use]
    pub fn enqueue(queue: &str, payload: &str) -> Self {
        Self::new("enqueue", payload).with("queue", queue)
    }

    /// Creates an append without options.
    #[must_use]
    pub fn append(stream: &str, payload: &str) -> Self {
        Self::new("append", payload).with("stream", stream)
    }

    /// Sets an argument.
    #[must_use]
    pub fn with(mut self, name: &'static str, value: impl Into<SqlValue>) -> Self {
        self.arguments.insert(name, value.into());
        self
    }

    fn new(function: &'static str, payload: &str) -> Self {
        let arguments = [("payload", payload.into())].into();
        Self {
            function,
            arguments,
        }
    }
}

impl From<&str> for SqlValue {
    fn from(text: &str) -> Self {
        Self::Text(text.to_owned())
    }
}

impl From<i64> for SqlValue {
    fn from(integer: i64) -> Self {
        Self::Integer(integer)
    }
}

impl From<bool> for SqlValue {
    fn from(boolean: bool) -> Self {
        Self::Boolean(boolean)
    }
}
