//! Releasing the workflows that a shutdown has dropped in the middle of a step.
//!
//! Each is only released once that step is recorded, or the next deploy could repeat it under a new name. Locked jobs
//! are polled, because enough writes that wait for locks would take every connection.

use std::iter::zip;
use std::sync::Arc;

use futures::channel::mpsc::{self, UnboundedReceiver, UnboundedSender};
use futures::future::join;
use futures::{FutureExt as _, StreamExt as _, stream};
use tokio::time::{sleep, timeout};

use super::MAX_LOCK_RETRY_DELAY;
use super::release::{Deadline, abandon, settle_by, settle_unlocked};
use crate::engine::Engine;
use crate::error::Result;
use crate::worker::catch_engine_panic;
use crate::worker::jobs::claimed::ClaimedJob;
use crate::worker::jobs::tracker::Tracker;
use crate::worker::summary::End;

/// How many workflows record their unfinished steps at a time. Enough for SQLite's commits to share flushes.
const CONCURRENT_WRITES: usize = 64;

pub(super) async fn release_cut_off<E: Engine>(
    deadline: &Deadline,
    tracker: &Tracker<E>,
    mut jobs: Vec<Arc<ClaimedJob>>,
) {
    // A channel keeps the saves running during a release, which may need one of their connections.
    let (recorded, to_release) = mpsc::unbounded();
    let release = release_recorded(deadline, tracker, to_release, jobs.len().max(1));
    let record = async {
        let record = record_all(deadline, tracker, &mut jobs, recorded);
        if let Err(error) = deadline.limit(record).await {
            abandon(tracker, &jobs, End::Released, &error);
        }
    };
    join(record, release).await;
}

/// Moves each job from `jobs` to `recorded` once its unfinished steps are stored.
async fn record_all<E: Engine>(
    deadline: &Deadline,
    tracker: &Tracker<E>,
    jobs: &mut Vec<Arc<ClaimedJob>>,
    recorded: UnboundedSender<Arc<ClaimedJob>>,
) -> Result<()> {
    while !jobs.is_empty() {
        let unlocked = match catch_engine_panic(find_unlocked(tracker, jobs)).await {
            Err(error) if error.is_transient() => Vec::new(),
            result => result?,
        };
        let mut saves = Vec::new();
        for job in unlocked {
            let save = async move { (catch_engine_panic(save(tracker, &job)).await, job) };
            saves.push(save.boxed());
        }
        let mut saves = stream::iter(saves)
            .buffer_unordered(CONCURRENT_WRITES)
            .boxed();
        let mut result = Ok(());
        while let Some((saved, job)) = saves.next().await {
            match saved {
                Ok(()) => {
                    // A slow database gets as long as it needs, provided that it makes progress.
                    deadline.restart();
                    jobs.retain(|other| !Arc::ptr_eq(other, &job));
                    recorded.unbounded_send(job).ok();
                }
                Err(error) if error.is_transient() => {}
                Err(error) => result = Err(error),
            }
        }
        result?;
        if !jobs.is_empty() {
            sleep(MAX_LOCK_RETRY_DELAY).await;
        }
    }
    Ok(())
}

/// Renews the leases, because that call tells which jobs are locked. Heartbeats have stopped by now.
async fn find_unlocked<E: Engine>(
    tracker: &Tracker<E>,
    jobs: &[Arc<ClaimedJob>],
) -> Result<Vec<Arc<ClaimedJob>>> {
    let engine = tracker.shared.store.engine_if_open()?;
    let claims = Vec::from_iter(jobs.iter().map(|job| job.claim_id()));
    let leases = jobs.iter().map(|job| job.job.visibility_timeout_s);
    let longest = leases.max().unwrap_or_default();
    let renewed = engine.try_extend_claims(&claims, longest).await?;
    let unlocked = zip(jobs, renewed).filter(|(_, renewed)| renewed.is_some());
    Ok(unlocked.map(|(job, _)| Arc::clone(job)).collect())
}

async fn save<E: Engine>(tracker: &Tracker<E>, job: &ClaimedJob) -> Result<()> {
    if let Some(list) = job.cut_off.get() {
        let (store, run_id) = (&tracker.shared.store, job.job.run_or_own_id());
        store.save_unfinished(job.claim_id(), run_id, list).await?;
    }
    Ok(())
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
