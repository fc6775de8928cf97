//! The body of the SQL function `expiring_candidates`, which finds claimable jobs with an expiry.
//!
//! No single index skips both the jobs that have expired and those that aren't due, so there are
//! three searches. Each gives up when it has used its budget:
//!
//! | search | gives up if there are many |
//! |---|---|
//! | by ready time, for delayed jobs only | due jobs |
//! | in claim order | expired jobs, or priorities without due jobs, in front |
//! | by lifetime | different priorities and lifetimes |
//!
//! We try them with each of the [`BUDGETS`]. If they all give up, we sort all unexpired ready jobs.
//!
//! The SQL uses the function's variables: `now`, `most` (the number of jobs to look for), `budget`
//! and `best`. `$queue` stands for its second parameter.

use super::candidates::{delayed_unexpired, due_expiring, is_ready_at, pending};
use crate::queue::row::{
    DELAYED_EXPIRING, DELAYED_EXPIRING_IN_ORDER, READY_EXPIRING, READY_EXPIRING_IN_ORDER,
};
use crate::sql::MIN;

/// Maximum unclaimable jobs to scan. Starting small wastes little on an unsuitable search.
const BUDGETS: &str = "ARRAY[256, 4096]";
/// How many priorities or lifetimes a search may visit. Each takes several index lookups.
const MAX_VISITS: &str = "budget / 16";
/// The lower bound to which [`LIFETIME`] clamps timestamps.
const EARLIEST: &str = "(-2305843009213693952)";
/// Seconds from `run_at` to expiry, clamped to avoid overflow. Must match the index expression.
const LIFETIME: &str = "(least(greatest(expires_at, -2305843009213693952), 2305843009213693952) \
     - least(greatest(run_at, -2305843009213693952), 2305843009213693952))";

const KEY: &str = "priority, run_at, id";
const CLAIM_ORDER: &str = "ORDER BY priority DESC, run_at, id";
const IS_DUE: &str = "run_at <= now";

struct Search {
    /// CTEs for a `WITH RECURSIVE`. The last is `hits`, with the [`KEY`] of claimable jobs.
    ctes: String,
    /// A condition that is false if the search gave up, and may have missed one of the first jobs.
    is_complete: String,
}

/// PL/pgSQL that adds immediately ready jobs to the function's result.
pub(in crate::queue) fn search_ready(schema: &str) -> String {
    let jobs = pending(schema, READY_EXPIRING);
    let is_ready = is_ready_at("now");
    let searches = [
        ready_in_order(schema, &is_ready),
        by_lifetime(&jobs, &is_ready),
    ];
    first_complete(
        &searches,
        &format!("{jobs} AND expires_at > now AND {is_ready}"),
    )
}

/// PL/pgSQL that adds delayed jobs that are due to the function's result.
pub(in crate::queue) fn search_delayed(schema: &str) -> String {
    let jobs = pending(schema, DELAYED_EXPIRING);
    let unexpired = delayed_unexpired(schema, "now");
    let searches = [
        by_time(schema),
        delayed_in_order(schema),
        by_lifetime(&jobs, IS_DUE),
    ];
    first_complete(&searches, &format!("{unexpired} AND {IS_DUE}"))
}

/// PL/pgSQL that returns the hits of the first complete search, or else sorts all of `claimable`.
fn first_complete(searches: &[Search], claimable: &str) -> String {
    let attempts = searches.iter().map(|Search { ctes, is_complete }| {
        format!(
            "WITH RECURSIVE {ctes}
            SELECT array_agg(priority) AS priorities, array_agg(run_at) AS run_ats, array_agg(id) AS ids,
                {is_complete} AS is_complete
            INTO best FROM hits;
            EXIT WHEN best.is_complete;"
        )
    });
    let attempts = Vec::from_iter(attempts).join("\n");
    format!(
        "FOREACH budget IN ARRAY {BUDGETS} LOOP
            {attempts}
        END LOOP;
        IF best.is_complete THEN
            RETURN QUERY SELECT * FROM unnest(best.priorities, best.run_ats, best.ids);
        ELSE
            RETURN QUERY SELECT {KEY} FROM {claimable} AND queue = $queue {CLAIM_ORDER} LIMIT most;
        END IF"
    )
}

fn by_time(schema: &str) -> Search {
    let due = due_expiring(schema, "now");
    Search {
        ctes: format!(
            "due AS MATERIALIZED (SELECT {KEY}, expires_at FROM {due} LIMIT budget + 1),
            hits AS (SELECT {KEY} FROM due WHERE expires_at > now)"
        ),
        is_complete: "(SELECT count(*) FROM due) <= budget".into(),
    }
}

