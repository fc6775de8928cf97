//! Claims, plain and gated.
//!
//! A claim reads an [`OVERVIEW`] of its queue, ends lapsed claims, picks jobs, saves their claims, and ends some expired
//! jobs. Most queues have only jobs that were ready at their enqueue, which one statement picks; the others need a search
//! for [`candidates`]. A queue with a policy or [`groups`] is gated: it also opens jobs, and takes only as many as its
//! limit and its rate allow.

pub(super) mod candidates;
pub(super) mod groups;
pub(super) mod next_ready;

use std::sync::LazyLock;

use alkstore::engine::{ClaimRequest, MAX_EXPIRED_PER_CLAIM, MAX_EXPIRED_PER_FULL_CLAIM, TopicSet};
use alkstore::{Job, JobState};
use const_format::formatcp;

use super::end::{Which, end};
use super::lease::end_lapsed;
use super::policy::{Gate, IS_GATED, IS_PAUSED};
use super::row::{DUE_JOBS, LAPSED_AT, LIVE, job};
use crate::database::Time;
use crate::error::SqlResult;
use crate::executor::{CHUNKS, Executor, Value, chunk, chunked, tuple, values};
use crate::step::Step;
use candidates::{READY, Search, is_ready};

/// Selects the last expiry of the queue's jobs, and tells whether claims have lapsed, whether delayed
/// jobs are due, whether the queue is paused, and whether it is gated.
pub(super) const OVERVIEW: &str = formatcp!(
    "SELECT (SELECT expires_at FROM __alkstore_jobs
             WHERE queue = ?1 AND expires_at IS NOT NULL ORDER BY expires_at DESC LIMIT 1),
         EXISTS (SELECT 1 FROM __alkstore_jobs WHERE queue = ?1 AND {LAPSED_AT} ?3),
     EXISTS (SELECT 1 FROM {DUE_JOBS} AND run_at <= ?2), {IS_PAUSED}, {IS_GATED}"
);
pub(super) const MANY_EXPIRED: &str = "SELECT 1 FROM __alkstore_jobs
     WHERE queue = ?1 AND expires_at <= ?2 LIMIT 1 OFFSET ?3";
pub(super) const JOB: &str = formatcp!("SELECT {LIVE} FROM __alkstore_jobs WHERE id = ?1");
/// Claims jobs until the same deadline.
pub(super) static CLAIM: LazyLock<[String; CHUNKS.len()]> = LazyLock::new(|| {
    let head = "UPDATE __alkstore_jobs SET attempts = attempts + 1, worker_id = ?1, claimed_at = ?2, \
                claim_expires_at = ?3, turn = NULL WHERE id IN (";
    chunked(head, |row| format!("?{}", row + 4), ")")
});

