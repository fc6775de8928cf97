//! Lease renewal. One statement renews all jobs with the same lease duration, across queues.

use std::time::{Duration, Instant};

use futures::future::join_all;
use tokio::time::{timeout, timeout_at};

use super::Leases;
use crate::engine::{ClaimId, Engine, Results, locked};
use crate::error::{Error, Result};
use crate::worker::catch_engine_panic;
use crate::worker::jobs::claimed::claim_id;
use crate::worker::jobs::orphans;
use crate::worker::jobs::state::{Renewal, STALLED_AFTER};
use crate::worker::jobs::tracker::Tracker;

/// Even a heartbeat for a lease that has nearly run out gets this long to succeed.
const MIN_TIMEOUT: Duration = Duration::from_millis(500);

/// Searches for a stalled claim's jobs list the whole queue's running jobs, so they slow down to
/// this interval.
const MAX_SEARCH_INTERVAL: Duration = Duration::from_secs(5);

impl<E: Engine> Leases<E> {
    /// Sends the most overdue heartbeat, and returns when to look again.
    pub(super) async fn send_heartbeat(&self) -> Option<Instant> {
        let sent_at = self.shared.now();
        let (due_at, duration) = self.earliest(|state| state.next_heartbeat(sent_at))?;
        if due_at > sent_at {
            return Some(due_at);
        }

        let trackers = self.trackers();
        let mut jobs = Vec::new();
        let mut claims = Vec::new();
        for tracker in &trackers {
            for key in tracker.read(|state| state.jobs_to_renew(duration, sent_at)) {
                jobs.push((tracker, key));
                claims.push(claim_id(tracker.queue.shared_name(), key));
            }
        }

        // Give up when any lease runs out, because that job's handler must be interrupted then.
        let first_expiry = self.earliest(|state| state.first_lease_expiry(sent_at))?;
        let deadline = first_expiry.max(sent_at + MIN_TIMEOUT);
        let reply = timeout_at(deadline.into(), self.renew(&claims, duration))
            .await
            .unwrap_or_else(|elapsed| Err(Error::transient("extending claims", elapsed)));

        let is_expiry_paused = self.shared.store.engine().leases_are_paused();
        if reply.is_ok() || !is_expiry_paused {
            locked(&self.warnings).note(&reply, |error| {
                let claims = claims.len();
                tracing::warn!(%error, claims, "a heartbeat failed, retrying");
            });
        }
        let now = self.shared.now();
        for (index, (tracker, key)) in jobs.into_iter().enumerate() {
            let renewal = match reply.as_ref().map(|results| results.get(index)) {
                Ok(Some(Some(true))) => Renewal::Renewed,
                Ok(Some(None)) => Renewal::RowLocked,
                Ok(_) => Renewal::Refused,
                Err(error) if is_expiry_paused && error.is_transient() => Renewal::ExpiryPaused,
                Err(_) => Renewal::Failed,
            };
            tracker.update(|state| {
                if let Some((job, end)) = state.heartbeat_returned(key, renewal, sent_at, now) {
                    job.lost_lease_end.set(end).ok();
                }
            });
        }
        // Jobs with another lease duration may be due as well.
        Some(now)
    }

    /// Keeps the jobs of stalled claims leased, and returns when to look again.
    ///
    /// Claims run on the application's runtime. If a handler blocks it while a reply is on its way,
    /// the jobs are leased but not yet in the state, so regular heartbeats miss them.
    pub(super) async fn renew_stalled_claims(&self) -> Option<Instant> {
        let trackers = self.trackers();
        let checks = trackers
            .iter()
            .map(|tracker| self.renew_if_stalled(tracker));
        join_all(checks).await.into_iter().flatten().min()
    }

    async fn renew_if_stalled(&self, tracker: &Tracker<E>) -> Option<Instant> {
        let stalls_at = tracker.read(|state| state.claim_stalls_at())?;
        let now = self.shared.now();
        if now < stalls_at {
            return Some(stalls_at);
        }
        // Keep searching even if nothing turns up, because the claim may commit later.
        let interval = ((now - stalls_at) / 2).clamp(STALLED_AFTER, MAX_SEARCH_INTERVAL);
        let search = catch_engine_panic(self.renew_orphans(tracker));
        let delay = match timeout(MAX_SEARCH_INTERVAL, search).await {
            Ok(Ok(Some(shortest_lease))) => interval.min(shortest_lease / 4),
            Ok(Ok(None)) => interval,
            Ok(Err(_)) | Err(_) => STALLED_AFTER,
        };
        Some(now + delay)
    }

    /// Returns the shortest lease among the orphans.
    async fn renew_orphans(&self, tracker: &Tracker<E>) -> Result<Option<Duration>> {
        let queue = tracker.queue.shared_name();
        let mut orphans = orphans::find(tracker).await?;
        orphans.sort_by_key(|orphan| orphan.lease);
        for alike in orphans.chunk_by(|a, b| a.lease == b.lease) {
            let claims = Vec::from_iter(alike.iter().map(|orphan| claim_id(queue, orphan.key)));
            self.renew(&claims, alike[0].lease).await?;
        }
        Ok(orphans.first().map(|orphan| orphan.lease))
    }

    async fn renew(&self, claims: &[ClaimId<'_>], by: Duration) -> Result<Results<Option<bool>>> {
        let seconds = i64::try_from(by.as_secs()).unwrap_or(i64::MAX);
        let engine = self.shared.store.engine_if_open()?;
        catch_engine_panic(async { engine.try_extend_claims(claims, seconds).await }).await
    }
}
