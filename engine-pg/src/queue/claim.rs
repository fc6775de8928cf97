//! Claims.

use std::cmp::Reverse;
use std::time::Instant;

use alkstore::engine::{
    ClaimRequest, EXPIRED, MAX_EXPIRED_PER_CLAIM, MAX_EXPIRED_PER_FULL_CLAIM, Scope, Topic,
    log_deaths,
};
use alkstore::{Job, Result};
use sqlx::Row as _;
use sqlx::postgres::PgRow;

use super::dead::move_to_dead;
use super::job::{KEPT, LIVE, job};
use super::policy::has_groups;
use super::watermark::Scans;
use super::{IN_QUEUE, NEAR_QUEUE, candidates, is_paused};
use crate::Postgres;
use crate::notify::wake_deferred;
use crate::sql::{NOW, add_duration, get};
use crate::statement::Statement;

const CLAIMING: &str = "claiming";

/// Maximum number of jobs of several requests in [`claim_top`], which searches an array once for
/// each of them.
const MAX_SEARCHED: i64 = 128;

/// Added to the next step of a queue with a policy. A column of its own would be sent with each job.
const HAS_POLICY: i32 = 4;

/// The statements that claim jobs.
#[derive(Debug)]
pub(super) struct Claims {
    top: Statement,
    any: Statement,
}

impl Claims {
    pub(super) fn new(scans: Scans<'_>) -> Self {
        Self {
            top: claim_top(scans),
            any: claim(scans),
        }
    }
}

/// The last element of `$4`: the number of wanted jobs.
const WANTED: &str = "($4::bigint[])[cardinality($4)]";

/// The update that claims jobs for a worker.
fn update(schema: &str, worker: &str) -> String {
    let now = format!("(SELECT {NOW})");
    let deadline = add_duration(&now, "visibility_timeout_s");
    format!(
        "UPDATE {schema}.jobs SET attempts = attempts + 1, worker_id = {worker},
             claimed_at = {now}, claim_expires_at = {deadline}"
    )
}

/// Claims jobs of the queue `$2` that were ready at their enqueue, from the highest priority only.
/// The workers `$3` share them: `$4` has the running total of their limits.
///
/// The column `remains` is the next step:
/// - 3: the queue is gated; nothing was claimed.
/// - 2: lapsed claims or a few expired jobs must be ended first; nothing was claimed.
/// - 1: [`claim`] may find more; nothing was claimed if a delayed or expiring job is ready.
/// - 0: nothing. A paused queue is at this step.
///
/// [`HAS_POLICY`] is added to it.
///
/// A row without a job carries `remains` where no job was claimed.
///
/// The ids are picked into an array once. The planner could run a subquery once for each row, and
/// lock more each time. The scan starts at the first job of the priority, past index entries of
/// jobs that were claimed or deleted. The scans may have the arguments `$5`
/// and `$6`.
fn claim_top(scans: Scans<'_>) -> Statement {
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
         WHERE {NEAR_QUEUE} AND expires_at IS NOT NULL AND expires_at <= {NOW}
             {}",
        scans.start_bound("expires_at", "expiry")
    );
    let (starts, top) = (
        scans.subqueries(),
        scans.first_ready("priority, run_at, id", "true"),
    );
    let lower = scans.first_ready("priority", "priority < (SELECT priority FROM top)");
    let has_groups = has_groups(schema);
    let from_deadline = scans.start_bound("claim_expires_at", "deadline");
    let text = format!(
        "WITH {starts}
         policy AS MATERIALIZED (
            SELECT coalesce(claim_limit, rate, group_limit) IS NOT NULL AS gates
            FROM {schema}.policies WHERE queue = $2
        ), stopped AS MATERIALIZED (
            SELECT CASE WHEN {is_paused} THEN 0 WHEN (SELECT gates FROM policy) OR {has_groups} THEN 3 END AS step
        ),
         overdue AS MATERIALIZED (
             SELECT WHERE EXISTS (
                 SELECT FROM {schema}.jobs
                 WHERE {NEAR_QUEUE} AND claim_expires_at IS NOT NULL AND claim_expires_at < {NOW}
                     {from_deadline}
             ) OR EXISTS ({expired}) AND NOT EXISTS (
                 {expired} OFFSET {MAX_EXPIRED_PER_FULL_CLAIM} LIMIT 1
             )
         ),
         others AS MATERIALIZED (SELECT WHERE {others}),
         top AS MATERIALIZED ({top}),
         picked AS MATERIALIZED (SELECT ARRAY(
             SELECT id FROM {ready} AND queue = $2 AND priority = (SELECT priority FROM top)
                 AND (run_at, id) >= ((SELECT run_at FROM top), (SELECT id FROM top))
                 AND {is_ready}
                 AND NOT EXISTS (SELECT FROM overdue) AND NOT EXISTS (SELECT FROM others)
                 AND (SELECT step FROM stopped) IS NULL
             ORDER BY run_at, id LIMIT {WANTED}
             FOR NO KEY UPDATE SKIP LOCKED
         ) AS ids),
         claimed AS (
             {update} WHERE id = ANY ((SELECT ids FROM picked)::bigint[]) RETURNING {LIVE}
         ),
         remaining AS MATERIALIZED (
             SELECT CASE WHEN step IS NOT NULL THEN step
                 WHEN EXISTS (SELECT FROM overdue) THEN 2
                 WHEN EXISTS (SELECT FROM others) THEN 1
                 WHEN (SELECT count(*) FROM claimed) < {WANTED} AND (
                     EXISTS ({lower}) OR EXISTS ({expired})
                 ) THEN 1
                 ELSE 0 END + coalesce((SELECT {HAS_POLICY} FROM policy), 0) AS remains
            FROM stopped
         )
         SELECT claimed.*, remains FROM remaining LEFT JOIN claimed ON true
         WHERE claimed.id IS NOT NULL OR remains > 0"
    );
    Statement::new(CLAIMING, text).upkeep()
}

