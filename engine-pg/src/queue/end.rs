//! All that removes live jobs.
//!
//! A statement selects the jobs that end, and [`end`] does the rest, for all of them at once:
//!
//! 1. It deletes them from the live jobs, and ends their keys. The next run of a key becomes a live job.
//! 2. It leaves a check for each of their groups, stores the ends of members, and leaves the checks of their fan-ins.
//! 3. It stores the dead ones, and the done ones that their policy keeps. A trigger leaves the notices of deaths.
//! 4. It tells whether their queue must be woken.
//!
//! The function `end_job` of `schema/functions.sql` has the same steps for one job, by `end_key` and `end_gated`. It serves
//! cancels, acks in a transaction, and an enqueue that finds the job of its key expired.

mod purge;

use std::collections::HashSet;

use alkstore::engine::{ClaimId, EXPIRED, Results, Settlement, Topic, notices_queue};
use alkstore::{FanIn, Result};
use sqlx::postgres::PgRow;

use super::lease::{GIVEN, ORDINAL, SETTLING, add_claims, held};
use super::row::{AT_ONCE, EXPIRED_AT, IN_QUEUE, KEPT, NO_PLACE, claim_holds};
use crate::Postgres;
use crate::notify::{OperationWakes, notify_if};
use crate::sql::{
    NOW, READ_NOW, SAME_NOW, add_duration, changed, get, literal, saturating_add, set_lock_timeout,
};
use crate::statement::{Arguments, Scope, Statement, arguments};
pub(super) use purge::purge_done;

/// The way in which jobs end. The fields are expressions on a job.
#[derive(Debug, Clone, Copy)]
pub(super) enum End<'s> {
    /// Done, with the outputs `$5` of the [`GIVEN`] claims. `ended` has the `ordinal` of each.
    Done,
    /// Dead, and stored if the condition is true.
    Dead { error: &'s str, is_stored: &'s str },
    /// Dead with an error, and done without one.
    DoneOrDead { error: &'s str },
    /// Cancelled.
    Cancelled,
}

/// A condition after [`end`]: another job may be able to run, or a caller may wait for an end.
pub(super) const WAKES: &str = "EXISTS (SELECT FROM ended WHERE wakes)";

/// The subqueries that end jobs, for a statement that has [`READ_NOW`]. `which` is the rest of a `DELETE`. The subquery
/// `ended` has the columns [`KEPT`], `error` and `wakes` of each job.
pub(super) fn end(schema: &str, which: &str, how: End<'_>) -> String {
    let (error, is_stored) = match how {
        End::Dead { error, is_stored } => (error, is_stored),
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
    // The server evaluates `wakes` for every row, even if nothing reads it. `OR` could skip the function.
    let mut text = format!(
        "ended AS (
            DELETE FROM {schema}.jobs {which}
            RETURNING {KEPT}, last_error, progress, member_of, fan_in, {output}, {error}::text AS error, greatest(
                CASE WHEN unique_key IS NOT NULL THEN {schema}.end_key({SAME_NOW}, queue, unique_key, id) END,
                group_key IS NOT NULL OR (SELECT true FROM {schema}.policies WHERE policies.queue = jobs.queue)
            ) AS wakes
        ), checks AS (
            INSERT INTO {schema}.group_checks (queue, group_key, due_at, since, fan_in, first_place)
            SELECT queue, group_key, {AT_ONCE}, {SAME_NOW}, NULL, {NO_PLACE} FROM ended WHERE group_key IS NOT NULL
            UNION ALL SELECT queue, '', 1, {SAME_NOW}, fan_in, NULL FROM ended WHERE fan_in IS NOT NULL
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
        let purge_at = saturating_add(SAME_NOW, "dead_letter_retention_s");
        text += &format!(
            ", stored_dead AS (
                INSERT INTO {schema}.dead_jobs ({KEPT}, last_error, progress, fan_in, died_at, purge_at)
                SELECT {KEPT}, error, progress, fan_in, {SAME_NOW}, {purge_at} FROM ended WHERE {is_stored}
            )"
        );
    }
    text
}

