//! Claiming jobs.
//!
//! A claim has to handle priorities, delays, expiry, limits and groups. A query that covers all of
//! them is slow to start, and most queues use none, so there are four statements:
//!
//! - The [`quiet`] claim takes all ready jobs, if there are only a few and nothing else is due.
//!   The other statements make up the *regular claim*, which handles every case.
//! - [`fast_path`] takes immediately ready jobs from the highest priority, and
//!   returns a [`ClaimStatus`] saying whether more work is needed.
//! - [`general`] searches all the pending indexes.
//! - The SQL function `claim_bounded` serves *gated* queues: those with a limit, a rate, groups or
//!   unprocessed *checks* (rows that ask a claim to re-examine a group, fan-in or workflow). It
//!   serializes their claims with an advisory lock. Claims on other, *plain* queues run
//!   concurrently. A worker with a backlog [sends its acks along](hand_over).
//!
//! A process remembers which queues are gated and goes straight to `claim_bounded` for them. That
//! is only a hint, since each statement reads the policy itself. [`statements`] lists which
//! statement runs when.
//!
//! The assembled SQL is in the `snapshots` folder.
//!
//! # Invariants
//!
//! - A claim skips locked jobs instead of waiting for them.
//! - Each statement commits separately. If a later one fails, the jobs already claimed are
//!   still returned, unless the failed statement may have committed and the callers can recover
//!   their jobs (see [`CombinedClaim::handle_partial_failure`]).
//!
//! # Changing which jobs can be claimed
//!
//! These places must agree. Those marked † are part of an SQL function or an index, so changing them
//! needs a migration.
//!
//! - `fast_path.sql`: `stopped`, `others`, `top`, `picked`, `first_of_lower_priority` and the
//!   candidates for `mark_skipped`. A rule for the whole queue belongs in `stopped`. The SQL of `top`
//!   comes from `Scans::first`, and that of `others` from `candidates::has_delayed_or_expiring`.
//!   If `picked` rejects a job that `top` accepts, the claim assumes that another transaction has
//!   locked it.
//! - `general.sql`: `picked`, and the searches in [`candidates`]† and [`expiring`]†.
//! - `claim_quiet`†, in [`quiet`] and `quiet.sql`.
//! - [`shared_poll`], which calls `claim_quiet` with a future time. If that call overlooks a job
//!   that will be claimable by then, idle workers sleep past it.
//! - `claim_bounded`† and its helpers in `schema/functions/`: `open_groups`†, `opened_candidates`†,
//!   `park_retries`†, which has its own copy of `candidates::is_ready_at`, and `take_group_heads`†,
//!   whose jobs `claim_bounded` may lease without testing them again.
//! - [`next_ready`], which tells idle workers how long to sleep. It assumes that a ready job which
//!   a claim has left behind is locked, and polls for it every 50 ms.
//! - `until_expiry` in `end/purge.rs`, which says when to clear expired jobs, and has its own pause check.
//! - `{is_ready_now}` in `schema/functions/repairs.sql`†, which expands `candidates::is_ready_at`.
//! - The predicates for pending jobs in `row.rs`†, and their indexes in `schema/tables.sql`†.
//! - `watermark/scans.rs`† and `watermark/survey.sql`. A job that becomes claimable and sorts before
//!   a watermark must count as [late](super::watermark).
//! - `list/count.rs`, which counts the ready jobs, and `list/unblocked.rs`.
//! - `why/queue.rs` and `scan/status.rs` in `addons/diagnosis`, which explain why jobs aren't running.
//! - In the SQLite engine's `queue` folder: `OVERVIEW`, `ANY_EXPIRING` and the pause check in `claim.rs`,
//!   `claim/candidates.rs`, `NEXT_OPENED` in `claim/groups.rs`, `claim/next_ready.rs`, `list/count.rs`,
//!   and the predicates in `row.rs`† with their indexes.
//! - The reference engine in `contract-tests`.

pub(super) mod candidates;
pub(super) mod expiring;
mod hand_over;
mod history;
mod next_ready;
pub(super) mod quiet;
mod shared_poll;
mod statements;

use std::cmp::Reverse;
use std::time::{Duration, Instant};

use alkstore::engine::{BoundedClaim, EXPIRED, Scope, Topic, log_deaths, outlined};
use alkstore::{Job, Result};
use sqlx::postgres::PgRow;

