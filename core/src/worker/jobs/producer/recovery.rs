//! Recovering the jobs of a claim whose reply was lost.
//!
//! If the connection drops during a claim, the claim may still have committed. Left alone, its jobs
//! would stay leased for minutes and lose an attempt. So after a failed claim we search for
//! [`orphans`] and release them, and an ordinary claim then picks them up.
//!
//! The search runs in the claim loop, never concurrently with a claim: the jobs of a claim in
//! flight would look like orphans too.

use std::future::pending;
use std::time::Duration;

use tokio::time::{Instant, sleep_until, timeout};

use crate::engine::{Engine, Settlement};
use crate::error::{Error, Result};
use crate::outlined::outlined;
use crate::worker::catch_engine_panic;
use crate::worker::jobs::claimed::claim_id;
use crate::worker::jobs::orphans;
use crate::worker::jobs::tracker::{State, Tracker};
use crate::worker::summary::End;

/// The server may still be running the failed claim, so the search is repeated at doubling
/// intervals. Together they cover about a minute.
const FIRST_INTERVAL: Duration = Duration::from_millis(500);
const LAST_INTERVAL: Duration = Duration::from_secs(32);

/// How long shutdown waits for a last search. It is short because the database may well be down.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug, Default)]
pub(super) struct Recovery {
    /// `None` if no claim has failed recently.
    search_at: Option<Instant>,
    interval: Duration,
}

impl Recovery {
    pub(super) fn claim_failed(&mut self, error: &Error) {
        if !error.is_not_started() {
            self.search_at = Some(Instant::now());
            self.interval = FIRST_INTERVAL;
        }
    }

    pub(super) fn is_due(&self) -> bool {
        self.search_at.is_some_and(|at| at <= Instant::now())
    }

    /// Waits until the search should be repeated.
    pub(super) async fn due(&self) {
        match self.search_at {
            Some(at) => sleep_until(at).await,
            None => pending().await,
        }
    }

    /// Searches once. Claiming resumes even if that fails, and the search is tried again later.
    pub(super) async fn search<E: Engine>(&mut self, tracker: &Tracker<E>) {
        let result = catch_engine_panic(release_orphans(tracker)).await;
        if let Err(error) = &result {
            let error = format!("{error:#}");
            tracing::debug!(%error, "could not search for the jobs of a failed claim");
        }
        let is_over = result.unwrap_or(false) && self.interval > LAST_INTERVAL;
        let delay = self.interval.min(LAST_INTERVAL);
        self.search_at = (!is_over).then(|| Instant::now() + delay);
        self.interval = 2 * delay;
        tracker.update(State::orphans_searched);
    }

    /// Searches one last time during shutdown, if a claim failed recently.
    pub(super) async fn finish<E: Engine>(mut self, tracker: &Tracker<E>) {
        if self.search_at.is_some() {
            timeout(SHUTDOWN_TIMEOUT, outlined(self.search(tracker)))
                .await
                .ok();
        }
        // If shutdown dropped a claim, the background thread must not mistake it for a stalled one.
        tracker.update(State::orphans_searched);
    }
}

/// Returns `false` if a row lock prevented a release.
async fn release_orphans<E: Engine>(tracker: &Tracker<E>) -> Result<bool> {
    let queue = tracker.queue.shared_name();
    let orphans = orphans::find(tracker).await?;
    if orphans.is_empty() {
        return Ok(true);
    }
    let claims = orphans.iter().map(|orphan| claim_id(queue, orphan.key));
    let releases = Vec::from_iter(claims.map(Settlement::release));
    let results = tracker.shared.store.try_settle_claims(&releases).await?;
    let released = results.iter().filter(|written| **written == Some(true));
    let counters = &tracker.shared.counters;
    counters.add(End::Released, released.count() as u64);
    Ok(!results.contains(&None))
}