/// Claims any jobs, with the arguments of [`claim_top`]. If fewer are found than wanted, it moves
/// expired jobs to dead storage. It also returns each of those whose end must wake the queue.
fn claim(scans: Scans<'_>) -> Statement {
    let schema = scans.schema;
    let (is_ready, is_paused) = (candidates::is_ready(), is_paused(schema));
    let (starts, candidates) = (scans.subqueries(), candidates::candidates(scans, WANTED));
    let update = update(schema, "($3::text[])[1 + width_bucket(ordinal - 1, $4)]");
    let move_to_dead = move_to_dead(schema, "true");
    let from_expiry = scans.start_bound("expires_at", "expiry");
    let text = format!(
        "WITH RECURSIVE clock AS MATERIALIZED (SELECT {NOW} AS now),
         {starts}
         {candidates},
         -- Locked one by one, up to the wanted number.
         picked AS MATERIALIZED (
             SELECT locked.* FROM candidates CROSS JOIN LATERAL (
                 SELECT id, priority, run_at FROM {schema}.jobs
                 WHERE id = candidates.id AND queue = $2 AND claim_expires_at IS NULL
                     AND {is_ready} AND (expires_at IS NULL OR expires_at > {NOW})
                 FOR NO KEY UPDATE SKIP LOCKED
             ) AS locked WHERE NOT {is_paused} LIMIT {WANTED}
         ),
         dying (id, last_error) AS MATERIALIZED (
             SELECT id, '{EXPIRED}' FROM (
                 SELECT id FROM {schema}.jobs
                 WHERE {IN_QUEUE} AND expires_at IS NOT NULL AND expires_at <= {NOW}
                     {from_expiry}
                     AND (SELECT count(*) FROM picked) < {WANTED}
                 ORDER BY expires_at, id
                 LIMIT {MAX_EXPIRED_PER_CLAIM}
                 FOR UPDATE SKIP LOCKED
             ) AS expired
         ),
         {move_to_dead},
         claimed AS (
             {update}
             FROM unnest(ARRAY(SELECT id FROM picked ORDER BY priority DESC, run_at, id))
                 WITH ORDINALITY AS pick (picked_id, ordinal)
             -- The second condition forces the primary key: for the first alone, a plan from when the
             -- table was empty reads all of it.
             WHERE id = picked_id AND id = ANY (ARRAY(SELECT id FROM picked))
             RETURNING {LIVE}
         )
         SELECT *, false AS next_run FROM claimed
         UNION ALL
         SELECT {KEPT}, NULL, NULL, NULL, NULL, true FROM deleted WHERE next_run"
    );
    Statement::new(CLAIMING, text).upkeep()
}

/// The order in which jobs are claimed.
fn claim_order(job: &Job) -> (Reverse<i64>, i64, i64) {
    (Reverse(job.priority), job.run_at, job.id)
}

/// Reads the claimed jobs, in the order of claims.
fn jobs_of(rows: &[PgRow]) -> Result<Vec<Job>> {
    let mut jobs = Vec::with_capacity(rows.len());
    for row in rows {
        if get::<Option<i64>>(row, "id")?.is_some() {
            jobs.push(job(row)?);
        }
    }
    jobs.sort_unstable_by_key(claim_order);
    Ok(jobs)
}

