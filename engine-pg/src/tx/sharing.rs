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
use sqlx::{AssertSqlSafe, Executor as _, PgConnection, Row as _};
use tokio::time::Instant;

use crate::database::Inner;

/// Postgres runs a `WITH HOLD` cursor's query at commit. This query fails, so nothing can commit
/// until [`CLOSE_GUARD`]. A rollback destroys the cursor, and closing it then fails.
const DECLARE_GUARD: &str = "DECLARE alkstore_guard CURSOR WITH HOLD FOR
    SELECT current_setting('alkstore: a handler must not end its transaction'); ";

/// Fails if the cursor is gone, without running its query.
const CHECK_GUARD: &str = "MOVE 0 FROM alkstore_guard; ";

pub(super) const CLOSE_GUARD: &str = "CLOSE alkstore_guard; ";

/// Returns the OIDs of the application's deferrable trigger constraints, or null. Foreign keys,
/// unique constraints and any store's own triggers don't depend on the role, and can wait.
const FIND_TRIGGERS: &str = "SELECT string_agg(tgconstraint::text, ',') FROM pg_catalog.pg_trigger
    JOIN pg_catalog.pg_proc function ON function.oid = tgfoid
    WHERE tgdeferrable AND pronamespace <> 'pg_catalog'::regnamespace AND NOT (
            proname IN ('commit_notes', 'leave_run', 'raise_for_groups', 'raise_version', 'require_staged_events')
            AND EXISTS (SELECT FROM pg_catalog.pg_proc
                WHERE proname = 'fires_triggers' AND pronamespace = function.pronamespace))";

/// Returns SQL that fires the given constraints' pending triggers and restores their initial modes.
///
/// It names them, because nothing can undo `SET CONSTRAINTS ALL`. Naming one fails without access
/// to its schema, so such a constraint is skipped unless the session has written to its table.
/// In that case the failure is wanted: the calls are rerun one by one.
fn fire_triggers(oids: &str) -> String {
    format!(
        "DO $$ DECLARE fired text; deferred text; BEGIN
            SELECT string_agg(name, ','), string_agg(name, ',') FILTER (WHERE condeferred) INTO fired, deferred
            FROM pg_catalog.pg_constraint, format('%s.%I', connamespace::regnamespace, conname) AS name
            WHERE oid = ANY ('{{{oids}}}') AND (has_schema_privilege(connamespace, 'USAGE')
                OR pg_stat_get_xact_tuples_inserted(conrelid) + pg_stat_get_xact_tuples_updated(conrelid)
                    + pg_stat_get_xact_tuples_deleted(conrelid) > 0);
            EXECUTE concat('SET CONSTRAINTS ' || fired || ' IMMEDIATE;', 'SET CONSTRAINTS ' || deferred || ' DEFERRED');
        END $$"
    )
}

/// [`FIND_TRIGGERS`] reads four rows per foreign key, which is too much for every transaction.
const LOOKUP_INTERVAL: Duration = Duration::from_secs(1);

/// Caches the result of [`FIND_TRIGGERS`].
#[derive(Debug, Default)]
pub(crate) struct DeferrableTriggers(Mutex<Option<(Instant, Option<String>)>>);

impl DeferrableTriggers {
    async fn oids(&self, connection: &mut PgConnection) -> sqlx::Result<Option<String>> {
        let now = Instant::now();
        if let Some((looked_up_at, oids)) = &*locked(&self.0)
            && now < *looked_up_at + LOOKUP_INTERVAL
        {
            return Ok(oids.clone());
        }
        let oids: Option<String> = connection.fetch_one(FIND_TRIGGERS).await?.try_get(0)?;
        *locked(&self.0) = Some((now, oids.clone()));
        Ok(oids)
    }
}

/// Prepares the transaction for another call. The first handover declares the guard.
pub(super) async fn hand_over(
    connection: &mut PgConnection,
    inner: &Inner,
    has_guard: bool,
) -> sqlx::Result<()> {
    // A dedicated session turns read-only after a rollback, so the check can wait until the commit.
    let is_dedicated = &*inner.settings.begin == super::BEGIN_GUARDED;
    let mut text = String::new();
    if !has_guard {
        text += DECLARE_GUARD;
    } else if !is_dedicated {
        text += CHECK_GUARD;
    }
    if let Some(oids) = inner.deferrable_triggers.oids(connection).await? {
        text += &fire_triggers(&oids);
    }
    if !text.is_empty() {
        connection.execute(AssertSqlSafe(text)).await?;
    }
    Ok(())
}
