//! Releasing the workflows that a shutdown has cut off in the middle of a step.
//!
//! Each is only released once that step is recorded, or the next deploy could repeat it under a new name. Three
//! concurrent stages renew the leases, store the records and release the jobs. None of them lets a locked job hold up
//! the others. The deadline restarts with each job that advances, so a slow database gets all the records.

use std::iter::zip;
use std::sync::Arc;

use futures::channel::mpsc::{self, UnboundedReceiver, UnboundedSender};
use futures::future::join3;
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use tokio::time::{sleep, timeout};

use super::MAX_LOCK_RETRY_DELAY;
use super::release::{Deadline, abandon, settle_by, settle_unlocked};
use crate::engine::{Engine, Results};
use crate::error::Result;
use crate::worker::catch_engine_panic;
use crate::worker::jobs::claimed::ClaimedJob;
use crate::worker::jobs::tracker::Tracker;
use crate::worker::summary::End;

type Jobs = Vec<Arc<ClaimedJob>>;

/// The fewest records that one renewal per queue starts, in all queues together. Enough for SQLite's commits to share
/// flushes, but few enough that no write waits long for a connection.
const MIN_RECORDS_PER_RENEWAL: usize = 32;
/// Each renewal writes to all remaining jobs, so with many jobs, each starts more records.
const MAX_RENEWALS: usize = 16;

/// `queues` is how many queues are doing this at the same time.
pub(super) async fn release_cut_off<E: Engine>(
    deadline: &Deadline,
    tracker: &Tracker<E>,
    mut jobs: Jobs,
    queues: usize,
) {
    let share = MIN_RECORDS_PER_RENEWAL.div_ceil(queues.max(1));
    let per_renewal = (jobs.len() / MAX_RENEWALS).max(share);
    let (renewed, to_record) = mpsc::unbounded();
    let (recorded, to_release) = mpsc::unbounded();
    let record = record_renewed(deadline, tracker, to_record, recorded);
    let release = release_recorded(deadline, tracker, to_release, jobs.len().max(1));
    let renew = async {
        let renew = renew_all(deadline, tracker, &mut jobs, per_renewal, renewed);
        if let Err(error) = deadline.limit(renew).await {
            abandon(tracker, &jobs, End::Released, &error);
        }
    };
    join3(renew, record, release).await;
}

/// Renews the leases of `jobs`, and moves some of the unlocked ones to `renewed`, until none is left.
///
/// Heartbeats have stopped by now. Each renewal waits for a connection behind the earlier records, which paces them.
async fn renew_all<E: Engine>(
    deadline: &Deadline,
    tracker: &Tracker<E>,
    jobs: &mut Jobs,
    per_renewal: usize,
    renewed: UnboundedSender<Arc<ClaimedJob>>,
) -> Result<()> {
    while !jobs.is_empty() {
        let results = match catch_engine_panic(renew(tracker, jobs)).await {
            Err(error) if error.is_transient() => jobs.iter().map(|_| None).collect(),
            results => results?,
        };
        let mut moved = 0;
        for (job, result) in zip(std::mem::take(jobs), results) {
            if result.is_some() && moved < per_renewal {
                moved += 1;
                renewed.unbounded_send(job).ok();
            } else {
                jobs.push(job);
            }
        }
        if moved > 0 {
            deadline.restart();
        } else {
            sleep(MAX_LOCK_RETRY_DELAY).await;
        }
    }
    Ok(())
}

/// Returns `None` for each locked job.
async fn renew<E: Engine>(tracker: &Tracker<E>, jobs: &Jobs) -> Result<Results<Option<bool>>> {
    let engine = tracker.shared.store.engine_if_open()?;
    let claims = Vec::from_iter(jobs.iter().map(|job| job.claim_id()));
    let leases = jobs.iter().map(|job| job.job.visibility_timeout_s);
    let longest = leases.max().unwrap_or_default();
    engine.try_extend_claims(&claims, longest).await
}

/// Starts each record at once. With a limit, the jobs that were locked after their renewal could take every place.
async fn record_renewed<E: Engine>(
    deadline: &Deadline,
    tracker: &Tracker<E>,
    mut renewed: UnboundedReceiver<Arc<ClaimedJob>>,
    recorded: UnboundedSender<Arc<ClaimedJob>>,
) {
    let mut saves = FuturesUnordered::new();
    let (mut unrecorded, mut first_error) = (Vec::new(), None);
    loop {
        tokio::select! {
            biased;
            Some(job) = renewed.next() => {
                saves.push(async move { (deadline.limit(record(tracker, &job)).await, job) }.boxed());
            }
            Some((saved, job)) = saves.next() => match saved {
                Ok(()) => {
                    deadline.restart();
                    recorded.unbounded_send(job).ok();
                }
                Err(error) => {
                    first_error.get_or_insert(error);
                    unrecorded.push(job);
                }
            },
            else => break,
        }
    }
    if let Some(error) = first_error {
        abandon(tracker, &unrecorded, End::Released, &error);
    }
}

async fn record<E: Engine>(tracker: &Tracker<E>, job: &ClaimedJob) -> Result<()> {
    let Some(list) = &job.unrecorded_steps() else {
        return Ok(());
    };
    let (store, run_id) = (&tracker.shared.store, job.job.run_or_own_id());
    loop {
        match catch_engine_panic(store.save_unfinished(job.claim_id(), run_id, list)).await {
            Err(error) if error.is_transient() => sleep(MAX_LOCK_RETRY_DELAY).await,
            result => return result.map(drop),
        }
    }
}

async fn release_recorded<E: Engine>(
    deadline: &Deadline,
    tracker: &Tracker<E>,
    recorded: UnboundedReceiver<Arc<ClaimedJob>>,
    batch_size: usize,
) {
    let mut batches = recorded.ready_chunks(batch_size);
    let mut jobs = Vec::new();
    loop {
        match timeout(MAX_LOCK_RETRY_DELAY, batches.next()).await {
            Ok(Some(batch)) => jobs.extend(batch),
            Ok(None) => return settle_by(deadline, tracker, jobs, End::Released).await,
            Err(_) if jobs.is_empty() => continue,
            Err(_) => {}
        }
        // The jobs that are locked, or whose release fails, stay in the list for the next try.
        let release = catch_engine_panic(settle_unlocked(tracker, &mut jobs, End::Released));
        deadline.limit(release).await.ok();
    }
}