use super::policy::QueueKind;
use super::row::claimed_job;
use super::watermark::{Origin, Scans, Watermarks};
use crate::Postgres;
use crate::error::{got_no_connection, may_have_committed};
use crate::notify::wake_deferred;
use crate::sql::{Columns, get};
use crate::statement::{Arguments, Statement, arguments};
pub(crate) use history::ClaimHistory;
use history::{QueueHistory, Served};
pub(crate) use shared_poll::SharedPoll;
use statements::{fast_path, general};

/// Maximum number of jobs that [`fast_path`] divides among several workers. It finds each job's
/// worker with a linear search of the picked ids, so the cost is quadratic.
const MAX_FAST_PATH_JOBS: i64 = 128;

/// What to do after a claim statement. `claim_bounded` also returns these numbers to the
/// previous release during a rolling deploy, so they can't change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ClaimStatus {
    /// Nothing is left to do, or the queue is paused.
    Finished = 0,
    /// Continue with the next statement for plain queues: [`fast_path`] after `claim_bounded`, and
    /// [`general`] after the fast path.
    Plain = 1,
    /// Expired leases or expired jobs must be cleaned up first. Nothing was claimed.
    Overdue = 2,
    /// The queue is gated. Nothing was claimed.
    Gated = 3,
}

impl ClaimStatus {
    const ALL: [Self; 4] = [Self::Finished, Self::Plain, Self::Overdue, Self::Gated];

    fn read(rows: &[PgRow]) -> Result<Self> {
        let number = rows.first().map_or(Ok(0), |row| get(row, "step"))?;
        let status = Self::ALL
            .into_iter()
            .find(|status| *status as i32 == number);
        Ok(status.unwrap_or(Self::Finished))
    }
}

/// The result of [`Postgres::claim_gated`].
enum GatedClaim {
    Claimed(Vec<Job>),
    /// The queue isn't gated. Nothing was claimed.
    NeedsPlain,
}

/// The result of [`Postgres::claim_plain`].
enum PlainClaim {
    Claimed(Vec<Job>),
    /// The queue is gated, or all candidates were locked and only `claim_bounded` searches further.
    /// Nothing was claimed.
    NeedsGated,
}

#[derive(Debug)]
pub(super) struct Claims {
    pub(super) from_start: ScanStatements,
    pub(super) from_watermarks: ScanStatements,
    pub(super) gated: Statement,
    hand_over: Statement,
    shared_poll: Statement,
}

/// The statements that exist both with and without watermarks.
#[derive(Debug)]
pub(super) struct ScanStatements {
    pub(super) quiet: Statement,
    pub(super) fast_path: Statement,
    pub(super) general: Statement,
    next_ready: Statement,
    next_ready_gated: Statement,
}

impl Claims {
    pub(super) fn new(schema: &str, channel: &str) -> Self {
        Self {
            from_start: ScanStatements::new(schema, Origin::Beginning),
            from_watermarks: ScanStatements::new(schema, Origin::Arguments),
            gated: statements::gated(schema).with_any_planner(),
            hand_over: hand_over::statement(schema, channel),
            shared_poll: shared_poll::statement(schema),
        }
    }

    fn scanning_from(&self, watermarks: Option<&Watermarks>) -> &ScanStatements {
        match watermarks {
            Some(_) => &self.from_watermarks,
            None => &self.from_start,
        }
    }
}

impl ScanStatements {
    fn new(schema: &str, origin: Origin) -> Self {
        let scans = Scans::new(schema, origin);
        Self {
            quiet: quiet::statement(scans),
            fast_path: fast_path(scans),
            general: general(scans),
            next_ready: next_ready::next_ready(scans, QueueKind::Plain).allow_reserved(),
            next_ready_gated: next_ready::next_ready(scans, QueueKind::Gated).allow_reserved(),
        }
    }
}

/// The order in which jobs are claimed.
fn claim_order(job: &Job) -> (Reverse<i64>, i64, i64) {
    (Reverse(job.priority), job.run_at, job.id)
}

