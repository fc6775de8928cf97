//! Claims, plain and gated.
//!
//! A claim starts with the short statement [`claim_top`], which serves most queues and names the next [`Step`]: ending
//! what is overdue, [`claim`] for any jobs, or the function `claim_bounded`. That one serves a queue with a limit, a rate
//! or groups, one claim at a time. A process that has found a queue gated starts there.

pub(super) mod candidates;
mod next_ready;

use std::cmp::Reverse;
use std::time::Instant;

use alkstore::engine::{
    BoundedClaim, EXPIRED, MAX_EXPIRED_PER_CLAIM, MAX_EXPIRED_PER_FULL_CLAIM, Scope, Topic,
    log_deaths,
};
use alkstore::{Job, Result};
use sqlx::postgres::PgRow;

use super::end::{WAKES, expire, expired};
use super::policy::{has_groups, is_paused};
use super::row::{EXPIRED_AT, LAPSED_AT, LIVE, NEAR_QUEUE, PENDING, job};
use super::watermark::{Line, Origin, Scans, Start, Starts};
use crate::Postgres;
use crate::notify::wake_deferred;
use crate::sql::{NOW, READ_NOW, add_duration, get};
use crate::statement::{Arguments, Statement, arguments};
use candidates::SPARE;

const CLAIMING: &str = "claiming";

/// Maximum number of jobs of several requests in [`claim_top`], which searches an array once for
/// each of them.
const MAX_SEARCHED: i64 = 128;

/// The next step after a statement of a claim. The numbers are those of the function `claim_bounded`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Step {
    /// Nothing is left to do, or the queue is paused.
    Finished = 0,
    /// A statement for plain queues may find more.
    Plain = 1,
    /// Lapsed claims or expired jobs must be ended first. Nothing was claimed.
    Overdue = 2,
    /// The queue is gated. Nothing was claimed.
    Gated = 3,
}

impl Step {
    const ALL: [Self; 4] = [Self::Finished, Self::Plain, Self::Overdue, Self::Gated];

    fn read(rows: &[PgRow]) -> Result<Self> {
        let number = rows.first().map_or(Ok(0), |row| get(row, "step"))?;
        let step = Self::ALL.into_iter().find(|step| *step as i32 == number);
        Ok(step.unwrap_or(Self::Finished))
    }
}

#[derive(Debug)]
pub(super) struct Claims {
    /// [`claim_top`] and [`claim`]: from the beginning of the indexes, and from watermarks.
    plain: [(Statement, Statement); 2],
    gated: Statement,
    /// For a plain queue and for a gated one: from the beginning of the indexes, and from watermarks.
    next_ready: [[Statement; 2]; 2],
}

impl Claims {
    pub(super) fn new(schema: &str) -> Self {
        let scans = |starts| {
            [Origin::Beginning, Origin::Arguments(starts)].map(|origin| Scans::new(schema, origin))
        };
        let gated = format!(
            "SELECT {LIVE}, step, has_policy, is_limited
            FROM (SELECT (job).*, step, has_policy, is_limited FROM {schema}.claim_bounded($1, $2, $3, $4, $5, $6, $7, $8, $9)) AS claimed"
        );
        Self {
            plain: scans(6).map(|scans| (claim_top(scans), claim(scans))),
            gated: Statement::new(CLAIMING, gated).upkeep(),
            next_ready: [false, true]
                .map(|gated| scans(3).map(|scans| next_ready::next_ready(scans, gated).upkeep())),
        }
    }
}

/// A condition on policies under which only `claim_bounded` claims.
const GATES: &str = "coalesce(claim_limit, interval_us, group_limit) IS NOT NULL";

/// The last element of `$4`: the number of wanted jobs.
const WANTED: &str = "($4::bigint[])[cardinality($4)]";

/// The first of an array of ids, up to the number of bytes in `$5`.
fn fit(schema: &str, ids: &str) -> String {
    format!("CASE WHEN $5::bigint IS NULL THEN {ids} ELSE {schema}.fit_jobs({ids}, $5) END")
}

/// The update that claims jobs for a worker.
fn update(schema: &str, worker: &str) -> String {
    let now = format!("(SELECT {NOW})");
    let deadline = add_duration(&now, "visibility_timeout_s");
    format!(
        "UPDATE {schema}.jobs SET attempts = attempts + 1, worker_id = {worker},
             claimed_at = {now}, claim_expires_at = {deadline}"
    )
}

