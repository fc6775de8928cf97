//! Streams: events with consecutive offsets, and the saved offsets of consumers.

use std::collections::BTreeMap;

use alkstore::engine::{
    After, MAX_PER_STEP, NewEvent, Results, Scope, Streams, Topic, TrimStep, locked,
};
use alkstore::{Headers, Result, StreamEvent, StreamInfo};

use super::database::{State, Work};
use super::rules::{Rules, without_wide_characters};
use super::{Fault, Reference, ReferenceConn};

/// A stream with at least one publish.
#[derive(Debug, Clone, Default)]
pub(super) struct Stream {
    /// The greatest offset so far, also after a trim.
    pub(super) head: i64,
    pub(super) events: BTreeMap<i64, StreamEvent>,
}

impl Streams for Reference {
    async fn append_events(
        &self,
        scope: Scope<'_, ReferenceConn>,
        events: &[NewEvent<'_>],
    ) -> Result<Results<i64>> {
        let offsets = self.write_rows(
            scope,
            Fault::EventBatchCommitsInChunks,
            events,
            |work, events| work.append_events(events),
        );
        offsets.await.map(Results::from)
    }

    async fn stage_event(
        &self,
        scope: Scope<'_, ReferenceConn>,
        event: &NewEvent<'_>,
    ) -> Result<()> {
        self.write(scope, |work| {
            let headers = event
                .headers
                .filter(|_| !work.rules.breaks(Fault::AppendLosesHeaders));
            let offset = work.append_event(&NewEvent { headers, ..*event });
            if work.rules.breaks(Fault::CloseLosesAppends) {
                locked(&self.appended).push((event.stream.into(), offset));
            }
            if work.rules.breaks(Fault::AppendPublishesTwice) {
                work.append_event(event);
            }
        })
        .await
    }

    async fn read_events(
        &self,
        scope: Scope<'_, ReferenceConn>,
        stream: &str,
        after: After<'_>,
        limit: i64,
    ) -> Result<Vec<StreamEvent>> {
        self.read(scope, |work| work.read_events(stream, after, limit))
            .await
    }

    async fn read_page(
        &self,
        stream: &str,
        offset: i64,
        limit: i64,
        bytes: i64,
    ) -> Result<Vec<StreamEvent>> {
        self.read(Scope::AutoCommit, |work| {
            work.read_page(stream, offset, limit, bytes)
        })
        .await
    }

    async fn save_offset(
        &self,
        scope: Scope<'_, ReferenceConn>,
        stream: &str,
        consumer: &str,
        offset: i64,
    ) -> Result<bool> {
        self.write(scope, |work| work.save_offset(stream, consumer, offset))
            .await
    }

    async fn find_offset(
        &self,
        scope: Scope<'_, ReferenceConn>,
        stream: &str,
        consumer: &str,
    ) -> Result<i64> {
        self.read(scope, |work| work.find_offset(stream, consumer))
            .await
    }

    // `advance_offset` keeps its default body, so that the suite tests that too.

    async fn rewind_offset(
        &self,
        scope: Scope<'_, ReferenceConn>,
        stream: &str,
        consumer: &str,
        offset: i64,
    ) -> Result<bool> {
        self.write(scope, |work| work.rewind_offset(stream, consumer, offset))
            .await
    }

    async fn register_consumer(&self, stream: &str, consumer: &str) -> Result<()> {
        self.write(Scope::AutoCommit, |work| {
            let key = consumer_key(stream, consumer, work.rules.fault);
            work.state.offsets.entry(key).or_default();
        })
        .await
    }

    async fn register_consumer_at_end(&self, stream: &str, consumer: &str) -> Result<()> {
        self.write(Scope::AutoCommit, |work| {
            let key = consumer_key(stream, consumer, work.rules.fault);
            let head = work.state.streams.get(stream).map_or(0, |known| known.head);
            work.state.offsets.entry(key).or_insert(head);
        })
        .await
    }

    async fn register_consumer_by_key(&self, stream: &str, consumer: &str) -> Result<()> {
        self.write(Scope::AutoCommit, |work| {
            let key = consumer_key(stream, consumer, work.rules.fault);
            work.state.offsets.entry(key.clone()).or_default();
            if work.state.by_key.insert(key) {
                work.set_policy(consumer, work.policy(consumer));
            }
        })
        .await
    }

    async fn find_attempts(
        &self,
        scope: Scope<'_, ReferenceConn>,
        stream: &str,
        consumer: &str,
    ) -> Result<Option<i64>> {
        self.read(scope, |work| {
            let key = consumer_key(stream, consumer, work.rules.fault);
            Some(work.state.attempts.get(&key).copied().unwrap_or(0))
        })
        .await
    }

    async fn save_attempts(
        &self,
        scope: Scope<'_, ReferenceConn>,
        stream: &str,
        consumer: &str,
        attempts: i64,
    ) -> Result<()> {
        self.write(scope, |work| {
            let key = consumer_key(stream, consumer, work.rules.fault);
            work.state.offsets.entry(key.clone()).or_default();
            work.state.attempts.insert(key, attempts);
        })
        .await
    }

    async fn record_consumer_failure(
        &self,
        stream: &str,
        consumer: &str,
        after: i64,
        event: i64,
        error: &str,
    ) -> Result<()> {
        self.write(Scope::AutoCommit, |work| {
            let key = consumer_key(stream, consumer, work.rules.fault);
            if work.state.offsets.get(&key) != Some(&after) {
                return;
            }
            let (offset, failure) = work.state.failures.entry(key).or_default();
            if (*offset, failure.event) != (after, event) {
                *offset = after;
                (failure.event, failure.attempts, failure.since) = (event, 0, work.rules.now);
            }
            failure.attempts += 1;
            failure.error = error.into();
        })
        .await
    }

    async fn trim_events(&self, stream: &str, after: i64, up_to: i64) -> Result<TrimStep> {
        self.write(Scope::AutoCommit, |work| {
            work.trim_events(stream, after, up_to)
        })
        .await
    }
}

impl Work<'_> {
    pub(super) fn append_events(&mut self, events: &[NewEvent<'_>]) -> Vec<i64> {
        let mut offsets: Vec<_> = events
            .iter()
            .map(|event| self.append_event(event))
            .collect();
        if self.rules.breaks(Fault::PublishBatchReversed) {
            offsets.reverse();
        }
        offsets
    }

    fn append_event(&mut self, new: &NewEvent<'_>) -> i64 {
        let rules = self.rules;
        let highest = self.state.streams.values().map(|stream| stream.head).max();
        let stream = self
            .state
            .streams
            .entry(rules.stream_key(new.stream))
            .or_default();
        let offset = 1 + match rules.fault {
            Some(Fault::StreamsShareOffsets) => highest.unwrap_or(0),
            Some(Fault::OffsetsReusedAfterTrim) => stream
                .events
                .last_key_value()
                .map_or(0, |(offset, _)| *offset),
            _ => stream.head,
        };
        let offset = rules.narrowed(Fault::OffsetsNarrowed, offset);
        stream.head = offset;
        let created_at = match rules.fault {
            Some(Fault::EventTimeForgotten) => 0,
            _ => rules.narrowed(Fault::EventTimeNarrowed, rules.now),
        };
        let payload = rules.payload(new.payload);
        let mut event = StreamEvent::new(new.stream, offset, payload, created_at);
        event.key = match rules.fault {
            Some(Fault::KeyLost) => None,
            Some(Fault::MissingKeyIsEmpty) => Some(new.key.unwrap_or_default().into()),
            _ => new.key.map(Into::into),
        };
        event.headers = match rules.fault {
            Some(Fault::EventHeadersLost) => Headers::new(),
            Some(Fault::EventHeadersLoseWideCharacters) => {
                Headers::decode(new.headers.map(without_wide_characters).as_deref())
            }
            _ => Headers::decode(new.headers),
        };
        stream.events.insert(offset, event);
        if !rules.breaks(Fault::PublishWakesNobody) {
            self.wakes.add(Topic::stream(new.stream));
        }
        offset
    }

    fn read_events(&self, stream: &str, after: After<'_>, limit: i64) -> Vec<StreamEvent> {
        let rules = self.rules;
        let start = match after {
            After::Offset(offset) => offset,
            After::SavedBy(_) if rules.breaks(Fault::ReadIgnoresConsumer) => 0,
            After::SavedBy(consumer) => self.find_offset(stream, consumer),
        };
        let limit = match rules.fault {
            Some(Fault::ReadIgnoresLimit) => usize::MAX,
            _ => usize::try_from(limit).unwrap_or(0),
        };
        let streams = self.state.streams.iter().filter(|(name, _)| {
            **name == rules.stream_key(stream) || rules.breaks(Fault::ReadCrossesStreams)
        });
        let events = streams.flat_map(|(_, stream)| stream.events.values());
        let events = events.filter(|event| match rules.fault {
            Some(Fault::ReadInclusive) => event.offset >= start,
            _ => event.offset > start,
        });
        let mut events: Vec<_> = events.take(limit).cloned().collect();
        if rules.breaks(Fault::ReadDescending) {
            events.reverse();
        }
        events
    }

    fn read_page(&self, stream: &str, offset: i64, limit: i64, bytes: i64) -> Vec<StreamEvent> {
        let limit = match self.rules.fault {
            Some(Fault::PageIgnoresLimit) => i64::MAX,
            _ => limit,
        };
        let mut events = self.read_events(stream, After::Offset(offset), limit);
        for event in &mut events {
            match self.rules.fault {
                Some(Fault::PageLosesKeys) => event.key = None,
                Some(Fault::PageLosesHeaders) => event.headers = Headers::new(),
                Some(Fault::PageLosesTimes) => event.created_at = 0,
                _ => {}
            }
        }
        let mut left = match self.rules.fault {
            Some(Fault::PageIgnoresBytes) => usize::MAX,
            _ => usize::try_from(bytes).unwrap_or(usize::MAX),
        };
        let fits = |event: &StreamEvent| {
            let fits = left > 0;
            left = left.saturating_sub(event.size());
            fits
        };
        events.into_iter().take_while(fits).collect()
    }

    fn save_offset(&mut self, stream: &str, consumer: &str, offset: i64) -> bool {
        self.use_stale_rows(
            Fault::SaveIsNotLocked,
            |state| &mut state.offsets,
            |key, _| key.0 == stream && key.1 == consumer,
        );
        let rules = self.rules;
        let head = self
            .state
            .streams
            .get(stream)
            .map_or(0, |stream| stream.head);
        let saved = self.find_offset(stream, consumer);
        let stored = match rules.fault {
            Some(Fault::SavedOffsetMovesBack) if offset >= 1 => offset,
            Some(Fault::NegativeSaveStored) if saved == 0 => offset,
            Some(Fault::SaveStopsAtLastEvent) => offset.min(head).max(saved),
            _ => offset.max(saved),
        };
        if stored != saved {
            let key = consumer_key(stream, consumer, rules.fault);
            self.state.attempts.remove(&key);
        }
        if stored != 0 {
            self.state
                .offsets
                .insert(consumer_key(stream, consumer, rules.fault), stored);
        }
        match rules.fault {
            Some(Fault::SaveAlwaysMoves) => true,
            Some(Fault::SaveNeverMoves) => false,
            _ => stored > saved,
        }
    }

    fn rewind_offset(&mut self, stream: &str, consumer: &str, offset: i64) -> bool {
        let rules = self.rules;
        if self.find_offset(stream, consumer) <= offset && !rules.breaks(Fault::RewindMovesForwards)
        {
            return false;
        }
        let key = consumer_key(stream, consumer, rules.fault);
        self.state.failures.remove(&key);
        if !rules.breaks(Fault::RewindKeepsAttempts) {
            self.state.attempts.remove(&key);
        }
        match rules.fault {
            Some(Fault::RewindIgnored) => None,
            Some(Fault::RewindUnlistsConsumer) if offset == 0 => self.state.offsets.remove(&key),
            _ => self.state.offsets.insert(key, offset),
        };
        true
    }

    fn find_offset(&self, stream: &str, consumer: &str) -> i64 {
        let key = consumer_key(stream, consumer, self.rules.fault);
        self.state.offsets.get(&key).copied().unwrap_or(0)
    }

    fn trim_events(&mut self, name: &str, after: i64, up_to: i64) -> TrimStep {
        let rules = self.rules;
        let limit = match rules.fault {
            Some(Fault::TrimInOneStep) => usize::MAX,
            _ => usize::try_from(MAX_PER_STEP).unwrap_or(usize::MAX),
        };
        let events = self.state.streams.get(name);
        let offsets = events.into_iter().flat_map(|stream| stream.events.keys());
        let mut step = offsets.filter(|offset| **offset > after && **offset <= up_to);
        let next = limit
            .checked_sub(1)
            .and_then(|last| step.nth(last))
            .copied();
        let goes = |offset: i64| match rules.fault {
            Some(Fault::TrimTakesOneMore) => offset - 1 <= next.unwrap_or(up_to),
            Some(Fault::TrimExclusive) => offset < next.unwrap_or(up_to),
            _ => offset > after && offset <= next.unwrap_or(up_to),
        };
        let mut trimmed = 0;
        for (stream, Stream { events, .. }) in &mut self.state.streams {
            if stream == name || rules.breaks(Fault::TrimCrossesStreams) {
                let before = events.len();
                events.retain(|offset, _| !goes(*offset));
                trimmed += before - events.len();
            }
        }
        match rules.fault {
            Some(Fault::TrimWakes) => self.wakes.add(Topic::stream(name)),
            Some(Fault::TrimForgetsConsumers) => {
                self.state.offsets.retain(|(stream, _), _| stream != name);
            }
            Some(Fault::TrimMiscounts) => trimmed = usize::try_from(up_to).unwrap_or(0),
            _ => {}
        }
        TrimStep {
            trimmed: trimmed as u64,
            next: next.filter(|_| !rules.breaks(Fault::TrimStopsEarly)),
        }
    }
}

impl State {
    pub(super) fn import_event(&mut self, event: &StreamEvent) {
        let stream = self.streams.entry(event.stream.to_string()).or_default();
        stream.head = stream.head.max(event.offset);
        stream.events.insert(event.offset, event.clone());
    }

