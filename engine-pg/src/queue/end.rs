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
//! `end_job` in `schema/functions/end_jobs.sql` does the same for a single job, and the two must stay in
//! sync. It handles cancels, acks in a transaction, and enqueues that find their key's job expired.
//! Acks that need none of these effects use [`fast_ack`].
//!
//! See `docs/decisions/locking.md` for the lock order.

pub(super) mod purge;

use std::collections::HashSet;

use alkstore::engine::{ClaimId, EXPIRED, Results, Settlement, Topic, notices_queue};
use alkstore::{FanIn, Result};
use sqlx::postgres::PgRow;

use super::errors;
use super::lease::{GIVEN, ORDINAL, SETTLING, add_claims, held};
use super::row::{COMMON, IMMEDIATELY, IN_QUEUE, JOB_EXPIRED_AT, KEPT, NO_PLACE, lease_is_valid};
use crate::Postgres;
use crate::notify::{OperationWakes, notify_if};
use crate::queue::check::{CLEANUP_CHECK, NO_GROUP};
use crate::sql::{
    NOW, READ_NOW, SAME_NOW, add_duration, changed, get, literal, saturating_add, set_lock_timeout,
    set_lock_timeout_per_row,
};
use crate::statement::{Arguments, Scope, Statement, arguments};
pub(super) use purge::purge_done;

/// How the jobs finish. The fields are SQL expressions evaluated for each job.
#[derive(Debug, Clone, Copy)]
pub(super) enum End<'s> {
    /// Done. `$5` holds an output for each [`GIVEN`] claim, and `ended` gains an `ordinal` column.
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
pub(super) const WAKES: &str = "EXISTS (SELECT FROM ended WHERE wakes)";

/// CTEs that finish the jobs matching the `WHERE` clause `which`. Requires [`READ_NOW`].
///
/// The rest of the statement can read each job's [`KEPT`] columns, `error` and `wakes` from
/// `ended`.
pub(super) fn end(schema: &str, which: &str, how: End<'_>) -> String {
    let (error, is_stored) = match how {
        End::Dead {
            error, is_stored, ..
        } => (error, is_stored),
        End::DoneOrDead { error } => (error, "error IS NOT NULL"),
        End::Done | End::Cancelled => ("NULL", "false"),
    };
    let output = match how {
        End::Done => &format!("$5[{ORDINAL}] AS output, {ORDINAL} AS ordinal"),
        _ => "NULL::bytea AS output",
    };
    let without_error = if matches!(how, End::Cancelled) {
        "cancelled"
    } else {
        "done"
    };
    // A bulk cancel can delete many jobs from one group, which needs only one check.
    let per_group = if matches!(how, End::Cancelled) {
        " GROUP BY queue, group_key"
    } else {
        ""
    };
    // `end_key` must run for every unique job. Postgres evaluates `wakes` even if nothing reads it,
    // and `greatest`, unlike `OR`, can't short-circuit the call.
    let mut text = format!(
        "ended AS (
            DELETE FROM {schema}.jobs {which}
            RETURNING {KEPT}, last_error, progress, member_of, fan_in, {output}, {error}::text AS error, greatest(
                CASE WHEN unique_key IS NOT NULL THEN {schema}.end_key({SAME_NOW}, queue, unique_key, id) END,
                group_key IS NOT NULL OR (SELECT true FROM {schema}.policies WHERE policies.queue = jobs.queue)
            ) AS wakes
        ), checks AS (
            INSERT INTO {schema}.group_checks (queue, group_key, due_at, since, fan_in, first_place)
            SELECT queue, group_key, {IMMEDIATELY}, {SAME_NOW}, NULL, {NO_PLACE} FROM ended WHERE group_key IS NOT NULL{per_group}
            UNION ALL SELECT queue, {NO_GROUP}, {CLEANUP_CHECK}, {SAME_NOW}, fan_in, NULL FROM ended WHERE fan_in IS NOT NULL
            UNION ALL SELECT queue, group_key, due_at, since, fan_in, NULL FROM {schema}.check_members(
                {SAME_NOW}, (SELECT array_agg(DISTINCT member_of) FROM ended WHERE member_of IS NOT NULL)
            )
        ), stored_members AS (
            INSERT INTO {schema}.ended_members
            SELECT member_of, id, how, error, output, CASE WHEN how <> 'done' THEN payload END FROM (
                SELECT *, CASE WHEN error IS NULL THEN '{without_error}'
                    WHEN error = '{EXPIRED}' AND expires_at <= {SAME_NOW} THEN 'expired' ELSE 'dead' END AS how
                FROM ended WHERE member_of IS NOT NULL AND (SELECT true FROM {schema}.fan_ins WHERE fan_ins.id = member_of)
            ) AS members
        )"
    );
    if matches!(how, End::Done | End::DoneOrDead { .. }) {
        let kept_until = add_duration(SAME_NOW, "keep_done_s");
        text += &format!(
            ", stored_done AS (
                INSERT INTO {schema}.done_jobs ({KEPT}, last_error, output, done_at, kept_until)
                SELECT {KEPT}, last_error, output, {SAME_NOW}, {kept_until} FROM (
                    SELECT *, (SELECT keep_done_s FROM {schema}.policies WHERE policies.queue = ended.queue)
                    FROM ended WHERE wakes AND error IS NULL OFFSET 0
                ) AS done WHERE keep_done_s IS NOT NULL
            )"
        );
    }
    if matches!(how, End::Dead { .. } | End::DoneOrDead { .. }) {
        let errors = match how {
            End::Dead { errors, .. } => errors,
            _ => &errors::append("error", SAME_NOW),
        };
        let purge_at = saturating_add(SAME_NOW, "dead_letter_retention_s");
        text += &format!(
            ", stored_dead AS (
                INSERT INTO {schema}.dead_jobs ({COMMON}, errors, last_error, progress, fan_in, died_at, purge_at)
                SELECT {COMMON}, {errors}, error, progress, fan_in, {SAME_NOW}, {purge_at} FROM ended WHERE {is_stored}
            )"
        );
    }
    text
}