/// A condition that is true if more than [`SPARE`] candidates were all locked. If the first is not among the `picked` ids, it
/// marks the keys of skipped jobs, so that a series of transactions cannot keep those from starting.
fn mark_skipped(schema: &str, first: &str, candidates: &str, picked: &str) -> String {
    format!(
        "CASE WHEN ({first}) <> coalesce({picked}[1], 0)
            THEN {schema}.mark_skipped({NOW}, ARRAY({candidates}), {picked}, {WANTED}) ELSE false END"
    )
}

/// Claims jobs of the queue `$2` that were ready at their enqueue, from the highest priority only.
/// The workers `$3` share them: `$4` has the running total of their limits, and `$5` may bound their bytes.
///
/// It claims nothing if a delayed or an expiring job is ready. Each row has the next [`Step`] and `has_policy`; where no
/// job was claimed, a row without a job carries them.
///
/// The ids are picked into an array once. The planner could run a subquery once for each row, and
/// lock more each time. The scan starts at the first job of the priority, past index entries of
/// jobs that were claimed or deleted. The scans may have the arguments `$6`
/// and `$7`.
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
         WHERE {NEAR_QUEUE} AND {EXPIRED_AT} {NOW}
             {}",
        scans.start_bound("expires_at", Start::Expiry)
    );
    let (starts, top) = (
        scans.subqueries(),
        scans.first(Line::Ready, "priority, run_at, id", "true", "1"),
    );
    let lower = scans.first(
        Line::Ready,
        "priority",
        "priority < (SELECT priority FROM top)",
        "1",
    );
    let has_groups = has_groups(scans);
    let [finished, plain, overdue, gated] = Step::ALL.map(|step| step as i32);
    let from_deadline = scans.start_bound("claim_expires_at", Start::Deadline);
    let first = format!(
        "SELECT id FROM {ready} AND queue = $2 AND priority = (SELECT priority FROM top)
            AND (run_at, id) >= ((SELECT run_at FROM top), (SELECT id FROM top)) AND {is_ready}
            AND NOT EXISTS (SELECT FROM overdue) AND NOT EXISTS (SELECT FROM others)
            AND (SELECT step FROM stopped) IS NULL
        ORDER BY run_at, id"
    );
    let near_top = format!(
        "SELECT id FROM {ready} AND priority = (SELECT priority FROM top)
            AND (run_at, id) >= ((SELECT run_at FROM top), (SELECT id FROM top))
        ORDER BY run_at, id LIMIT least({WANTED}, 1000000) + {SPARE}"
    );
    let mark = mark_skipped(
        schema,
        "SELECT id FROM top",
        &near_top,
        "(SELECT ids FROM picked)",
    );
    let fit = fit(schema, "ids");
    let text = format!(
        "WITH {starts}
         policy AS MATERIALIZED (
            SELECT {GATES} AS gates
            FROM {schema}.policies WHERE queue = $2
        ), stopped AS MATERIALIZED (
            SELECT CASE WHEN {is_paused} THEN {finished} WHEN (SELECT gates FROM policy) OR {has_groups} THEN {gated} END AS step
        ),
         overdue AS MATERIALIZED (
             SELECT WHERE EXISTS (
                 SELECT FROM {schema}.jobs
                 WHERE {NEAR_QUEUE} AND {LAPSED_AT} {NOW}
                     {from_deadline}
             ) OR EXISTS ({expired}) AND NOT EXISTS (
                 {expired} OFFSET {MAX_EXPIRED_PER_FULL_CLAIM} LIMIT 1
             )
         ),
         others AS MATERIALIZED (SELECT WHERE {others}),
         top AS MATERIALIZED ({top}),
         picked AS MATERIALIZED (SELECT ARRAY({first} LIMIT {WANTED} FOR NO KEY UPDATE SKIP LOCKED) AS ids),
         claimed AS (
             {update} WHERE id = ANY ((SELECT {fit} FROM picked)::bigint[]) RETURNING {LIVE}
         ),
         remaining AS MATERIALIZED (
             SELECT CASE WHEN step IS NOT NULL THEN step
                 WHEN EXISTS (SELECT FROM overdue) THEN {overdue}
                 WHEN EXISTS (SELECT FROM others) THEN {plain}
                 WHEN {mark} OR (SELECT count(*) FROM claimed) < {WANTED} AND (
                     EXISTS ({lower}) OR EXISTS ({expired})
                 ) THEN {plain}
                 ELSE {finished} END AS step, EXISTS (SELECT FROM policy) AS has_policy
            FROM stopped
         )
         SELECT claimed.*, step, has_policy FROM remaining LEFT JOIN claimed ON true
         WHERE claimed.id IS NOT NULL OR step <> {finished} OR has_policy"
    );
    Statement::new(CLAIMING, text).upkeep()
}

