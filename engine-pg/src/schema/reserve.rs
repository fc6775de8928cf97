//! Reserving id ranges, so that a copy of the database never reuses an id.
//!
//! Logical replication copies tables but not sequences. Each database therefore records the range
//! it may use in a table, and a copy skips past it. See `docs/decisions/postgres-enqueue.md`.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use alkstore::Result;
use alkstore::engine::outlined;
use sqlx::{AssertSqlSafe, Executor as _, PgConnection, Row as _};

use crate::database::Inner;
use crate::error::failed;
use crate::statement::{Arguments, Scope, Statement};

const RESERVING: &str = "reserving ids";

/// Ids per reservation. Each move to a new database skips this many, so ids remain exactly
/// representable as `f64` for 900 moves.
pub(super) const RESERVED_IDS: i64 = 10_000_000_000_000;

/// Advances the sequences if this database is a copy, and renews its reservations.
///
/// To save a round trip, this also returns whether to run the [`backfill`](super::backfill).
pub(super) async fn at_open(connection: &mut PgConnection, schema: &str) -> Result<bool> {
    let fail = |error| failed(RESERVING, error);
    let text = format!(
        "SET TRANSACTION ISOLATION LEVEL READ COMMITTED; SELECT {schema}.reserve_ids(), {schema}.should_backfill()"
    );
    let rows = connection
        .fetch_all(AssertSqlSafe(text))
        .await
        .map_err(fail)?;
    rows.first()
        .map_or(Ok(false), |row| row.try_get(1))
        .map_err(fail)
}

/// Renews the reservations in a long-running process.
#[derive(Debug)]
pub(crate) struct Renewal {
    statement: Statement,
    /// Job id at the last renewal.
    renewed_at: AtomicI64,
}

impl Renewal {
    pub(crate) fn new(schema: &str) -> Self {
        Self {
            statement: Statement::new(RESERVING, "", format!("SELECT FROM {schema}.reserve_ids()")),
            renewed_at: AtomicI64::new(0),
        }
    }

    /// Renews once job ids have advanced by a tenth of a reservation. The next call retries a
    /// failure.
    pub(crate) async fn run_if_due(&self, inner: &Arc<Inner>, job_id: i64) {
        if job_id.saturating_sub(self.renewed_at.load(Ordering::Relaxed)) < RESERVED_IDS / 10 {
            return;
        }
        match outlined(inner.run(Scope::AutoCommit, &self.statement, Arguments::default)).await {
            Ok(_) => self.renewed_at.store(job_id, Ordering::Relaxed),
            Err(error) => {
                tracing::debug!(error = %format_args!("{error:#}"), "reserving ids failed");
            }
        }
    }
}