/// Stores the jobs in the CTE `ended` as cancelled, if their policy keeps done jobs.
pub(super) fn keep_cancelled(schema: &str, now: &str) -> String {
    let kept_until = add_duration(now, "keep_done_s");
    format!(
        "INSERT INTO {schema}.done_jobs ({KEPT}, last_error, done_at, kept_until, is_cancelled)
        SELECT {KEPT}, last_error, {now}, {kept_until}, true FROM (
            SELECT *, (SELECT keep_done_s FROM {schema}.policies WHERE policies.queue = ended.queue) FROM ended OFFSET 0
        ) AS with_policy WHERE CASE WHEN keep_done_s IS NOT NULL THEN (SELECT {schema}.require_run_control()) END"
    )
}

/// Selects and locks up to `limit` expired jobs in queue `$2`, earliest expiry first. `more` is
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

/// Output columns for [`Postgres::run_waking`] that report `condition` and send a `NOTIFY` if it is
/// true. `wakes` is the number of the parameter that holds the notification payloads.
pub(crate) fn waking(channel: &str, condition: &str, wakes: usize) -> String {
    let notify = notify_if(channel, condition, &format!("${wakes}::text[]"));
    format!("{condition} AS wakes, {notify}")
}

#[derive(Debug)]
pub(super) struct Ends {
    pub(super) fast_ack: Statement,
    fast_acks: Statement,
    fast_acks_in_tx: Statement,
    pub(super) ack: Statement,
    ack_and_purge: Statement,
    ack_gated: Statement,
    ack_in_tx: Statement,
    acks_in_tx: Statement,
    cancel: Statement,
    cancel_members: Statement,
    expire_one: Statement,
    until_expiry: Statement,
    expire_batch: Statement,
    sweep: Statement,
    take_dead: Statement,
}

