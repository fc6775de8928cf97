//! The last check before a handler starts.
//!
//! A claim respects the pauses, limits and cancels of its moment. If a job then waits, another
//! process can change those without telling us. So a job that has waited for half a second is
//! rechecked against the database first.

use std::sync::Arc;

use rustc_hash::FxHashSet;

use crate::engine::{Engine, JobState};
use crate::error::Result;
use crate::tx::Tx;
use crate::worker::jobs::claimed::ClaimedJob;
use crate::worker::jobs::reads;
use crate::worker::jobs::state::{FRESH_FOR, Revoked};
use crate::worker::jobs::tracker::Tracker;

/// Returns whether the job may start. If not, it has been handed to the producer for release.
pub(crate) async fn pass<E: Engine>(tracker: &Tracker<E>, job: &ClaimedJob) -> bool {
    if is_stale(tracker, job) {
        Box::pin(recheck(tracker, job)).await;
    }
    try_start(tracker, job)
}

/// Returns the jobs of a batch that may start.
pub(super) async fn pass_batch<E: Engine>(
    tracker: &Tracker<E>,
    mut jobs: Vec<Arc<ClaimedJob>>,
    has_waited_to_fill: bool,
) -> Vec<Arc<ClaimedJob>> {
    if let Some(job) = jobs.iter().find(|job| is_stale(tracker, job)) {
        recheck(tracker, job).await;
    } else if has_waited_to_fill {
        // `Batches::wait` promises to leave out cancelled jobs, however short the wait was.
        withdraw_cancelled(tracker, &jobs).await;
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
    // This goes by the time of the claim, because an earlier recheck may have had no connection.
    let now = tracker.shared.now();
    if jobs.iter().any(|job| now - job.claimed_at >= FRESH_FOR) {
        Box::pin(recheck_in_tx(tracker, jobs, tx)).await?;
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

fn try_start<E: Engine>(tracker: &Tracker<E>, job: &ClaimedJob) -> bool {
    tracker.update_checking_stop(|state| state.try_start(job.key()))
}

/// Rechecks all of the queue's jobs at once, since the ones behind `job` have waited too.
async fn recheck<E: Engine>(tracker: &Tracker<E>, job: &ClaimedJob) {
    let _lock = tracker.recheck_lock.lock().await;
    if !is_stale(tracker, job) {
        return;
    }
    let keys = tracker.read(|state| state.keys());
    let rules = reads::rules(tracker).await;
    let gone = match rules {
        Some(_) => reads::gone(tracker, &keys).await.unwrap_or_default(),
        // The database isn't answering. Start the jobs rather than wait for a second timeout.
        None => FxHashSet::default(),
    };
    let rules = rules.unwrap_or_default();
    let now = tracker.shared.now();
    tracker.update(|state| {
        for key in keys {
            state.rechecked(key, !gone.contains(&key.id), rules, now);
        }
    });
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
        let stored = stored.await?.map(|job| (job.state, job.claims));
        if stored != Some((JobState::Processing, key.claims)) {
            withdraw(key);
        }
    } else if jobs.iter().any(|job| is_stale(tracker, job)) {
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
