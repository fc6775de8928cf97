//! Finishing jobs: acks, failures, cancels and expiry.
//!
//! However a job finishes, its unique key, group and fan-in must be updated in the same commit.
//! Statements therefore only choose the jobs, and share the SQL from [`end`], which:
//!
//! 1. Deletes the live jobs, and frees or reserves their unique keys or enqueues their reruns.
//! 2. Records the outcomes of fan-in members, and inserts checks for groups and fan-ins.
//! 3. Stores dead jobs, and done jobs if the policy keeps them. A trigger enqueues dead job
//!    notices.
//! 4. Reports whether the queue must be woken.
//!
//! `end_job` in `schema/functions/end_jobs.sql` does the same for a single job, and
//! `tests/postgres/queue/end_job.rs` checks that the two leave the same rows. `end_job` handles
//! cancels, acks in a transaction, and enqueues that find their key's job expired. Acks that need
//! none of these effects use [`delete_plain`].
//!
//! The shared SQL is in `end/ended.sql`, and the operations are in [`ack`], [`cancel`] and [`purge`]. See
//! `docs/decisions/locking.md` for the lock order.

pub(super) mod ack;
pub(super) mod cancel;
pub(super) mod history;
pub(super) mod leftovers;
pub(super) mod purge;

use alkstore::engine::EXPIRED;

use super::check::{CLEANUP_CHECK, NO_GROUP};
use super::errors;
use super::lease::ORDINAL;
use super::row::{COMMON, IMMEDIATELY, IN_QUEUE, JOB_EXPIRED_AT, KEPT, NO_PLACE, lease_is_valid};
use super::wake::waking;
use crate::sql::{NOW, SAME_NOW, add_duration, literal, saturating_add, set_lock_timeout};
use crate::stamp::claim_count;
use crate::statement::Statement;
use crate::template::template;
pub(super) use purge::purge_done;

/// How the jobs finish. The fields are SQL expressions evaluated for each job.
#[derive(Debug, Clone, Copy)]
pub(super) enum End<'s> {
    /// Done. `$outputs` holds an output for each [`given`](super::lease::given) claim, and `ended` gains
    /// an `ordinal` column.
    Done,
    /// Dead. The job is only written to `dead_jobs` if `is_stored` is true. `errors` is its
    /// final error history, in terms of the columns of `ended`.
    Dead {
        error: &'s str,
        errors: &'s str,
        is_stored: &'s str,
    },
    /// Done if `error` is null, and dead otherwise.
    DoneOrDead { error: &'s str },
    /// Cancelled.
    Cancelled,
}

/// True if the queue must be woken after [`end`], because another job may now be able to run or a
/// caller may be waiting for a result.
///
/// Sending a wake raises the lock timeout, so all rows must be locked by then. `EXISTS` would stop at the first.
pub(super) const WAKES: &str = "(SELECT count(*) > 0 FROM ended WHERE wakes)";

/// CTEs that finish the jobs matching the `WHERE` clause `which`. Requires
/// [`READ_NOW`](crate::sql::READ_NOW).
///
/// The rest of the statement can read each job's [`KEPT`] columns, `error` and `wakes` from
/// `ended`.
pub(super) fn end(schema: &str, which: &str, how: End<'_>) -> String {
    let mut ctes = vec![ended(schema, which, how)];
    match how {
        End::Done => ctes.push(stored_done(schema)),
        End::Dead {
            errors, is_stored, ..
        } => ctes.push(stored_dead(schema, errors, is_stored)),
        End::DoneOrDead { .. } => {
            let errors = errors::append("error", SAME_NOW);
            ctes.push(stored_done(schema));
            ctes.push(stored_dead(schema, &errors, "error IS NOT NULL"));
        }
        End::Cancelled => {}
    }
    ctes.join(", ")
}

