//! Acquiring transaction permits for `handle_tx` jobs that must not wait for one.
//!
//! Normally a slot acquires the permit after the claim. All of a store's handlers share the
//! permits, so that can take a long time, which is harmful in two cases:
//!
//! - Under a limit or rate, the waiting jobs would pile up and then start in a burst.
//! - A crash would kill a waiting last attempt untried.
//!
//! In those cases the producer acquires permits first, and claims one job for each.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{Instant, timeout_at};

use crate::engine::{Engine, locked};
use crate::error::Result;
use crate::worker::catch_engine_panic;
use crate::worker::jobs::claimed::ClaimedJob;
use crate::worker::jobs::tracker::{State, Tracker};

/// How long last attempts wait if no permits were reserved: enough for a commit in progress.
const LAST_ATTEMPT_WAIT: Duration = Duration::from_millis(100);

#[derive(Debug, Default)]
pub(super) struct Permits {
    /// Set when a last attempt got no permit, and cleared by a claim of only ordinary jobs.
    expects_last_attempts: bool,
}

impl Permits {
    pub(super) fn must_reserve<E: Engine>(&self, tracker: &Tracker<E>) -> bool {
        self.expects_last_attempts || tracker.read(State::is_limited)
    }

    /// Waits for a permit and a connection, and takes further free permits up to `free_slots`.
    pub(super) async fn reserve<E: Engine>(
        tracker: &Tracker<E>,
        free_slots: usize,
    ) -> Result<Option<OwnedSemaphorePermit>> {
        let store = &tracker.shared.store;
        let permits = store.handler_limits().transaction_permits(free_slots).await;
        catch_engine_panic(store.ping()).await?;
        Ok(permits)
    }

    /// Gives the claimed jobs their permits. A last attempt that gets none is rejected and removed
    /// from `jobs`, along with the jobs behind it.
    pub(super) async fn assign<E: Engine>(
        &mut self,
        tracker: &Tracker<E>,
        jobs: &mut Vec<Arc<ClaimedJob>>,
        reserved: Option<OwnedSemaphorePermit>,
    ) {
        if let Some(mut permits) = reserved {
            for job in jobs.iter() {
                *locked(&job.permit) = permits.split(1);
            }
            self.expects_last_attempts &=
                jobs.is_empty() || jobs.iter().any(|job| job.is_last_attempt());
            return;
        }
        let deadline = Instant::now() + LAST_ATTEMPT_WAIT;
        for (index, job) in jobs.iter().enumerate() {
            if !job.is_last_attempt() {
                continue;
            }
            let permit = tracker.shared.store.handler_limits().transaction_permit();
            let Ok(permit) = timeout_at(deadline, permit).await else {
                self.expects_last_attempts = true;
                for job in jobs.split_off(index) {
                    tracker.update(|state| state.reject(job.key(), 0));
                }
                return;
            };
            *locked(&job.permit) = permit;
        }
    }
}