impl Ends {
    pub(super) fn new(schema: &str, channel: &str) -> Self {
        let purge = purge_done(schema, "$3[1]", SAME_NOW, "$6");
        Self {
            // A subquery is evaluated only once, but setting it up doesn't pay for a single job.
            fast_ack: fast_ack(schema, "id = $2", NOW, &set_lock_timeout_per_row(5)),
            fast_acks: fast_ack(
                schema,
                "id = ANY ($2::bigint[])",
                &format!("(SELECT {NOW})"),
                &set_lock_timeout(5),
            ),
            fast_acks_in_tx: fast_acks_in_tx(schema),
            ack: ack(schema, channel, ""),
            ack_and_purge: ack(schema, channel, &format!(", purged AS ({purge})")),
            ack_gated: ack_gated(schema, channel),
            ack_in_tx: end_one(
                SETTLING,
                schema,
                channel,
                "'done', $4, $5, $6, gives_way => $7, takes_turn => NOT $7",
                8,
            ),
            acks_in_tx: acks_in_tx(schema, channel),
            cancel: end_one(
                "cancelling a job",
                schema,
                channel,
                "'cancelled', takes_turn => $4",
                5,
            ),
            cancel_members: cancel_members(schema, channel),
            expire_one: purge::expire_one(schema, channel),
            until_expiry: purge::until_expiry(schema),
            expire_batch: purge::expire_batch(schema, channel),
            sweep: purge::sweep(schema, channel),
            take_dead: purge::take_dead(schema),
        }
    }
}

/// The fast path for acks, for jobs in queue `$3` with claim count `$4` that only needed deleting
/// when they were claimed. It still looks for a policy, since one may have been set since.
///
/// Acks don't lock their rows in id order. If one deadlocks with another statement settling the
/// same claims, one of the two fails and is retried.
fn fast_ack(schema: &str, jobs: &str, now: &str, lock_timeout: &str) -> Statement {
    let holds = lease_is_valid(now);
    let text = format!(
        "DELETE FROM {schema}.jobs WHERE {jobs} AND {lock_timeout} AND queue = $3 AND attempts + released = $4 AND {holds}
        RETURNING id, CASE WHEN group_key IS NOT NULL OR (SELECT true FROM {schema}.policies WHERE policies.queue = $3)
            THEN {schema}.end_gated({NOW}, jobs, true) END"
    );
    Statement::waiting(SETTLING, text)
        .allow_reserved()
        .outliving_pool()
        .replanned()
}

/// Like [`fast_ack`] for the jobs `$2`, in a handler's transaction. It backs off if a job stays locked.
fn fast_acks_in_tx(schema: &str) -> Statement {
    let lock_timeout = set_lock_timeout(5);
    let text = format!(
        "SELECT {schema}.ack_all_handled(CASE WHEN {lock_timeout} THEN {NOW} END, $3, $2, $4) AS id"
    );
    Statement::waiting(SETTLING, text)
}

/// The general ack statement. `$2` to `$4` are the claims, `$5` the outputs, `$6` the purge quota,
/// `$7` the wakes and `$8` the lock timeout.
fn ack(schema: &str, channel: &str, purge: &str) -> Statement {
    let which = format!("WHERE {} AND {}", held(), set_lock_timeout(8));
    let end = end(schema, &which, End::Done);
    let waking = waking(channel, WAKES, 7);
    let text = format!("WITH {GIVEN}, {end}{purge} SELECT ordinal, {waking} FROM ended");
    Statement::waiting(SETTLING, text)
        .allow_reserved()
        .outliving_pool()
        .replanned()
}

/// Acks job `$2` in the gated queue `$3`, outside a transaction. Unlike [`ack`], it doesn't wake the
/// queue for a group that is now empty. `$4` is the claim count and `$5` the purge quota.
fn ack_gated(schema: &str, channel: &str) -> Statement {
    let waking = waking(channel, "wakes", 6);
    let lock_timeout = set_lock_timeout(7);
    let text = format!(
        "SELECT {waking} FROM {schema}.ack_gated(CASE WHEN {lock_timeout} THEN {NOW} END, $3, $2, $4, $5) WHERE has_ended"
    );
    Statement::waiting(SETTLING, text)
        .allow_reserved()
        .outliving_pool()
        .with_any_planner()
}

/// Finishes job `$2` in queue `$3` by calling `end_job`, with `how` as its remaining arguments.
/// `wakes` is the parameter number of the wakes, and the lock timeout comes next.
fn end_one(
    operation: &'static str,
    schema: &str,
    channel: &str,
    how: &str,
    wakes: usize,
) -> Statement {
    let waking = waking(channel, "wakes", wakes);
    let lock_timeout = set_lock_timeout(wakes + 1);
    let text = format!(
        "SELECT {waking} FROM {schema}.end_job(CASE WHEN {lock_timeout} THEN {NOW} END, $3, $2, {how}) WHERE has_ended"
    );
    Statement::waiting(operation, text)
}

