//! The engine's planner settings, and how they are applied to an application's connections.
//!
//! Postgres can replan a prepared statement at any execution, so the settings must be in place each
//! time. We set them on the session in the round trip that checks the connection, and restore the
//! application's values in a task before the connection returns to its pool. A connection whose
//! values can't be restored is closed.
//!
//! `SET LOCAL` would need an explicit transaction. The caller would wait for one more round trip,
//! and a stalled process would keep its row and queue locks.

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use alkstore::Result;
use sqlx::{AssertSqlSafe, Executor as _, Row as _};
use tokio::time::timeout;

use super::session::State;
use super::{Checkout, Pool, Process, Purpose, Route};
use crate::error::{self, failed};
use crate::sql::literal;

/// Planner settings that force index scans, however small the tables were at planning time.
///
/// Otherwise, a plan cached while a queue was empty could later scan the whole table, or sort rows
/// that an index already has in order. JIT is off because compiling these statements takes longer
/// than running them.
pub(crate) const PLANNER: [(&str, &str); 4] = [
    ("plan_cache_mode", "force_generic_plan"),
    ("enable_seqscan", "off"),
    ("enable_bitmapscan", "off"),
    ("jit", "off"),
];

/// Applies [`PLANNER`], and selects the session's [`State`] and previous settings.
static OVERRIDE: LazyLock<String> = LazyLock::new(|| {
    let read = PLANNER.map(|(name, _)| format!("current_setting('{name}') AS {name}"));
    let set = PLANNER.map(|(name, value)| format!("set_config('{name}', '{value}', false)"));
    // `OFFSET 0` keeps the subquery separate, so it reads the settings before they change.
    format!(
        "{}, previous.*, {} FROM (SELECT {} OFFSET 0) AS previous",
        State::SELECT,
        set.join(", "),
        read.join(", ")
    )
});

/// Time limit for changing a session's settings.
const SET_TIMEOUT: Duration = Duration::from_secs(2);

const PREPARING: &str = "preparing a connection from the application's pool";

impl Pool {
    /// Acquires one of the application's connections, and gives it the [`PLANNER`] settings until
    /// the checkout is dropped.
    pub(crate) async fn acquire_with_planner(
        self: &Arc<Self>,
        route: &Route,
        reads_only: bool,
    ) -> Result<Checkout> {
        // Skip the separate check, because changing the settings also reports the session's state.
        let mut checkout = self.acquire(route, Purpose::Read).await?;
        if let Ok(state) = checkout.override_planner().await
            && self.unusable_reason(&state, reads_only).is_none()
        {
            return Ok(checkout);
        }
        checkout.lost = true;
        drop(checkout);
        // Other connections may be unusable too, and a checked acquisition replaces those.
        let mut checkout = self.acquire(route, Purpose::Write).await?;
        checkout.override_planner().await?;
        Ok(checkout)
    }
}

impl Checkout {
    async fn override_planner(&mut self) -> Result<State> {
        let _counted = Arc::clone(&self.pool.statements);
        let overriding = async {
            let row = sqlx::raw_sql(OVERRIDE.as_str())
                .fetch_one(self.start())
                .await?;
            let mut restore = Vec::new();
            for (name, _) in PLANNER {
                restore.push(restoring(name, row.try_get(name)?));
            }
            self.restore = Some(format!("SELECT {}", restore.join(", ")));
            State::read(&row)
        };
        let state = timeout(SET_TIMEOUT, overriding)
            .await
            .map_err(|_| error::timed_out(PREPARING, SET_TIMEOUT))?
            .map_err(|error| failed(PREPARING, error))?;
        self.process = Some(Process::of_session(state.pid));
        self.finish();
        Ok(state)
    }

    /// Runs `restore` in a task, and then returns the connection to the application's pool.
    pub(super) fn restore_in_background(mut self, restore: String) {
        // This closes the connection if the task is dropped, even before it starts.
        self.lost = true;
        let counted = Arc::clone(&self.pool.statements);
        tokio::spawn(async move {
            let _counted = counted;
            let restoring = self.connection().execute(AssertSqlSafe(restore));
            self.lost = !matches!(timeout(SET_TIMEOUT, restoring).await, Ok(Ok(_)));
            drop(self);
        });
    }
}

/// An expression that gives a setting its `previous` value again. It tries a reset first, so that a
/// setting which the application never changed keeps following the server's configuration.
pub(crate) fn restoring(name: &str, previous: &str) -> String {
    let previous = literal(previous);
    format!(
        "CASE WHEN set_config('{name}', NULL, false) <> {previous} THEN set_config('{name}', {previous}, false) END"
    )
}
