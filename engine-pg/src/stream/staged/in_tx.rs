//! Moves for a call in a transaction.
//!
//! A move on another connection leaves the stream unlocked and outlasts a rollback, but a snapshot does not see it. Only
//! a transaction that writes to the stream moves events itself: its rollback takes their offsets back, which a reader
//! must never see.

use std::sync::Arc;
use std::time::Duration;

use alkstore::{Error, Result};
use sqlx::postgres::PgRow;
use tokio::runtime::Handle;
use tokio::time::timeout;

use super::{MANY, MOVING, Moved, has_more};
use crate::Postgres;
use crate::execute::single_attempt;
use crate::sql::get;
use crate::statement::{Arguments, Scope, Statement, reborrow};

/// Time for which a transaction waits for a statement on another connection.
const BESIDE_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(super) struct Statements {
    view: Statement,
    /// Returns a row if the snapshot `$2` lacks a staged event.
    find_unseen: Statement,
    /// Held during [`Postgres::move_slowly`].
    slow_move: Arc<tokio::sync::Mutex<()>>,
}

impl Statements {
    pub(super) fn new(schema: &str) -> Self {
        let own = "pg_current_xact_id_if_assigned()";
        let view = format!(
            "SELECT {own} IS NOT NULL AND EXISTS (SELECT FROM {schema}.staged_writers($1, {own}, 1)) AS has_own,
                 (SELECT count(*) = {MANY} AND count(*) FILTER (WHERE writer = {own}) < {MANY} / 2
                     FROM {schema}.staged_writers($1, NULL, {MANY}) AS writer) AS has_many,
                 CASE WHEN current_setting('transaction_isolation') IN ('repeatable read', 'serializable')
                     THEN pg_current_snapshot()::text END AS snapshot"
        );
        let find_unseen = format!(
            "SELECT FROM {schema}.staged_writers($1, NULL, NULL) AS writer
             WHERE NOT pg_visible_in_snapshot(writer, $2::text::pg_snapshot) LIMIT 1"
        );
        Self {
            slow_move: Arc::default(),
            view: Statement::reading(MOVING, view),
            find_unseen: Statement::reading(MOVING, find_unseen).upkeep(),
        }
    }
}

/// The staged events of a stream, as a transaction sees them.
#[derive(Default)]
struct View {
    /// The transaction has appended one of them.
    has_own: bool,
    has_many: bool,
    /// `None` in READ COMMITTED.
    snapshot: Option<String>,
}

/// Creates the error of a call that does not see the offsets that it needs.
pub(crate) fn stale_snapshot(operation: &str) -> Error {
    Error::transient(
        format!("{operation} failed, it conflicted with another transaction"),
        "appended events have no offsets that the transaction can see: retry it; beside steady appends, use \
         `send_tx` or READ COMMITTED",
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
        let (view, staging) = (
            self.view(reborrow(&mut scope), stream).await?,
            self.staging(),
        );
        if view.has_own {
            self.prepare_own_offsets(&view, stream).await?;
            let more = self.move_step(scope, &staging.move_waiting, stream).await?;
            return Ok(self.moved(more, stream));
        }
        let Some(rows) = self.move_beside(stream).await? else {
            return Ok(Moved::Unseen);
        };
        Ok(match has_more(&rows)? {
            Some(_) if view.snapshot.is_some() => Moved::Unseen,
            more => self.moved(more, stream),
        })
    }

    /// Prepares a transaction to give offsets to its own events. Fails if they could pass an event that its snapshot
    /// lacks. Many events are moved on another connection, so that a rollback does not undo the work.
    async fn prepare_own_offsets(&self, view: &View, stream: &str) -> Result<()> {
        let mut is_stale = false;
        if let Some(snapshot) = &view.snapshot {
            let arguments = || Arguments::default().add(stream).add(snapshot);
            let unseen = self.inner().run(
                Scope::AutoCommit,
                &self.staging().in_tx.find_unseen,
                arguments,
            );
            let Some(unseen) = briefly(Box::pin(unseen)).await? else {
                return Err(Error::transient(
                    format!("{MOVING} timed out"),
                    "no connection was free to look for events that the transaction's snapshot lacks: retry \
                     it, or use `send_tx` or READ COMMITTED",
                ));
            };
            is_stale = !unseen.is_empty();
        }
        if view.has_many || is_stale {
            while let Some(rows) = self.move_beside(stream).await?
                && has_more(&rows)? == Some(true)
            {}
        }
        match is_stale {
            true => Err(stale_snapshot(MOVING)),
            false => Ok(()),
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
    async fn move_beside(&self, stream: &str) -> Result<Option<Vec<PgRow>>> {
        let step = self.run_on_stream(Scope::AutoCommit, &self.staging().try_move_beside, stream);
        let rows = briefly(step).await?;
        if rows.is_none() {
            self.move_slowly(stream);
        }
        Ok(rows)
    }

    /// Moves some events without a caller, since a slow move would be cancelled in each retry of a transaction. It waits for a
    /// connection of the pool, to leave the reserved one to heartbeats, and for the stream, to come before those retries.
    fn move_slowly(&self, stream: &str) {
        let turn = Arc::clone(&self.staging().in_tx.slow_move).try_lock_owned();
        let (Ok(turn), Ok(runtime)) = (turn, Handle::try_current()) else {
            return;
        };
        let (engine, stream) = (self.clone(), stream.to_owned());
        runtime.spawn(async move {
            let step = &engine.staging().move_waiting;
            let step = engine.move_step(Scope::AutoCommit, step, &stream);
            // One attempt keeps its place in the lock's queue until a retry's move is cancelled. After an error, the
            // next retry starts another.
            single_attempt(2 * BESIDE_TIMEOUT, step).await.ok();
            drop(turn);
        });
    }
}

/// Waits for a statement on another connection. Returns `None` if that takes long, or fails for the moment.
async fn briefly(rows: impl Future<Output = Result<Vec<PgRow>>>) -> Result<Option<Vec<PgRow>>> {
    match timeout(BESIDE_TIMEOUT, rows).await {
        Ok(Err(error)) if !error.is_transient() => Err(error),
        rows => Ok(rows.ok().and_then(Result::ok)),
    }
}