/// Cancels the members of fan-in `$2`, locking them in id order so that two cancels can't deadlock.
fn cancel_members(schema: &str, channel: &str) -> Statement {
    let which = format!(
        "WHERE id = ANY (ARRAY(SELECT id FROM {schema}.jobs WHERE member_of = $2 AND {} ORDER BY id + 0 FOR UPDATE))",
        set_lock_timeout(4)
    );
    let end = end(schema, &which, End::Cancelled);
    let waking = waking(channel, WAKES, 3);
    let text = format!("WITH {READ_NOW}, {end} SELECT id, {waking} FROM ended");
    Statement::waiting("cancelling a job", text).replanned()
}

/// Acks a batch in a handler's transaction, with the same arguments as [`ack`]. Unlocked jobs that
/// only need deleting are acked together. The rest go through `end_job`, which backs off if a job
/// stays locked.
fn acks_in_tx(schema: &str, channel: &str) -> Statement {
    let waking = waking(channel, "wakes", 7);
    let lock_timeout = set_lock_timeout(8);
    let text = format!(
        "WITH clock AS MATERIALIZED (SELECT CASE WHEN {lock_timeout} THEN {NOW} END AS now), given AS MATERIALIZED (
            SELECT *, ordinal IN (SELECT {schema}.ack_plain({SAME_NOW}, ($3::text[])[1], $2::bigint[], $4::bigint[])) AS is_acked
            FROM unnest($2, $3, $4, $5::bytea[]) WITH ORDINALITY AS given (job, queue, claims, output, ordinal)
        )
        SELECT ordinal, {waking} FROM (
            SELECT ordinal, false AS wakes FROM given WHERE is_acked
            UNION ALL
            SELECT ordinal, wakes FROM (SELECT * FROM given WHERE NOT is_acked OFFSET 0) AS others CROSS JOIN LATERAL {schema}.end_job(
                {SAME_NOW}, queue, job, 'done', claims, output, CASE ordinal WHEN 1 THEN $6::bigint ELSE 0 END, true
            ) WHERE has_ended
        ) AS ended"
    );
    Statement::waiting(SETTLING, text)
}

impl Postgres {
    /// Acks claims. If a claim appears twice, only the first ack succeeds.
    pub(super) async fn ack(
        &self,
        scope: Scope<'_>,
        acks: &[Settlement<'_>],
    ) -> Result<Results<bool>> {
        let Some(ClaimId { queue, claims, id }) = acks.first().map(|ack| ack.claim) else {
            return Ok(Results::new());
        };
        if let (Scope::InTx(_), [ack]) = (&scope, acks) {
            return Ok([Box::pin(self.ack_in_tx(scope, ack)).await?].into());
        }
        let is_from_handler = acks[0].gives_way && matches!(scope, Scope::InTx(_));
        let fits_fast_path = |ack: &Settlement<'_>| {
            !ack.has_effects
                && ack.gives_way == is_from_handler
                && ack.output.is_none()
                && (ack.claim.queue, ack.claim.claims) == (queue, claims)
        };
        if !acks.iter().all(fits_fast_path) {
            return Box::pin(self.ack_general(scope, acks)).await;
        }
        let inner = self.inner();
        let ends = &self.sql().ends;
        if let [_] = acks {
            let arguments = || arguments![inner.arguments(); id, queue, claims];
            return Ok([inner.returns_row(scope, &ends.fast_ack, arguments).await?].into());
        }
        let arguments =
            || arguments![inner.arguments().add_column(acks, |ack| ack.claim.id); queue, claims];
        let statement = if is_from_handler {
            &ends.fast_acks_in_tx
        } else {
            &ends.fast_acks
        };
        let acked = inner.read(scope, statement, arguments, |row| get(row, "id"));
        let mut acked = HashSet::<i64>::from_iter(acked.await?);
        Ok(acks.iter().map(|ack| acked.remove(&ack.claim.id)).collect())
    }

