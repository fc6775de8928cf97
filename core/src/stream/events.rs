//! Validating, encoding and writing new events. Every publishing method goes through here.

use std::iter::once;

use serde::Serialize;
use tracing::Instrument as _;

use crate::command::{Command, EventArguments};
use crate::engine::{Engine, MaybeEngine, NewEvent, Results, Topic};
use crate::error::Result;
use crate::headers::Headers;
use crate::name::{self, Names};
use crate::payload::Encoded;
use crate::store::Store;
use crate::store::headers::HeaderFn;
use crate::telemetry;
use crate::tx::{HasConnection, Tx};

/// Valid, encoded events of one stream.
pub(super) struct Events<'a> {
    stream: &'a str,
    keys: Names<'a>,
    payloads: Encoded,
    headers: Option<String>,
}

impl<'a> Events<'a> {
    pub(super) fn new<'p, E: MaybeEngine, P: Serialize + ?Sized + 'p>(
        store: &Store<E>,
        stream: &'a str,
        keys: Names<'a>,
        headers: &Headers,
        other_header_fn: Option<&HeaderFn>,
        payloads: impl ExactSizeIterator<Item = &'p P>,
    ) -> Result<Self> {
        name::check_shared(stream)?;
        keys.check(name::check_key)?;
        let payloads = Encoded::new(payloads, store.payload_limit())?;
        Ok(Self {
            stream,
            keys,
            payloads,
            headers: store.headers(headers, other_header_fn)?,
        })
    }

    pub(super) fn one<E: Engine, P: Serialize + ?Sized>(
        store: &Store<E>,
        stream: &'a str,
        key: Option<&'a str>,
        payload: &P,
    ) -> Result<Self> {
        Self::new(
            store,
            stream,
            Names::Same(key),
            &Headers::new(),
            None,
            once(payload),
        )
    }

    /// Publishes the events and commits. Returns their offsets.
    pub(super) async fn publish<E: Engine>(&self, store: &Store<E>) -> Result<Results<i64>> {
        match &self.all()[..] {
            [] => store.engine_if_open().map(|_| Results::new()),
            events => store.append_events(events).await,
        }
    }

    /// Publishes the events in a transaction. Returns their offsets.
    pub(super) async fn publish_tx<E: Engine, C: HasConnection<E::Conn>>(
        &self,
        tx: &mut Tx<E, C>,
    ) -> Result<Results<i64>> {
        let events = self.all();
        tx.wakes.add(Topic::stream(self.stream));
        let offsets = tx.run(async |engine, scope| engine.append_events(scope, &events).await);
        offsets
            .instrument(telemetry::send("publish", self.stream, events.len()))
            .await
    }

    /// Stages the events in a transaction. Their offsets are assigned after it commits.
    pub(super) async fn append_tx<E: Engine, C: HasConnection<E::Conn>>(
        &self,
        tx: &mut Tx<E, C>,
    ) -> Result<()> {
        for event in &self.all() {
            tx.wakes.add(Topic::stream(self.stream));
            let staged = tx.run(async |engine, scope| engine.stage_event(scope, event).await);
            staged
                .instrument(telemetry::send("publish", self.stream, 1))
                .await?;
        }
        Ok(())
    }

    pub(super) fn command(&self) -> Result<String> {
        let arguments: Result<_> = self.all().iter().map(EventArguments::new).collect();
        Command::Events(arguments?).encode()
    }

    fn all(&self) -> Results<NewEvent<'_>> {
        let event = |(n, payload)| NewEvent {
            stream: self.stream,
            key: self.keys.get(n),
            payload,
            headers: self.headers.as_deref(),
        };
        self.payloads.iter().enumerate().map(event).collect()
    }
}
