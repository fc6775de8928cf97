//! Headers of jobs, messages and events.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::error::{Error, Result};

/// Maximum size of encoded headers in bytes.
const MAX_BYTES: usize = 16 << 10;

/// Headers in which a `by_key` consumer's job records the original event's offset and key.
pub(crate) const EVENT_OFFSET: &str = "alkstore-offset";
pub(crate) const EVENT_KEY: &str = "alkstore-key";

/// Header that counts a workflow's continuations, as `<workflow id>/<count>`.
pub(crate) const CONTINUATION: &str = "alkstore-continuation";

/// Header with a saga's state, and header with the id of the workflow that a compensation undoes.
pub(crate) const SAGA: &str = "alkstore-saga";
pub(crate) const COMPENSATES: &str = "alkstore-compensates";
/// Header that marks a child whose parent owed compensations. Its value is the child's queue, so that it has no
/// effect on a death notice or another job that copies it.
pub(crate) const SAGA_CHILD: &str = "alkstore-saga-child";
/// Header that marks the child of a `call` or `join`. Its value is the child's queue, as for [`SAGA_CHILD`].
pub(crate) const CALLED: &str = "alkstore-called";
/// Marks a requeued workflow as safe to restart in bulk. Holds its id. See `operate/restart/retry.rs`.
pub(crate) const STANDALONE: &str = "alkstore-standalone";

/// Fits any workflow id and state. A longer value isn't ours, and counts towards the size limit.
const MAX_SAGA_BYTES: usize = 40;

/// String key-value pairs stored alongside the payload of a job, outbox message or event. Use them
/// for small metadata such as a tenant, content type or trace context.
///
/// ```
/// use alkstore::Headers;
///
/// let mut headers = Headers::new();
/// headers.insert("tenant", "acme");
/// assert_eq!(headers.get("tenant"), Some("acme"));
/// ```
#[doc(alias = "metadata")]
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Headers(BTreeMap<String, String>);

impl Headers {
    /// Creates empty headers.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Sets a header. An earlier value of the same name is replaced.
    ///
    /// ```
    /// # let mut headers = alkstore::Headers::new();
    /// headers.insert("tenant", "acme");
    /// ```
    pub fn insert(&mut self, name: impl Into<String>, value: impl Into<String>) {
        self.0.insert(name.into(), value.into());
    }

