//! The last check before a handler starts.
//!
//! While a claimed job waits, another process can cancel it, pause its queue or set a limit
//! without telling us. So a job that has waited for half a second is first rechecked against the
//! database. If the database is unreachable, the job doesn't start.

use std::sync::Arc;

use rustc_hash::FxHashSet;
use tokio::time::Instant;

use crate::engine::{Engine, locked};
use crate::error::Result;
use crate::outlined::outlined;
use crate::queue::Queue;
use crate::tx::Tx;
use crate::worker::catch_engine_panic;
use crate::worker::jobs::claimed::ClaimedJob;
use crate::worker::jobs::reads;
use crate::worker::jobs::state::{Revoked, Rules};
use crate::worker::jobs::tracker::{State, Tracker};

/// Returns whether the job may start. If not, it has been handed to the producer for release.
pub(crate) async fn pass<E: Engine>(tracker: &Tracker<E>, job: &ClaimedJob) -> bool {
    let now = tracker.shared.now();
    let key = job.key();
    let if_fresh = |state: &mut State| (!state.is_stale(key, now)).then(|| state.try_start(key));
    if let Some(may_start) = tracker.update_checking_stop(if_fresh) {
        return may_start;
    }
    timed(job, outlined(recheck(tracker, job))).await;
    try_start(tracker, job)
}

/// Returns the jobs of a batch that may start.
pub(super) async fn pass_batch<E: Engine>(
    tracker: &Tracker<E>,
    mut jobs: Vec<Arc<ClaimedJob>>,
    has_waited_to_fill: bool,
) -> Vec<Arc<ClaimedJob>> {
    if let Some(job) = jobs.iter().find(|job| is_stale(tracker, job)) {
        timed(job, outlined(recheck(tracker, job))).await;
    } else if has_waited_to_fill && let Some(first) = jobs.first() {
        // `Batches::wait` promises to leave out cancelled jobs, however short the wait was.
        timed(first, withdraw_cancelled(tracker, &jobs)).await;
    }
    jobs.retain(|job| try_start(tracker, job));
    jobs
}

/// Returns whether all jobs may still start, after they have waited for their transaction.
pub(super) async fn pass_in_tx<E: Engine>(
    tracker: &Tracker<E>,
    jobs: &[Arc<ClaimedJob>],
    tx: &mut Tx<E>,
) -> Result<bool> {
    if let Some(job) = jobs.iter().find(|job| is_stale(tracker, job)) {
        timed(job, outlined(recheck_in_tx(tracker, jobs, tx))).await?;
    }
    let mut may_all_start = true;
    for job in jobs {
        may_all_start &= try_start(tracker, job);
    }
    Ok(may_all_start)
}

fn is_stale<E: Engine>(tracker: &Tracker<E>, job: &ClaimedJob) -> bool {
    let now = tracker.shared.now();
    tracker.read(|state| state.is_stale(job.key(), now))
}

pub(super) fn try_start<E: Engine>(tracker: &Tracker<E>, job: &ClaimedJob) -> bool {
    tracker.update_checking_stop(|state| state.try_start(job.key()))
}

/// Awaits a check, and adds its duration to the job's [`gate_time`](ClaimedJob::gate_time).
async fn timed<T>(job: &ClaimedJob, check: impl Future<Output = T>) -> T {
    let started_at = Instant::now();
    let result = check.await;
    *locked(&job.gate_time) += started_at.elapsed();
    result
}

/// Rechecks all of the queue's jobs at once, since the ones behind `job` have waited too.
async fn recheck<E: Engine>(tracker: &Tracker<E>, job: &ClaimedJob) {
    let _lock = tracker.recheck_lock.lock().await;
    if !is_stale(tracker, job) {
        return;
    }
    let keys = tracker.read(|state| state.keys());
    let ids = Vec::from_iter(keys.iter().map(|key| key.id));
    let mut facts = reads::read(tracker, |queue| read_facts(queue, ids.clone())).await;
    if facts.is_none() {
        // The background thread may merely lack a connection, so try the application's pool.
        facts = tokio::select! {
            facts = catch_engine_panic(read_facts(tracker.queue.clone(), ids)) => facts.ok(),
            () = tracker.shared.stop.wait() => None,
        };
    }
    let now = tracker.shared.now();
    tracker.update(|state| {
        for key in keys {
            match &facts {
                Some((rules, gone)) => state.rechecked(key, !gone.contains(&key.id), *rules, now),
                None => state.revoke(key, Revoked::Withdrawn),
            }
        }
    });
}

/// Returns the queue's rules, and which of the jobs are gone.
async fn read_facts<E: Engine>(queue: Queue<E>, ids: Vec<i64>) -> Result<(Rules, FxHashSet<i64>)> {
    let rules = Rules {
        is_paused: queue.is_paused().await?,
        is_limited: queue.policy().await?.is_limited(),
    };
    let engine = queue.engine_if_open()?;
    let mut gone = FxHashSet::default();
    // An engine without policies lacks this read, so only heartbeats find its cancelled jobs.
    if engine.has_policies() {
        gone.extend(engine.ended_jobs(queue.shared_name(), &ids).await?);
    }
    Ok((rules, gone))
}

async fn withdraw_cancelled<E: Engine>(tracker: &Tracker<E>, jobs: &[Arc<ClaimedJob>]) {
    let keys = Vec::from_iter(jobs.iter().map(|job| job.key()));
    let gone = reads::gone(tracker, &keys).await.unwrap_or_default();
    for key in keys.into_iter().filter(|key| gone.contains(&key.id)) {
        tracker.update(|state| state.revoke(key, Revoked::Withdrawn));
    }
}

/// Reads inside the transaction where possible, because it may hold the only connection.
async fn recheck_in_tx<E: Engine>(
    tracker: &Tracker<E>,
    jobs: &[Arc<ClaimedJob>],
    tx: &mut Tx<E>,
) -> Result<()> {
    let queue = tracker.queue.shared_name();
    let withdraw = |key| tracker.update(|state| state.revoke(key, Revoked::Withdrawn));
    if let [job] = jobs {
        let key = job.key();
        let stored = tx.run(async |engine, scope| engine.find_job(scope, queue, key.id).await);
        let stored = stored.await?;
        if tx.if_claimed(stored, job.claim_id()).await?.is_none() {
            withdraw(key);
        }
    } else {
        // Inside the transaction, this would take a query per job.
        withdraw_cancelled(tracker, jobs).await;
    }
    // This read must come last: it also resets the transaction, so that the handler's first
    // statement can still set the isolation level.
    let is_limited = jobs.iter().all(|job| job.job.is_limited);
    let allowed = tx.run(async |engine, scope| engine.may_start_in(scope, queue, is_limited).await);
    if !allowed.await? {
        jobs.iter().for_each(|job| withdraw(job.key()));
    }
    Ok(())
}