/// Serves claim requests in their order. Those for one queue are served together.
pub(crate) async fn claim(
    x: &mut Executor<'_>,
    time: Time,
    requests: &[ClaimRequest<'_>],
    wakes: &mut TopicSet,
) -> SqlResult<Vec<Vec<Job>>> {
    let mut claimed: Vec<_> = requests.iter().map(|_| Vec::new()).collect();
    for (first, request) in requests.iter().enumerate() {
        let queue = request.queue;
        if requests[..first].iter().any(|before| before.queue == queue) {
            continue;
        }
        let requests = requests.iter().zip(&mut claimed);
        let mut requests: Vec<_> = requests
            .filter(|(request, _)| request.queue == queue)
            .collect();
        claim_from(x, time, queue, &mut requests, wakes).await?;
    }
    Ok(claimed)
}

/// Claims jobs of one queue, and ends its lapsed claims and expired jobs.
async fn claim_from(
    x: &mut Executor<'_>,
    time @ Time { now, leases, .. }: Time,
    queue: &str,
    requests: &mut [(&ClaimRequest<'_>, &mut Vec<Job>)],
    wakes: &mut TopicSet,
) -> SqlResult<()> {
    let overview = values![queue, now, leases];
    let overview = x.row(OVERVIEW, &overview, tuple!(0, 1, 2, 3, 4)).await?;
    let (last_expiry, any_lapsed, any_due, is_paused, is_gated): (Option<i64>, _, bool, _, _) =
        overview.unwrap_or_default();
    if is_paused {
        return Ok(());
    }
    let any_died = any_lapsed && Box::pin(end_lapsed(x, time, queue, wakes)).await?;
    let only_ready = !any_lapsed && !any_due && last_expiry.is_none_or(|last| last <= now);
    let limits = requests.iter().map(|(request, _)| request.limit);
    let wanted = limits.fold(0_i64, i64::saturating_add);
    let mut jobs = if is_gated {
        // First, because an expired job may hold up its group, or count against the limit.
        let any_expired = last_expiry.is_some() && end_expired(x, time, queue, wakes).await?;
        let only_ready = only_ready && !any_expired;
        Box::pin(pick_gated(x, queue, time, wanted, only_ready)).await?
    } else {
        pick(x, queue, now, wanted, only_ready).await?
    };
    let too_few = i64::try_from(jobs.len()).is_ok_and(|jobs| jobs < wanted);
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
    // The next run of a job that has died may have expired.
    let any_expiry = last_expiry.is_some() || any_died;
    if any_expiry && !is_gated && (too_few || !has_many_expired(x, queue, now).await?) {
        end_expired(x, time, queue, wakes).await?;
    }
    Ok(())
}

/// Moves a bounded number of expired jobs to dead storage. Returns `true` if there were any.
async fn end_expired(
    x: &mut Executor<'_>,
    time: Time,
    queue: &str,
    wakes: &mut TopicSet,
) -> SqlResult<bool> {
    let step = &mut Step::new(MAX_EXPIRED_PER_CLAIM);
    Ok(Box::pin(end(x, time, queue, Which::Overdue(step), wakes)).await? > 0)
}

/// Does the same as [`pick`] within the queue's policy, and with grouped jobs.
async fn pick_gated(
    x: &mut Executor<'_>,
    queue: &str,
    Time { now, now_us, .. }: Time,
    wanted: i64,
    only_ready: bool,
) -> SqlResult<Vec<Job>> {
    let gate = Gate::read(x, queue).await?;
    let wanted = wanted.min(gate.allowed(x, queue, now_us).await?);
    groups::open(x, queue, &gate.policy, now, wanted).await?;
    let mut jobs = Vec::new();
    if wanted > 0 {
        let others = pick(x, queue, now, wanted, only_ready).await?;
        jobs = groups::with_opened(x, queue, now, wanted, others).await?;
    }
    gate.charge(x, queue, now_us, jobs.len()).await?;
    for job in &mut jobs {
        (job.has_policy, job.is_limited) = (!gate.policy.is_empty(), gate.policy.is_limited());
    }
    Ok(jobs)
}

/// Selects the jobs to claim, in the order of claims. `only_ready` tells that no other jobs can be
/// claimed than those that were ready at their enqueue.
async fn pick(
    x: &mut Executor<'_>,
    queue: &str,
    now: i64,
    wanted: i64,
    only_ready: bool,
) -> SqlResult<Vec<Job>> {
    if only_ready {
        let jobs = x.rows(READY, &values![queue, wanted], job).await?;
        if jobs.iter().all(|job| is_ready(job, now)) {
            return Ok(jobs);
        }
    }
    let search = Search { queue, now, wanted };
    let mut keys = search.run(x).await?;
    keys.truncate(count(wanted));
    let mut jobs = Vec::with_capacity(keys.len());
    for (_, _, id) in keys {
        jobs.extend(x.rows(JOB, &values![id], job).await?);
    }
    Ok(jobs)
}

/// Claims jobs for the worker, in memory.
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

/// Writes the claims to the database. Neighbours with the same worker and deadline share a statement.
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

/// Returns a limit as a number of items in memory.
fn count(limit: i64) -> usize {
    usize::try_from(limit).unwrap_or(usize::MAX)
}

/// Tells whether more jobs have expired than a claim that got all its jobs may end.
async fn has_many_expired(x: &mut Executor<'_>, queue: &str, now: i64) -> SqlResult<bool> {
    let many = values![queue, now, MAX_EXPIRED_PER_FULL_CLAIM];
    Ok(x.first::<i64>(MANY_EXPIRED, &many).await?.is_some())
}
