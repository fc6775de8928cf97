//! Statistics about the server and the schema. The crate's documentation lists them.

use std::collections::BTreeMap;
use std::time::SystemTime;

use alkstore::Result;

use crate::Postgres;
use crate::error::lacks_privilege;
use crate::old_snapshot::{AGE, HOLDERS};
use crate::schema::{NEWEST, citus, row_security};
use crate::sql::{get, literal};
use crate::statement::{Arguments, Scope, Statement};

/// Facts that have a column in [`Statements::general`].
const GENERAL: [&str; 5] = [
    "dead_tuples",
    "schema_bytes",
    "notify_queue_percent",
    "schema_version",
    "schema_revision",
];

/// Further columns, which are only reported if they aren't zero.
const PROBLEMS: [&str; 4] = [
    "unreadable_system_views",
    "row_security_tables",
    "fsync_off",
    "synchronous_commit_off",
];

#[derive(Debug)]
pub(super) struct Statements {
    general: Statement,
    /// Separate, because hosts may revoke access to the views that it reads.
    snapshots: Statement,
    citus: Statement,
    stranded_events: Statement,
}

impl Statements {
    pub(super) fn new(schema: &str, name: &str) -> Self {
        let read = |text| Statement::reading("reading database statistics", "", text);
        let tables = format!("pg_stat_all_tables WHERE schemaname = {}", literal(name));
        Self {
            general: read(format!(
                "SELECT coalesce((SELECT sum(n_dead_tup) FROM {tables}), 0)::bigint AS dead_tuples,
                     coalesce((SELECT sum(pg_total_relation_size(relid)) FROM {tables}), 0)::bigint AS schema_bytes,
                     round(100 * pg_notification_queue_usage())::bigint AS notify_queue_percent,
                     floor(extract(epoch FROM clock_timestamp()))::bigint AS time,
                     (SELECT coalesce(max(version), {NEWEST}) FROM {schema}.schema_version) AS schema_version,
                     (SELECT coalesce(max(revision), {NEWEST}) FROM {schema}.schema_version) AS schema_revision,
                     (SELECT count(*) FROM unnest(ARRAY['pg_stat_activity', 'pg_locks']) AS name
                         WHERE NOT has_table_privilege(session_user, name, 'SELECT')) AS unreadable_system_views,
                     ({}) AS row_security_tables,
                     (current_setting('fsync') = 'off')::int::bigint AS fsync_off,
                     (current_setting('synchronous_commit') = 'off')::int::bigint AS synchronous_commit_off,
                     {} AS has_citus",
                row_security::count_affected_tables(name),
                citus::IS_INSTALLED
            )),
            snapshots: read(format!(
                "SELECT greatest(floor(extract(epoch FROM now() - min(since))), 0)::bigint AS seconds, {AGE} AS xids
                 FROM {HOLDERS} WHERE pid IS DISTINCT FROM pg_backend_pid()"
            )),
            citus: read(format!(
                "SELECT count(*) FROM ({}) AS tables HAVING count(*) > 0",
                citus::unprotected_tables(name)
            )),
            stranded_events: read(stranded_events(schema)),
        }
    }
}

/// Counts the staged events at or below their stream's `staged_after`, which readers never find.
/// Returns no row if there are none.
///
/// Usually few streams have staged events, and skipping through the index finds them however many
/// other streams exist. If many are unread, one scan of `streams` is cheaper, because only a stream
/// that has reached offset 64 has a `staged_after`.
fn stranded_events(schema: &str) -> String {
    // This many index lookups take a few milliseconds.
    const MAX_SKIPS: u32 = 1000;
    format!(
        "WITH RECURSIVE staging (stream, skips) AS (
             (SELECT stream, 1 FROM {schema}.staged_events ORDER BY stream LIMIT 1)
             UNION ALL SELECT later.stream, skips + 1 FROM staging CROSS JOIN LATERAL (
                 SELECT stream FROM {schema}.staged_events WHERE stream > staging.stream ORDER BY stream LIMIT 1
             ) AS later WHERE skips < {MAX_SKIPS}
         ),
         candidates (name, staged_after) AS (
             SELECT stream, (SELECT staged_after FROM {schema}.streams WHERE name = stream) FROM staging
             UNION SELECT name, staged_after FROM {schema}.streams
             WHERE staged_after > 0 AND (SELECT max(skips) FROM staging) = {MAX_SKIPS}
         )
         SELECT sum(events)::bigint AS count FROM candidates CROSS JOIN LATERAL (
             SELECT count(*) AS events FROM {schema}.staged_events WHERE stream = name AND id <= staged_after
         ) AS stranded HAVING sum(events) > 0"
    )
}

impl Postgres {
    pub(super) async fn read_facts(&self) -> Result<BTreeMap<&'static str, i64>> {
        let inner = self.inner();
        let statements = &inner.statements.operate.facts;
        let rows = inner
            .run(Scope::AutoCommit, &statements.general, Arguments::default)
            .await?;
        let mut facts = inner.pool.facts();
        facts.insert("listening", i64::from(inner.listener.is_connected()));
        let host = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
        let host = i64::try_from(host.unwrap_or_default().as_secs()).unwrap_or(i64::MAX);
        for row in rows {
            facts.insert(
                "clock_ahead_s",
                get::<i64>(&row, "time")?.saturating_sub(host),
            );
            for name in GENERAL {
                facts.insert(name, get(&row, name)?);
            }
            for name in PROBLEMS {
                let count: i64 = get(&row, name)?;
                facts.extend((count > 0).then_some((name, count)));
            }
            if get::<bool>(&row, "has_citus")? {
                for row in inner
                    .run(Scope::AutoCommit, &statements.citus, Arguments::default)
                    .await?
                {
                    facts.insert("citus_unprotected_tables", get(&row, "count")?);
                }
            }
        }
        for row in inner
            .run(
                Scope::AutoCommit,
                &statements.stranded_events,
                Arguments::default,
            )
            .await?
        {
            facts.insert("stranded_events", get(&row, "count")?);
        }
        let snapshots = match inner
            .run(Scope::AutoCommit, &statements.snapshots, Arguments::default)
            .await
        {
            Err(error) if lacks_privilege(&error) => Vec::new(),
            rows => rows?,
        };
        for row in snapshots {
            facts.insert("oldest_snapshot_s", get(&row, "seconds")?);
            facts.insert("oldest_snapshot_xids", get(&row, "xids")?);
        }
        Ok(facts)
    }
}
