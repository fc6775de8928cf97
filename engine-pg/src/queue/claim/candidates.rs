//! Finding claimable jobs in claim order: by priority, then `run_at`, then id.
//!
//! With a single index, a claim would have to step over delayed and expired jobs. Pending jobs are
//! therefore indexed in four categories: immediately ready or delayed, each with or without an
//! expiry. [`candidates`] merges the first jobs of each category, without locking them.
//!
//! - Immediately ready jobs are read one priority at a time.
//! - Delayed jobs are read from an index by time and sorted, if at most [`MAX_SCANNED`] are due.
//!   Otherwise we walk that many priorities, and sort all due jobs only if that finds too few.
//! - Jobs with an expiry are searched by an SQL function. See [`super::expiring`].
//!
//! See `docs/decisions/claims.md`.

use crate::queue::row::{
    DELAYED, DELAYED_EXPIRING_BY_TIME, DELAYED_IN_ORDER, READY, READY_EXPIRING_IN_ORDER,
    SAME_QUEUE_HASH,
};
use crate::queue::watermark::{JobIndex, Scans, Start};
use crate::sql::NOW;

/// How many due jobs or priorities a search reads before switching strategy.
const MAX_SCANNED: i64 = 256;
/// Number of candidates beyond the wanted ones, in case other claims lock some of them.
pub(super) const SPARE_CANDIDATES: i64 = 64;

/// Matches jobs that are ready to run.
///
/// A job enqueued without a delay stays ready even if the clock has since moved backwards, until a
/// retry changes its `run_at`.
pub(in crate::queue) fn is_ready() -> String {
    is_ready_at(NOW)
}

pub(in crate::queue) fn is_ready_at(now: &str) -> String {
    format!("(run_at <= {now} OR run_at <= created_at AND last_error IS NULL)")
}

pub(super) fn pending(schema: &str, condition: &str) -> String {
    format!("{schema}.jobs WHERE {SAME_QUEUE_HASH} AND {condition}")
}

/// A table and `WHERE` clause for immediately ready jobs without an expiry. It matches `$queue`
/// and any other queue with the same hash.
pub(in crate::queue) fn ready(schema: &str) -> String {
    pending(schema, READY)
}

/// Like [`ready`], for delayed jobs without an expiry.
pub(in crate::queue) fn delayed(schema: &str) -> String {
    pending(schema, DELAYED)
}

/// Like [`delayed`], restricted to jobs that are due.
pub(in crate::queue) fn due(scans: Scans<'_>) -> String {
    let from_start = scans.start_bound("run_at", Start::Due);
    format!("{} AND run_at <= {NOW} {from_start}", delayed(scans.schema))
}

/// Selects the first immediately ready job with an expiry. Only one index matches the condition.
pub(super) fn first_ready_expiring(schema: &str, columns: &str) -> String {
    let jobs = pending(schema, READY_EXPIRING_IN_ORDER);
    format!("SELECT {columns} FROM {jobs} ORDER BY priority DESC, run_at, id LIMIT 1")
}

/// Like [`ready`], for delayed jobs with an expiry that hasn't passed. Their index is by `run_at`.
pub(super) fn delayed_unexpired(schema: &str, now: &str) -> String {
    // The `coalesce` matches that index and rules out the one by expiry.
    format!(
        "{} AND coalesce(expires_at, 0) > {now}",
        pending(schema, DELAYED_EXPIRING_BY_TIME)
    )
}

/// Like [`due`], for jobs with an expiry, whether or not it has passed.
pub(super) fn due_expiring(schema: &str, now: &str) -> String {
    format!(
        "{} AND run_at <= {now}",
        pending(schema, DELAYED_EXPIRING_BY_TIME)
    )
}

/// A condition that is true if some live job has an expiry that hasn't passed.
fn has_unexpired(schema: &str) -> String {
    format!(
        "EXISTS (SELECT FROM {schema}.jobs WHERE {SAME_QUEUE_HASH} AND expires_at IS NOT NULL AND expires_at > {NOW})"
    )
}

/// A condition that is true if a job with an expiry may be ready. Most queues have no such jobs,
/// and only need the first lookup.
pub(in crate::queue) fn has_expiring(schema: &str) -> String {
    let has_unexpired = has_unexpired(schema);
    let ready = first_ready_expiring(schema, "true");
    let due = due_expiring(schema, NOW);
    format!("{has_unexpired} AND (({ready}) IS NOT NULL OR EXISTS (SELECT FROM {due}))")
}

