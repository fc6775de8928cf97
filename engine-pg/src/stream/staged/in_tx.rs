//! Moving staged events when the caller is inside a transaction.
//!
//! Moving them in that transaction would lock the stream until it ends, and a rollback would revoke
//! offsets that the caller had already read. So readers move events on another connection. Only a
//! transaction that publishes, or reads its own appends, moves them itself.
//!
//! Above `READ COMMITTED`, the transaction's snapshot hides both that move and newer appends. A
//! read then fails with a transient error rather than returning nothing, and a publish fails rather
//! than overtaking an append that it can't see.
//!
//! See "Inside a transaction" in `docs/decisions/postgres-offsets.md`.

use std::sync::Arc;
use std::time::Duration;

use alkstore::engine::outlined;
use alkstore::{Error, Result};
use sqlx::postgres::PgRow;
use tokio::runtime::Handle;
use tokio::time::timeout;

use super::{LARGE_BACKLOG, MOVING, Moved, has_more};
use crate::Postgres;
use crate::execute::single_attempt;
use crate::sql::get;
use crate::statement::{Scope, Statement, arguments, reborrow};

/// How long a transaction waits for a statement on another connection.
const OUTSIDE_TX_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(super) struct Statements {
    view: Statement,
    /// Returns a row if any staged event is invisible to `$snapshot`.
    find_unseen: Statement,
    /// Held during [`Postgres::move_detached`].
    detached_move: Arc<tokio::sync::Mutex<()>>,
}

impl Statements {
    pub(super) fn new(schema: &str) -> Self {
        let own = "pg_current_xact_id_if_assigned()";
        let view = format!(
            "SELECT {own} IS NOT NULL AND EXISTS (SELECT FROM {schema}.staged_writers($stream, {own}, 1)) AS has_own,
                 (SELECT count(*) = {LARGE_BACKLOG} AND count(*) FILTER (WHERE writer = {own}) < {LARGE_BACKLOG} / 2
                     FROM {schema}.staged_writers($stream, NULL, {LARGE_BACKLOG}) AS writer) AS has_many,
                 CASE WHEN current_setting('transaction_isolation') IN ('repeatable read', 'serializable')
                     THEN pg_current_snapshot()::text END AS snapshot"
        );
        let find_unseen = format!(
            "SELECT FROM {schema}.staged_writers($stream, NULL, NULL) AS writer
             WHERE NOT pg_visible_in_snapshot(writer, $snapshot::text::pg_snapshot) LIMIT 1"
        );
        Self {
            detached_move: Arc::default(),
            view: Statement::reading(MOVING, "stream", view),
            find_unseen: Statement::reading(MOVING, "stream, snapshot", find_unseen)
                .allow_reserved(),
        }
    }
}

/// The staged events of a stream, as a transaction sees them.
#[derive(Default)]
struct View {
    /// Whether this transaction appended any of the events.
    has_own: bool,
    /// Whether there are at least [`LARGE_BACKLOG`], of which most come from other transactions.
    has_many: bool,
    /// `None` in READ COMMITTED.
    snapshot: Option<String>,
}

/// The transient error for a transaction that can't see the offsets of staged events.
pub(crate) fn stale_snapshot(operation: &str) -> Error {
    Error::transient(
        format!("{operation} failed, it conflicted with another transaction"),
        "the offsets of appended events are not visible to this transaction: retry it; if \
         appends are frequent, use `send_tx` or READ COMMITTED",
    )
}

impl Postgres {
    pub(super) async fn prepare_publish_in_tx(&self, scope: Scope<'_>, stream: &str) -> Result<()> {
        let view = self.view(scope, stream).await?;
        self.prepare_own_offsets(&view, stream).await
    }

