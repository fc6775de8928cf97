//! Protecting the handler calls that share a transaction (`per_commit`) from each other.
//!
//! One call could affect the others in three ways:
//!
//! - Its SQL commits. Earlier calls' writes would commit without their acks, and then be repeated.
//! - Its SQL rolls back, entirely or to a savepoint that an earlier call left open. Earlier calls
//!   could be acked without their writes. sqlx reuses savepoint names, so cancelling a nested
//!   transaction's commit is enough to cause this.
//! - It switches to another tenant's role or settings. Earlier calls' deferred triggers would run
//!   as that tenant, and a balance check under row-level security would see no rows.
//!
//! A [guard cursor](DECLARE_GUARD) prevents the first two. For the third, we commit after any call
//! that may have queued a deferred trigger. Firing the trigger with `SET CONSTRAINTS` instead would
//! change the order of triggers that fire each other, and the modes of other constraints.

use std::sync::Mutex;
use std::time::Duration;

use alkstore::engine::locked;
use sqlx::{AssertSqlSafe, Executor as _, PgConnection, Row as _};
use tokio::time::Instant;

use crate::database::Inner;

/// Postgres runs a `WITH HOLD` cursor's query at commit. This query fails, so nothing can commit
/// until [`CLOSE_GUARD`]. A rollback destroys the cursor, and closing it then fails.
const DECLARE_GUARD: &str = "DECLARE alkstore_guard CURSOR WITH HOLD FOR
    SELECT current_setting('alkstore: a handler must not end its transaction'); ";

pub(super) const CLOSE_GUARD: &str = "CLOSE alkstore_guard; ";

/// Sharing can cause deadlocks. This fails our side before the default `deadlock_timeout` of a
/// second, when Postgres might abort one of the application's requests instead.
const LIMIT_LOCK_WAITS: &str = "SET LOCAL lock_timeout = 500; ";

/// Returns the OIDs of the tables on which the application has a deferrable trigger, or null.
/// Built-in constraints and alkstore's own triggers are left out, since they work under any role.
/// The last three functions only have triggers in migrated schemas.
const FIND_TABLES: &str = "SELECT string_agg(DISTINCT tgrelid::text, ',') FROM pg_catalog.pg_trigger
    JOIN pg_catalog.pg_proc function ON function.oid = tgfoid
    WHERE tgdeferrable AND pronamespace <> 'pg_catalog'::regnamespace AND NOT (
        proname IN ('commit_notes', 'leave_run', 'raise_for_groups', 'raise_version', 'require_staged_events')
        AND EXISTS (SELECT FROM pg_catalog.pg_proc
            WHERE proname = 'fires_triggers' AND pronamespace = function.pronamespace))";

/// [`FIND_TABLES`] reads four rows per foreign key, so it is too slow to run in each transaction.
const LOOKUP_INTERVAL: Duration = Duration::from_secs(1);

/// Caches the result of [`FIND_TABLES`].
#[derive(Debug, Default)]
pub(crate) struct DeferrableTriggers(Mutex<Option<(Instant, Option<String>)>>);

impl DeferrableTriggers {
    async fn tables(&self, connection: &mut PgConnection) -> sqlx::Result<Option<String>> {
        let now = Instant::now();
        if let Some((looked_up_at, tables)) = &*locked(&self.0)
            && now < *looked_up_at + LOOKUP_INTERVAL
        {
            return Ok(tables.clone());
        }
        let tables: Option<String> = connection.fetch_one(FIND_TABLES).await?.try_get(0)?;
        *locked(&self.0) = Some((now, tables.clone()));
        Ok(tables)
    }
}

/// Selects those of the tables that the transaction may have written. The counters can include the
/// session's recent transactions, which only makes us commit early.
fn select_written(tables: &str) -> String {
    format!(
        "SELECT FROM unnest('{{{tables}}}'::oid[]) AS id WHERE NOT current_setting('track_counts')::bool
            OR pg_stat_get_xact_tuples_inserted(id) + pg_stat_get_xact_tuples_updated(id) + pg_stat_get_xact_tuples_deleted(id) > 0"
    )
}

/// Returns whether another call may use the transaction.
pub(super) async fn hand_over(
    connection: &mut PgConnection,
    inner: &Inner,
    has_guard: bool,
) -> sqlx::Result<bool> {
    // We notice a rollback because it destroys the guard. Declare a new one, so that it is newer
    // than any savepoint that the previous call left open.
    let mut text = if has_guard {
        [CLOSE_GUARD, DECLARE_GUARD].concat()
    } else {
        [DECLARE_GUARD, LIMIT_LOCK_WAITS].concat()
    };
    if let Some(tables) = inner
        .features
        .deferrable_triggers
        .tables(connection)
        .await?
    {
        text += &select_written(&tables);
    }
    Ok(connection.fetch_all(AssertSqlSafe(text)).await?.is_empty())
}