/// A condition that is true if a delayed or an expiring job may be ready.
pub(in crate::queue) fn has_delayed_or_expiring(scans: Scans<'_>) -> String {
    format!(
        "EXISTS (SELECT FROM {}) OR {}",
        due(scans),
        has_expiring(scans.schema)
    )
}

/// CTEs for a `WITH RECURSIVE`. The last is `candidates (priority, run_at, id)`, which lists
/// claimable jobs in claim order. Each search looks for `wanted` plus [`SPARE_CANDIDATES`] jobs.
pub(in crate::queue) fn candidates(scans: Scans<'_>, wanted: &str) -> String {
    let schema = scans.schema;
    let from_start = scans.start_bound("run_at", Start::Due);
    let ready = pending(schema, READY);
    let delayed = pending(schema, DELAYED);
    let delayed_in_order = pending(schema, DELAYED_IN_ORDER);
    let is_ready = is_ready();
    let is_due = format!("run_at <= {NOW}");
    let limit = format!("least({wanted}, 1000000) + {SPARE_CANDIDATES}");
    let key = "priority, run_at, id";
    let first_delayed = |condition: &str| {
        format!(
            "SELECT priority FROM {delayed_in_order} AND {condition}
             ORDER BY priority DESC, run_at, id LIMIT 1"
        )
    };
    let priorities = |name: &str, first: &str, next: &str| {
        format!(
            "{name} AS (
                 ({first})
                 UNION ALL
                 SELECT below.* FROM {name} CROSS JOIN LATERAL ({next}) AS below
             )"
        )
    };
    let top = |name: &str, jobs: &str, condition: &str| {
        format!(
            "SELECT {key} FROM {jobs} AND queue = $queue AND priority = {name}.priority
                 AND {condition} ORDER BY run_at, id LIMIT {limit}"
        )
    };
    let ready_priorities = priorities(
        "ready_priorities",
        &scans.first(JobIndex::Ready, key, "true", "1"),
        &scans.first(
            JobIndex::Ready,
            key,
            "priority < ready_priorities.priority",
            "1",
        ),
    );
    let delayed_priorities = priorities(
        "delayed_priorities",
        &first_delayed(&format!("(SELECT count(*) FROM due) > {MAX_SCANNED}")),
        &first_delayed("priority < delayed_priorities.priority"),
    );
    // Start at the priority's first live job, to skip the dead index entries before it.
    let from_first =
        format!("{is_ready} AND (run_at, id) >= (ready_priorities.run_at, ready_priorities.id)");
    let ready_top = top("ready_priorities", &ready, &from_first);
    let delayed_top = top("delayed_priorities", &delayed_in_order, &is_due);
    let has_unexpired = has_unexpired(schema);
    format!(
        "{ready_priorities},
         from_ready AS MATERIALIZED (
             SELECT top.* FROM ready_priorities CROSS JOIN LATERAL ({ready_top}) AS top
             LIMIT {limit}
         ),
         due AS MATERIALIZED (
             SELECT {key} FROM {delayed} AND {is_due} {from_start}
             ORDER BY run_at, priority, id LIMIT {MAX_SCANNED} + 1
         ),
         {delayed_priorities},
         first_delayed AS MATERIALIZED (
             SELECT top.* FROM (
                 SELECT priority FROM delayed_priorities LIMIT {MAX_SCANNED}
             ) AS delayed_priorities
             CROSS JOIN LATERAL ({delayed_top}) AS top LIMIT {limit}
         ),
         from_delayed AS MATERIALIZED (
             SELECT {key} FROM due WHERE (SELECT count(*) FROM due) <= {MAX_SCANNED}
             UNION ALL
             SELECT {key} FROM first_delayed WHERE (SELECT count(*) FROM first_delayed) >= {limit}
             UNION ALL
             (SELECT {key} FROM {delayed} AND queue = $queue AND {is_due}
                  AND (SELECT count(*) FROM due) > {MAX_SCANNED}
                  AND (SELECT count(*) FROM first_delayed) < {limit}
              ORDER BY priority DESC, run_at, id LIMIT {limit})
         ),
         candidates AS MATERIALIZED (
             SELECT * FROM from_ready
             UNION ALL SELECT * FROM from_delayed
             UNION ALL SELECT * FROM {schema}.expiring_candidates({NOW}, $queue, {limit}) WHERE {has_unexpired}
             ORDER BY priority DESC, run_at, id
         )"
    )
}
