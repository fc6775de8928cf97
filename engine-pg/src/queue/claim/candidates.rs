//! The jobs that can be claimed, in the order of claims.
//!
//! Pending jobs are in separate indexes: those that were ready at their enqueue and delayed ones,
//! each without and with an expiry. The order of claims begins with
//! the priority. A scan in that order may pass many priorities without a ready job. After
//! [`MAX_SCANNED`] of them, an index by time finds the ready jobs, which are then sorted.

use crate::queue::row::{DELAYED, DELAYED_EXPIRING, NEAR_QUEUE, READY, READY_EXPIRING};
use crate::queue::watermark::{Line, Scans, Start};
use crate::sql::{MIN, NOW};

/// Maximum number of priorities, or jobs, that are scanned in the order of claims.
const MAX_SCANNED: i64 = 256;
/// Number of candidates beyond the wanted ones, in case other claims lock some of them.
pub(super) const SPARE: i64 = 64;
/// Smallest start of a lifetime, as the indexes of expiring jobs have it.
const EARLIEST: &str = "(-2305843009213693952)";
/// Time from `run_at` to the expiry, as the indexes of expiring jobs have it.
const LIFETIME: &str = "(least(greatest(expires_at, -2305843009213693952), 2305843009213693952) \
     - least(greatest(run_at, -2305843009213693952), 2305843009213693952))";

/// A condition on ready jobs. The clock may have been ahead at the enqueue, so a job that was ready
/// then stays ready until a retry sets its `run_at`.
pub(in crate::queue) fn is_ready() -> String {
    format!("(run_at <= {NOW} OR run_at <= created_at AND last_error IS NULL)")
}

fn pending(schema: &str, condition: &str) -> String {
    format!("{schema}.jobs WHERE {NEAR_QUEUE} AND {condition}")
}

/// The jobs that were ready at their enqueue and do not expire, for a `FROM`. They are of the queue
/// `$2` and of queues with the same hash.
pub(in crate::queue) fn ready(schema: &str) -> String {
    pending(schema, READY)
}

/// The delayed jobs that do not expire, as [`ready`] has the ready ones.
pub(in crate::queue) fn delayed(schema: &str) -> String {
    pending(schema, DELAYED)
}

/// Those of them whose time has come.
pub(in crate::queue) fn due(scans: Scans<'_>) -> String {
    let from_start = scans.start_bound("run_at", Start::Due);
    format!("{} AND run_at <= {NOW} {from_start}", delayed(scans.schema))
}

/// Selects columns of the jobs that expire, ready at their enqueue or delayed, in the order of their
/// index.
pub(in crate::queue) fn in_order_of_lifetimes(schema: &str, columns: &str) -> [String; 2] {
    [READY_EXPIRING, DELAYED_EXPIRING].map(|jobs| {
        let jobs = pending(schema, jobs);
        format!("SELECT {columns} FROM {jobs} ORDER BY priority DESC, {LIFETIME} DESC, run_at, id")
    })
}

/// A condition that is true if a delayed or an expiring job may be ready.
pub(in crate::queue) fn has_others(scans: Scans<'_>) -> String {
    let (schema, due) = (scans.schema, due(scans));
    format!(
        "EXISTS (
             SELECT FROM {due}
         ) OR EXISTS (
             SELECT FROM {schema}.jobs
             WHERE {NEAR_QUEUE} AND expires_at IS NOT NULL AND expires_at > {NOW}
         )"
    )
}