    pub(super) fn import_stream(&mut self, info: &StreamInfo) {
        let stream = self.streams.entry(info.name.clone()).or_default();
        stream.head = stream.head.max(info.head);
        let first = info.first.unwrap_or(i64::MAX);
        stream.events.retain(|offset, _| *offset >= first);
    }

    /// Adds the business rows and saved offsets that another transaction has committed.
    pub(super) fn merge(&mut self, of: &State) {
        self.rows.extend(of.rows.iter().cloned());
        for (consumer, offset) in &of.offsets {
            let saved = self.offsets.entry(consumer.clone()).or_default();
            *saved = (*saved).max(*offset);
        }
    }

    /// Takes over the greatest offsets, but no events.
    pub(super) fn keep_heads(&mut self, of: &State) {
        for (name, stream) in &of.streams {
            self.streams.entry(name.clone()).or_default().head = stream.head;
        }
    }
}

impl Rules {
    fn stream_key(self, name: &str) -> String {
        match self.fault {
            Some(Fault::StreamsFoldCase) => name.to_lowercase(),
            _ => name.into(),
        }
    }
}

fn consumer_key(stream: &str, consumer: &str, fault: Option<Fault>) -> (String, String) {
    match fault {
        Some(Fault::ConsumersShareOffset) => (stream.into(), String::new()),
        Some(Fault::StreamsShareConsumers) => (String::new(), consumer.into()),
        Some(Fault::ConsumersMergeWideCharacters) => {
            (stream.into(), without_wide_characters(consumer))
        }
        _ => (stream.into(), consumer.into()),
    }
}
