//! Sweeps, and the end of lapsed claims.

use alkstore::engine::{
    EXPIRED, LAPSED_AFTER, MAX_ATTEMPTS_EXCEEDED, MAX_EXPIRED_PER_CLAIM,
    MAX_EXPIRED_PER_FULL_CLAIM, MAX_LAPSED_PER_CLAIM, MAX_PER_STEP, SweepStep, Topic,
};
use alkstore::{Result, Swept};

use super::dead::{move_to_dead, next_run};
use super::{IN_QUEUE, MAX_BYTES_PER_STEP};
use crate::Postgres;
use crate::notify::wake_deferred;
use crate::sql::{NOW, count, get};
use crate::statement::{Scope, Statement};

const SWEEPING: &str = "sweeping";

/// Ends lapsed claims of the queue `$2`, most overdue first, and moves expired jobs to dead storage
/// if they are few, or if the queue is gated: there they may hold up others.
/// It skips locked jobs: another operation is changing them. Returns the jobs that died.
pub(super) fn end_lapsed(schema: &str, channel: &str, is_gated: bool) -> Statement {
    let most = if is_gated {
        MAX_EXPIRED_PER_CLAIM
    } else {
        MAX_EXPIRED_PER_FULL_CLAIM + 1
    };
    let now = "(SELECT now FROM clock)";
    let next_run = next_run(channel, "$3::text[]");
    let move_to_dead = move_to_dead(schema, "true");
    let text = format!(
        "WITH clock AS MATERIALIZED (SELECT {NOW} AS now),
         lapsed AS MATERIALIZED (
             SELECT id, CASE WHEN expires_at <= {now} THEN '{EXPIRED}'
                 WHEN attempts >= max_attempts THEN '{MAX_ATTEMPTS_EXCEEDED}' END AS last_error
             FROM {schema}.jobs
             WHERE {IN_QUEUE} AND claim_expires_at IS NOT NULL AND claim_expires_at < {now}
             ORDER BY claim_expires_at, id
             LIMIT {MAX_LAPSED_PER_CLAIM}
             FOR UPDATE SKIP LOCKED
         ),
         expired AS MATERIALIZED (
             SELECT id FROM {schema}.jobs
             WHERE {IN_QUEUE} AND expires_at IS NOT NULL AND expires_at <= {now}
                 AND id <> ALL (ARRAY(SELECT id FROM lapsed))
             ORDER BY expires_at, id
             LIMIT {most}
             FOR UPDATE SKIP LOCKED
         ),
         dying (id, last_error) AS MATERIALIZED (
             SELECT id, '{EXPIRED}' FROM expired
             WHERE {is_gated} OR (SELECT count(*) FROM expired) < {most}
             UNION ALL
             SELECT id, last_error FROM lapsed WHERE last_error IS NOT NULL
         ),
         {move_to_dead},
         freed AS (
             -- Naming run_at fires the trigger that counts late jobs.
             UPDATE {schema}.jobs SET worker_id = NULL, claim_expires_at = NULL, run_at = run_at,
                last_error = CASE WHEN starts_with(last_error, '{LAPSED_AFTER}') THEN last_error
                    ELSE '{LAPSED_AFTER}' || last_error END
             WHERE id = ANY (ARRAY(SELECT id FROM lapsed WHERE last_error IS NULL))
         )
         SELECT {next_run}, id, attempts, last_error FROM deleted JOIN dying USING (id)"
    );
    Statement::new(SWEEPING, text)
}

/// The first of `rows (id, at, size)`, up to [`MAX_BYTES_PER_STEP`].
fn within_step(rows: &str) -> String {
    format!(
        "SELECT id FROM (
             SELECT id, sum(size) OVER (ORDER BY at, id ROWS UNBOUNDED PRECEDING) - size AS before
             FROM {rows}
         ) AS summed WHERE before < {MAX_BYTES_PER_STEP}"
    )
}

