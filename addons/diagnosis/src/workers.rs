//! Infers whether a queue has a worker, for `why` and `doctor`.
//!
//! A queue in which nothing runs may still have a worker, whose shared slots are taken by other
//! queues' jobs. Such a worker records activity in the waiting queue, but only after a delay, and
//! not at all with `record_activity(false)`.

use std::collections::HashMap;

use alkstore::engine::Operate as _;
use alkstore::{AttemptCounts, BoxedStore, JobState, QueueActivity};

use crate::jobs::List;
use crate::{Result, label};

/// Busy workers record their activity about every ten seconds.
pub(crate) const RECENT_ACTIVITY_S: i64 = 30;
/// A wait for a shared slot takes up to about 14 seconds to be recorded.
const RECORDING_DELAY_S: i64 = 20;
/// Number of queues whose jobs are counted at a time.
const PAGE_SIZE: usize = 1000;
/// These two bound the cost of looking for running jobs in other queues.
const MAX_BUSY_QUEUES: usize = 10;
const MAX_JOBS_PER_QUEUE: usize = 50;

/// What we can tell about a queue's workers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Presence {
    /// A worker has just recorded activity, and attempts have ended lately.
    Active,
    /// A worker has just recorded activity, but no attempt has ended lately.
    Waiting,
    /// A worker is busy in another queue, and we wouldn't know if it also served this one.
    Possible,
    /// There is no sign of a worker.
    Absent,
}

/// The recorded activity, and a sample of the running jobs.
pub(crate) struct Workers {
    /// By queue label.
    activity: HashMap<String, QueueActivity>,
    running: Vec<RunningJob>,
}

struct RunningJob {
    queue: String,
    /// Whether the job's worker has recorded activity in any queue.
    worker_records: bool,
}

impl Workers {
    pub(crate) async fn read(store: &BoxedStore, now: i64) -> Result<Self> {
        let activity = store.activity().await?;
        let names = store.engine().list_queues(i64::MAX).await?;
        let names = Vec::from_iter(names.iter().map(String::as_str));
        let mut counts = Vec::new();
        for page in names.chunks(PAGE_SIZE) {
            counts.extend(store.engine().count_jobs(page, 1).await?);
        }
        let busy = (names.iter().zip(counts)).filter(|(_, counts)| counts.processing > 0);
        let busy = Vec::from_iter(busy.map(|(name, _)| label::from_stored(name)));
        let mut running = Vec::new();
        for name in busy.iter().take(MAX_BUSY_QUEUES) {
            let queue = label::queue(store, name)?;
            let claimed = List::State(JobState::Processing).batch(&queue, None, MAX_JOBS_PER_QUEUE);
            let jobs = claimed.await?.jobs;
            for job in jobs.iter().filter(|job| job.claim_expires_at >= Some(now)) {
                let mut recorded = activity.iter().flat_map(|queue| &queue.workers);
                running.push(RunningJob {
                    queue: name.clone(),
                    worker_records: recorded.any(|one| job.worker_id.as_ref() == Some(&one.name)),
                });
            }
        }
        Ok(Self {
            activity: label::index_activity(activity),
            running,
        })
    }

    /// Judges the queue with this label, in which a job has been claimable for `waited_s` seconds.
    pub(crate) fn presence(&self, name: &str, waited_s: i64) -> Presence {
        let recent = self
            .activity
            .get(name)
            .filter(|queue| (queue.workers.iter()).any(|worker| worker.age_s <= RECENT_ACTIVITY_S));
        if let Some(queue) = recent {
            // The current minute may have only just begun, so include the previous one.
            let mut minutes = queue.minutes.iter().rev().take(2);
            return if minutes.all(|counts| *counts == AttemptCounts::default()) {
                Presence::Waiting
            } else {
                Presence::Active
            };
        }
        let mut elsewhere = self.running.iter().filter(|job| job.queue != name);
        if elsewhere.any(|job| waited_s < RECORDING_DELAY_S || !job.worker_records) {
            Presence::Possible
        } else {
            Presence::Absent
        }
    }
}