    async fn ack_in_tx(&self, scope: Scope<'_>, ack: &Settlement<'_>) -> Result<bool> {
        let (inner, ClaimId { queue, id, claims }) = (self.inner(), ack.claim);
        let quota = self.purge_quota(queue, 1);
        let arguments =
            || arguments![inner.arguments(); id, queue, claims, ack.output, quota, ack.gives_way];
        let may_wake = ack.has_effects || ack.output.is_some();
        let queues: &[&str] = if may_wake { &[queue] } else { &[] };
        let rows = self.run_waking(scope, &self.sql().ends.ack_in_tx, queues, arguments);
        Ok(!rows.await?.is_empty())
    }

    async fn ack_general(
        &self,
        scope: Scope<'_>,
        acks: &[Settlement<'_>],
    ) -> Result<Results<bool>> {
        let inner = self.inner();
        let ends = &self.sql().ends;
        let quota = self.purge_quota(acks[0].claim.queue, acks.len());
        // `ack_gated` blocks the queue's claims until it commits. Behind a pooler, the commit is a
        // separate message, which a frozen process would never send.
        if let (Scope::AutoCommit, [ack]) = (&scope, acks)
            && inner.settings.begin_statement.is_none()
            && ack.output.is_none()
            && !ack.gives_way
            && inner.known_queues.is_gated(ack.claim.queue)
        {
            let ClaimId { queue, id, claims } = ack.claim;
            let arguments = || arguments![inner.arguments(); id, queue, claims, quota];
            let rows = self
                .run_waking(scope, &ends.ack_gated, &[queue], arguments)
                .await?;
            return Ok([!rows.is_empty()].into());
        }
        let statement = if acks[0].gives_way {
            &ends.acks_in_tx
        } else if quota > 0 {
            &ends.ack_and_purge
        } else {
            &ends.ack
        };
        // Omit trailing null outputs, because Postgres takes linear time to index this array.
        let outputs = acks
            .iter()
            .rposition(|ack| ack.output.is_some())
            .map_or(0, |last| last + 1);
        let arguments = || {
            let claims = add_claims(inner.arguments(), acks, |ack| &ack.claim);
            claims
                .add_column(&acks[..outputs], |ack| ack.output)
                .add(quota)
        };
        let woken = acks
            .iter()
            .filter(|ack| ack.has_effects || ack.output.is_some());
        let queues: Results<_> = woken.map(|ack| ack.claim.queue).collect();
        let rows = self
            .run_waking(scope, statement, &queues, arguments)
            .await?;
        changed(&rows, acks.len())
    }

    pub(super) async fn cancel(&self, scope: Scope<'_>, queue: &str, id: i64) -> Result<bool> {
        let cancel = &self.sql().ends.cancel;
        let in_tx = matches!(scope, Scope::InTx(_));
        let arguments = || arguments![self.inner().arguments(); id, queue, in_tx];
        let rows = self.run_waking(scope, cancel, &[queue], arguments).await?;
        Ok(!rows.is_empty())
    }

    pub(super) async fn cancel_live_members(
        &self,
        scope: Scope<'_>,
        fan_in: &FanIn,
    ) -> Result<Vec<i64>> {
        let cancel = &self.sql().ends.cancel_members;
        let queues = [&*fan_in.member_queue];
        let arguments = || self.inner().arguments().add(fan_in.id);
        let rows = self.run_waking(scope, cancel, &queues, arguments).await?;
        rows.iter().map(|row| get(row, "id")).collect()
    }

    /// Wakes this process's workers for the queue's dead job notices. The trigger also sends a
    /// `NOTIFY`, but that only reaches stores that are listening.
    pub(super) fn wake_notices(&self, queue: &str) {
        self.inner().hub().wake(Topic::queue(&notices_queue(queue)));
    }

    /// Runs a statement that uses [`waking`], appending the wakes for `queues` to its arguments.
    pub(crate) async fn run_waking(
        &self,
        scope: Scope<'_>,
        statement: &Statement,
        queues: &[&str],
        arguments: impl Fn() -> Arguments + Send + Sync,
    ) -> Result<Vec<PgRow>> {
        let topics = queues.iter().map(|queue| Topic::queue(queue));
        let wakes = OperationWakes::new(self.inner(), &scope, topics).if_any("wakes");
        let arguments = |wakes: &[String]| arguments().add(wakes);
        wakes.run(scope, &[statement], arguments).await
    }
}
