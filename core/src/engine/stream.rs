//! The engine trait and types for event streams.

use std::future::Future;
use std::sync::Arc;

use alkstore_macros::facade;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::engine::{Backend, Results, Scope};
use crate::engine::{EventId, Stamp};
use crate::error::{Error, Result};
use crate::headers::Headers;
use crate::payload;

/// An event to append.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NewEvent<'a> {
    /// The stream.
    pub stream: &'a str,
    /// The key, if any: not empty, of up to 1 MiB.
    pub key: Option<&'a str>,
    /// The encoded payload, stored as it is.
    pub payload: &'a [u8],
    /// The encoded headers, if there are any, stored as they are.
    pub headers: Option<&'a str>,
}

/// Start of a read, exclusive.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum After<'a> {
    /// This offset.
    Offset(i64),
    /// The offset that this consumer has saved, or 0 if it has saved none.
    SavedBy(&'a str),
}

/// A published event. Its payload is serialized in the same way as a [`Job`](crate::Job)'s.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct StreamEvent {
    /// Position in the stream: 1, 2, 3 … in commit order.
    pub offset: i64,
    /// The stream's name. Events from the same read share the allocation.
    pub stream: Arc<str>,
    /// The key it was published with.
    pub key: Option<String>,
    /// The encoded payload, byte for byte as it was published.
    #[serde(with = "payload::text")]
    pub payload: Vec<u8>,
    /// Headers that it was published with.
    pub headers: Headers,
    /// When the event was published, in unix seconds. Events are ordered by offset, not by time.
    pub created_at: i64,
    /// For engines: the event's stamp. See [`Streams::read_page_after`].
    #[doc(hidden)]
    #[serde(skip)]
    pub stamp: Stamp,
}

impl StreamEvent {
    /// Creates an event without a key, for engines.
    ///
    /// ```
    /// use alkstore::StreamEvent;
    ///
    /// let mut event = StreamEvent::new("orders", 1, b"1".to_vec(), 1_700_000_000);
    /// event.key = Some("customer-7".to_owned());
    /// ```
    #[must_use]
    pub fn new(
        stream: impl Into<Arc<str>>,
        offset: i64,
        payload: Vec<u8>,
        created_at: i64,
    ) -> Self {
        Self {
            offset,
            stream: stream.into(),
            key: None,
            payload,
            headers: Headers::new(),
            created_at,
            stamp: Stamp::default(),
        }
    }

    /// Returns the combined size of the payload, key and headers in bytes. Subscriptions use this
    /// to limit their page size.
    ///
    /// ```
    /// # fn example(event: alkstore::StreamEvent) {
    /// assert!(event.size() >= event.payload.len());
    /// # }
    /// ```
    #[must_use]
    pub fn size(&self) -> usize {
        self.payload.len() + self.key.as_ref().map_or(0, String::len) + self.headers.size()
    }

    /// Decodes the payload.
    ///
    /// # Errors
    ///
    /// [`Error::Codec`] if the bytes are not a `T`.
    ///
    /// ```
    /// # fn example(event: alkstore::StreamEvent) -> alkstore::Result<()> {
    /// let text: String = event.payload_as()?;
    /// # Ok(()) }
    /// ```
    pub fn payload_as<T: DeserializeOwned>(&self) -> Result<T> {
        payload::decode(&self.payload)
    }
}

/// Result of one step of a trim.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct TrimStep {
    /// The number of events deleted.
    pub trimmed: u64,
    /// Last offset of the step, or `None` if nothing is left to trim.
    pub next: Option<i64>,
}

