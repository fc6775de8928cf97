//! Detects a handler call that undoes earlier calls' writes in a shared transaction (`per_commit`).
//!
//! A call can roll back to a savepoint that an earlier call left open. No SQLite hook reports such
//! a rollback, so the earlier calls would be acked without their writes.
//!
//! We insert a marker row into a temporary table whenever the transaction is handed over to the
//! next call. Such a rollback removes at least one marker, and we then refuse to commit.

use std::task::{Context, Waker};

use crate::error::{SqlError, SqlResult};
use crate::session::SessionGuard;

const FIRST_MARKER: &str = "CREATE TEMP TABLE IF NOT EXISTS __alkstore_handovers (unused);
    INSERT INTO temp.__alkstore_handovers DEFAULT VALUES";
const NEXT_MARKER: &str = "INSERT INTO temp.__alkstore_handovers DEFAULT VALUES";
const DELETE_MARKERS: &str = "DELETE FROM temp.__alkstore_handovers";

/// The number of markers that a transaction should contain.
#[derive(Debug, Default)]
pub(crate) struct Handovers(u64);

impl Handovers {
    pub(crate) async fn record(&mut self, session: &mut SessionGuard) -> SqlResult<()> {
        let connection = session.get_mut()?.connection();
        self.0 += 1;
        if self.0 == 1 {
            sqlx::query(FIRST_MARKER).execute(connection).await?;
        } else {
            // Awaiting this would cost a thread switch per handler call. Polling once queues the
            // statement, unless sqlx's command buffer is full. In that case `verify` fails, and the
            // calls are safely rerun.
            let insert = std::pin::pin!(sqlx::query(NEXT_MARKER).execute(connection));
            drop(insert.poll(&mut Context::from_waker(Waker::noop())));
        }
        Ok(())
    }

    /// Fails if a marker is missing. Empties the table for the connection's next transaction.
    pub(crate) async fn verify(&self, session: &mut SessionGuard) -> SqlResult<()> {
        if self.0 == 0 {
            return Ok(());
        }
        let connection = session.get_mut()?.connection();
        let deleted = sqlx::query(DELETE_MARKERS).execute(connection).await?;
        if deleted.rows_affected() != self.0 {
            return Err(SqlError::new(
                "a handler rolled back to a savepoint from an earlier call",
            ));
        }
        Ok(())
    }
}