/// Selects and locks up to `limit` expired jobs of the queue `$2`, most overdue first. `more` continues the condition.
pub(super) fn expired(schema: &str, columns: &str, more: &str, limit: i64) -> String {
    format!(
        "SELECT {columns} FROM {schema}.jobs WHERE {IN_QUEUE} AND {EXPIRED_AT} {SAME_NOW} {more}
        ORDER BY expires_at, id LIMIT {limit} FOR UPDATE SKIP LOCKED"
    )
}

/// Does [`end`] for the expired jobs whose ids a query selects.
pub(super) fn expire(schema: &str, ids: &str, is_stored: &str) -> String {
    let (which, error) = (format!("WHERE id = ANY (ARRAY({ids}))"), &literal(EXPIRED));
    end(schema, &which, End::Dead { error, is_stored })
}

/// The column `wakes` for [`Postgres::run_waking`], and the `NOTIFY` of the argument with this number.
pub(crate) fn waking(channel: &str, condition: &str, wakes: usize) -> String {
    let notify = notify_if(channel, condition, &format!("${wakes}::text[]"));
    format!("{condition} AS wakes, {notify}")
}

#[derive(Debug)]
pub(super) struct Ends {
    short_ack: Statement,
    short_acks: Statement,
    ack: Statement,
    ack_and_purge: Statement,
    ack_in_tx: Statement,
    acks_in_tx: Statement,
    cancel: Statement,
    cancel_members: Statement,
    expire_one: Statement,
    sweep: Statement,
    take_dead: Statement,
}

impl Ends {
    pub(super) fn new(schema: &str, channel: &str) -> Self {
        let purge = purge_done(schema, "$3[1]", SAME_NOW, "$6");
        Self {
            short_ack: short_ack(schema, "id = $2"),
            short_acks: short_ack(schema, "id = ANY ($2::bigint[])"),
            ack: ack(schema, channel, ""),
            ack_and_purge: ack(schema, channel, &format!(", purged AS ({purge})")),
            ack_in_tx: end_one(
                SETTLING,
                schema,
                channel,
                "'done', $4, $5, $6, $7, NOT $7",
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
            sweep: purge::sweep(schema, channel),
            take_dead: purge::take_dead(schema),
        }
    }
}

/// Acks jobs of the queue `$3` with the number of claims `$4`, whose end had no effects at their claim. The queue may
/// have got a policy since.
///
/// No ack locks its rows in order first. A deadlock with another end of the same claims fails one of the two, which is
/// retried.
fn short_ack(schema: &str, jobs: &str) -> Statement {
    let (holds, wait) = (claim_holds(&format!("(SELECT {NOW})")), set_lock_timeout(5));
    let text = format!(
        "DELETE FROM {schema}.jobs WHERE {jobs} AND {wait} AND queue = $3 AND attempts + released = $4 AND {holds}
        RETURNING id, CASE WHEN group_key IS NOT NULL OR (SELECT true FROM {schema}.policies WHERE policies.queue = $3)
            THEN {schema}.end_gated({NOW}, jobs, true) END"
    );
    Statement::waiting(SETTLING, text).upkeep().replanned()
}

/// Acks any claims, with the outputs `$5`.
fn ack(schema: &str, channel: &str, purge: &str) -> Statement {
    let which = format!("WHERE {} AND {}", held(), set_lock_timeout(8));
    let end = end(schema, &which, End::Done);
    let waking = waking(channel, WAKES, 7);
    let text = format!("WITH {GIVEN}, {end}{purge} SELECT ordinal, {waking} FROM ended");
    Statement::waiting(SETTLING, text).upkeep().replanned()
}

/// Ends the job `$2` of the queue `$3` by the function `end_job`. `how` has its further arguments, which those with the
/// wakes and the lock timeout follow.
fn end_one(
    operation: &'static str,
    schema: &str,
    channel: &str,
    how: &str,
    wakes: usize,
) -> Statement {
    let (waking, wait) = (waking(channel, "wakes", wakes), set_lock_timeout(wakes + 1));
    let text = format!(
        "SELECT {waking} FROM {schema}.end_job(CASE WHEN {wait} THEN {NOW} END, $3, $2, {how}) WHERE has_ended"
    );
    Statement::waiting(operation, text)
}

/// Cancels the members of the fan-in `$2`. Two such statements lock them in the same order.
fn cancel_members(schema: &str, channel: &str) -> Statement {
    let which = format!(
        "WHERE id = ANY (ARRAY(SELECT id FROM {schema}.jobs WHERE member_of = $2 AND {} ORDER BY id + 0 FOR UPDATE))",
        set_lock_timeout(4)
    );
    let (end, waking) = (
        end(schema, &which, End::Cancelled),
        waking(channel, WAKES, 3),
    );
    let text = format!("WITH {READ_NOW}, {end} SELECT id, {waking} FROM ended");
    Statement::waiting("cancelling a job", text).replanned()
}

/// Acks the claims of a handler's batch: the plain jobs together, and then the others by `end_job`, each of which gives way. The
/// arguments are those of [`ack`].
fn acks_in_tx(schema: &str, channel: &str) -> Statement {
    let (waking, wait) = (waking(channel, "wakes", 7), set_lock_timeout(8));
    let text = format!(
        "WITH clock AS MATERIALIZED (SELECT CASE WHEN {wait} THEN {NOW} END AS now), given AS MATERIALIZED (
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
    /// Acks claims. Of a claim that is given twice, the first ack counts.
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
        let is_short = |ack: &Settlement<'_>| {
            !ack.has_effects
                && !ack.gives_way
                && ack.output.is_none()
                && (ack.claim.queue, ack.claim.claims) == (queue, claims)
        };
        if !acks.iter().all(is_short) {
            return Box::pin(self.ack_any(scope, acks)).await;
        }
        let (inner, ends) = (self.inner(), &self.sql().ends);
        if let [_] = acks {
            let arguments = || arguments![inner.arguments(); id, queue, claims];
            return Ok([inner.run_any(scope, &ends.short_ack, arguments).await?].into());
        }
        let arguments =
            || arguments![inner.arguments().add_column(acks, |ack| ack.claim.id); queue, claims];
        let acked = inner.read(scope, &ends.short_acks, arguments, |row| get(row, "id"));
        let mut acked = HashSet::<i64>::from_iter(acked.await?);
        Ok(acks.iter().map(|ack| acked.remove(&ack.claim.id)).collect())
    }