    pub(super) async fn move_some_in_tx(
        &self,
        mut scope: Scope<'_>,
        stream: &str,
    ) -> Result<Moved> {
        let view = self.view(reborrow(&mut scope), stream).await?;
        let staging = self.staging();
        if view.has_own {
            self.prepare_own_offsets(&view, stream).await?;
            let more = self
                .move_chunk(scope, &staging.move_waiting, stream)
                .await?;
            return Ok(self.moved(more, stream));
        }
        let Some(rows) = self.move_outside_tx(stream).await? else {
            return Ok(Moved::Unseen);
        };
        Ok(match has_more(&rows)? {
            Some(_) if view.snapshot.is_some() => Moved::Unseen,
            more => self.moved(more, stream),
        })
    }

    /// Prepares for the transaction to assign offsets to its own events.
    ///
    /// Fails if they could overtake an event that its snapshot can't see. A large backlog is moved
    /// on another connection first, so that a rollback doesn't undo the work.
    async fn prepare_own_offsets(&self, view: &View, stream: &str) -> Result<()> {
        let mut is_stale = false;
        if let Some(snapshot) = &view.snapshot {
            let arguments = || arguments![stream, snapshot];
            let unseen = self.inner().run(
                Scope::AutoCommit,
                &self.staging().in_tx.find_unseen,
                arguments,
            );
            let Some(unseen) = with_short_timeout(outlined(unseen)).await? else {
                return Err(Error::transient(
                    format!("{MOVING} timed out"),
                    "no connection was free to check for events newer than the transaction's \
                     snapshot: retry the transaction, or use `send_tx` or READ COMMITTED",
                ));
            };
            is_stale = !unseen.is_empty();
        }
        if view.has_many || is_stale {
            while let Some(rows) = self.move_outside_tx(stream).await?
                && has_more(&rows)? == Some(true)
            {}
        }
        if is_stale {
            Err(stale_snapshot(MOVING))
        } else {
            Ok(())
        }
    }

    async fn view(&self, scope: Scope<'_>, stream: &str) -> Result<View> {
        let rows = self
            .run_on_stream(scope, &self.staging().in_tx.view, stream)
            .await?;
        rows.first().map_or(Ok(View::default()), |row| {
            Ok(View {
                has_own: get(row, "has_own")?,
                has_many: get(row, "has_many")?,
                snapshot: get(row, "snapshot")?,
            })
        })
    }

    /// Moves some events on another connection, which may be the reserved one.
    async fn move_outside_tx(&self, stream: &str) -> Result<Option<Vec<PgRow>>> {
        let step = self.run_on_stream(
            Scope::AutoCommit,
            &self.staging().try_move_outside_tx,
            stream,
        );
        let rows = with_short_timeout(step).await?;
        if rows.is_none() {
            self.move_detached(stream);
        }
        Ok(rows)
    }

    /// Moves one chunk on a detached task. Otherwise, a move that takes longer than
    /// [`OUTSIDE_TX_TIMEOUT`] would be cancelled on every retry of the transaction and never finish.
    ///
    /// The task uses a pooled connection, leaving the reserved one for heartbeats. It queues for
    /// the stream's lock so that it gets ahead of further retries.
    fn move_detached(&self, stream: &str) {
        let guard = Arc::clone(&self.staging().in_tx.detached_move).try_lock_owned();
        let (Ok(guard), Ok(runtime)) = (guard, Handle::try_current()) else {
            return;
        };
        let engine = self.clone();
        let stream = stream.to_owned();
        runtime.spawn(async move {
            let step = &engine.staging().move_waiting;
            let step = engine.move_chunk(Scope::AutoCommit, step, &stream);
            // One long attempt keeps our place in the lock queue until a competing retry's move is
            // cancelled. If it fails, the next retry spawns a new task.
            single_attempt(2 * OUTSIDE_TX_TIMEOUT, step).await.ok();
            drop(guard);
        });
    }
}

/// Awaits a statement on another connection. Returns `None` on a timeout or transient error.
async fn with_short_timeout(
    rows: impl Future<Output = Result<Vec<PgRow>>>,
) -> Result<Option<Vec<PgRow>>> {
    match timeout(OUTSIDE_TX_TIMEOUT, rows).await {
        Ok(Err(error)) if !error.is_transient() => Err(error),
        rows => Ok(rows.ok().and_then(Result::ok)),
    }
}
