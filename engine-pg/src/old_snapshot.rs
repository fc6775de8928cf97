//! Detecting old snapshots that hold back vacuum.
//!
//! While such a snapshot exists, dead row versions pile up and slow down lookups. Some statements
//! have a variant that avoids scanning them. That variant is normally slower, so it is only used
//! when needed.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use crate::database::Inner;
use crate::sql::get;
use crate::statement::{Arguments, Scope, Statement};

/// A `FROM` item listing everything that holds back vacuum in this database. The columns are `pid`,
/// `age` in transactions, and the start time `since`, where the server reveals them.
///
/// Replicas appear as sessions without a database or as replication slots. Running vacuums are
/// excluded, because their snapshots don't retain dead rows.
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

/// The age, in transactions, of the oldest of the [`HOLDERS`].
pub(crate) const AGE: &str = "coalesce(max(age), 0)::bigint";

/// The cached result for [`Inner::has_old_snapshot`].
#[derive(Debug, Default)]
pub(crate) struct OldSnapshot {
    publishes: AtomicU64,
    exists: AtomicBool,
}

pub(crate) fn statement() -> Statement {
    let text = format!("SELECT {AGE} AS age FROM {HOLDERS}");
    Statement::reading("looking for old snapshots", "", text)
}

impl Inner {
    /// Returns whether the latest check found an old snapshot, rechecking every so many calls. A
    /// transaction checks on its own connection, because waiting for a second could deadlock.
    pub(crate) async fn has_old_snapshot(self: &Arc<Self>, scope: Scope<'_>) -> bool {
        let state = &self.features.old_snapshot;
        let thresholds = &self.settings.thresholds;
        let interval = thresholds.publishes_per_check;
        if state.publishes.fetch_add(1, Ordering::Relaxed) % interval == interval - 1 {
            let statement = &self.statements.old_snapshot;
            let rows = self.run(scope, statement, Arguments::default);
            // Ignore errors. If the problem persists, the publish itself will report it.
            if let Ok(rows) = rows.await {
                let age = rows.first().map_or(Ok(0), |row| get(row, "age"));
                let exists = age.is_ok_and(|age: i64| age > thresholds.snapshot_age);
                state.exists.store(exists, Ordering::Relaxed);
            }
        }
        state.exists.load(Ordering::Relaxed)
    }
}
