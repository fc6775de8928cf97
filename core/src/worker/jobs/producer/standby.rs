//! Keeping idle workers from all racing for every job.
//!
//! Every enqueue wakes every idle worker, so a job would cost one claim per worker. A worker whose claims keep coming
//! back empty therefore *stands by*: it pauses after each one, for longer each time, until a claim returns a job.
//!
//! An empty claim doesn't show that another worker won, because delayed and blocked jobs cause
//! wakes too. So a worker only stands by if it can rely on another. It picks the alphabetically
//! first worker with a recent activity record, which may be itself. That worker gets most of the
//! jobs, so it [alerts](super::alerts) the others if its jobs are slow or fail.
//!
//! # Invariants
//!
//! - No wake is lost: one that arrives during a pause stays in its receiver.
//! - A pause is shorter than 300 ms, which bounds the delay if the other worker is busy or gone.
//! - A worker never pauses if it has had its queue to itself since it started, or for a minute.

use std::time::Duration;

use tokio::time::{Instant, timeout, timeout_at};

use super::alerts::AlertReceiver;
use crate::engine::Engine;
use crate::error::Result;
use crate::worker::catch_engine_panic;
use crate::worker::jobs::tracker::Tracker;

/// One empty claim after a job is normal, because wakes can repeat.
const MIN_EMPTY_CLAIMS: u32 = 2;
/// Each pause is this many times the previous one, so that a worker which won a job by chance soon stands by again.
const GROWTH: u32 = 4;
const FIRST_PAUSE: Duration = Duration::from_millis(4);
pub(super) const MAX_PAUSE: Duration = Duration::from_millis(275);

/// Busy workers record their activity about every ten seconds, so this allows for one missed record.
const ACTIVE_FOR_S: i64 = 30;
/// No job is claimed during a check, so it must not take longer than a pause.
const CHECK_TIMEOUT: Duration = MAX_PAUSE;
/// The time between reading those records doubles within this range. It starts low for workers that start together.
const MIN_CHECK_INTERVAL: Duration = Duration::from_secs(1);
const MAX_CHECK_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
pub(super) struct Standby {
    /// Claims since the last job.
    empty_claims: u32,
    /// Whether the last check found another worker to rely on.
    is_covered: bool,
    /// The time of the last check, and the interval until the next.
    checked: Option<(Instant, Duration)>,
    paused_until: Option<Instant>,
    alerts: AlertReceiver,
}

impl Standby {
    /// Stops standing by, for example after a claim that returned jobs.
    pub(super) fn reset(&mut self) {
        (self.empty_claims, self.paused_until) = (0, None);
    }

    pub(super) async fn claim_was_empty<E: Engine>(&mut self, tracker: &Tracker<E>) {
        self.empty_claims = self.empty_claims.saturating_add(1);
        let now = Instant::now();
        if self.needs_check(now)
            && let Some(max_age_s) = max_record_age_s(tracker.uptime())
        {
            let check = catch_engine_panic(async {
                let is_covered = check_cover(tracker, max_age_s).await?;
                if is_covered {
                    self.alerts.subscribe(tracker).await?;
                }
                Ok(is_covered)
            });
            let checked = timeout(CHECK_TIMEOUT, check).await;
            // After an error we claim at every wake, which is always correct.
            self.record_check(matches!(checked, Ok(Ok(true))), now);
        }
        self.paused_until = self.next_pause().map(|pause| now + pause);
    }

    /// Waits until the worker should look for jobs again. Cancel safe.
    pub(super) async fn pause(&mut self) {
        if let Some(end) = self.paused_until {
            timeout_at(end, self.alerts.alerted()).await.ok();
        }
    }

    fn needs_check(&self, now: Instant) -> bool {
        self.empty_claims >= MIN_EMPTY_CLAIMS
            && self
                .checked
                .is_none_or(|(at, interval)| now >= at + interval)
    }

    fn record_check(&mut self, is_covered: bool, now: Instant) {
        self.is_covered = is_covered;
        let interval = self.checked.map_or(MIN_CHECK_INTERVAL, |(_, last)| {
            MAX_CHECK_INTERVAL.min(2 * last)
        });
        self.checked = Some((now, interval));
    }

    fn next_pause(&self) -> Option<Duration> {
        let earlier_pauses = self
            .empty_claims
            .checked_sub(MIN_EMPTY_CLAIMS)
            .filter(|_| self.is_covered)?;
        let pause =
            MAX_PAUSE.min(FIRST_PAUSE.saturating_mul(GROWTH.saturating_pow(earlier_pauses)));
        // Jitter staggers the workers' claims, so a job usually waits for less than a full pause.
        Some(pause.mul_f64(0.75 + fastrand::f64() / 4.0))
    }
}

/// Ignores records from before this worker started, because its own previous process may have written them.
fn max_record_age_s(uptime: Duration) -> Option<i64> {
    // Records are dated in whole seconds.
    let seconds = i64::try_from(uptime.as_secs().checked_sub(1)?).ok()?;
    Some(seconds.min(ACTIVE_FOR_S))
}

/// Returns whether this worker may pause, because another is expected to claim new jobs.
async fn check_cover<E: Engine>(tracker: &Tracker<E>, max_age_s: i64) -> Result<bool> {
    let (engine, queue) = (tracker.shared.store.engine(), &tracker.queue);
    let active = engine
        .active_workers(queue.shared_name(), max_age_s)
        .await?;
    // A rate doesn't catch up, so a late start would cost throughput.
    Ok(relies_on_another(&tracker.shared.worker, &active) && !queue.policy().await?.has_rate())
}

fn relies_on_another(own_name: &str, active: &[String]) -> bool {
    active.iter().min().is_some_and(|first| first != own_name)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pause_of(own_name: &str, active: &[&str], empty_claims: u32) -> Option<Duration> {
        let mut standby = Standby {
            empty_claims,
            ..Standby::default()
        };
        let active = Vec::from_iter(active.iter().map(|name| (*name).to_owned()));
        standby.record_check(relies_on_another(own_name, &active), Instant::now());
        standby.next_pause()
    }

    #[test]
    fn only_a_worker_that_can_rely_on_another_pauses() {
        for active in [&[][..], &["b"], &["c", "b"]] {
            assert_eq!(pause_of("b", active, u32::MAX), None, "{active:?}");
        }
        for active in [&["c"][..], &["b", "a"]] {
            assert!(
                pause_of("b", active, MIN_EMPTY_CLAIMS).is_some(),
                "{active:?}"
            );
            assert_eq!(pause_of("b", active, MIN_EMPTY_CLAIMS - 1), None);
        }
    }

    #[test]
    fn pauses_grow_to_their_limit() {
        assert!(pause_of("b", &["a"], MIN_EMPTY_CLAIMS) <= Some(FIRST_PAUSE));
        let longest = pause_of("b", &["a"], u32::MAX).unwrap();
        assert!((MAX_PAUSE / 2..=MAX_PAUSE).contains(&longest));
    }

    #[test]
    fn checks_become_rare() {
        let mut standby = Standby {
            empty_claims: MIN_EMPTY_CLAIMS,
            ..Standby::default()
        };
        let start = Instant::now();
        let checks = (0..40).filter(|second| {
            let now = start + Duration::from_secs(*second);
            let is_due = standby.needs_check(now);
            if is_due {
                standby.record_check(false, now);
            }
            is_due
        });
        assert_eq!(Vec::from_iter(checks), [0, 1, 3, 7, 15, 25, 35]);
    }
}