/// Returns the claimed jobs in claim order, skipping rows that only carry a status.
fn claimed_jobs(rows: &[PgRow]) -> Result<Vec<Job>> {
    let mut jobs = Vec::with_capacity(rows.len());
    for row in rows {
        if Columns::new(row).get::<Option<i64>>("id")?.is_some() {
            jobs.push(claimed_job(row)?);
        }
    }
    jobs.sort_unstable_by_key(claim_order);
    Ok(jobs)
}

/// Decodes a row of `claim_bounded`.
fn gated_job(row: &PgRow) -> Result<Job> {
    let mut job = claimed_job(row)?;
    job.has_policy = get(row, "has_policy")?;
    job.is_limited = get(row, "is_limited")?;
    Ok(job)
}

/// Logs the expired jobs that [`general`] moved to `dead_jobs`. Returns whether to wake the queue.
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

/// Claim requests for one queue, combined so that one statement can serve them all.
struct CombinedClaim<'a> {
    queue: &'a str,
    workers: Vec<&'a str>,
    /// Running totals of the workers' limits. Limits of 2 and 3 give `[2, 5]`.
    totals: Vec<i64>,
    max_bytes: Option<i64>,
    free_slots: Option<i64>,
    /// Whether all callers respond to an error by looking up the jobs they may have claimed.
    can_recover: bool,
}

impl<'a> CombinedClaim<'a> {
    fn new(queue: &'a str, claims: &[BoundedClaim<'a>], can_recover: bool) -> Self {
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
            free_slots: claims.iter().find_map(|claim| claim.free_slots),
            can_recover,
        }
    }

    /// Returns what is still wanted after handing out `jobs`, starting with the first worker.
    fn without(&self, jobs: &[Job]) -> Self {
        let missing = |wanted: i64, got| wanted.saturating_sub_unsigned(got as u64).max(0);
        let bytes = jobs.iter().map(|job| job.payload.len()).sum();
        Self {
            queue: self.queue,
            workers: self.workers.clone(),
            totals: Vec::from_iter(self.totals.iter().map(|total| missing(*total, jobs.len()))),
            max_bytes: self.max_bytes.map(|wanted| missing(wanted, bytes)),
            free_slots: self.free_slots.map(|slots| missing(slots, jobs.len())),
            can_recover: self.can_recover,
        }
    }

    /// Handles a statement's failure after earlier statements have claimed jobs.
    ///
    /// Returning the error would leave those jobs leased, so it is normally only logged. But if
    /// the failed statement may have claimed jobs too, callers that can recover need to know.
    fn handle_partial_failure(&self, error: alkstore::Error) -> Result<()> {
        if self.can_recover && may_have_committed(&error) && !got_no_connection(&error) {
            return Err(error);
        }
        tracing::warn!(error = %format_args!("{error:#}"), "second claim statement failed, returning fewer jobs");
        Ok(())
    }

    /// Binds what follows the clock offset in [`statements::PARAMETERS`], for only the first `workers` requests.
    fn add_to(&self, arguments: Arguments, workers: usize) -> Arguments {
        let totals = &self.totals[..workers];
        let workers = &self.workers[..workers];
        arguments![arguments;
            queue = self.queue, workers, totals, max_bytes = self.max_bytes,
            free_slots = self.free_slots]
    }
}

