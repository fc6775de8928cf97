//! The claim statements.
//!
//! Each statement costs a round trip. A claim runs the matching ones in this order, until one
//! completes it:
//!
//! | Statement | Runs when |
//! |---|---|
//! | `shared_poll` | The polling timer has just fired, and several queues were empty last time. |
//! | `quiet` | Recent claims got fewer jobs than they asked for, and the queue isn't known to be gated. |
//! | `gated` | The queue is known to be gated. If leases or jobs have expired, `overdue_gated` cleans up and `gated` runs again. |
//! | `fast_path` | No statement above has completed the claim. |
//! | `overdue_plain` | `fast_path` took nothing, because a lease or 1 to 16 jobs have expired. It only cleans up. |
//! | `general` | `overdue_plain` has run, or `fast_path` may have left ready jobs. |
//! | `gated` | `fast_path` or `general` found the queue gated, or `general` found all its candidates locked. |
//!
//! # Why there is a fast path
//!
//! For 100 jobs, it cuts the server's time from 1.2 ms to 1.05 ms (`log_min_duration_statement = 0`,
//! `benches/peers/ours` with `claim_batch_ack --n 10000`). The rest goes into locking and rewriting
//! rows and index entries. We rejected:
//!
//! - Making it a function, like `claim_quiet`. That cost a fifth more for one job, and over half
//!   more for an empty queue.
//! - Dropping the expiry checks, or updating by `ctid`. Neither made a measurable difference, and
//!   `ctid` would miss a job updated between the statement's snapshot and its lock.
//! - Returning five columns instead of 31, or dropping six partial indexes. The best of seven rounds
//!   gained 14% and 6% of the server's time for claiming and acking 100 jobs, and either would give
//!   up features. Disabling the triggers gained nothing.
//! - Packing the 14 columns that are usually null into one, which saves 3% of the server's
//!   instructions for a claim and its ack.
//! - Returning rows straight from the `UPDATE`, which saves 9%. But a claim that takes nothing would
//!   then have no row for its status, and need another statement.

use alkstore::engine::{MAX_EXPIRED_PER_CLAIM, MAX_EXPIRED_PER_FULL_CLAIM};

use super::ClaimStatus;
use super::candidates::{self, SPARE_CANDIDATES};
use crate::queue::end::{WAKES, expire, expired};
use crate::queue::policy::{has_groups, is_paused};
use crate::queue::row::{
    CLAIM_COLUMNS, JOB_EXPIRED_AT, LEASE_EXPIRED_AT, PENDING, SAME_QUEUE_HASH,
};
use crate::queue::watermark::{JobIndex, Scans, Start};
use crate::sql::{NOW, READ_NOW, add_duration};
use crate::statement::Statement;

pub(super) const CLAIMING: &str = "claiming";

/// Matches policies that gate their queue, so that only `claim_bounded` may claim from it.
pub(super) const GATES: &str = "coalesce(claim_limit, interval_us, group_limit) IS NOT NULL";

/// The last element of `$4`: the number of wanted jobs.
const WANTED: &str = "($4::bigint[])[cardinality($4)]";

/// The prefix of an array of ids that fits `max_bytes` (`$5`) and `free_slots` (`$6`).
fn fit(schema: &str, ids: &str) -> String {
    format!(
        "CASE WHEN $5::bigint IS NULL AND $6::bigint IS NULL THEN {ids}
            ELSE {schema}.fit_claim({ids}, $5, $6) END"
    )
}

/// The start of an `UPDATE` that leases jobs. `worker` is an SQL expression for the worker's name.
fn update(schema: &str, worker: &str) -> String {
    let now = format!("(SELECT {NOW})");
    let deadline = add_duration(&now, "visibility_timeout_s");
    format!(
        "UPDATE {schema}.jobs SET attempts = attempts + 1, stamp = {schema}.server_stamp(), worker_id = {worker},
             claimed_at = {now}, claim_expires_at = {deadline}"
    )
}

/// An expression that marks the unique keys of skipped jobs if the `first` candidate wasn't picked.
/// Without the marks, overlapping transactions could keep those jobs locked forever.
///
/// It evaluates to true if there were more than [`SPARE_CANDIDATES`] candidates and all were locked.
fn mark_skipped(schema: &str, first: &str, candidates: &str, picked: &str) -> String {
    format!(
        "CASE WHEN ({first}) <> coalesce({picked}[1], 0)
            THEN {schema}.mark_skipped({NOW}, ARRAY({candidates}), {picked}, {WANTED}) ELSE false END"
    )
}

