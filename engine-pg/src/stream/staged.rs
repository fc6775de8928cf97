//! Staged events, which get their offsets after they commit.
//!
//! Publishing locks a stream until commit, so a long transaction blocks other publishers. An append
//! avoids the lock by inserting into `staged_events` without an offset.
//!
//! Every read, publish and trim checks for staged events as part of its statement. If there are
//! any, it *moves* them with the SQL function `move_staged`, which locks the stream and assigns
//! offsets in chunks. If a writer holds that lock, publishers wait, while readers return what they
//! have and are woken later to retry. [`in_tx`] handles callers inside a transaction.
//!
//! See "Staged events" in `docs/decisions/postgres-offsets.md`.

mod in_tx;

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use alkstore::Result;
use alkstore::engine::{MAX_PER_STEP, NewEvent, Topic, locked, outlined};
use sqlx::postgres::PgRow;

use crate::Postgres;
use crate::notify::{OperationWakes, notify_one};
use crate::queue::MAX_BYTES_PER_CHUNK;
use crate::sql::{NOW, get, literal, set_lock_timeout};
use crate::statement::{Scope, Statement, arguments, reborrow};

pub(super) use in_tx::stale_snapshot;

const APPENDING: &str = "appending an event";
const MOVING: &str = "assigning offsets to appended events";

/// Delay before readers retry a move on a locked stream. They can't rely on a wake, because the
/// lock holder sends none if it rolls back.
const RETRY_PAUSE: Duration = Duration::from_millis(50);
/// The retry delay for read-only sessions. They depend on another process to move the events, which
/// sends no wake either.
const READ_ONLY_PAUSE: Duration = Duration::from_secs(1);

/// The number of staged events that justifies moving them in a separate commit.
const LARGE_BACKLOG: i64 = 1000;
/// Delays before each attempt at a background move. There are several attempts because the
/// appending transaction may still be open.
const BACKGROUND_PAUSES_MS: [u64; 3] = [100, 1000, 10_000];
/// Maximum number of streams whose appends are counted.
const MAX_COUNTED: usize = 10_000;

/// The outcome of a reader's attempt to move staged events.
#[derive(Debug, PartialEq)]
pub(super) enum Moved {
    /// Another call may move more.
    Some,
    /// No more events can be moved right now.
    Last,
    /// The reader's snapshot can't see the move, or no connection was available to perform it.
    Unseen,
}

/// The statements and per-store state for staged events.
#[derive(Debug)]
pub(super) struct Staging {
    insert: Statement,
    move_waiting: Statement,
    /// Moves events unless the stream is locked. Returns no row if the session can't write.
    try_move: Statement,
    /// Like `try_move`, but moves a smaller chunk and may use the reserved connection.
    try_move_outside_tx: Statement,
    /// For moves without a reader. Returns no row if nothing is staged.
    try_move_unread: Statement,
    in_tx: in_tx::Statements,
    /// Streams that already have a retry wake scheduled.
    retries: Mutex<HashSet<String>>,
    /// Number of appends to each stream.
    appends: Mutex<HashMap<String, i64>>,
    /// Held during a move in the background.
    background: tokio::sync::Mutex<()>,
}

impl Staging {
    pub(super) fn new(schema: &str, channel: &str) -> Self {
        let notify = notify_one(channel, "$wake");
        let insert = format!(
            "INSERT INTO {schema}.staged_events (created_at, stream, key, headers, payload)
             VALUES ({NOW}, $stream, $key, $headers, $payload)
             RETURNING {notify}"
        );
        let may_write = may_write(schema);
        let has_staged = may_have_staged(schema, "$stream");
        Self {
            insert: Statement::new(
                APPENDING,
                "clock_offset, stream, key, headers, payload, wake",
                insert,
            ),
            move_waiting: Statement::waiting(
                MOVING,
                "stream",
                move_sql(schema, true, MAX_PER_STEP, set_lock_timeout()),
            ),
            try_move: Statement::new(
                MOVING,
                "stream",
                move_sql(schema, false, MAX_PER_STEP, &may_write),
            ),
            try_move_outside_tx: Statement::new(
                MOVING,
                "stream",
                move_sql(schema, false, LARGE_BACKLOG, &may_write),
            )
            .allow_reserved(),
            try_move_unread: Statement::new(
                MOVING,
                "stream",
                move_sql(schema, false, LARGE_BACKLOG, &has_staged),
            ),
            in_tx: in_tx::Statements::new(schema),
            retries: Mutex::default(),
            appends: Mutex::default(),
            background: tokio::sync::Mutex::default(),
        }
    }

    /// Counts an append, and returns `true` after every [`LARGE_BACKLOG`] appends to the stream.
    fn count_append(&self, stream: &str) -> bool {
        let mut appends = locked(&self.appends);
        if let Some(count) = appends.get_mut(stream) {
            *count += 1;
            return *count % LARGE_BACKLOG == 0;
        }
        if appends.len() >= MAX_COUNTED {
            appends.clear();
        }
        appends.insert(stream.to_owned(), 1);
        false
    }
}

/// Moves one chunk of `$stream`'s staged events, if `condition` holds.
fn move_sql(schema: &str, waits: bool, rows: i64, condition: &str) -> String {
    format!(
        "SELECT {schema}.move_staged($stream, {waits}, {rows}, {MAX_BYTES_PER_CHUNK}) AS more WHERE {condition}"
    )
}

/// Returns whether a move hit its row or byte limit, or `None` if it didn't lock the stream.
fn has_more(rows: &[PgRow]) -> Result<Option<bool>> {
    rows.first().map_or(Ok(None), |row| get(row, "more"))
}

