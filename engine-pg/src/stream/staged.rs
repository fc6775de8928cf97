//! Staged events, which get their offsets after their commit.
//!
//! Each read, publish and trim looks for them in its own statement. If there are any, it calls the
//! function `move_staged` of the schema.

use std::collections::HashSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use alkstore::Result;
use alkstore::engine::{MAX_PER_STEP, NewEvent, Topic, locked};

use super::newest;
use crate::Postgres;
use crate::notify::{OperationWakes, notify_one};
use crate::queue::MAX_BYTES_PER_STEP;
use crate::schema::STAGED_EVENTS;
use crate::sql::{NOW, get, literal, set_lock_timeout};
use crate::statement::{Arguments, Scope, Statement, reborrow};

const APPENDING: &str = "appending an event";
const MOVING: &str = "giving offsets to appended events";

/// Pause until readers try again to move events. The transaction that holds their stream may roll back,
/// which wakes nobody.
const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// The statements for staged events, and the state of their use by this store.
#[derive(Debug)]
pub(super) struct Staging {
    prepare: Statement,
    insert: Statement,
    move_waiting: Statement,
    move_own: Statement,
    try_move: Statement,
    try_move_beside_tx: Statement,
    is_prepared: AtomicBool,
    /// Streams whose readers are woken after [`RETRY_PAUSE`].
    retries: Mutex<HashSet<String>>,
}

impl Staging {
    pub(super) fn new(schema: &str, channel: &str) -> Self {
        let (notify, wait) = (notify_one(channel, "$6"), set_lock_timeout(2));
        let insert = format!(
            "INSERT INTO {schema}.staged_events (created_at, stream, key, headers, payload)
             VALUES ({NOW}, $2, $3, $4, $5) RETURNING {notify}"
        );
        let step = |waits: bool| {
            format!(
                "SELECT {schema}.move_staged($1, {waits}, {MAX_PER_STEP}, {MAX_BYTES_PER_STEP}) AS more"
            )
        };
        let rows = rows(schema, "$1", &start(schema, "$1"));
        let own =
            format!("EXISTS (SELECT FROM {rows} AND writer = pg_current_xact_id_if_assigned())");
        Self {
            prepare: prepare(schema).upkeep(),
            insert: Statement::new(APPENDING, insert),
            move_waiting: Statement::waiting(MOVING, format!("{} WHERE {wait}", step(true))),
            move_own: Statement::new(MOVING, format!("{} WHERE {own}", step(true))),
            try_move: Statement::new(MOVING, step(false)),
            try_move_beside_tx: Statement::new(MOVING, step(false)).upkeep(),
            is_prepared: AtomicBool::new(false),
            retries: Mutex::default(),
        }
    }
}

/// Raises the schema's version. It also resets starts of scans that are ahead of the sequence, which
/// logical replication does not copy.
fn prepare(schema: &str) -> Statement {
    let sequence = literal(&format!("{schema}.staged_events_seq"));
    let text = format!(
        "WITH restarted AS (
             UPDATE {schema}.streams SET staged_after = 0, staged_mark = 0
             WHERE staged_mark >= (SELECT nextval({sequence}))
         )
         UPDATE {schema}.schema_version SET version = {STAGED_EVENTS} WHERE version < {STAGED_EVENTS}"
    );
    Statement::new(APPENDING, text)
}

/// The id after which a stream may have staged events.
fn start(schema: &str, name: &str) -> String {
    format!("coalesce(({}), 0)", newest(schema, "staged_after", name))
}

fn rows(schema: &str, name: &str, start: &str) -> String {
    format!("{schema}.staged_events WHERE stream = {name} AND id > {start}")
}

/// A condition that a stream has staged events.
pub(super) fn has_staged(schema: &str, name: &str) -> String {
    has_staged_after(schema, name, &start(schema, name))
}

/// The condition of [`has_staged`] for a statement that has the stream's `staged_after`. With `EXISTS`
/// the planner could prefer a scan of the table.
pub(super) fn has_staged_after(schema: &str, name: &str, start: &str) -> String {
    let rows = rows(schema, name, start);
    format!("((SELECT id FROM {rows} ORDER BY id LIMIT 1) IS NOT NULL)")
}

impl Postgres {
    fn staging(&self) -> &Staging {
        &self.inner().statements.stream.staging
    }

    pub(super) async fn stage(&self, scope: Scope<'_>, event: &NewEvent<'_>) -> Result<()> {
        let (inner, staging) = (self.inner(), self.staging());
        if !staging.is_prepared.load(Ordering::Acquire) {
            // In the caller's transaction, other first appends would wait for the row of the version.
            Box::pin(inner.run(Scope::AutoCommit, &staging.prepare, Arguments::default)).await?;
            staging.is_prepared.store(true, Ordering::Release);
        }
        let wakes = OperationWakes::new(inner, &scope, [Topic::stream(event.stream)]);
        let arguments = |wakes: &[String]| {
            let arguments = inner.arguments().add(event.stream).add(event.key);
            let arguments = arguments.add(event.headers).add(event.payload);
            arguments.add(wakes.first().map_or("", String::as_str))
        };
        wakes
            .run(scope, &[&staging.insert], arguments)
            .await
            .map(drop)
    }

    /// Moves all staged events of a stream in steps. It waits for the stream's row.
    pub(super) async fn move_all(&self, mut scope: Scope<'_>, stream: &str) -> Result<()> {
        let step = &self.staging().move_waiting;
        while self.move_step(reborrow(&mut scope), step, stream).await? == Some(true) {}
        Ok(())
    }

    /// Moves some staged events for a reader, and returns `true` if another call may move more. A
    /// reader's transaction locks the stream only if it has staged events itself.
    pub(super) async fn move_some(&self, scope: Scope<'_>, stream: &str) -> Result<bool> {
        let staging = self.staging();
        let step = match scope {
            Scope::AutoCommit => &staging.try_move,
            Scope::InTx(_) => match self.move_step(scope, &staging.move_own, stream).await? {
                Some(more) => return Ok(more),
                None => &staging.try_move_beside_tx,
            },
        };
        let more = self.move_step(Scope::AutoCommit, step, stream).await?;
        if more.is_none() {
            self.wake_for_retry(stream);
        }
        Ok(more == Some(true))
    }

    /// Runs a move. Returns whether it has reached a limit, or `None` if it has not locked the stream.
    async fn move_step(
        &self,
        scope: Scope<'_>,
        step: &Statement,
        stream: &str,
    ) -> Result<Option<bool>> {
        let arguments = || Arguments::default().add(stream);
        // Boxed, so that the futures of plain reads and publishes stay small.
        let rows = Box::pin(self.inner().run(scope, step, arguments)).await?;
        rows.first().map_or(Ok(None), |row| get(row, "more"))
    }

    fn wake_for_retry(&self, stream: &str) {
        if !locked(&self.staging().retries).insert(stream.to_owned()) {
            return;
        }
        let (inner, stream) = (Arc::downgrade(self.inner()), stream.to_owned());
        self.inner().pool.background.spawn(async move {
            tokio::time::sleep(RETRY_PAUSE).await;
            if let Some(inner) = inner.upgrade() {
                locked(&inner.statements.stream.staging.retries).remove(&stream);
                inner.hub().wake(Topic::stream(&stream));
            }
        });
    }
}