/// Claims immediately ready jobs from the highest priority only.
///
/// - `$1` is the clock offset and `$2` the queue.
/// - `$3` lists the workers, and `$4` the running totals of their limits.
/// - `$5` and `$6` are the bounds for [`fit`]. If one cuts the claim short, the claim is finished.
/// - `$7` and `$8` are the watermarks, if `scans` uses them.
///
/// Nothing is claimed if a delayed or expiring job may be ready, because it could come first. Every
/// row includes the next [`ClaimStatus`] and `has_policy`. If no job was claimed, they come in a
/// status row with a null id, which is omitted if there is nothing to report.
///
/// The ids are collected in an array because the planner could rerun a subquery for each row,
/// locking more jobs each time. That scan starts at the job found by `top`, so that it doesn't read
/// the dead index entries a second time.
pub(super) fn fast_path(scans: Scans<'_>) -> Statement {
    let schema = scans.schema;
    let ready = candidates::ready(schema);
    let others = candidates::has_delayed_or_expiring(scans);
    let is_ready = candidates::is_ready();
    let is_paused = is_paused(schema);
    let update = update(
        schema,
        "CASE WHEN cardinality($4) = 1 THEN ($3::text[])[1] ELSE ($3::text[])[
             1 + width_bucket(array_position((SELECT ids FROM picked), id) - 1, $4)
         ] END",
    );
    let expired = format!(
        "SELECT FROM {schema}.jobs
         WHERE {SAME_QUEUE_HASH} AND {JOB_EXPIRED_AT} {NOW}
             {}",
        scans.start_bound("expires_at", Start::Expiry)
    );
    let watermark_ctes = scans.subqueries();
    let top = scans.first(JobIndex::Ready, "priority, run_at, id", "true", "1");
    let lower = scans.first(
        JobIndex::Ready,
        "priority",
        "priority < (SELECT priority FROM top)",
        "1",
    );
    let has_groups = has_groups(scans);
    let [finished, plain, overdue, gated] = ClaimStatus::ALL.map(|status| status as i32);
    let from_deadline = scans.start_bound("claim_expires_at", Start::Deadline);
    let first = format!(
        "SELECT id FROM {ready} AND queue = $2 AND priority = (SELECT priority FROM top)
            AND (run_at, id) >= ((SELECT run_at FROM top), (SELECT id FROM top)) AND {is_ready}
            AND NOT EXISTS (SELECT FROM overdue) AND NOT EXISTS (SELECT FROM others)
            AND (SELECT step FROM stopped) IS NULL
        ORDER BY run_at, id"
    );
    let near_top = format!(
        "SELECT id FROM {ready} AND priority = (SELECT priority FROM top)
            AND (run_at, id) >= ((SELECT run_at FROM top), (SELECT id FROM top))
        ORDER BY run_at, id LIMIT least({WANTED}, 1000000) + {SPARE_CANDIDATES}"
    );
    let mark = mark_skipped(
        schema,
        "SELECT id FROM top",
        &near_top,
        "(SELECT ids FROM picked)",
    );
    let fit = fit(schema, "ids");
    let is_cut = "(SELECT count(*) FROM claimed) < (SELECT cardinality(ids) FROM picked)";
    let text = format!(
        "WITH {watermark_ctes}
         policy AS MATERIALIZED (
            SELECT {GATES} AS gates
            FROM {schema}.policies WHERE queue = $2
        ), stopped AS MATERIALIZED (
            SELECT CASE WHEN {is_paused} THEN {finished} WHEN (SELECT gates FROM policy) OR {has_groups} THEN {gated} END AS step
        ),
         overdue AS MATERIALIZED (
             SELECT WHERE EXISTS (
                 SELECT FROM {schema}.jobs
                 WHERE {SAME_QUEUE_HASH} AND {LEASE_EXPIRED_AT} {NOW}
                     {from_deadline}
             ) OR EXISTS ({expired}) AND NOT EXISTS (
                 {expired} OFFSET {MAX_EXPIRED_PER_FULL_CLAIM} LIMIT 1
             )
         ),
         others AS MATERIALIZED (SELECT WHERE {others}),
         top AS MATERIALIZED ({top}),
         picked AS MATERIALIZED (SELECT ARRAY({first} LIMIT {WANTED} FOR NO KEY UPDATE SKIP LOCKED) AS ids),
         claimed AS (
             {update} WHERE id = ANY ((SELECT {fit} FROM picked)::bigint[]) RETURNING {CLAIM_COLUMNS}
         ),
         remaining AS MATERIALIZED (
             SELECT CASE WHEN step IS NOT NULL THEN step
                 WHEN EXISTS (SELECT FROM overdue) THEN {overdue}
                 WHEN EXISTS (SELECT FROM others) THEN {plain}
                 WHEN {mark} OR (SELECT count(*) FROM claimed) < {WANTED} AND (
                     EXISTS ({lower}) OR EXISTS ({expired})
                 ) THEN CASE WHEN {is_cut} THEN {finished} ELSE {plain} END
                 ELSE {finished} END AS step, EXISTS (SELECT FROM policy) AS has_policy
            FROM stopped
         )
         SELECT claimed.*, step, has_policy FROM remaining LEFT JOIN claimed ON true
         WHERE claimed.id IS NOT NULL OR step <> {finished} OR has_policy"
    );
    Statement::new(CLAIMING, text).allow_reserved()
}