/// Runs one step of a sweep of the queue `$2`: moves expired jobs to dead storage, and deletes dead
/// and done ones past their retention. Returns both numbers, and whether more may be left. It also deletes keys
/// that have become free some time after the end of their jobs.
///
/// A job without retention is deleted at once. The statement could not delete it from dead storage,
/// since it does not see the rows that it inserts.
pub(super) fn sweep(schema: &str, channel: &str) -> Statement {
    let now = "(SELECT now FROM clock)";
    let next_run = next_run(channel, "$3::text[]");
    let move_to_dead = move_to_dead(schema, "dead_letter_retention_s IS DISTINCT FROM 0");
    let (first_expired, first_past) = (within_step("expired"), within_step("past"));
    let first_done = within_step("done");
    let size = "pg_column_size(payload)::bigint AS size";
    let text = format!(
        "WITH clock AS MATERIALIZED (SELECT {NOW} AS now),
         expired AS MATERIALIZED (
             SELECT id, expires_at AS at, {size} FROM {schema}.jobs
             WHERE {IN_QUEUE} AND expires_at IS NOT NULL AND expires_at <= {now}
             ORDER BY expires_at, id LIMIT {MAX_PER_STEP}
             FOR UPDATE SKIP LOCKED
         ),
         dying (id, last_error) AS MATERIALIZED (
             SELECT id, '{EXPIRED}' FROM ({first_expired}) AS first
         ),
         {move_to_dead},
         past AS MATERIALIZED (
             SELECT id, purge_at AS at, {size} FROM {schema}.dead_jobs
             WHERE queue = $2 AND purge_at IS NOT NULL AND purge_at <= {now}
             ORDER BY purge_at, id LIMIT {MAX_PER_STEP} - (SELECT count(*) FROM expired)
             FOR UPDATE SKIP LOCKED
         ),
         first_past AS MATERIALIZED ({first_past}),
         purged AS (
             DELETE FROM {schema}.dead_jobs WHERE id = ANY (ARRAY(SELECT id FROM first_past)) RETURNING group_key
        ), done AS MATERIALIZED (
            SELECT id, kept_until AS at, coalesce(pg_column_size(output), 0) + {size} FROM {schema}.done_jobs
            WHERE queue = $2 AND kept_until <= {now} ORDER BY kept_until, id
            LIMIT {MAX_PER_STEP} - (SELECT count(*) FROM expired) - (SELECT count(*) FROM past) FOR UPDATE SKIP LOCKED
        ), purged_done AS (
            DELETE FROM {schema}.done_jobs WHERE id = ANY (ARRAY({first_done})) RETURNING id
        ),
         free_keys AS MATERIALIZED (
             SELECT key FROM {schema}.unique_keys
             WHERE queue = $2 AND free_at IS NOT NULL AND free_at <= {now}
             ORDER BY free_at, key LIMIT {MAX_PER_STEP}
             FOR UPDATE SKIP LOCKED
         ),
         freed AS (
             DELETE FROM {schema}.unique_keys
             WHERE queue = $2 AND key = ANY (ARRAY(SELECT key FROM free_keys))
         )
         SELECT {next_run}, (SELECT count(*) FROM dying) AS expired,
             (SELECT count(*) FROM first_past)
                 + (SELECT count(*) FROM deleted WHERE dead_letter_retention_s = 0)
                + (SELECT count(*) FROM purged_done) AS purged,
            EXISTS (SELECT FROM purged WHERE group_key IS NOT NULL) AS frees_group,
             (SELECT count(*) FROM expired) + (SELECT count(*) FROM past) >= {MAX_PER_STEP}
                 OR (SELECT count(*) FROM dying) < (SELECT count(*) FROM expired)
                 OR (SELECT count(*) FROM first_past) < (SELECT count(*) FROM past)
                 OR (SELECT count(*) FROM free_keys) = {MAX_PER_STEP} OR EXISTS (SELECT FROM done) AS more"
    );
    Statement::new(SWEEPING, text)
}

impl Postgres {
    pub(super) async fn sweep(&self, queue: &str) -> Result<SweepStep> {
        let (inner, sweep) = (self.inner(), &self.inner().statements.queue.sweep);
        let arguments = || inner.arguments().add(queue);
        let rows = self.end_jobs(Scope::AutoCommit, sweep, queue, arguments);
        let rows = rows.await?;
        let Some(row) = rows.first() else {
            return Ok(SweepStep::default());
        };
        if get(row, "frees_group")? {
            wake_deferred(inner, Topic::queue(queue));
        }
        Ok(SweepStep {
            swept: Swept::new(count(row, "expired")?, count(row, "purged")?),
            more: get(row, "more")?,
        })
    }
}