impl Postgres {
    pub(crate) async fn claim(&self, requests: &[ClaimRequest<'_>]) -> Result<Vec<Vec<Job>>> {
        let mut claimed: Vec<_> = requests.iter().map(|_| Vec::new()).collect();
        let mut served = vec![false; requests.len()];
        for (first, request) in requests.iter().enumerate() {
            if served[first] {
                continue;
            }
            // One statement serves all requests for a queue, in their order.
            let same = (first..requests.len()).filter(|at| requests[*at].queue == request.queue);
            let same: Vec<_> = same.inspect(|at| served[*at] = true).collect();
            let workers: Vec<_> = same.iter().map(|at| requests[*at].worker).collect();
            let limits: Vec<_> = same.iter().map(|at| requests[*at].limit).collect();
            let jobs = self.claim_from(request.queue, &workers, &limits).await?;
            let mut jobs = jobs.into_iter();
            for (at, limit) in std::iter::zip(same, limits) {
                let limit = usize::try_from(limit).unwrap_or(usize::MAX);
                claimed[at].extend(jobs.by_ref().take(limit));
            }
        }
        Ok(claimed)
    }

    async fn claim_from(&self, queue: &str, workers: &[&str], limits: &[i64]) -> Result<Vec<Job>> {
        let add = |total: &mut i64, limit: &i64| {
            *total = total.saturating_add(*limit);
            Some(*total)
        };
        let totals: Vec<_> = limits.iter().scan(0, add).collect();
        let known = &self.inner().known_queues;
        if known.is_gated(queue)
            && let Some(jobs) = Box::pin(self.claim_gated(queue, workers, &totals, false)).await?
        {
            return Ok(jobs);
        }
        let Some(mut jobs) = self.claim_ungated(queue, workers, &totals).await? else {
            known.note(queue, true);
            return Ok(Box::pin(self.claim_gated(queue, workers, &totals, true))
                .await?
                .unwrap_or_default());
        };
        // A job that was enqueued between two statements can come before the earlier ones of its worker.
        let mut rest = &mut jobs[..];
        for limit in limits {
            let (own, others) = rest.split_at_mut(
                usize::try_from(*limit)
                    .unwrap_or(usize::MAX)
                    .min(rest.len()),
            );
            own.sort_unstable_by_key(claim_order);
            rest = others;
        }
        Ok(jobs)
    }

    /// Runs a statement of [`end_lapsed`](super::sweep::end_lapsed), and logs the jobs that have died.
    pub(super) async fn end_overdue(&self, statement: &Statement, queue: &str) -> Result<()> {
        let arguments = || self.inner().arguments().add(queue);
        let died = self
            .end_jobs(Scope::AutoCommit, statement, queue, arguments)
            .await?;
        let death = |row| {
            Ok((
                get(row, "id")?,
                get(row, "attempts")?,
                get(row, "last_error")?,
            ))
        };
        log_deaths(queue, &died.iter().map(death).collect::<Result<Vec<_>>>()?);
        Ok(())
    }

    /// Returns `None` if the queue is gated.
    async fn claim_ungated(
        &self,
        queue: &str,
        workers: &[&str],
        totals: &[i64],
    ) -> Result<Option<Vec<Job>>> {
        let first = totals
            .partition_point(|total| *total <= MAX_SEARCHED)
            .max(1);
        let (inner, statements) = (self.inner(), &self.inner().statements.queue);
        let starts = self.scan_starts(queue).await;
        let add_claims = |workers: &[&str], totals: &[i64]| {
            let arguments = inner.arguments().add(queue);
            let arguments = arguments.add(workers).add(totals);
            match &starts {
                Some(starts) => starts.add_to(arguments),
                None => arguments,
            }
        };
        let claims = match &starts {
            Some(_) => &statements.claims_from_starts,
            None => &statements.claims,
        };
        let begun = Instant::now();
        let arguments = || add_claims(&workers[..first], &totals[..first]);
        let rows = inner.run(Scope::AutoCommit, &claims.top, arguments);
        let rows = rows.await?;
        let remains = rows
            .first()
            .map_or(Ok(0), |row| get::<i32>(row, "remains"))?;
        let mut jobs = jobs_of(&rows)?;
        let (has_policy, remains) = (remains >= HAS_POLICY, remains % HAS_POLICY);
        match remains {
            3 => return Ok(None),
            2 => self.end_overdue(&statements.end_lapsed, queue).await?,
            _ => {}
        }
        let claimed = i64::try_from(jobs.len()).unwrap_or(i64::MAX);
        if remains > 0 || first < totals.len() && claimed >= totals[first - 1] {
            // The workers already have the first jobs, in this order.
            let missing = |total: &i64| (total - claimed).max(0);
            let totals: Vec<_> = totals.iter().map(missing).collect();
            let arguments = || add_claims(workers, &totals);
            let rows = inner.run(Scope::AutoCommit, &claims.any, arguments);
            match rows.await {
                Ok(mut rows) => {
                    let all = rows.len();
                    rows.retain(|row| !matches!(row.try_get("next_run"), Ok(true)));
                    if rows.len() < all {
                        wake_deferred(inner, Topic::queue(queue));
                    }
                    jobs.extend(jobs_of(&rows)?);
                }
                Err(error) if jobs.is_empty() => return Err(error),
                // An error would hide the claimed jobs until their claims lapse.
                Err(error) => {
                    tracing::warn!(error = %format_args!("{error:#}"), "second claim statement failed, returning fewer jobs");
                }
            }
        }
        inner.watermarks.record(queue, &jobs, begun.elapsed());
        if has_policy {
            inner.known_queues.note(queue, false);
            jobs.iter_mut().for_each(|job| job.has_policy = true);
        }
        Ok(Some(jobs))
    }
}
