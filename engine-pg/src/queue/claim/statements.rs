//! The SQL of claims.

use alkstore::engine::{MAX_EXPIRED_PER_CLAIM, MAX_EXPIRED_PER_FULL_CLAIM};

use super::Step;
use super::candidates::{self, SPARE};
use crate::queue::end::{WAKES, expire, expired};
use crate::queue::policy::{has_groups, is_paused};
use crate::queue::row::{EXPIRED_AT, LAPSED_AT, LIVE, NEAR_QUEUE, PENDING};
use crate::queue::watermark::{Line, Scans, Start};
use crate::sql::{NOW, READ_NOW, add_duration};
use crate::statement::Statement;

const CLAIMING: &str = "claiming";

/// A condition on policies under which only `claim_bounded` claims.
const GATES: &str = "coalesce(claim_limit, interval_us, group_limit) IS NOT NULL";

/// The last element of `$4`: the number of wanted jobs.
const WANTED: &str = "($4::bigint[])[cardinality($4)]";

/// The prefix of an array of ids that fits `max_bytes` (`$5`) and `free_slots` (`$6`).
fn fit(schema: &str, ids: &str) -> String {
    format!(
        "CASE WHEN $5::bigint IS NULL AND $6::bigint IS NULL THEN {ids}
            ELSE {schema}.fit_claim({ids}, $5, $6) END"
    )
}

/// The update that claims jobs for a worker.
fn update(schema: &str, worker: &str) -> String {
    let now = format!("(SELECT {NOW})");
    let deadline = add_duration(&now, "visibility_timeout_s");
    format!(
        "UPDATE {schema}.jobs SET attempts = attempts + 1, worker_id = {worker},
             claimed_at = {now}, claim_expires_at = {deadline}"
    )
}

/// A condition that is true if more than [`SPARE`] candidates were all locked. If the first is not among the `picked` ids, it
/// marks the keys of skipped jobs, so that a series of transactions cannot keep those from starting.
fn mark_skipped(schema: &str, first: &str, candidates: &str, picked: &str) -> String {
    format!(
        "CASE WHEN ({first}) <> coalesce({picked}[1], 0)
            THEN {schema}.mark_skipped({NOW}, ARRAY({candidates}), {picked}, {WANTED}) ELSE false END"
    )
}

/// Claims jobs of the queue `$2` that were ready at their enqueue, from the highest priority only.
/// The workers `$3` share them: `$4` has the running total of their limits, and `$5` and `$6`
/// are the bounds of [`fit`]. If a bound cuts the claim short, no second statement follows.
///
/// It claims nothing if a delayed or an expiring job is ready. Each row has the next [`Step`] and `has_policy`; where no
/// job was claimed, a row without a job carries them.
///
/// The ids are picked into an array once. The planner could run a subquery once for each row, and
/// lock more each time. The scan starts at the first job of the priority, past index entries of
/// jobs that were claimed or deleted. The scans may have the arguments `$7`
/// and `$8`.
pub(super) fn claim_top(scans: Scans<'_>) -> Statement {
    let schema = scans.schema;
    let (ready, others) = (candidates::ready(schema), candidates::has_others(scans));
    let (is_ready, is_paused) = (candidates::is_ready(), is_paused(schema));
    let update = update(
        schema,
        "CASE WHEN cardinality($4) = 1 THEN ($3::text[])[1] ELSE ($3::text[])[
             1 + width_bucket(array_position((SELECT ids FROM picked), id) - 1, $4)
         ] END",
    );
    let expired = format!(
        "SELECT FROM {schema}.jobs
         WHERE {NEAR_QUEUE} AND {EXPIRED_AT} {NOW}
             {}",
        scans.start_bound("expires_at", Start::Expiry)
    );
    let (starts, top) = (
        scans.subqueries(),
        scans.first(Line::Ready, "priority, run_at, id", "true", "1"),
    );
    let lower = scans.first(
        Line::Ready,
        "priority",
        "priority < (SELECT priority FROM top)",
        "1",
    );
    let has_groups = has_groups(scans);
    let [finished, plain, overdue, gated] = Step::ALL.map(|step| step as i32);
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
        ORDER BY run_at, id LIMIT least({WANTED}, 1000000) + {SPARE}"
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
        "WITH {starts}
         policy AS MATERIALIZED (
            SELECT {GATES} AS gates
            FROM {schema}.policies WHERE queue = $2
        ), stopped AS MATERIALIZED (
            SELECT CASE WHEN {is_paused} THEN {finished} WHEN (SELECT gates FROM policy) OR {has_groups} THEN {gated} END AS step
        ),
         overdue AS MATERIALIZED (
             SELECT WHERE EXISTS (
                 SELECT FROM {schema}.jobs
                 WHERE {NEAR_QUEUE} AND {LAPSED_AT} {NOW}
                     {from_deadline}
             ) OR EXISTS ({expired}) AND NOT EXISTS (
                 {expired} OFFSET {MAX_EXPIRED_PER_FULL_CLAIM} LIMIT 1
             )
         ),
         others AS MATERIALIZED (SELECT WHERE {others}),
         top AS MATERIALIZED ({top}),
         picked AS MATERIALIZED (SELECT ARRAY({first} LIMIT {WANTED} FOR NO KEY UPDATE SKIP LOCKED) AS ids),
         claimed AS (
             {update} WHERE id = ANY ((SELECT {fit} FROM picked)::bigint[]) RETURNING {LIVE}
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
    Statement::new(CLAIMING, text).upkeep()
}