fn ended(schema: &str, which: &str, how: End<'_>) -> String {
    let error = match how {
        End::Dead { error, .. } | End::DoneOrDead { error } => error,
        End::Done | End::Cancelled => "NULL",
    };
    let mark =
        format!("CASE WHEN run_id <> id THEN {schema}.mark_settled(id, run_id) END AS is_marked");
    let outcome_columns = match how {
        End::Done => format!("$outputs[{ORDINAL}] AS output, {ORDINAL} AS ordinal, {mark}"),
        End::DoneOrDead { .. } => format!("NULL::bytea AS output, {mark}"),
        End::Cancelled | End::Dead { .. } => format!(
            "CASE WHEN member_of IS NOT NULL AND worker_id IS NOT NULL THEN {schema}.encode_lease(claim_expires_at) END AS output"
        ),
    };
    let (without_error, per_group) = match how {
        End::Cancelled => ("cancelled", "GROUP BY queue, group_key"),
        _ => ("done", ""),
    };
    let keeps_key = match how {
        End::DoneOrDead { .. } => Some(format!("{error} IS NOT NULL")),
        // A job without retention may not be stored, and then nothing would delete its key's row.
        End::Dead { .. } => Some("dead_letter_retention_s IS DISTINCT FROM 0".to_owned()),
        End::Done | End::Cancelled => None,
    };
    let mut end_key = format!("{schema}.end_key({SAME_NOW}, queue, unique_key, id)");
    if let Some(keeps_key) = keeps_key {
        end_key = format!(
            "CASE WHEN {keeps_key} THEN {schema}.end_dead_key({SAME_NOW}, queue, unique_key, id, run_id)
                    ELSE {end_key} END"
        );
    }
    template!(
        "end/ended.sql",
        schema = schema,
        now = SAME_NOW,
        which = which,
        kept_columns = KEPT,
        outcome_columns = outcome_columns,
        error = error,
        end_key = end_key,
        immediately = IMMEDIATELY,
        no_place = NO_PLACE,
        per_group = per_group,
        no_group = NO_GROUP,
        cleanup_check = CLEANUP_CHECK,
        without_error = without_error,
        expired_error = EXPIRED,
    )
}

fn stored_done(schema: &str) -> String {
    template!(
        "end/stored_done.sql",
        schema = schema,
        now = SAME_NOW,
        kept_columns = KEPT,
        kept_until = add_duration(SAME_NOW, "keep_done_s"),
    )
}

fn stored_dead(schema: &str, errors: &str, is_stored: &str) -> String {
    template!(
        "end/stored_dead.sql",
        schema = schema,
        now = SAME_NOW,
        common_columns = COMMON,
        errors = errors,
        purge_at = saturating_add(SAME_NOW, "dead_letter_retention_s"),
        is_stored = is_stored,
    )
}

/// Stores the jobs in the CTE `ended` as cancelled, if their policy keeps done jobs.
pub(super) fn keep_cancelled(schema: &str, now: &str) -> String {
    let kept_until = add_duration(now, "keep_done_s");
    format!(
        "INSERT INTO {schema}.done_jobs ({KEPT}, last_error, done_at, kept_until, is_cancelled)
        SELECT {KEPT}, last_error, {now}, {kept_until}, true FROM (
            SELECT *, (SELECT keep_done_s FROM {schema}.policies WHERE policies.queue = ended.queue) FROM ended OFFSET 0
        ) AS with_policy WHERE keep_done_s IS NOT NULL"
    )
}

/// Selects and locks up to `limit` expired jobs in `$queue`, earliest expiry first. `more` is
/// appended to the `WHERE` clause.
pub(super) fn expired(schema: &str, columns: &str, more: &str, limit: i64) -> String {
    format!(
        "SELECT {columns} FROM {schema}.jobs WHERE {IN_QUEUE} AND {JOB_EXPIRED_AT} {SAME_NOW} {more}
        ORDER BY expires_at, id LIMIT {limit} FOR UPDATE SKIP LOCKED"
    )
}

/// Like [`end`], for the expired jobs that the query `ids` selects.
pub(super) fn expire(schema: &str, ids: &str, is_stored: &str) -> String {
    let which = format!("WHERE id = ANY (ARRAY({ids}))");
    let error = &literal(EXPIRED);
    end(
        schema,
        &which,
        End::Dead {
            error,
            errors: "errors",
            is_stored,
        },
    )
}

/// Acks the `jobs` in `$queue` with claim count `$claims`, which only needed deleting when they were
/// claimed. It still looks for a policy, since one may have been set since.
fn delete_plain(schema: &str, jobs: &str, now: &str, lock_timeout: &str) -> String {
    let count = claim_count(schema, "id", "$claims");
    let holds = lease_is_valid(now);
    format!(
        "DELETE FROM {schema}.jobs WHERE {jobs} AND {lock_timeout} AND queue = $queue AND attempts + released = {count} AND {holds}
        RETURNING id, CASE WHEN group_key IS NOT NULL OR (SELECT true FROM {schema}.policies WHERE policies.queue = $queue)
            THEN {schema}.end_gated({NOW}, jobs, true) END"
    )
}

/// Finishes job `$id` in `$queue` by calling `end_job`, with `how` as its remaining arguments.
fn end_one(
    operation: &'static str,
    schema: &str,
    channel: &str,
    parameters: &str,
    how: &str,
) -> Statement {
    let waking = waking(channel, "wakes");
    let lock_timeout = set_lock_timeout();
    let text = format!(
        "SELECT {waking} FROM {schema}.end_job(CASE WHEN {lock_timeout} THEN {NOW} END, $queue, $id, {how}) WHERE has_ended"
    );
    Statement::waiting(operation, parameters, text)
}
