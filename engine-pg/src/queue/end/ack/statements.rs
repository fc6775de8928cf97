//! The SQL of the ack statements.

use crate::queue::end::{End, WAKES, delete_plain, end, end_one, purge_done};
use crate::queue::lease::{SETTLING, given, held};
use crate::queue::wake::waking;
use crate::sql::{NOW, SAME_NOW, set_lock_timeout, set_lock_timeout_per_row};
use crate::stamp::{claim_count, claim_counts};
use crate::statement::Statement;

/// The parameters for jobs that share a queue and a claim count.
const PLAIN_BATCH_PARAMETERS: &str = "clock_offset, ids, queue, claims";

/// The parameters for any other batch.
const BATCH_PARAMETERS: &str =
    "clock_offset, ids, queues, claim_counts, outputs, purge_quota, wakes";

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
            fast: fast(
                schema,
                "clock_offset, id, queue, claims",
                "id = $id",
                NOW,
                set_lock_timeout_per_row(),
            ),
            fast_batch: fast(
                schema,
                PLAIN_BATCH_PARAMETERS,
                "id = ANY ($ids::bigint[])",
                &format!("(SELECT {NOW})"),
                set_lock_timeout(),
            ),
            gated: gated(schema, channel),
            general: general(schema, channel),
            purge: Statement::new(
                SETTLING,
                "clock_offset, queue, purge_quota",
                purge_done(schema, "$queue", NOW, "$purge_quota"),
            )
            .allow_reserved()
            .outliving_pool()
            .replanned(),
        }
    }
}

/// Acks one job. If `$backs_off` is true, it backs off from a locked job. Otherwise it takes the
/// unique key's advisory lock first, and waits.
fn one_in_tx(schema: &str, channel: &str) -> Statement {
    let count = claim_count(schema, "$id", "$claims");
    let how = &format!(
        "'done', {count}, $output, $purge_quota, gives_way => $backs_off, takes_turn => NOT $backs_off"
    );
    let parameters = "clock_offset, id, queue, claims, output, purge_quota, backs_off, wakes";
    end_one(SETTLING, schema, channel, parameters, how)
}

/// Like [`fast`] for the jobs `$ids`, in a handler's transaction. It backs off if a job stays locked.
fn fast_handler_batch(schema: &str) -> Statement {
    let lock_timeout = set_lock_timeout();
    let text = format!(
        "SELECT {schema}.ack_all_handled(CASE WHEN {lock_timeout} THEN {NOW} END, $queue, $ids, $claims) AS id"
    );
    Statement::waiting(SETTLING, PLAIN_BATCH_PARAMETERS, text)
}

/// Acks a batch in a handler's transaction, with the same arguments as [`general`]. Unlocked jobs
/// that only need deleting are acked together. The rest go through `end_job`, which backs off if
/// a job stays locked.
fn handler_batch(schema: &str, channel: &str) -> Statement {
    let counts = claim_counts(schema, "$ids", "$claim_counts");
    let count = claim_count(schema, "job", "claims");
    let waking = waking(channel, "wakes");
    let lock_timeout = set_lock_timeout();
    let text = format!(
        "WITH clock AS MATERIALIZED (SELECT CASE WHEN {lock_timeout} THEN {NOW} END AS now), given AS MATERIALIZED (
            SELECT *, ordinal IN (SELECT {schema}.ack_plain({SAME_NOW}, ($queues::text[])[1], $ids::bigint[], {counts})) AS is_acked
            FROM unnest($ids, $queues, $claim_counts, $outputs::bytea[]) WITH ORDINALITY AS given (job, queue, claims, output, ordinal)
        )
        SELECT ordinal, {waking} FROM (
            SELECT ordinal, false AS wakes FROM given WHERE is_acked
            UNION ALL
            SELECT ordinal, wakes FROM (SELECT * FROM given WHERE NOT is_acked OFFSET 0) AS others CROSS JOIN LATERAL {schema}.end_job(
                {SAME_NOW}, queue, job, 'done', {count}, output, CASE ordinal WHEN 1 THEN $purge_quota::bigint ELSE 0 END, true
            ) WHERE has_ended
        ) AS ended"
    );
    Statement::waiting(SETTLING, BATCH_PARAMETERS, text)
}

/// The fast path, for jobs that only need deleting.
///
/// Acks don't lock their rows in id order. If one deadlocks with another statement settling the
/// same claims, one of the two fails and is retried.
fn fast(schema: &str, parameters: &str, jobs: &str, now: &str, lock_timeout: &str) -> Statement {
    Statement::waiting(
        SETTLING,
        parameters,
        delete_plain(schema, jobs, now, lock_timeout),
    )
    .allow_reserved()
    .outliving_pool()
    .replanned()
}

/// Acks one job in a gated queue, outside a transaction. Unlike [`general`], it doesn't wake the
/// queue for a group that is now empty.
fn gated(schema: &str, channel: &str) -> Statement {
    let count = claim_count(schema, "$id", "$claims");
    let waking = waking(channel, "wakes");
    let lock_timeout = set_lock_timeout();
    let text = format!(
        "SELECT {waking} FROM {schema}.ack_gated(CASE WHEN {lock_timeout} THEN {NOW} END, $queue, $id, {count}, $purge_quota) WHERE has_ended"
    );
    Statement::waiting(
        SETTLING,
        "clock_offset, id, queue, claims, purge_quota, wakes",
        text,
    )
    .allow_reserved()
    .outliving_pool()
    .with_any_planner()
}

/// The general ack statement. It ignores `$purge_quota`.
fn general(schema: &str, channel: &str) -> Statement {
    let which = format!("WHERE {} AND {}", held(), set_lock_timeout());
    let end = end(schema, &which, End::Done);
    let waking = waking(channel, WAKES);
    let given = given(schema);
    let text = format!("WITH {given}, {end} SELECT ordinal, {waking} FROM ended");
    Statement::waiting(SETTLING, BATCH_PARAMETERS, text)
        .allow_reserved()
        .outliving_pool()
        .replanned()
}