    async fn ack_in_tx(&self, scope: Scope<'_>, ack: &Settlement<'_>) -> Result<bool> {
        let (inner, ClaimId { queue, id, claims }) = (self.inner(), ack.claim);
        let quota = self.purge_quota(queue, 1);
        let arguments =
            || arguments![inner.arguments(); id, queue, claims, ack.output, quota, ack.gives_way];
        let queues = &[queue][..usize::from(ack.has_effects || ack.output.is_some())];
        let rows = self.run_waking(scope, &self.sql().ends.ack_in_tx, queues, arguments);
        Ok(!rows.await?.is_empty())
    }

    async fn ack_any(&self, scope: Scope<'_>, acks: &[Settlement<'_>]) -> Result<Results<bool>> {
        let (inner, ends) = (self.inner(), &self.sql().ends);
        let quota = self.purge_quota(acks[0].claim.queue, acks.len());
        let statement = if acks[0].gives_way {
            &ends.acks_in_tx
        } else if quota > 0 {
            &ends.ack_and_purge
        } else {
            &ends.ack
        };
        // The server finds an element by passing those before it.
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
        let (cancel, in_tx) = (&self.sql().ends.cancel, matches!(scope, Scope::InTx(_)));
        let arguments = || arguments![self.inner().arguments(); id, queue, in_tx];
        let rows = self.run_waking(scope, cancel, &[queue], arguments).await?;
        Ok(!rows.is_empty())
    }

    pub(super) async fn cancel_live_members(
        &self,
        scope: Scope<'_>,
        fan_in: &FanIn,
    ) -> Result<Vec<i64>> {
        let (cancel, queues) = (&self.sql().ends.cancel_members, [&*fan_in.member_queue]);
        let arguments = || self.inner().arguments().add(fan_in.id);
        let rows = self.run_waking(scope, cancel, &queues, arguments).await?;
        rows.iter().map(|row| get(row, "id")).collect()
    }

    /// Wakes this process for the notices of jobs that may have died. The trigger's `NOTIFY` reaches only a store that listens.
    pub(super) fn wake_notices(&self, queue: &str) {
        self.inner().hub().wake(Topic::queue(&notices_queue(queue)));
    }

    /// Runs a statement with the columns of [`waking`], and adds its last argument: the wakes of these queues.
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