/// The general query: claims from all pending indexes, with the same arguments as [`fast_path`]. If
/// it finds too few jobs, it also moves expired jobs to `dead_jobs`.
///
/// An extra status row with a null id is returned if there is any of this to report:
///
/// - `dead` and `dead_attempts`: the expired jobs' ids and attempt counts.
/// - `wakes`: removing those jobs requires waking the queue.
/// - `needs_gate`: the queue is now gated, or locked jobs filled the whole candidate list.
pub(super) fn general(scans: Scans<'_>) -> Statement {
    let schema = scans.schema;
    // A policy may have been set since the fast path ran.
    let is_gated = format!("EXISTS (SELECT FROM {schema}.policies WHERE queue = $2 AND {GATES})");
    let is_stopped = format!("({} OR {is_gated})", is_paused(schema));
    let is_ready = candidates::is_ready();
    let watermark_ctes = scans.subqueries();
    let candidates = candidates::candidates(scans, WANTED);
    let update = update(schema, "($3::text[])[1 + width_bucket(ordinal - 1, $4)]");
    let from_expiry = scans.start_bound("expires_at", Start::Expiry);
    let if_too_few = format!("{from_expiry} AND (SELECT count(*) FROM picked) < {WANTED}");
    let expired = expired(schema, "id", &if_too_few, MAX_EXPIRED_PER_CLAIM);
    let end = expire(schema, &expired, "true");
    let ids = format!("SELECT id FROM candidates WHERE NOT {is_stopped}");
    let mark = mark_skipped(
        schema,
        &format!("{ids} LIMIT 1"),
        &ids,
        "(ARRAY(SELECT id FROM picked))",
    );
    let fit = fit(schema, "ids");
    let text = format!(
        "WITH RECURSIVE {READ_NOW},
         {watermark_ctes}
         {candidates},
         -- Locked one by one, up to the wanted number.
         picked AS MATERIALIZED (
             SELECT locked.* FROM candidates CROSS JOIN LATERAL (
                 SELECT id, priority, run_at FROM {schema}.jobs
                 WHERE id = candidates.id AND queue = $2 AND {PENDING}
                     AND {is_ready} AND (expires_at IS NULL OR expires_at > {NOW})
                 FOR NO KEY UPDATE SKIP LOCKED
             ) AS locked WHERE NOT {is_stopped} LIMIT {WANTED}
         ),
         {end},
         ordered AS MATERIALIZED (SELECT ARRAY(SELECT id FROM picked ORDER BY priority DESC, run_at, id) AS ids),
         claimed AS (
             {update}
             FROM unnest((SELECT {fit} FROM ordered))
                 WITH ORDINALITY AS pick (picked_id, ordinal)
             -- The second condition forces the primary key: for the first alone, a plan from when the
             -- table was empty reads all of it.
             WHERE id = picked_id AND id = ANY (ARRAY(SELECT id FROM picked))
             RETURNING {CLAIM_COLUMNS}
         )
         SELECT *, NULL::bigint[] AS dead, NULL::bigint[] AS dead_attempts, false AS wakes, false AS needs_gate FROM claimed
         UNION ALL SELECT claimed.*, died.* FROM (
             SELECT ARRAY(SELECT id FROM ended ORDER BY id) AS ids, ARRAY(SELECT attempts FROM ended ORDER BY id) AS attempts,
                 {WAKES} AS wakes, {is_gated} OR {mark} AS needs_gate OFFSET 0
         ) AS died LEFT JOIN claimed ON false WHERE died.wakes OR died.needs_gate OR died.ids <> '{{}}'"
    );
    Statement::new(CLAIMING, text).allow_reserved()
}

/// Claims from a gated queue by calling `claim_bounded`.
pub(super) fn gated(schema: &str) -> Statement {
    let claim = claim_bounded(schema, "$2");
    let text =
        format!("SELECT {CLAIM_COLUMNS}, step, has_policy, is_limited FROM ({claim}) AS claimed");
    Statement::new(CLAIMING, text).allow_reserved()
}

/// Calls the SQL function with the arguments of [`gated`], except that `queue` replaces `$2`.
pub(super) fn claim_bounded(schema: &str, queue: &str) -> String {
    // `fit_jobs` reads `free_slots` from a transaction-local setting, so that both functions keep the
    // signatures that older releases call. Setting it inside an argument guarantees that this happens
    // before the call. `claim_bounded` skips `fit_jobs` if `max_bytes` is NULL.
    let max_bytes = format!(
        "CASE WHEN $6::bigint IS NULL THEN $5::bigint
            WHEN set_config('alkstore.free_slots', $6::text, true) IS NOT NULL
            THEN coalesce($5, {}) END",
        i64::MAX
    );
    format!(
        "SELECT (job).*, step, has_policy, is_limited
            FROM {schema}.claim_bounded($1, {queue}, $3, $4, {max_bytes}, $7, $8, $9, $10)"
    )
}