/// Claims any jobs, with the arguments of [`claim_top`]. If fewer are found than wanted, it moves
/// expired jobs to dead storage. A row without a job has the `dead` ones, their attempts, and whether their end `wakes`
/// the queue, and whether it `needs_gate`: it has got a policy, or locked jobs have crowded out all others.
pub(super) fn claim(scans: Scans<'_>) -> Statement {
    let schema = scans.schema;
    // The queue may have got a policy since the first statement.
    let is_gated = format!("EXISTS (SELECT FROM {schema}.policies WHERE queue = $2 AND {GATES})");
    let is_stopped = format!("({} OR {is_gated})", is_paused(schema));
    let is_ready = candidates::is_ready();
    let (starts, candidates) = (scans.subqueries(), candidates::candidates(scans, WANTED));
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
         {starts}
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
             RETURNING {LIVE}
         )
         SELECT *, NULL::bigint[] AS dead, NULL::bigint[] AS dead_attempts, false AS wakes, false AS needs_gate FROM claimed
         UNION ALL SELECT claimed.*, died.* FROM (
             SELECT ARRAY(SELECT id FROM ended ORDER BY id) AS ids, ARRAY(SELECT attempts FROM ended ORDER BY id) AS attempts,
                 {WAKES} AS wakes, {is_gated} OR {mark} AS needs_gate OFFSET 0
         ) AS died LEFT JOIN claimed ON false WHERE died.wakes OR died.needs_gate OR died.ids <> '{{}}'"
    );
    Statement::new(CLAIMING, text).upkeep()
}

/// Claims jobs of a gated queue, by the function `claim_bounded`.
pub(super) fn gated(schema: &str) -> Statement {
    // `fit_jobs` reads `free_slots` from a setting. Setting it inside an argument guarantees that
    // this happens before the call. `claim_bounded` skips `fit_jobs` if `max_bytes` is NULL.
    let max_bytes = format!(
        "CASE WHEN $6::bigint IS NULL THEN $5::bigint
            WHEN set_config('alkstore.free_slots', $6::text, true) IS NOT NULL
            THEN coalesce($5, {}) END",
        i64::MAX
    );
    let text = format!(
        "SELECT {LIVE}, step, has_policy, is_limited
            FROM (SELECT (job).*, step, has_policy, is_limited
                FROM {schema}.claim_bounded($1, $2, $3, $4, {max_bytes}, $7, $8, $9, $10)) AS claimed"
    );
    Statement::new(CLAIMING, text).upkeep()
}