/// Operations on streams.
#[facade]
pub trait Streams: Backend {
    /// Appends events, wakes their streams, and returns their offsets. A stream's offsets must be
    /// gapless, in commit order, and never reused.
    ///
    /// **Required.**
    fn append_events(
        &self,
        scope: Scope<'_, Self::Conn>,
        events: &[NewEvent<'_>],
    ) -> impl Future<Output = Result<Results<i64>>> + Send;

    /// Appends an event whose offset may be assigned after the commit, and wakes the stream. Reads,
    /// publishes, trims and listings must treat the event as published as soon as it commits.
    ///
    /// **Optional** (concurrent writers). The default calls [`Streams::append_events`], which is
    /// fine for a single-writer engine.
    fn stage_event(
        &self,
        scope: Scope<'_, Self::Conn>,
        event: &NewEvent<'_>,
    ) -> impl Future<Output = Result<()>> + Send {
        async move { self.append_events(scope, &[*event]).await.map(drop) }
    }

    /// Assigns offsets to committed events from [`Streams::stage_event`]. Unlike a read, this waits
    /// for any transaction that is publishing to the stream.
    ///
    /// **Optional** (concurrent writers). The default does nothing.
    fn publish_staged(&self, stream: &str) -> impl Future<Output = Result<()>> + Send {
        let _ = stream;
        async { Ok(()) }
    }

    /// Returns the highest offset that a committed event has had, or 0. First assign offsets to staged
    /// events, unless that would wait for a transaction.
    ///
    /// **Optional** (concurrent writers). The default returns `None`, and the store then uses
    /// [`Operate::list_streams`](super::Operate::list_streams).
    fn head_without_staged(
        &self,
        stream: &str,
    ) -> impl Future<Output = Result<Option<i64>>> + Send {
        let _ = stream;
        async { Ok(None) }
    }

    /// Returns up to `limit` events by ascending offset; `limit` is at least 1. In a transaction,
    /// [`After::SavedBy`] locks the consumer's offset as [`Streams::find_offset`] does.
    ///
    /// **Required.**
    fn read_events(
        &self,
        scope: Scope<'_, Self::Conn>,
        stream: &str,
        after: After<'_>,
        limit: i64,
    ) -> impl Future<Output = Result<Vec<StreamEvent>>> + Send;

    /// Returns up to `limit` events after `offset`, in order, for a subscription.
    ///
    /// **Required.**
    ///
    /// Stop after the event that brings the total [`StreamEvent::size`] to `bytes` or more. Both
    /// limits are at least 1, so a page is empty only at the end of the stream. Don't load more
    /// than the page into memory.
    fn read_page(
        &self,
        stream: &str,
        offset: i64,
        limit: i64,
        bytes: i64,
    ) -> impl Future<Output = Result<Vec<StreamEvent>>> + Send;

    /// Like [`Streams::read_page`], but returns `None` if a failover has [lost](EventId) the event
    /// `last`. The check and the read must reach the same server.
    ///
    /// **Optional** (lost commits). Only called for events with a `StreamEvent::stamp`. The
    /// default checks nothing.
    fn read_page_after(
        &self,
        stream: &str,
        last: EventId,
        limit: i64,
        bytes: i64,
    ) -> impl Future<Output = Result<Option<Vec<StreamEvent>>>> + Send {
        async move {
            self.read_page(stream, last.offset, limit, bytes)
                .await
                .map(Some)
        }
    }

    /// Like [`Streams::advance_offset`] if `from` is set, and otherwise like [`Streams::save_offset`].
    /// Also returns `false`, and changes nothing, if a failover has [lost](EventId) the event `last`.
    ///
    /// **Optional** (lost commits). The default calls one of those methods, and ignores `last`.
    fn move_offset(
        &self,
        scope: Scope<'_, Self::Conn>,
        stream: &str,
        consumer: &str,
        from: Option<i64>,
        to: i64,
        last: EventId,
    ) -> impl Future<Output = Result<bool>> + Send {
        let _ = last;
        async move {
            match from {
                Some(from) => self.advance_offset(scope, stream, consumer, from, to).await,
                None => self.save_offset(scope, stream, consumer, to).await,
            }
        }
    }

    /// Saves a consumer's offset. Returns `false`, and changes nothing, if the consumer has saved
    /// this offset or a greater one, or if `offset` is below 1.
    ///
    /// **Required.**
    fn save_offset(
        &self,
        scope: Scope<'_, Self::Conn>,
        stream: &str,
        consumer: &str,
        offset: i64,
    ) -> impl Future<Output = Result<bool>> + Send;

    /// Returns the offset that a consumer has saved, or 0 if it has saved none. In a transaction
    /// the offset is locked until the end: other transactions that read or save it wait.
    ///
    /// **Required.**
    fn find_offset(
        &self,
        scope: Scope<'_, Self::Conn>,
        stream: &str,
        consumer: &str,
    ) -> impl Future<Output = Result<i64>> + Send;

    /// Changes the consumer's offset to `to` if it currently equals `from`. Otherwise returns
    /// `false`. A consumer without a saved offset is at 0, and `to` is always greater than `from`.
    ///
    /// **Optional** (performance). The default calls [`Streams::find_offset`] and then
    /// [`Streams::save_offset`], which is only atomic in a transaction. The store therefore calls
    /// this method in one, unless [`Streams::advances_offsets_atomically`] returns `true`.
    fn advance_offset(
        &self,
        scope: Scope<'_, Self::Conn>,
        stream: &str,
        consumer: &str,
        from: i64,
        to: i64,
    ) -> impl Future<Output = Result<bool>> + Send {
        async move {
            let mut scope = scope;
            let same = match &mut scope {
                Scope::AutoCommit => Scope::AutoCommit,
                Scope::InTx(connection) => Scope::InTx(&mut **connection),
            };
            if self.find_offset(same, stream, consumer).await? != from {
                return Ok(false);
            }
            self.save_offset(scope, stream, consumer, to).await
        }
    }

    /// Returns whether the store may call [`Streams::advance_offset`] with [`Scope::AutoCommit`].
    /// A consumer without a transaction then needs only that one call per event of a backlog.
    ///
    /// **Optional** (performance). The default returns `false`.
    ///
    /// Return `true` only if you override `advance_offset` with an atomic compare-and-set. The store
    /// asks before and after each handler call. Return `false` once you can no longer begin
    /// transactions, so that consumers stop as they otherwise would.
    fn advances_offsets_atomically(&self) -> bool {
        false
    }

    /// Moves a consumer back to `offset`, which is at least 0, and resets its stored attempts. The
    /// consumer stays listed. Returns `false` and changes nothing unless the saved offset is
    /// greater than `offset`.
    ///
    /// **Optional** (rewinding consumers). The default returns an error.
    fn rewind_offset(
        &self,
        scope: Scope<'_, Self::Conn>,
        stream: &str,
        consumer: &str,
        offset: i64,
    ) -> impl Future<Output = Result<bool>> + Send {
        let _ = (scope, stream, consumer, offset);
        let lack = "the engine lacks `Streams::rewind_offset`";
        async move { Err(Error::unsupported("rewinding a consumer failed", lack)) }
    }

    /// Registers a consumer at offset 0, unless it has already saved an offset.
    ///
    /// **Optional** (stored consumer state). The default does nothing, so a consumer is only listed
    /// once it saves an offset.
    fn register_consumer(
        &self,
        stream: &str,
        consumer: &str,
    ) -> impl Future<Output = Result<()>> + Send {
        let _ = (stream, consumer);
        async { Ok(()) }
    }

    /// Registers a consumer at the stream's last committed offset, even if that event was trimmed,
    /// or at 0 if there is none. Does nothing if the consumer is already listed, even at offset 0.
    ///
    /// **Optional** (starting at the end). The default returns an error.
    ///
    /// Check, register and set the offset in one atomic write. Give committed events from
    /// [`Streams::stage_event`] their offsets first, but don't wait for a transaction that is
    /// publishing: its events commit after the start, so they must not be skipped.
    fn register_consumer_at_end(
        &self,
        stream: &str,
        consumer: &str,
    ) -> impl Future<Output = Result<()>> + Send {
        let _ = (stream, consumer);
        let lack = "the engine lacks `Streams::register_consumer_at_end`";
        async move { Err(Error::unsupported("`start_at_end` failed", lack)) }
    }

    /// Registers a by-key consumer, as [`Streams::register_consumer`] does.
    ///
    /// **Optional** (policies). The default returns an error.
    ///
    /// Until the consumer is deleted, list it with [`by_key`](crate::ConsumerInfo::by_key). The queue
    /// named after it must have a group limit of 1 and `hold_on_dead`, and neither option that frees a
    /// group applies there, whatever policy is set on that queue. Importing a consumer with
    /// `by_key` has the same effect.
    fn register_consumer_by_key(
        &self,
        stream: &str,
        consumer: &str,
    ) -> impl Future<Output = Result<()>> + Send {
        let _ = (stream, consumer);
        let lack = "the engine lacks `Streams::register_consumer_by_key`";
        async move {
            Err(Error::unsupported(
                "starting a consumer by key failed",
                lack,
            ))
        }
    }

    /// Returns the count stored by [`Streams::save_attempts`], or 0 if the consumer's offset has
    /// changed since.
    ///
    /// **Optional** (stored consumer state). The default returns `None`, which makes workers count
    /// attempts in memory.
    fn find_attempts(
        &self,
        scope: Scope<'_, Self::Conn>,
        stream: &str,
        consumer: &str,
    ) -> impl Future<Output = Result<Option<i64>>> + Send {
        let _ = (scope, stream, consumer);
        async { Ok(None) }
    }

    /// Stores the number of attempts at a consumer's next event, and registers the consumer. Only
    /// called if [`Streams::find_attempts`] returns `Some`.
    ///
    /// **Optional** (stored consumer state). The default returns an error.
    fn save_attempts(
        &self,
        scope: Scope<'_, Self::Conn>,
        stream: &str,
        consumer: &str,
        attempts: i64,
    ) -> impl Future<Output = Result<()>> + Send {
        let _ = (scope, stream, consumer, attempts);
        let lack = "the engine lacks `Streams::save_attempts`";
        async move { Err(Error::unsupported("counting an attempt failed", lack)) }
    }

    /// Records a failed attempt at the event with offset `event`, for
    /// [`ConsumerInfo::failure`](crate::ConsumerInfo::failure). Does nothing unless the consumer's
    /// saved offset is `after`. `error` is already truncated, and contains no NUL.
    ///
    /// **Optional** (errors of failing consumers). The default does nothing.
    ///
    /// Keep one failure per consumer. Another failure of the same event increments its count and
    /// replaces its error. List it only while the saved offset is `after`, and delete it when the
    /// consumer is rewound or deleted. Don't lock the offset or change the count of
    /// [`Streams::save_attempts`].
    fn record_consumer_failure(
        &self,
        stream: &str,
        consumer: &str,
        after: i64,
        event: i64,
        error: &str,
    ) -> impl Future<Output = Result<()>> + Send {
        let _ = (stream, consumer, after, event, error);
        async { Ok(()) }
    }

    /// Trims part of a stream in one commit, deleting events with `after < offset <= up_to` in
    /// order.
    ///
    /// **Required.**
    ///
    /// Delete at most [`MAX_PER_STEP`](crate::engine::MAX_PER_STEP) events, and at least one if any
    /// qualify. A single-writer engine may delete more, if the trim would otherwise fall behind the publishers.
    /// Don't wake any receivers.
    fn trim_events(
        &self,
        stream: &str,
        after: i64,
        up_to: i64,
    ) -> impl Future<Output = Result<TrimStep>> + Send;
}