impl Postgres {
    pub(crate) async fn claim(&self, claims: &[BoundedClaim<'_>]) -> Result<Vec<Vec<Job>>> {
        let mut claimed: Vec<_> = claims.iter().map(|_| Vec::new()).collect();
        let mut served = vec![false; claims.len()];
        // An error reaches all callers. The store only batches claims that agree on this flag.
        let can_recover = claims.iter().all(|claim| claim.can_recover);
        for (first, claim) in claims.iter().enumerate() {
            if served[first] {
                continue;
            }
            // Combine this request with the later ones that can share its statement.
            let indices = (first..claims.len())
                .filter(|index| *index == first || claims[*index].shares_with(claim));
            let indices: Vec<_> = indices.inspect(|index| served[*index] = true).collect();
            let together = Vec::from_iter(indices.iter().map(|index| claims[*index]));
            let wanted = CombinedClaim::new(claim.request.queue, &together, can_recover);
            let mut jobs = match self.claim_from(&wanted).await {
                Ok(jobs) => jobs.into_iter(),
                Err(error) if claimed.iter().all(Vec::is_empty) => return Err(error),
                Err(error) => {
                    wanted.handle_partial_failure(error)?;
                    break;
                }
            };
            for index in indices {
                let limit = usize::try_from(claims[index].request.limit).unwrap_or(usize::MAX);
                claimed[index].extend(jobs.by_ref().take(limit));
            }
        }
        Ok(claimed)
    }

    async fn claim_from(&self, wanted: &CombinedClaim<'_>) -> Result<Vec<Job>> {
        let inner = self.inner();
        let queue = wanted.queue;
        let watermarks = self.watermarks_for_claim(queue).await;
        let history = &inner.features.claim_history;
        let polled_at = Instant::now();
        if history.get(queue).was_empty && self.is_idle_by_shared_poll(queue).await {
            let served = Served::Quiet(quiet::LOOKAHEAD);
            history.update(queue, |history| history.record(polled_at, &[], served));
            return Ok(Vec::new());
        }
        let started = Instant::now();
        let (jobs, served) = self.claim_cheapest(wanted, watermarks.as_deref()).await?;
        inner
            .features
            .watermarks
            .record(queue, &jobs, started.elapsed());
        history.update(queue, |history| history.record(started, &jobs, served));
        Ok(jobs)
    }

    pub(crate) fn remaining_idle_time(&self, queue: &str) -> Duration {
        self.inner().features.claim_history.get(queue).idle_time()
    }

    async fn claim_cheapest(
        &self,
        wanted: &CombinedClaim<'_>,
        watermarks: Option<&Watermarks>,
    ) -> Result<(Vec<Job>, Served)> {
        let inner = self.inner();
        let queue = wanted.queue;
        let history = inner.features.claim_history.get(queue);
        if history.is_probably_quiet() && !inner.features.known_queues.is_gated(queue) {
            let claim = self.claim_quiet(wanted, history.has_policy, watermarks);
            if let Some(claim) = claim.await? {
                return Ok((claim.jobs, Served::Quiet(claim.idle_time)));
            }
            inner
                .features
                .claim_history
                .update(queue, QueueHistory::record_not_quiet);
        }
        let jobs = self.claim_regular(wanted, watermarks).await?;
        let served = Served::regular(&jobs, wanted);
        Ok((jobs, served))
    }

    async fn claim_regular(
        &self,
        wanted: &CombinedClaim<'_>,
        watermarks: Option<&Watermarks>,
    ) -> Result<Vec<Job>> {
        let queue = wanted.queue;
        let known = &self.inner().features.known_queues;
        // With `Finished`, this claims only if the queue is still gated. With `Plain`, it always does.
        let gated = |handled| outlined(self.claim_gated(wanted, watermarks, handled));
        if known.is_gated(queue)
            && let GatedClaim::Claimed(jobs) = gated(ClaimStatus::Finished).await?
        {
            return Ok(jobs);
        }
        let PlainClaim::Claimed(mut jobs) = self.claim_plain(wanted, watermarks).await? else {
            known.note(queue, QueueKind::Gated);
            return Ok(match gated(ClaimStatus::Plain).await? {
                GatedClaim::Claimed(jobs) => jobs,
                GatedClaim::NeedsPlain => Vec::new(),
            });
        };
        // A job enqueued between the two statements can outrank jobs from the first, so sort each
        // worker's share again. Sort prefetched jobs separately from those that start now, so
        // that a last attempt is never prefetched.
        let mut start = 0;
        for total in wanted.free_slots.iter().chain(&wanted.totals) {
            let end = usize::try_from(*total)
                .unwrap_or(usize::MAX)
                .min(jobs.len());
            jobs[start..end].sort_unstable_by_key(claim_order);
            start = end;
        }
        Ok(jobs)
    }

    /// Claims through `claim_bounded`.
    ///
    /// `handled` is the last status acted on, which the function won't return again. Pass
    /// [`ClaimStatus::Plain`] to claim even if the queue isn't gated.
    async fn claim_gated(
        &self,
        wanted: &CombinedClaim<'_>,
        watermarks: Option<&Watermarks>,
        mut handled: ClaimStatus,
    ) -> Result<GatedClaim> {
        let inner = self.inner();
        let claim = &self.sql().claims.gated;
        let queue = wanted.queue;
        loop {
            let arguments = || self.gated_arguments(wanted, watermarks, handled);
            let rows = inner.run(Scope::AutoCommit, claim, arguments).await?;
            handled = ClaimStatus::read(&rows)?;
            match handled {
                ClaimStatus::Plain => {
                    inner.features.known_queues.note(queue, QueueKind::Plain);
                    return Ok(GatedClaim::NeedsPlain);
                }
                ClaimStatus::Overdue => self.clean_up_expired(queue, QueueKind::Gated).await?,
                ClaimStatus::Finished | ClaimStatus::Gated => {
                    let jobs = rows.iter().map(gated_job).collect::<Result<_>>()?;
                    return Ok(GatedClaim::Claimed(jobs));
                }
            }
        }
    }

    fn gated_arguments(
        &self,
        wanted: &CombinedClaim<'_>,
        watermarks: Option<&Watermarks>,
        handled: ClaimStatus,
    ) -> Arguments {
        let claims = wanted.add_to(self.inner().arguments(), wanted.workers.len());
        let no_watermarks = Watermarks::default();
        let watermarks = watermarks.unwrap_or(&no_watermarks);
        (watermarks.add_to(claims.add("handled", handled as i32)))
            .add("saw_old_snapshot", self.saw_old_snapshot(wanted.queue))
    }

    /// Tries the fast path, then the general query if necessary.
    async fn claim_plain(
        &self,
        wanted: &CombinedClaim<'_>,
        watermarks: Option<&Watermarks>,
    ) -> Result<PlainClaim> {
        let queue = wanted.queue;
        let totals = &wanted.totals;
        let fast_path_workers = totals
            .partition_point(|total| *total <= MAX_FAST_PATH_JOBS)
            .max(1);
        let inner = self.inner();
        let add_claims = |wanted: &CombinedClaim<'_>, workers| {
            let arguments = wanted.add_to(inner.arguments(), workers);
            match watermarks {
                Some(watermarks) => watermarks.add_to(arguments),
                None => arguments,
            }
        };
        let statements = self.sql().claims.scanning_from(watermarks);
        let arguments = || add_claims(wanted, fast_path_workers);
        let rows = inner
            .run(Scope::AutoCommit, &statements.fast_path, arguments)
            .await?;
        let mut jobs = claimed_jobs(&rows)?;
        let status = ClaimStatus::read(&rows)?;
        let has_policy = rows
            .first()
            .map_or(Ok(false), |row| get(row, "has_policy"))?;
        match status {
            ClaimStatus::Gated => return Ok(PlainClaim::NeedsGated),
            ClaimStatus::Overdue => self.clean_up_expired(queue, QueueKind::Plain).await?,
            ClaimStatus::Finished | ClaimStatus::Plain => {}
        }
        let claimed = i64::try_from(jobs.len()).unwrap_or(i64::MAX);
        let may_have_missed_jobs = status != ClaimStatus::Finished;
        // The fast path satisfied the first workers, but `MAX_FAST_PATH_JOBS` excluded the rest.
        let has_unserved_workers =
            fast_path_workers < totals.len() && claimed >= totals[fast_path_workers - 1];
        if (may_have_missed_jobs || has_unserved_workers)
            && let rest = wanted.without(&jobs)
            && rest.max_bytes != Some(0)
        {
            let arguments = || add_claims(&rest, totals.len());
            match inner
                .run(Scope::AutoCommit, &statements.general, arguments)
                .await
            {
                Ok(rows) => {
                    let before = jobs.len();
                    jobs.extend(claimed_jobs(&rows)?);
                    let has_status_row = rows.len() > jobs.len() - before;
                    if has_status_row {
                        // Expired jobs may have died, so wake the workers of `<queue>:deaths`.
                        self.wake_notices(queue);
                    }
                    if log_expired(queue, &rows)? {
                        wake_deferred(inner, Topic::queue(queue));
                    }
                    if let ([], [row]) = (&jobs[..], &rows[..])
                        && get(row, "needs_gate")?
                    {
                        return Ok(PlainClaim::NeedsGated);
                    }
                }
                Err(error) if jobs.is_empty() => return Err(error),
                Err(error) => wanted.handle_partial_failure(error)?,
            }
        }
        if has_policy {
            inner.features.known_queues.note(queue, QueueKind::Plain);
            jobs.iter_mut().for_each(|job| job.has_policy = true);
        }
        Ok(PlainClaim::Claimed(jobs))
    }
}