/// Claims any jobs, with the arguments of [`claim_top`]. If fewer are found than wanted, it moves
/// expired jobs to dead storage. A row without a job has the `dead` ones, their attempts, and whether their end `wakes`
/// the queue, and whether it `needs_gate`: it has got a policy, or locked jobs have crowded out all others.
fn claim(scans: Scans<'_>) -> Statement {
    let schema = scans.schema;
    // The queue may have got a policy since the first statement.
    let is_gated = format!("EXISTS (SELECT FROM {schema}.policies WHERE queue = $2 AND {GATES})");
    let is_stopped = format!("({} OR {is_gated})", is_paused(schema));
    let is_ready = candidates::is_ready();
    let (starts, candidates) = (scans.subqueries(), candidates::candidates(scans, WANTED));
    let update = update(schema, "($3::text[])[1 + width_bucket(ordinal - 1, $4)]");
    let from_expiry = scans.start_bound("expires_at", Start::Expiry);
    let if_too_few = format!("{from_expiry} AND (SELECT count(*) FROM picked) < {WANTED}");
    let expired = expired(schema, "id", &if_too_few, MAX_EXPIRED_PER_CLAIM);
    let end = expire(schema, &expired, "true");
    let ids = format!("SELECT id FROM candidates WHERE NOT {is_stopped}");
    let mark = mark_skipped(
        schema,
        &format!("{ids} LIMIT 1"),
        &ids,
        "(ARRAY(SELECT id FROM picked))",
    );
    let fit = fit(schema, "ids");
    let text = format!(
        "WITH RECURSIVE {READ_NOW},
         {starts}
         {candidates},
         -- Locked one by one, up to the wanted number.
         picked AS MATERIALIZED (
             SELECT locked.* FROM candidates CROSS JOIN LATERAL (
                 SELECT id, priority, run_at FROM {schema}.jobs
                 WHERE id = candidates.id AND queue = $2 AND {PENDING}
                     AND {is_ready} AND (expires_at IS NULL OR expires_at > {NOW})
                 FOR NO KEY UPDATE SKIP LOCKED
             ) AS locked WHERE NOT {is_stopped} LIMIT {WANTED}
         ),
         {end},
         ordered AS MATERIALIZED (SELECT ARRAY(SELECT id FROM picked ORDER BY priority DESC, run_at, id) AS ids),
         claimed AS (
             {update}
             FROM unnest((SELECT {fit} FROM ordered))
                 WITH ORDINALITY AS pick (picked_id, ordinal)
             -- The second condition forces the primary key: for the first alone, a plan from when the
             -- table was empty reads all of it.
             WHERE id = picked_id AND id = ANY (ARRAY(SELECT id FROM picked))
             RETURNING {LIVE}
         )
         SELECT *, NULL::bigint[] AS dead, NULL::bigint[] AS dead_attempts, false AS wakes, false AS needs_gate FROM claimed
         UNION ALL SELECT claimed.*, died.* FROM (
             SELECT ARRAY(SELECT id FROM ended ORDER BY id) AS ids, ARRAY(SELECT attempts FROM ended ORDER BY id) AS attempts,
                 {WAKES} AS wakes, {is_gated} OR {mark} AS needs_gate OFFSET 0
         ) AS died LEFT JOIN claimed ON false WHERE died.wakes OR died.needs_gate OR died.ids <> '{{}}'"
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

/// Logs the jobs that [`claim`] has found expired. Returns `true` if their end must wake the queue.
fn log_expired(queue: &str, rows: &[PgRow]) -> Result<bool> {
    for row in rows {
        if let Some(ids) = get::<Option<Vec<i64>>>(row, "dead")? {
            let died = std::iter::zip(ids, get::<Vec<i64>>(row, "dead_attempts")?);
            log_deaths(
                queue,
                &Vec::from_iter(died.map(|(id, attempts)| (id, attempts, EXPIRED.to_owned()))),
            );
            return Ok(get::<Option<bool>>(row, "wakes")? == Some(true));
        }
    }
    Ok(false)
}

/// Logs an error that would hide the jobs of earlier statements until their claims lapse.
fn warn_of_fewer(error: &alkstore::Error) {
    tracing::warn!(error = %format_args!("{error:#}"), "second claim statement failed, returning fewer jobs");
}

/// The claims that one statement serves.
struct Wanted<'a> {
    queue: &'a str,
    workers: Vec<&'a str>,
    /// The running total of their limits.
    totals: Vec<i64>,
    max_bytes: Option<i64>,
}

impl<'a> Wanted<'a> {
    fn new(queue: &'a str, claims: &[BoundedClaim<'a>]) -> Self {
        let add = |total: &mut i64, claim: &BoundedClaim<'_>| {
            *total = total.saturating_add(claim.request.limit);
            Some(*total)
        };
        let max_bytes = claims.iter().find_map(|claim| claim.max_bytes);
        Self {
            queue,
            workers: claims.iter().map(|claim| claim.request.worker).collect(),
            totals: claims.iter().scan(0, add).collect(),
            max_bytes: max_bytes.map(|bytes| i64::try_from(bytes).unwrap_or(i64::MAX)),
        }
    }

    /// Returns what is still wanted when the workers have these jobs, in their order.
    fn without(&self, jobs: &[Job]) -> Self {
        let missing = |wanted: i64, got| wanted.saturating_sub_unsigned(got as u64).max(0);
        let bytes = jobs.iter().map(|job| job.payload.len()).sum();
        Self {
            queue: self.queue,
            workers: self.workers.clone(),
            totals: Vec::from_iter(self.totals.iter().map(|total| missing(*total, jobs.len()))),
            max_bytes: self.max_bytes.map(|wanted| missing(wanted, bytes)),
        }
    }

    /// Adds `$2` to `$5`, for the first workers.
    fn add_to(&self, arguments: Arguments, workers: usize) -> Arguments {
        let (totals, workers) = (&self.totals[..workers], &self.workers[..workers]);
        arguments![arguments; self.queue, workers, totals, self.max_bytes]
    }
}