    /// Returns the value of a header.
    ///
    /// ```
    /// # let headers = alkstore::Headers::new();
    /// assert_eq!(headers.get("tenant"), None);
    /// ```
    #[must_use]
    pub fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(String::as_str)
    }

    /// Returns the names and values, ordered by name.
    ///
    /// ```
    /// # let headers = alkstore::Headers::new();
    /// for (name, value) in headers.iter() {
    ///     println!("{name}: {value}");
    /// }
    /// ```
    pub fn iter(&self) -> impl Iterator<Item = (&str, &str)> {
        let pairs = self.0.iter();
        pairs.map(|(name, value)| (name.as_str(), value.as_str()))
    }

    /// Returns `true` if there are no headers.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the size of the names and values in bytes.
    pub(crate) fn size(&self) -> usize {
        self.iter()
            .map(|(name, value)| name.len() + value.len())
            .sum()
    }

    /// Encodes the headers for a job created from an event, adding the event's offset and key.
    /// Skips the size check, because an event that can't be forwarded would block its stream.
    pub(crate) fn encode_with_origin(mut self, offset: i64, key: Option<String>) -> String {
        self.insert(EVENT_OFFSET, offset.to_string());
        // The publisher may have copied its headers from another forwarded job, key included.
        self.0.remove(EVENT_KEY);
        self.0.extend(key.map(|key| (EVENT_KEY.to_owned(), key)));
        self.to_json()
    }

    /// Returns a copy without the event offset and key, or `None` if the offset is missing or
    /// either is invalid.
    fn without_origin(&self) -> Option<Self> {
        self.get(EVENT_OFFSET)?.parse::<i64>().ok()?;
        self.get(EVENT_KEY)
            .map_or(Ok(()), crate::name::check_key)
            .ok()?;
        Some(self.without(&[EVENT_OFFSET, EVENT_KEY]))
    }

    /// Returns whether two handler calls with these headers may share a transaction. A handler may apply a
    /// header to its transaction, as with a tenant, and the next call would inherit that.
    pub(crate) fn may_share_commit(&self, other: &Self) -> bool {
        self.of_application().eq(other.of_application())
    }

    /// Adds those of a workflow's headers that its child or compensation lacks, such as the tenant.
    pub(crate) fn inherit(&mut self, workflow: &Self) {
        for (name, value) in workflow.of_application() {
            self.0.entry(name.to_owned()).or_insert(value.to_owned());
        }
    }

    /// Leaves out our own headers and the trace context, which differ for almost every job.
    fn of_application(&self) -> impl Iterator<Item = (&str, &str)> {
        self.iter().filter(|(name, _)| {
            !matches!(*name, "traceparent" | "tracestate") && !name.starts_with("alkstore-")
        })
    }

    pub(crate) fn without(&self, names: &[&str]) -> Self {
        self.iter()
            .filter(|(name, _)| !names.contains(name))
            .collect()
    }

    /// Returns the workflow id and the count from the continuation header, if it is valid.
    pub(crate) fn continuation(&self) -> Option<(i64, u64)> {
        let value = self.get(CONTINUATION)?;
        let (run_id, count) = value.split_once('/')?;
        let run_id = run_id.parse().ok()?;
        let count = count.parse().ok()?;
        // The header is exempt from the size limit, so it must not be padded with zeros.
        (value == format!("{run_id}/{count}")).then_some((run_id, count))
    }

    /// Returns a copy without one of a workflow's own headers, or `None` if it has no valid one.
    fn without_workflow_header(&self) -> Option<Self> {
        let continuation = self.continuation().map(|_| CONTINUATION);
        let short = |(name, max_bytes)| (self.get(name)?.len() <= max_bytes).then_some(name);
        let limits = [
            (SAGA, MAX_SAGA_BYTES),
            (STANDALONE, MAX_SAGA_BYTES),
            (CALLED, crate::name::MAX_NAME_BYTES),
        ];
        let name = continuation.or_else(|| limits.into_iter().find_map(short))?;
        Some(self.without(&[name]))
    }

    fn to_json(&self) -> String {
        // Encoding a map of strings can't fail.
        serde_json::to_string(&self.0).unwrap_or_default()
    }

    /// Encodes the headers as engines store them; `None` if there are none.
    ///
    /// # Errors
    ///
    /// [`Error::InvalidArgument`] if the JSON is larger than 16 KiB. The offset and key added by
    /// [`TypedStream::by_key`](crate::TypedStream::by_key) don't count towards the limit, and neither
    /// does a workflow's continuation count, its saga state or the mark of its child.
    ///
    /// ```
    /// let headers: alkstore::Headers = [("tenant", "acme")].into_iter().collect();
    /// assert_eq!(headers.encode()?.as_deref(), Some(r#"{"tenant":"acme"}"#));
    /// # Ok::<_, alkstore::Error>(())
    /// ```
    pub fn encode(&self) -> Result<Option<String>> {
        if self.is_empty() {
            return Ok(None);
        }
        if let Some(others) = self
            .without_origin()
            .or_else(|| self.without_workflow_header())
        {
            return others.encode().map(|_| Some(self.to_json()));
        }
        let check = |bytes: usize| match bytes {
            ..=MAX_BYTES => Ok(()),
            _ => Err(Error::InvalidArgument {
                argument: "headers",
                value: format!("{bytes} bytes"),
                reason: format!("they must have at most {MAX_BYTES} bytes as JSON").into(),
            }),
        };
        check(self.size())?;
        let text = self.to_json();
        check(text.len())?;
        Ok(Some(text))
    }

    /// Decodes stored headers. Intended for engine implementations.
    ///
    /// Returns empty headers unless `text` is a JSON object with string values.
    ///
    /// ```
    /// let headers = alkstore::Headers::decode(Some(r#"{"tenant":"acme"}"#));
    /// assert_eq!(headers.get("tenant"), Some("acme"));
    /// ```
    #[must_use]
    pub fn decode(text: Option<&str>) -> Self {
        text.and_then(|text| serde_json::from_str(text).ok())
            .map(Self)
            .unwrap_or_default()
    }
}

impl<N: Into<String>, V: Into<String>> FromIterator<(N, V)> for Headers {
    fn from_iter<I: IntoIterator<Item = (N, V)>>(headers: I) -> Self {
        let pairs = headers.into_iter();
        Self(
            pairs
                .map(|(name, value)| (name.into(), value.into()))
                .collect(),
        )
    }
}