/// Postgres evaluates a CTE only as far as it is read, so the scan stops at the last hit.
fn ready_in_order(schema: &str, is_ready: &str) -> Search {
    let jobs = pending(schema, READY_EXPIRING_IN_ORDER);
    Search {
        ctes: format!(
            "scanned AS MATERIALIZED (
                SELECT {KEY}, queue = $queue AND expires_at > now AND {is_ready} AS is_hit
                FROM {jobs} {CLAIM_ORDER} LIMIT most + budget
            ),
            hits AS (SELECT {KEY} FROM scanned WHERE is_hit LIMIT most)"
        ),
        is_complete: "count(*) = most OR (SELECT count(*) FROM scanned) < most + budget".into(),
    }
}

/// Like [`ready_in_order`], but reads one priority at a time to skip the jobs that aren't due.
fn delayed_in_order(schema: &str) -> Search {
    let jobs = pending(schema, DELAYED_EXPIRING_IN_ORDER);
    // Each scan starts at the priority's first live job, to skip the dead index entries before it.
    let ctes = format!(
        "heads AS (
            (SELECT {KEY} FROM {jobs} {CLAIM_ORDER} LIMIT 1)
            UNION ALL
            SELECT below.* FROM heads CROSS JOIN LATERAL (
                SELECT {KEY} FROM {jobs} AND priority < heads.priority {CLAIM_ORDER} LIMIT 1
            ) AS below
        ),
        visited AS MATERIALIZED (SELECT * FROM heads LIMIT {MAX_VISITS} + 1),
        scanned AS MATERIALIZED (
            SELECT top.* FROM visited CROSS JOIN LATERAL (
                SELECT {KEY}, queue = $queue AND expires_at > now AS is_hit FROM {jobs}
                    AND priority = visited.priority AND (run_at, id) >= (visited.run_at, visited.id) AND {IS_DUE}
                ORDER BY run_at, id LIMIT most + budget
            ) AS top WHERE visited.run_at <= now LIMIT most + budget
        ),
        hits AS (SELECT {KEY} FROM scanned WHERE is_hit LIMIT most)"
    );
    let is_complete = format!(
        "count(*) = most
            OR (SELECT count(*) FROM scanned) < most + budget AND (SELECT count(*) FROM visited) <= {MAX_VISITS}"
    );
    Search { ctes, is_complete }
}

/// Takes the first jobs of each pair of priority and [`LIFETIME`]. Within a pair, expired jobs sort
/// first, so one seek skips them all.
fn by_lifetime(jobs: &str, is_ready: &str) -> Search {
    let pair = |condition: &str| {
        format!(
            "SELECT priority, {LIFETIME} AS lifetime FROM {jobs} AND {condition}
            ORDER BY priority DESC, {LIFETIME} DESC, run_at, id LIMIT 1"
        )
    };
    let first = pair("true");
    let shorter = pair(&format!(
        "priority = pairs.priority AND {LIFETIME} < pairs.lifetime"
    ));
    let lower = pair("priority < pairs.priority");
    // The pair's jobs have expired if `run_at` is at or before this time. Clamping avoids overflow.
    let expired =
        "(greatest(least(now, 4611686018427387903), -4611686018427387904) - visited.lifetime)";
    let is_complete = format!("(SELECT count(*) FROM visited) <= {MAX_VISITS}");
    let ctes = format!(
        "pairs AS (
            ({first})
            UNION ALL
            SELECT below.* FROM pairs CROSS JOIN LATERAL (
                SELECT * FROM (({shorter}) UNION ALL ({lower})) AS either ORDER BY priority DESC LIMIT 1
            ) AS below
        ),
        visited AS MATERIALIZED (SELECT * FROM pairs LIMIT {MAX_VISITS} + 1),
        hits AS (
            SELECT top.* FROM visited CROSS JOIN LATERAL (
                SELECT {KEY} FROM {jobs} AND queue = $queue
                    AND priority = visited.priority AND {LIFETIME} = visited.lifetime
                    AND run_at >= CASE WHEN {expired} < {EARLIEST} THEN {MIN} ELSE {expired} END
                    AND {is_ready} AND expires_at > now
                ORDER BY run_at, id LIMIT most
            ) AS top WHERE {is_complete}
        )"
    );
    Search { ctes, is_complete }
}