/// The subqueries of a recursive `WITH` that end in `candidates (priority, run_at, id)`: the
/// claimable jobs in the order of claims, with [`SPARE`] more than `wanted`.
pub(in crate::queue) fn candidates(scans: Scans<'_>, wanted: &str) -> String {
    let (schema, from_start) = (scans.schema, scans.start_bound("run_at", Start::Due));
    let (ready, delayed) = (pending(schema, READY), pending(schema, DELAYED));
    let (is_ready, is_due) = (is_ready(), format!("run_at <= {NOW}"));
    let limit = format!("least({wanted}, 1000000) + {SPARE}");
    let key = "priority, run_at, id";
    let first_delayed = |condition: &str| {
        format!(
            "SELECT priority FROM {delayed} AND {condition}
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
    let top = |name: &str, jobs: &str, is_ready: &str| {
        format!(
            "SELECT {key} FROM {jobs} AND queue = $2 AND priority = {name}.priority
                 AND {is_ready} ORDER BY run_at, id LIMIT {limit}"
        )
    };
    let ready_priorities = priorities(
        "ready_priorities",
        &scans.first(Line::Ready, key, "true", "1"),
        &scans.first(
            Line::Ready,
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
    // The scan starts at the first job of the priority.
    let from_first =
        format!("{is_ready} AND (run_at, id) >= (ready_priorities.run_at, ready_priorities.id)");
    let (ready_top, delayed_top) = (
        top("ready_priorities", &ready, &from_first),
        top("delayed_priorities", &delayed, &is_due),
    );
    let jobs = pending(schema, READY_EXPIRING);
    let ready_expiring = expiring("ready", &jobs, &is_ready, &limit);
    let jobs = pending(schema, DELAYED_EXPIRING);
    let delayed_expiring = expiring("delayed", &jobs, &is_due, &limit);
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
             (SELECT {key} FROM {delayed} AND queue = $2 AND {is_due}
                  AND (SELECT count(*) FROM due) > {MAX_SCANNED}
                  AND (SELECT count(*) FROM first_delayed) < {limit}
              ORDER BY priority DESC, run_at, id LIMIT {limit})
         ),
         {ready_expiring},
         {delayed_expiring},
         candidates AS MATERIALIZED (
             SELECT * FROM from_ready
             UNION ALL SELECT * FROM from_delayed
             UNION ALL SELECT * FROM from_ready_expiring
             UNION ALL SELECT * FROM from_delayed_expiring
             ORDER BY priority DESC, run_at, id
         )"
    )
}

/// The subqueries that end in `from_{kind}_expiring (priority, run_at, id)`: up to `limit` claimable
/// jobs of each group of `jobs`, the pending jobs of one index of expiring jobs. A group has one
/// priority and one lifetime.
fn expiring(kind: &str, jobs: &str, is_ready: &str, limit: &str) -> String {
    let key = "priority, run_at, id";
    let (groups, first) = (format!("{kind}_groups"), format!("first_{kind}_groups"));
    let group = |condition: &str| {
        format!(
            "SELECT priority, {LIFETIME} AS lifetime FROM {jobs} AND {condition}
             ORDER BY priority DESC, {LIFETIME} DESC, run_at, id LIMIT 1"
        )
    };
    let (first_group, next_group, lower_group) = (
        group("true"),
        group(&format!(
            "priority = {groups}.priority AND {LIFETIME} < {groups}.lifetime"
        )),
        group(&format!("priority < {groups}.priority")),
    );
    // Jobs of the group that were ready at this time or before have expired. The bounds prevent an
    // overflow.
    let expired = format!(
        "(greatest(least({NOW}, 4611686018427387903), -4611686018427387904) - {first}.lifetime)"
    );
    format!(
        "{groups} AS (
             ({first_group})
             UNION ALL
             SELECT below.* FROM {groups} CROSS JOIN LATERAL (
                 SELECT * FROM (({next_group}) UNION ALL ({lower_group})) AS either
                 ORDER BY priority DESC LIMIT 1
             ) AS below
         ),
         {first} AS MATERIALIZED (SELECT * FROM {groups} LIMIT {MAX_SCANNED} + 1),
         from_{kind}_expiring AS MATERIALIZED (
             SELECT top.* FROM {first} CROSS JOIN LATERAL (
                 SELECT {key} FROM {jobs} AND queue = $2
                     AND priority = {first}.priority AND {LIFETIME} = {first}.lifetime
                     AND run_at >= CASE WHEN {expired} < {EARLIEST}
                         THEN {MIN} ELSE {expired} END
                     AND {is_ready} AND expires_at > {NOW}
                 ORDER BY run_at, id LIMIT {limit}
             ) AS top
             WHERE (SELECT count(*) FROM {first}) <= {MAX_SCANNED}
             UNION ALL
             (SELECT {key} FROM {jobs} AND queue = $2 AND {is_ready} AND expires_at > {NOW}
                  AND (SELECT count(*) FROM {first}) > {MAX_SCANNED}
              ORDER BY priority DESC, run_at, id LIMIT {limit})
         )"
    )
}
