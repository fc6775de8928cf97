//! Detection of old snapshots, for which the server keeps deleted rows.
//!
//! While there is one, some statements have a form that does not pass these rows. Otherwise that form is the
//! slower one.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use crate::database::Inner;
use crate::sql::get;
use crate::statement::{Arguments, Scope, Statement};

/// Everything that keeps deleted rows of this database, for a `FROM`: its `pid`, its `age` in transactions,
/// and the time `since` which it does, if the server shows that. Replicas report their snapshots in sessions
/// without a database or in their slots. The snapshot of a vacuum keeps nothing.
pub(crate) const HOLDERS: &str = "(
         SELECT pid, greatest(age(backend_xmin), age(backend_xid)), xact_start FROM pg_stat_activity
         WHERE coalesce(datname = current_database(), true)
             AND coalesce(backend_xmin, backend_xid) IS NOT NULL
             AND pid NOT IN (SELECT pid FROM pg_stat_progress_vacuum)
         UNION ALL
         SELECT NULL, age(xmin), NULL FROM pg_replication_slots
         UNION ALL
         SELECT NULL, age(transaction), prepared FROM pg_prepared_xacts WHERE database = current_database()
     ) AS holders (pid, age, since)";

/// Number of transactions since the oldest of [`HOLDERS`].
pub(crate) const AGE: &str = "coalesce(max(age), 0)::bigint";

/// Age from which the rows that a snapshot keeps matter.
pub(crate) const MIN_AGE: i64 = if cfg!(debug_assertions) { 100 } else { 1000 };

/// Number of publishes between two checks.
const PUBLISHES: u64 = if cfg!(debug_assertions) { 50 } else { 1000 };

/// Result of the last check by a publish.
#[derive(Debug, Default)]
pub(crate) struct OldSnapshot {
    publishes: AtomicU64,
    exists: AtomicBool,
}

pub(crate) fn statement() -> Statement {
    let text = format!("SELECT {AGE} AS age FROM {HOLDERS}");
    Statement::reading("looking for old snapshots", text)
}

impl Inner {
    /// Counts a publish, and returns `true` if there was an old snapshot some publishes ago. A publish in a
    /// transaction looks on its own connection: waiting for a second one could deadlock.
    pub(crate) async fn has_old_snapshot(self: &Arc<Self>, scope: Scope<'_>) -> bool {
        let state = &self.old_snapshot;
        if state.publishes.fetch_add(1, Ordering::Relaxed) % PUBLISHES == PUBLISHES - 1 {
            let statement = &self.statements.old_snapshot;
            let rows = self.run(scope, statement, Arguments::default);
            // After an error, the publish reports it or succeeds.
            if let Ok(rows) = rows.await {
                let age = rows.first().map_or(Ok(0), |row| get(row, "age"));
                let exists = age.is_ok_and(|age: i64| age > MIN_AGE);
                state.exists.store(exists, Ordering::Relaxed);
            }
        }
        state.exists.load(Ordering::Relaxed)
    }
}
