//! Protecting the handler calls that share a transaction (`per_commit`) from each other.
//!
//! Without these checks, one call could affect the others in three ways:
//!
//! - Its SQL commits. Earlier calls' writes would commit without their acks, and then be repeated.
//! - Its SQL rolls back. Earlier calls could be acked without their writes, and later calls'
//!   writes could auto-commit.
//! - It switches to another tenant's role or settings. Earlier calls' deferred triggers would run
//!   as that tenant, and a balance check under row-level security would see no rows.
//!
//! A [guard cursor](DECLARE_GUARD) handles the first two, and firing the triggers between calls
//! handles the third. A round trip between calls can halve throughput, so we skip it on the engine's
//! dedicated sessions unless the application has deferrable triggers.

use std::sync::Mutex;
use std::time::Duration;

use alkstore::engine::locked;
use sqlx::{AssertSqlSafe, Executor as _, PgConnection};
use tokio::time::Instant;

use crate::database::Inner;

/// Postgres runs a `WITH HOLD` cursor's query at commit. This query fails, so nothing can commit
/// until [`CLOSE_GUARD`]. A rollback destroys the cursor, and closing it then fails.
const DECLARE_GUARD: &str = "DECLARE alkstore_guard CURSOR WITH HOLD FOR
    SELECT current_setting('alkstore: a handler must not end its transaction'); ";

/// Fails if the cursor is gone, without running its query.
const CHECK_GUARD: &str = "MOVE 0 FROM alkstore_guard; ";

pub(super) const CLOSE_GUARD: &str = "CLOSE alkstore_guard; ";

/// Postgres can't restore the constraints' initial modes, so all are deferred afterwards.
const FIRE_TRIGGERS: &str = "SET CONSTRAINTS ALL IMMEDIATE; SET CONSTRAINTS ALL DEFERRED; ";

/// Returns a row if the application has a deferrable trigger. This excludes foreign keys, unique
/// constraints and the triggers of any store, none of which depend on the role.
const FIND_TRIGGERS: &str = "SELECT FROM pg_catalog.pg_trigger
    JOIN pg_catalog.pg_proc function ON function.oid = tgfoid
    WHERE tgdeferrable AND NOT tgisinternal AND NOT (
        proname IN ('commit_notes', 'leave_run', 'raise_for_groups', 'raise_version', 'require_staged_events')
        AND EXISTS (SELECT FROM pg_catalog.pg_proc
            WHERE proname = 'fires_triggers' AND pronamespace = function.pronamespace))
    LIMIT 1";

/// [`FIND_TRIGGERS`] reads four rows per foreign key, which is too much for every transaction.
const LOOKUP_INTERVAL: Duration = Duration::from_secs(1);

/// Caches whether the application has deferrable triggers.
#[derive(Debug, Default)]
pub(crate) struct DeferrableTriggers(Mutex<Option<(Instant, bool)>>);

impl DeferrableTriggers {
    async fn exist(&self, connection: &mut PgConnection) -> sqlx::Result<bool> {
        let now = Instant::now();
        if let Some((looked_up_at, exist)) = *locked(&self.0)
            && now < looked_up_at + LOOKUP_INTERVAL
        {
            return Ok(exist);
        }
        let exist = connection.execute(FIND_TRIGGERS).await?.rows_affected() > 0;
        *locked(&self.0) = Some((now, exist));
        Ok(exist)
    }
}

/// Prepares the transaction for another call, and declares the guard unless it `has_guard`.
pub(super) async fn hand_over(
    connection: &mut PgConnection,
    inner: &Inner,
    has_guard: bool,
) -> sqlx::Result<()> {
    // Such a session turns read-only after a rollback, so the check can wait until the commit.
    let is_dedicated = &*inner.settings.begin == super::BEGIN_GUARDED;
    let mut text = String::new();
    if !has_guard {
        text += DECLARE_GUARD;
    } else if !is_dedicated {
        text += CHECK_GUARD;
    }
    if inner.deferrable_triggers.exist(connection).await? {
        text += FIRE_TRIGGERS;
    }
    if !text.is_empty() {
        connection.execute(AssertSqlSafe(text)).await?;
    }
    Ok(())
}
