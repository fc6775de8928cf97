//! Acks under a policy, with their outputs; progress; and the jobs that have ended.

use alkstore::Result;
use alkstore::engine::{Completion, Progress, Results, Topic};

use super::claim_holds;
use super::complete::{COMPLETING, add_claims};
use super::job::{AT_ONCE, KEPT};
use crate::Postgres;
use crate::notify::{OperationWakes, notify_all};
use crate::sql::{NOW, add_duration, changed, get, set_lock_timeout};
use crate::statement::{Arguments, Scope, Statement};

#[derive(Debug)]
pub(super) struct Statements {
    ack: Statement,
    progress: Statement,
    ended: Statement,
}

impl Statements {
    pub(super) fn new(schema: &str, channel: &str) -> Self {
        let ended = format!(
            "SELECT job FROM unnest($2::bigint[]) AS job
            WHERE (SELECT queue FROM {schema}.jobs WHERE id = job) IS DISTINCT FROM $1"
        );
        Self {
            ack: ack(schema, channel),
            progress: progress(schema),
            ended: Statement::reading("reading jobs", ended),
        }
    }
}

/// The claims by id `$2`, queue `$3` and number `$4`, each with a value `$5`, and the condition that they hold.
fn given() -> String {
    let holds = claim_holds(&format!("(SELECT {NOW})"));
    format!(
        "unnest($2::bigint[], $3::text[], $4::bigint[], $5::bytea[])
            WITH ORDINALITY AS given (job, of_queue, claims, value, ordinal)
        WHERE id = ANY ($2) AND id = job AND queue = of_queue AND attempts + released = claims AND {holds}"
    )
}

/// Does the work of `end_gated` for many jobs at once, and deletes up to `$6` done jobs past their retention. At a
/// higher isolation, two transactions that chose the same ones would fail.
fn ack(schema: &str, channel: &str) -> Statement {
    let (now, given) = ("(SELECT now FROM clock)", given());
    let kept_until = add_duration(now, "keep_done_s");
    let (notify, wait) = (notify_all(channel, "$7::text[]"), set_lock_timeout(8));
    let text = format!(
        "WITH clock AS MATERIALIZED (SELECT {NOW} AS now), acked AS (
            DELETE FROM {schema}.jobs USING {given} AND {wait}
            RETURNING {KEPT}, last_error, value, ordinal,
                CASE WHEN unique_key IS NOT NULL THEN {schema}.end_key({now}, queue, unique_key, id) END
        ), checks AS (
            INSERT INTO {schema}.group_checks
            SELECT queue, group_key, {AT_ONCE}, {now} FROM acked WHERE group_key IS NOT NULL
        ), keeping AS MATERIALIZED (
            SELECT queue, {kept_until} AS kept_until FROM {schema}.policies
            WHERE queue = ANY ($3) AND keep_done_s IS NOT NULL
        ), kept AS (
            INSERT INTO {schema}.done_jobs ({KEPT}, last_error, output, done_at, kept_until)
            SELECT {KEPT}, last_error, value, {now}, kept_until FROM keeping JOIN acked USING (queue)
        ), purged AS (
            DELETE FROM {schema}.done_jobs WHERE ctid = ANY (ARRAY(
                SELECT ctid FROM {schema}.done_jobs WHERE queue = $3[1] AND kept_until <= {now}
                    AND current_setting('transaction_isolation') = 'read committed'
                ORDER BY kept_until, id LIMIT $6 FOR UPDATE SKIP LOCKED
            ))
        )
        SELECT ordinal, {notify} FROM acked"
    );
    Statement::waiting(COMPLETING, text).upkeep()
}

/// Stores progress, and returns the positions of the claims whose rows were locked.
fn progress(schema: &str) -> Statement {
    let given = given();
    let text = format!(
        "WITH free AS MATERIALIZED (
            SELECT job, value FROM {schema}.jobs, {given} FOR NO KEY UPDATE OF jobs SKIP LOCKED
        ), saved AS (
            UPDATE {schema}.jobs SET progress = value FROM free WHERE id = job AND id = ANY ($2)
        )
        SELECT ordinal FROM {schema}.jobs, {given} AND id NOT IN (SELECT job FROM free)"
    );
    Statement::new("saving progress", text)
}

impl Postgres {
    /// Acks claims. `outputs` may be empty.
    pub(super) async fn ack_under_policy(
        &self,
        scope: Scope<'_>,
        acks: &[Completion<'_>],
        outputs: &[Option<&[u8]>],
    ) -> Result<Results<bool>> {
        let (inner, ack) = (self.inner(), &self.inner().statements.queue.results.ack);
        let quota = acks.first().map_or(0, |first| {
            inner
                .known_queues
                .purge_quota(first.claim.queue, acks.len())
        });
        let wakes = OperationWakes::new(
            inner,
            &scope,
            acks.iter().map(|ack| Topic::queue(ack.claim.queue)),
        );
        let arguments = |wakes: &[String]| {
            add_claims(inner.arguments(), acks, |ack| &ack.claim)
                .add(outputs)
                .add(quota)
                .add(wakes)
        };
        changed(&wakes.run(scope, &[ack], arguments).await?, acks.len())
    }

    pub(super) async fn store_progress(&self, reports: &[Progress<'_>]) -> Result<Results<bool>> {
        let (inner, progress) = (
            self.inner(),
            &self.inner().statements.queue.results.progress,
        );
        let arguments = || {
            add_claims(inner.arguments(), reports, |report| &report.claim)
                .add_column(reports, |report| report.value)
        };
        changed(
            &inner.run(Scope::AutoCommit, progress, arguments).await?,
            reports.len(),
        )
    }

    pub(super) async fn find_ended(&self, queue: &str, ids: &[i64]) -> Result<Vec<i64>> {
        let (inner, ended) = (self.inner(), &self.inner().statements.queue.results.ended);
        let rows = inner
            .run(Scope::AutoCommit, ended, || {
                Arguments::default().add(queue).add(ids)
            })
            .await?;
        rows.iter().map(|row| get(row, "job")).collect()
    }
}
