//! Finding jobs whose wait is over, but whose rows don't show it yet.
//!
//! A signal or a fan-in's last member only inserts a check, and the queue's next claim updates the
//! job. While workers are down there is no such claim, and that is when statistics matter most. So
//! reads work out what the checks will do, without writing. The conditions must match
//! the SQL functions `follow_fan_ins` and `wake_run`.

use crate::queue::check::NO_GROUP;
use crate::queue::fan_in::has_member;
use crate::queue::row::AWAITS_MEMBERS;
use crate::queue::workflow::control::cancel_requested_at;
use crate::sql::NOW;

/// How many of a queue's checks to read. This is one more than the highest count in statistics.
const MAX_CHECKS: i64 = 10_001;

fn is_unexpired() -> String {
    format!("coalesce(expires_at > {NOW}, true)")
}

/// True if the row `job` is a follow-up that has nothing left to wait for, except perhaps its group.
fn is_due_follow_up(schema: &str) -> String {
    let has_member = has_member(schema, "job.fan_in");
    let is_unexpired = is_unexpired();
    format!("{AWAITS_MEMBERS} AND run_at <= {NOW} AND {is_unexpired} AND NOT {has_member}")
}

fn checks(schema: &str, queue: &str) -> String {
    format!(
        "(SELECT fan_in, run_id, since FROM {schema}.group_checks WHERE queue = {queue} AND group_key = {NO_GROUP}
            ORDER BY due_at, id LIMIT {MAX_CHECKS}) AS checks"
    )
}

/// The row of one job, as `job`. `OFFSET 0` keeps outer conditions from affecting the choice of index.
fn job(schema: &str, id: &str) -> String {
    format!("(SELECT * FROM {schema}.jobs WHERE id = {id} OFFSET 0) AS job")
}

/// Returns a row if job `$id` is a due follow-up.
pub(super) fn follow_up(schema: &str) -> String {
    format!(
        "SELECT FROM {} WHERE {}",
        job(schema, "$id"),
        is_due_follow_up(schema)
    )
}

/// Selects the `id`, `ready_at` and `is_pending` of a queue's due follow-ups. A grouped one isn't
/// pending until its group admits it.
pub(super) fn follow_ups(schema: &str, queue: &str) -> String {
    let checks = checks(schema, queue);
    let is_due_follow_up = is_due_follow_up(schema);
    let job = job(
        schema,
        &format!("(SELECT job FROM {schema}.fan_ins WHERE id = checks.fan_in)"),
    );
    format!(
        "SELECT id, group_key IS NULL AS is_pending, max(greatest(since, run_at)) AS ready_at
        FROM {checks} CROSS JOIN LATERAL {job} WHERE {is_due_follow_up} GROUP BY 1, 2"
    )
}

/// Selects the stored `run_at` and the actual `ready_at` of a queue's suspended workflows whose
/// signal has arrived, whose join is complete or whose cancellation is pending. `state` is a
/// condition on the job.
pub(super) fn workflows(schema: &str, queue: &str, state: &str) -> String {
    let cancel_requested_at = cancel_requested_at(schema);
    let checks = checks(schema, queue);
    let job = job(
        schema,
        &format!("coalesce((SELECT job FROM {schema}.requeued_runs WHERE id = run), run)"),
    );
    let has_member = has_member(schema, "checks.fan_in");
    let is_unexpired = is_unexpired();
    format!(
        "SELECT run_at, max(ready_at) AS ready_at FROM {checks}
        CROSS JOIN LATERAL (
            SELECT coalesce(checks.run_id, (SELECT run_id FROM {schema}.fan_ins WHERE id = checks.fan_in)) AS run OFFSET 0
        ) AS checked
        CROSS JOIN LATERAL {job}
        CROSS JOIN LATERAL (
            SELECT least({cancel_requested_at}, CASE WHEN kind = 'signal' THEN (
                SELECT sent_at FROM {schema}.signals WHERE run_id = run AND number > 0 AND name = steps.name ORDER BY number LIMIT 1
            ) WHEN steps.fan_in = checks.fan_in AND NOT {has_member} THEN since END) AS ready_at
            FROM {schema}.steps WHERE run_id = run AND suspended_by = attempts + released ORDER BY number DESC LIMIT 1
        ) AS wait
        WHERE {state} AND {is_unexpired} AND ready_at IS NOT NULL GROUP BY id, run_at"
    )
}
