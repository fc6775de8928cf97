//! Claiming jobs.
//!
//! A claim must stay fast however many jobs are delayed, running or expired. It reads an
//! [`OVERVIEW`] of the queue to see which work it can skip, recovers expired leases, picks and
//! leases jobs, and marks a bounded number of expired jobs as dead. All of this is one write
//! transaction, so nobody else can take a job between the read and the update.
//!
//! Most queues have only jobs without a delay or expiry, which one statement can pick. Other queues
//! need the search in [`candidates`].
//!
//! A queue with a policy or grouped jobs is *gated*. Its claims also admit jobs from their
//! [`groups`], and enforce the concurrency limit, the queue's rate and per-group [`rates`].
//!
//! See `docs/decisions/claims.md`.

pub(super) mod candidates;
pub(super) mod groups;
pub(super) mod next_ready;
pub(super) mod rates;

use std::sync::LazyLock;
use std::time::Duration;

use alkstore::engine::{
    BoundedClaim, ClaimRequest, MAX_EXPIRED_PER_CLAIM, MAX_EXPIRED_PER_FULL_CLAIM, TopicSet,
};
use alkstore::{Job, JobState};
use const_format::formatcp;

use super::end::{Which, end};
use super::fan_in::{self, HAS_CHECKS};
use super::lease::end_lapsed;
use super::policy::{Gate, IS_GATED, IS_PAUSED};
use super::row::{DUE_EXPIRING_JOBS, DUE_JOBS, LAPSED_AT, LIVE, READY_EXPIRING_JOBS, job};
use crate::database::Time;
use crate::error::SqlResult;
use crate::executor::{CHUNKS, Executor, Row, Value, chunk, chunked, tuple, values};
use crate::step::Step;
use candidates::{READY, Search, is_ready};
use next_ready::NEXT_EXPIRY;
use rates::GroupRates;

/// Selects the latest job expiry in the queue, followed by five flags: a lease has expired, a
/// delayed job is due, the queue is paused, the queue is gated, and some fan-in needs checking.
pub(super) const OVERVIEW: &str = formatcp!(
    "SELECT (SELECT expires_at FROM __alkstore_jobs
             WHERE queue = ?1 AND expires_at IS NOT NULL ORDER BY expires_at DESC LIMIT 1),
         EXISTS (SELECT 1 FROM __alkstore_jobs WHERE queue = ?1 AND {LAPSED_AT} ?3),
     EXISTS (SELECT 1 FROM {DUE_JOBS} AND run_at <= ?2), {IS_PAUSED}, {IS_GATED}, {HAS_CHECKS}"
);
/// Selects whether any pending job with an expiry has reached its start time.
pub(super) const ANY_EXPIRING: &str = formatcp!(
    "SELECT EXISTS (SELECT 1 FROM {READY_EXPIRING_JOBS})
         OR EXISTS (SELECT 1 FROM {DUE_EXPIRING_JOBS} AND run_at <= ?2)"
);
pub(super) const MANY_EXPIRED: &str = "SELECT 1 FROM __alkstore_jobs
     WHERE queue = ?1 AND expires_at <= ?2 LIMIT 1 OFFSET ?3";
pub(super) const JOB: &str = formatcp!("SELECT {LIVE} FROM __alkstore_jobs WHERE id = ?1");
/// Leases several jobs to one worker with the same deadline.
pub(super) static CLAIM: LazyLock<[String; CHUNKS.len()]> = LazyLock::new(|| {
    let head = "UPDATE __alkstore_jobs SET attempts = attempts + 1, worker_id = ?1, claimed_at = ?2, \
                claim_expires_at = ?3, turn = NULL WHERE id IN (";
    chunked(head, |row| format!("?{}", row + 4), ")")
});

/// Under a per-group rate, retried jobs must wait in their groups again. A claim that finds one
/// parks the following ones too, in up to [`MAX_PARKING_ROUNDS`] batches of this size.
const PARKING_ROUND: Wanted = Wanted {
    jobs: 128,
    bytes: 1 << 20,
    free_slots: i64::MAX,
};
const MAX_PARKING_ROUNDS: usize = 64;

/// How much more a claim may take.
#[derive(Debug, Clone, Copy)]
struct Wanted {
    jobs: i64,
    bytes: usize,
    /// Jobs beyond this number are prefetched, so they must not be on their last attempt.
    free_slots: i64,
}

impl Wanted {
    fn is_met(self) -> bool {
        self.jobs <= 0 || self.bytes == 0
    }

    fn count(&mut self, job: &Job) {
        self.jobs -= 1;
        self.bytes = self.bytes.saturating_sub(job.payload.len());
        if self.free_slots > 0 {
            self.free_slots -= 1;
        } else if has_one_attempt_left(job) {
            // Stop reading, but keep this job until `cut`: when grouped and ungrouped jobs are
            // merged, it must also hold back the later jobs of the other list.
            self.jobs = 0;
        }
    }

    /// Removes the last job if [`Self::count`] stopped there to avoid prefetching a final attempt.
    fn cut(self, jobs: &mut Vec<Job>) {
        if jobs.len() > count(self.free_slots) {
            jobs.pop_if(|job| has_one_attempt_left(job));
        }
    }