/// A SQL condition that is true if the session is allowed to move events.
fn may_write(schema: &str) -> String {
    let rights = [
        ("staged_events", "DELETE"),
        ("events", "INSERT"),
        ("streams", "UPDATE"),
    ];
    let rights = rights.map(|(table, right)| {
        let table = literal(&format!("{schema}.{table}"));
        format!("has_table_privilege({table}::regclass, '{right}')")
    });
    format!(
        "NOT current_setting('transaction_read_only')::bool AND {}",
        rights.join(" AND ")
    )
}

/// A condition that is false if a stream has no staged events.
pub(super) fn may_have_staged(schema: &str, name: &str) -> String {
    format!("{schema}.may_have_staged({name})")
}

impl Postgres {
    fn staging(&self) -> &Staging {
        &self.inner().statements.stream.staging
    }

    pub(super) async fn stage(&self, scope: Scope<'_>, event: &NewEvent<'_>) -> Result<()> {
        let inner = self.inner();
        let staging = self.staging();
        let wakes = OperationWakes::new(inner, &scope, [Topic::stream(event.stream)]);
        let arguments = |wakes: &[String]| {
            let arguments = arguments![inner.arguments(); stream = event.stream, key = event.key];
            let arguments = arguments
                .add("headers", event.headers)
                .add("payload", event.payload);
            arguments.add("wake", wakes.first().map_or("", String::as_str))
        };
        wakes.run(scope, &[&staging.insert], arguments).await?;
        if staging.count_append(event.stream) {
            self.move_in_background(event.stream);
        }
        Ok(())
    }

    /// Schedules a move, so that a stream with no readers doesn't build up a backlog for its next
    /// publish.
    fn move_in_background(&self, stream: &str) {
        let inner = Arc::downgrade(self.inner());
        let stream = stream.to_owned();
        self.inner().pool.background.spawn(async move {
            for pause in BACKGROUND_PAUSES_MS {
                tokio::time::sleep(Duration::from_millis(pause)).await;
                let Some(engine) = inner.upgrade().map(Self) else {
                    return;
                };
                let staging = engine.staging();
                // Moves share the reserved connection with heartbeats. Run one at a time, so that a
                // heartbeat waits for at most one chunk.
                let _guard = staging.background.lock().await;
                // Errors can be ignored, because the next read or publish moves the events.
                while let Ok(Some(true)) = engine
                    .move_chunk(Scope::AutoCommit, &staging.try_move_unread, &stream)
                    .await
                {}
            }
        });
    }

    /// Moves all of a stream's staged events in chunks, waiting for the stream's lock.
    pub(super) async fn move_all(&self, mut scope: Scope<'_>, stream: &str) -> Result<()> {
        let step = &self.staging().move_waiting;
        while self.move_chunk(reborrow(&mut scope), step, stream).await? == Some(true) {}
        Ok(())
    }

    /// Moves all of a stream's staged events in chunks, but stops if a publisher holds its lock.
    pub(super) async fn move_unless_locked(&self, stream: &str) -> Result<()> {
        let step = &self.staging().try_move_unread;
        while self.move_chunk(Scope::AutoCommit, step, stream).await? == Some(true) {}
        Ok(())
    }

    /// Moves all staged events of a stream that must precede a publish.
    pub(super) async fn move_before_publish(
        &self,
        mut scope: Scope<'_>,
        stream: &str,
    ) -> Result<()> {
        if matches!(scope, Scope::InTx(_)) {
            // Boxed, so that the futures of plain reads and publishes stay small.
            outlined(self.prepare_publish_in_tx(reborrow(&mut scope), stream)).await?;
        }
        self.move_all(scope, stream).await
    }

    /// Moves some staged events for a reader.
    pub(super) async fn move_some(&self, scope: Scope<'_>, stream: &str) -> Result<Moved> {
        if matches!(scope, Scope::InTx(_)) {
            return outlined(self.move_some_in_tx(scope, stream)).await;
        }
        let rows = self
            .run_on_stream(scope, &self.staging().try_move, stream)
            .await?;
        if rows.is_empty() {
            self.wake_after(READ_ONLY_PAUSE, stream);
            return Ok(Moved::Last);
        }
        Ok(self.moved(has_more(&rows)?, stream))
    }

    /// Interprets a reader's move, and schedules a retry wake if it couldn't lock the stream.
    fn moved(&self, more: Option<bool>, stream: &str) -> Moved {
        match more {
            Some(true) => return Moved::Some,
            Some(false) => {}
            None => self.wake_after(RETRY_PAUSE, stream),
        }
        Moved::Last
    }

    async fn move_chunk(
        &self,
        scope: Scope<'_>,
        step: &Statement,
        stream: &str,
    ) -> Result<Option<bool>> {
        has_more(&self.run_on_stream(scope, step, stream).await?)
    }

    async fn run_on_stream(
        &self,
        scope: Scope<'_>,
        statement: &Statement,
        stream: &str,
    ) -> Result<Vec<PgRow>> {
        let arguments = || arguments![stream];
        outlined(self.inner().run(scope, statement, arguments)).await
    }

    fn wake_after(&self, pause: Duration, stream: &str) {
        if !locked(&self.staging().retries).insert(stream.to_owned()) {
            return;
        }
        let inner = Arc::downgrade(self.inner());
        let stream = stream.to_owned();
        self.inner().pool.background.spawn(async move {
            tokio::time::sleep(pause).await;
            if let Some(inner) = inner.upgrade() {
                locked(&inner.statements.stream.staging.retries).remove(&stream);
                inner.hub().wake(Topic::stream(&stream));
            }
        });
    }
}
