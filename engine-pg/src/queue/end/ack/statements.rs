//! The SQL of the ack statements.

use crate::queue::end::{End, WAKES, delete_plain, end, end_one, purge_done};
use crate::queue::lease::{SETTLING, given, held};
use crate::queue::wake::waking;
use crate::sql::{NOW, SAME_NOW, set_lock_timeout, set_lock_timeout_per_row};
use crate::stamp::{claim_count, claim_counts};
use crate::statement::Statement;

/// One statement for each [`AckStatement`](super::AckStatement), and the purge for the general one.
#[derive(Debug)]
pub(in crate::queue) struct Acks {
    pub(super) one_in_tx: Statement,
    pub(super) fast_handler_batch: Statement,
    pub(super) handler_batch: Statement,
    pub(in crate::queue) fast: Statement,
    pub(in crate::queue) fast_batch: Statement,
    pub(super) gated: Statement,
    pub(in crate::queue) general: Statement,
    pub(super) purge: Statement,
}

impl Acks {
    pub(in crate::queue) fn new(schema: &str, channel: &str) -> Self {
        Self {
            one_in_tx: one_in_tx(schema, channel),
            fast_handler_batch: fast_handler_batch(schema),
            handler_batch: handler_batch(schema, channel),
            // A subquery is evaluated only once, but setting it up doesn't pay for a single job.
            fast: fast(schema, "id = $2", NOW, &set_lock_timeout_per_row(5)),
            fast_batch: fast(
                schema,
                "id = ANY ($2::bigint[])",
                &format!("(SELECT {NOW})"),
                &set_lock_timeout(5),
            ),
            gated: gated(schema, channel),
            general: general(schema, channel),
            purge: Statement::new(SETTLING, purge_done(schema, "$2", NOW, "$3"))
                .allow_reserved()
                .outliving_pool()
                .replanned(),
        }
    }
}

/// Acks job `$2` in queue `$3`. `$4` is the claim count, `$5` the output and `$6` the purge quota.
/// If `$7` is true, it backs off from a locked job. Otherwise it takes the unique key's advisory
/// lock first, and waits.
fn one_in_tx(schema: &str, channel: &str) -> Statement {
    let count = claim_count(schema, "$2", "$4");
    let how = &format!("'done', {count}, $5, $6, gives_way => $7, takes_turn => NOT $7");
    end_one(SETTLING, schema, channel, how, 8, 9)
}

/// Like [`fast`] for the jobs `$2`, in a handler's transaction. It backs off if a job stays locked.
fn fast_handler_batch(schema: &str) -> Statement {
    let lock_timeout = set_lock_timeout(5);
    let text = format!(
        "SELECT {schema}.ack_all_handled(CASE WHEN {lock_timeout} THEN {NOW} END, $3, $2, $4) AS id"
    );
    Statement::waiting(SETTLING, text)
}

/// Acks a batch in a handler's transaction, with the same arguments as [`general`]. Unlocked jobs
/// that only need deleting are acked together. The rest go through `end_job`, which backs off if
/// a job stays locked.
fn handler_batch(schema: &str, channel: &str) -> Statement {
    let counts = claim_counts(schema, "$2", "$4");
    let count = claim_count(schema, "job", "claims");
    let waking = waking(channel, "wakes", 7);
    let lock_timeout = set_lock_timeout(8);
    let text = format!(
        "WITH clock AS MATERIALIZED (SELECT CASE WHEN {lock_timeout} THEN {NOW} END AS now), given AS MATERIALIZED (
            SELECT *, ordinal IN (SELECT {schema}.ack_plain({SAME_NOW}, ($3::text[])[1], $2::bigint[], {counts})) AS is_acked
            FROM unnest($2, $3, $4, $5::bytea[]) WITH ORDINALITY AS given (job, queue, claims, output, ordinal)
        )
        SELECT ordinal, {waking} FROM (
            SELECT ordinal, false AS wakes FROM given WHERE is_acked
            UNION ALL
            SELECT ordinal, wakes FROM (SELECT * FROM given WHERE NOT is_acked OFFSET 0) AS others CROSS JOIN LATERAL {schema}.end_job(
                {SAME_NOW}, queue, job, 'done', {count}, output, CASE ordinal WHEN 1 THEN $6::bigint ELSE 0 END, true
            ) WHERE has_ended
        ) AS ended"
    );
    Statement::waiting(SETTLING, text)
}

/// The fast path, for jobs that only need deleting.
///
/// Acks don't lock their rows in id order. If one deadlocks with another statement settling the
/// same claims, one of the two fails and is retried.
fn fast(schema: &str, jobs: &str, now: &str, lock_timeout: &str) -> Statement {
    Statement::waiting(SETTLING, delete_plain(schema, jobs, now, lock_timeout))
        .allow_reserved()
        .outliving_pool()
        .replanned()
}

/// Acks job `$2` in the gated queue `$3`, outside a transaction. Unlike [`general`], it doesn't
/// wake the queue for a group that is now empty. `$4` is the claim count and `$5` the purge quota.
fn gated(schema: &str, channel: &str) -> Statement {
    let count = claim_count(schema, "$2", "$4");
    let waking = waking(channel, "wakes", 6);
    let lock_timeout = set_lock_timeout(7);
    let text = format!(
        "SELECT {waking} FROM {schema}.ack_gated(CASE WHEN {lock_timeout} THEN {NOW} END, $3, $2, {count}, $5) WHERE has_ended"
    );
    Statement::waiting(SETTLING, text)
        .allow_reserved()
        .outliving_pool()
        .with_any_planner()
}

/// The general ack statement. `$2` to `$4` are the claims, `$5` the outputs, `$6` the purge quota
/// that only [`handler_batch`] uses, `$7` the wakes and `$8` the lock timeout.
fn general(schema: &str, channel: &str) -> Statement {
    let which = format!("WHERE {} AND {}", held(), set_lock_timeout(8));
    let end = end(schema, &which, End::Done);
    let waking = waking(channel, WAKES, 7);
    let given = given(schema);
    let text = format!("WITH {given}, {end} SELECT ordinal, {waking} FROM ended");
    Statement::waiting(SETTLING, text)
        .allow_reserved()
        .outliving_pool()
        .replanned()
}