    /// Reads the job in a row, unless enough have been read.
    fn read(&mut self, row: &Row<'_>) -> SqlResult<Option<Job>> {
        let job = (!self.is_met()).then(|| job(row)).transpose()?;
        Ok(job.inspect(|job| self.count(job)))
    }
}

fn has_one_attempt_left(job: &Job) -> bool {
    job.attempts.saturating_add(1) >= job.max_attempts
}

/// Serves claims in order. Compatible claims on the same queue share one search.
pub(crate) async fn claim(
    x: &mut Executor<'_>,
    time: Time,
    claims: &[BoundedClaim<'_>],
    wakes: &mut TopicSet,
) -> SqlResult<Vec<Vec<Job>>> {
    let mut claimed: Vec<_> = claims.iter().map(|_| Vec::new()).collect();
    for (at, first) in claims.iter().enumerate() {
        if claims[..at].iter().any(|before| before.shares_with(first)) {
            continue;
        }
        let all = claims.iter().zip(&mut claimed).enumerate();
        let same = all.filter(|(other, (claim, _))| *other == at || claim.shares_with(first));
        let mut requests = Vec::from_iter(same.map(|(_, (claim, jobs))| (&claim.request, jobs)));
        let limits = requests.iter().map(|(request, _)| request.limit);
        let wanted = Wanted {
            jobs: limits.fold(0_i64, i64::saturating_add),
            bytes: first.max_bytes.unwrap_or(usize::MAX),
            free_slots: first.free_slots.unwrap_or(i64::MAX),
        };
        claim_from(x, time, first.request.queue, &mut requests, wanted, wakes).await?;
    }
    Ok(claimed)
}

/// Claims jobs from one queue, and cleans up its expired leases and expired jobs.
async fn claim_from(
    x: &mut Executor<'_>,
    time @ Time { now, leases, .. }: Time,
    queue: &str,
    requests: &mut [(&ClaimRequest<'_>, &mut Vec<Job>)],
    wanted: Wanted,
    wakes: &mut TopicSet,
) -> SqlResult<()> {
    type Overview = (Option<i64>, bool, bool, bool, bool, bool);
    let (values, read) = (values![queue, now, leases], tuple!(0, 1, 2, 3, 4, 5));
    let mut overview: Option<Overview> = x.row(OVERVIEW, &values, read).await?;
    if let Some((.., true)) = overview {
        Box::pin(fan_in::follow(x, now, wakes)).await?;
        overview = x.row(OVERVIEW, &values, read).await?;
    }
    let (last_expiry, any_lapsed, any_due, is_paused, is_gated, _) = overview.unwrap_or_default();
    if is_paused {
        return Ok(());
    }
    let any_died = any_lapsed && Box::pin(end_lapsed(x, time, queue, wakes)).await?;
    let only_ready = !any_lapsed
        && !any_due
        && (last_expiry.is_none_or(|last| last <= now)
            || x.first(ANY_EXPIRING, &values![queue, now]).await? == Some(false));
    let mut jobs = if is_gated {
        // Remove expired jobs first, because they may block a group or count against the limit.
        let any_expired = last_expiry.is_some() && end_expired(x, time, queue, wakes).await?;
        let only_ready = only_ready && !any_expired;
        Box::pin(pick_gated(x, queue, time, wanted, only_ready)).await?
    } else {
        let mut jobs = pick(x, queue, now, wanted, only_ready).await?;
        wanted.cut(&mut jobs);
        jobs
    };
    let too_few = i64::try_from(jobs.len()).is_ok_and(|jobs| jobs < wanted.jobs);
    let mut unassigned = &mut jobs[..];
    for (request, _) in &*requests {
        let limit = count(request.limit).min(unassigned.len());
        let (own, others) = unassigned.split_at_mut(limit);
        assign(now, request.worker, own);
        unassigned = others;
    }
    save_claims(x, &jobs).await?;
    let mut jobs = jobs.into_iter();
    for (request, claimed) in requests {
        **claimed = jobs.by_ref().take(count(request.limit)).collect();
    }
    // A unique job that just died may have enqueued an expired rerun, which the overview missed.
    let any_expiry = last_expiry.is_some() || any_died;
    if any_expiry && !is_gated && (too_few || !has_many_expired(x, queue, now).await?) {
        end_expired(x, time, queue, wakes).await?;
    }
    Ok(())
}

/// Returns the time until [`NEXT_EXPIRY`], unless the queue is paused.
pub(super) async fn until_expiry(
    x: &mut Executor<'_>,
    queue: &str,
    now: i64,
) -> SqlResult<Option<Duration>> {
    const FIRST: &str = formatcp!("SELECT * FROM ({NEXT_EXPIRY}) WHERE NOT {IS_PAUSED}");
    let expiry = x.first::<i64>(FIRST, &values![queue]).await?;
    Ok(expiry.map(|at| Duration::from_secs(at.saturating_sub(now).max(0).unsigned_abs())))
}

/// Marks a bounded number of expired jobs as dead. Returns `true` if there were any.
pub(super) async fn end_expired(
    x: &mut Executor<'_>,
    time: Time,
    queue: &str,
    wakes: &mut TopicSet,
) -> SqlResult<bool> {
    let step = &mut Step::new(MAX_EXPIRED_PER_CLAIM);
    Ok(Box::pin(end(x, time, queue, Which::Overdue(step), wakes)).await? > 0)
}

/// Like [`pick`], but includes grouped jobs and enforces the queue's policy.
async fn pick_gated(
    x: &mut Executor<'_>,
    queue: &str,
    Time { now, now_us, .. }: Time,
    mut wanted: Wanted,
    only_ready: bool,
) -> SqlResult<Vec<Job>> {
    let gate = Gate::read(x, queue).await?;
    wanted.jobs = wanted.jobs.min(gate.allowed(x, queue, now_us).await?);
    let rates = GroupRates::of(queue, &gate.policy, now_us);
    let (mut jobs, mut due) = (Vec::new(), Vec::new());
    if !wanted.is_met() {
        jobs = pick(x, queue, now, wanted, only_ready).await?;
    }
    if let Some(rates) = &rates {
        if rates::park(x, &mut jobs).await? {
            for _ in 0..MAX_PARKING_ROUNDS {
                let mut more = pick(x, queue, now, PARKING_ROUND, only_ready).await?;
                if !rates::park(x, &mut more).await? {
                    break;
                }
            }
            jobs = pick(x, queue, now, wanted, only_ready).await?;
            rates::park(x, &mut jobs).await?;
        }
        due = rates.check_due(x, now).await?;
    }
    groups::open(x, queue, (&gate.policy, rates), now, wanted.jobs).await?;
    if !wanted.is_met() {
        jobs = groups::with_opened(x, queue, now, wanted, jobs).await?;
        wanted.cut(&mut jobs);
    }
    if let Some(rates) = &rates {
        rates.charge(x, &jobs, &due).await?;
    }
    gate.charge(x, queue, now_us, jobs.len()).await?;
    for job in &mut jobs {
        (job.has_policy, job.is_limited) = (!gate.policy.is_empty(), gate.policy.is_limited());
    }
    Ok(jobs)
}

/// Selects jobs in claim order. `only_ready` enables the fast path, and means that no delayed or
/// expiring job is claimable.
async fn pick(
    x: &mut Executor<'_>,
    queue: &str,
    now: i64,
    mut wanted: Wanted,
    only_ready: bool,
) -> SqlResult<Vec<Job>> {
    if only_ready {
        let (values, mut left) = (values![queue, wanted.jobs], wanted);
        let jobs = x.rows_while(READY, &values, |row| left.read(row)).await?;
        if jobs.iter().all(|job| is_ready(job, now)) {
            return Ok(jobs);
        }
    }
    let search = Search {
        queue,
        now,
        wanted: wanted.jobs,
    };
    let mut keys = search.run(x).await?;
    keys.truncate(count(wanted.jobs));
    let mut jobs = Vec::with_capacity(keys.len());
    for (_, _, id) in keys {
        if wanted.is_met() {
            break;
        }
        jobs.extend(
            x.rows_while(JOB, &values![id], |row| wanted.read(row))
                .await?,
        );
    }
    Ok(jobs)
}

/// Updates the in-memory jobs to their claimed state. [`save_claims`] stores the change.
fn assign(now: i64, worker: &str, jobs: &mut [Job]) {
    for job in jobs {
        job.state = JobState::Processing;
        job.claims = job.claims.saturating_add(1);
        job.attempts = job.attempts.saturating_add(1);
        job.worker_id = Some(worker.to_owned());
        job.claimed_at = Some(now);
        job.claim_expires_at = Some(now.saturating_add(job.visibility_timeout_s));
    }
}

/// Stores the claims. Adjacent jobs with the same worker and deadline share a statement.
async fn save_claims(x: &mut Executor<'_>, jobs: &[Job]) -> SqlResult<()> {
    let is_same_claim = |one: &Job, next: &Job| {
        one.claim_expires_at == next.claim_expires_at && one.worker_id == next.worker_id
    };
    for mut jobs in jobs.chunk_by(is_same_claim) {
        while let [first, ..] = jobs {
            let (sql, size) = chunk(&CLAIM, jobs.len());
            let (these, later) = jobs.split_at(size);
            let mut values = Vec::with_capacity(3 + size);
            let worker = first.worker_id.as_deref();
            values.extend(values![worker, first.claimed_at, first.claim_expires_at]);
            values.extend(these.iter().map(|job| Value::Int(job.id)));
            x.execute(sql, &values).await?;
            jobs = later;
        }
    }
    Ok(())
}

fn count(limit: i64) -> usize {
    usize::try_from(limit).unwrap_or(usize::MAX)
}

/// Returns whether too many jobs have expired for a fully satisfied claim to clean them up.
async fn has_many_expired(x: &mut Executor<'_>, queue: &str, now: i64) -> SqlResult<bool> {
    let many = values![queue, now, MAX_EXPIRED_PER_FULL_CLAIM];
    Ok(x.first::<i64>(MANY_EXPIRED, &many).await?.is_some())
}