impl Postgres {
    pub(crate) async fn claim(&self, claims: &[BoundedClaim<'_>]) -> Result<Vec<Vec<Job>>> {
        let mut claimed: Vec<_> = claims.iter().map(|_| Vec::new()).collect();
        let mut served = vec![false; claims.len()];
        for (first, claim) in claims.iter().enumerate() {
            if served[first] {
                continue;
            }
            // One statement serves all claims for a queue, in their order.
            let same =
                (first..claims.len()).filter(|at| *at == first || claims[*at].shares_with(claim));
            let same: Vec<_> = same.inspect(|at| served[*at] = true).collect();
            let together = Vec::from_iter(same.iter().map(|at| claims[*at]));
            let wanted = Wanted::new(claim.request.queue, &together);
            let mut jobs = match self.claim_from(&wanted).await {
                Ok(jobs) => jobs.into_iter(),
                Err(error) if claimed.iter().all(Vec::is_empty) => return Err(error),
                Err(error) => {
                    warn_of_fewer(&error);
                    break;
                }
            };
            for at in same {
                let limit = usize::try_from(claims[at].request.limit).unwrap_or(usize::MAX);
                claimed[at].extend(jobs.by_ref().take(limit));
            }
        }
        Ok(claimed)
    }

    async fn claim_from(&self, wanted: &Wanted<'_>) -> Result<Vec<Job>> {
        let (starts, begun) = (self.scan_starts(wanted.queue).await, Instant::now());
        let jobs = self.claim_at(wanted, starts.as_deref()).await?;
        self.inner()
            .watermarks
            .record(wanted.queue, &jobs, begun.elapsed());
        Ok(jobs)
    }

    async fn claim_at(&self, wanted: &Wanted<'_>, starts: Option<&Starts>) -> Result<Vec<Job>> {
        let queue = wanted.queue;
        let known = &self.inner().known_queues;
        let gated = |done| Box::pin(self.claim_gated(wanted, starts, done));
        if known.is_gated(queue)
            && let Some(jobs) = gated(Step::Finished).await?
        {
            return Ok(jobs);
        }
        let Some(mut jobs) = self.claim_ungated(wanted, starts).await? else {
            known.note(queue, true);
            return Ok(gated(Step::Plain).await?.unwrap_or_default());
        };
        // A job that was enqueued between two statements can come before the earlier ones of its worker.
        let mut start = 0;
        for total in &wanted.totals {
            let end = usize::try_from(*total)
                .unwrap_or(usize::MAX)
                .min(jobs.len());
            jobs[start..end].sort_unstable_by_key(claim_order);
            start = end;
        }
        Ok(jobs)
    }

    /// Claims jobs of a gated queue. Returns `None` if it is not gated, unless [`Step::Plain`] is already `done`.
    async fn claim_gated(
        &self,
        wanted: &Wanted<'_>,
        starts: Option<&Starts>,
        mut done: Step,
    ) -> Result<Option<Vec<Job>>> {
        let (inner, claim, queue) = (self.inner(), &self.sql().claims.gated, wanted.queue);
        let read = |row: &PgRow| {
            let mut job = job(row)?;
            (job.has_policy, job.is_limited) = (get(row, "has_policy")?, get(row, "is_limited")?);
            Ok(job)
        };
        let (no_starts, is_held) = (Starts::default(), self.is_held(queue));
        loop {
            let arguments = || {
                let claims = wanted.add_to(inner.arguments(), wanted.workers.len());
                let starts = starts.unwrap_or(&no_starts).add_to(claims.add(done as i32));
                starts.add(is_held)
            };
            let rows = inner.run(Scope::AutoCommit, claim, arguments).await?;
            done = Step::read(&rows)?;
            match done {
                Step::Plain => {
                    inner.known_queues.note(queue, false);
                    return Ok(None);
                }
                Step::Overdue => self.end_overdue(queue, true).await?,
                Step::Finished | Step::Gated => {
                    return rows.iter().map(read).collect::<Result<_>>().map(Some);
                }
            }
        }
    }

    /// Returns `None` if the queue is gated, or if only the claim for such queues looks past its locked jobs.
    async fn claim_ungated(
        &self,
        wanted: &Wanted<'_>,
        starts: Option<&Starts>,
    ) -> Result<Option<Vec<Job>>> {
        let (queue, totals) = (wanted.queue, &wanted.totals);
        let first = totals
            .partition_point(|total| *total <= MAX_SEARCHED)
            .max(1);
        let inner = self.inner();
        let add_claims = |wanted: &Wanted<'_>, workers| {
            let arguments = wanted.add_to(inner.arguments(), workers);
            match starts {
                Some(starts) => starts.add_to(arguments),
                None => arguments,
            }
        };
        let (top, any) = &self.sql().claims.plain[usize::from(starts.is_some())];
        let arguments = || add_claims(wanted, first);
        let rows = inner.run(Scope::AutoCommit, top, arguments).await?;
        let (mut jobs, step) = (jobs_of(&rows)?, Step::read(&rows)?);
        let has_policy = rows
            .first()
            .map_or(Ok(false), |row| get(row, "has_policy"))?;
        match step {
            Step::Gated => return Ok(None),
            Step::Overdue => self.end_overdue(queue, false).await?,
            Step::Finished | Step::Plain => {}
        }
        let claimed = i64::try_from(jobs.len()).unwrap_or(i64::MAX);
        if (step != Step::Finished || first < totals.len() && claimed >= totals[first - 1])
            && let rest = wanted.without(&jobs)
            && rest.max_bytes != Some(0)
        {
            let arguments = || add_claims(&rest, totals.len());
            match inner.run(Scope::AutoCommit, any, arguments).await {
                Ok(rows) => {
                    let before = jobs.len();
                    jobs.extend(jobs_of(&rows)?);
                    if rows.len() > jobs.len() - before {
                        // The further row may tell of jobs that have died.
                        self.wake_notices(queue);
                    }
                    if log_expired(queue, &rows)? {
                        wake_deferred(inner, Topic::queue(queue));
                    }
                    if let ([], [row]) = (&jobs[..], &rows[..])
                        && get(row, "needs_gate")?
                    {
                        return Ok(None);
                    }
                }
                Err(error) if jobs.is_empty() => return Err(error),
                Err(error) => warn_of_fewer(&error),
            }
        }
        if has_policy {
            inner.known_queues.note(queue, false);
            jobs.iter_mut().for_each(|job| job.has_policy = true);
        }
        Ok(Some(jobs))
    }
}
