//! Claiming for a source that is `within` [shared slots](crate::worker::SharedSlots).

use std::sync::Arc;
use std::time::Duration;

use tokio::time::timeout;

use crate::engine::{Engine, locked};
use crate::outlined::outlined;
use crate::worker::health::ClaimHealth;
use crate::worker::jobs::claimed::ClaimedJob;
use crate::worker::jobs::tracker::Tracker;
use crate::worker::shared_slots::{Member, Slot};

/// How often a source that waits for a slot shows that it is alive. Even an idle pool causes shorter waits.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// The shared slots for one claim, or `None` for a source outside any pool.
pub(super) struct ReservedSlots(Option<Vec<Slot>>);

impl ReservedSlots {
    /// Returns `None` if the pool is still full after a while, so that the claim loop can do its other work.
    pub(super) async fn acquire<E: Engine>(
        member: Option<&Member>,
        tracker: &Tracker<E>,
        health: &ClaimHealth,
    ) -> Option<Self> {
        let Some(member) = member else {
            return Some(Self(None));
        };
        if let Ok(slots) = outlined(timeout(REPORT_INTERVAL, member.acquire())).await {
            return Some(Self(Some(slots)));
        }
        health.awaits_shared_slot();
        // Otherwise `why` and `doctor` would conclude that the queue has no worker.
        if let Some(activity) = &tracker.shared.activity {
            activity.touch(tracker.queue.shared_name());
        }
        None
    }

    /// A drain claims only once, so it leaves the pool as soon as it has its slots.
    pub(super) async fn for_drain(member: Option<Member>) -> Self {
        match member {
            Some(member) => Self(Some(member.acquire().await)),
            None => Self(None),
        }
    }

    pub(super) fn keep_one(&mut self) {
        self.0.iter_mut().for_each(|slots| slots.truncate(1));
    }

    pub(super) fn max_jobs(&self, batch_size: usize) -> usize {
        (self.0.as_ref()).map_or(usize::MAX, |slots| slots.len().saturating_mul(batch_size))
    }

    /// Gives each batch a slot, and returns the rest to the pool.
    ///
    /// Batches are regrouped if some jobs never start. Each batch's first job still has a different slot, so there are
    /// no more handler calls than slots.
    pub(super) fn assign(self, jobs: &[Arc<ClaimedJob>], batch_size: usize) {
        let Some(slots) = self.0 else { return };
        for (batch, slot) in jobs.chunks(batch_size).zip(slots.into_iter().map(Arc::new)) {
            for job in batch {
                *locked(&job.shared_slot) = Some(Arc::clone(&slot));
            }
        }
    }
}
