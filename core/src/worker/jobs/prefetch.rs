//! Claiming ahead of the free slots.

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until};

use super::slots::Slots;
use crate::engine::{Engine, Job, locked};

/// Maximum number of jobs, and of their payload bytes, that are claimed ahead without being told a number.
const MAX_JOBS: usize = 200;
const MAX_BYTES: usize = 8 << 20;

/// Number of claims for whose time the jobs ahead last. With more than one, a slow claim leaves no slot idle.
const CLAIMS_AHEAD: u32 = 6;

/// Shortest time for which they last if a claim and the handlers' transactions take turns at one writer. The time of each
/// claim is then lost, and no other worker could run the jobs sooner.
pub(super) const SERIAL_TIME_AHEAD: Duration = Duration::from_millis(25);

/// Shortest time after which a job that waits for a slot is released.
const MIN_PATIENCE: Duration = Duration::from_millis(200);

/// Longest time that counts for a claim. One that has waited for a lock says nothing about the next.
const MAX_CLAIM_TIME: Duration = Duration::from_millis(50);

/// Number of jobs of each queue that wait for a slot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Prefetch {
    Jobs(usize),
    Auto,
}

/// Number and total time of attempts.
#[derive(Debug, Default)]
pub(crate) struct RunTimes(u32, Duration);

impl RunTimes {
    pub(crate) fn add(&mut self, ran: Option<Duration>) {
        if let Some(ran) = ran {
            *self = Self(self.0.saturating_add(1), self.1.saturating_add(ran));
        }
    }
}

/// The number of attempts ahead, and the claim from which it follows.
#[derive(Debug, Default)]
struct Window {
    attempts: usize,
    claim_time: Duration,
    largest_payload: usize,
}

/// The attempts that one queue claims ahead.
#[derive(Debug)]
pub(crate) struct Ahead {
    is_auto: bool,
    slots: usize,
    jobs_per_slot: usize,
    /// Shortest time for which the jobs ahead last.
    least_time: Duration,
    state: Mutex<Window>,
    claimed: Notify,
    /// The queue has a limit or a rate, so nothing is claimed ahead.
    is_limited: AtomicBool,
}

impl Ahead {
    pub(crate) fn new(
        prefetch: Prefetch,
        slots: usize,
        jobs_per_slot: usize,
        least_time: Duration,
    ) -> Self {
        let attempts = match prefetch {
            Prefetch::Jobs(jobs) => jobs.div_ceil(jobs_per_slot),
            Prefetch::Auto => 0,
        };
        Self {
            is_auto: prefetch == Prefetch::Auto,
            slots,
            jobs_per_slot,
            least_time,
            state: Mutex::new(Window {
                attempts,
                ..Window::default()
            }),
            claimed: Notify::new(),
            is_limited: AtomicBool::new(false),
        }
    }

    pub(crate) fn attempts(&self) -> usize {
        if self.is_limited() {
            0
        } else {
            locked(&self.state).attempts
        }
    }

    /// Returns the bound for a claim, whose jobs may be far larger than those of the last one. It leaves room for jobs of
    /// that size in all slots.
    pub(crate) fn max_bytes(&self) -> Option<usize> {
        (self.is_auto && self.attempts() > 0).then(|| {
            let largest = locked(&self.state).largest_payload;
            let jobs = self.slots.saturating_mul(self.jobs_per_slot);
            largest.saturating_mul(jobs).saturating_add(MAX_BYTES)
        })
    }

    pub(crate) fn is_limited(&self) -> bool {
        self.is_limited.load(Ordering::Relaxed)
    }

    pub(crate) fn set_limited(&self, is_limited: bool) {
        self.is_limited.store(is_limited, Ordering::Relaxed);
    }

    /// Learns from claimed jobs whether the queue is limited, and returns that.
    pub(crate) fn follow_policy(&self, jobs: &[Job]) -> bool {
        if let Some(job) = jobs.first() {
            self.set_limited(job.is_limited);
        }
        self.is_limited()
    }

    /// Returns the number of attempts ahead that may end before the next claim.
    pub(crate) fn spare(&self) -> usize {
        if self.is_auto { self.attempts() / 2 } else { 0 }
    }

    /// Follows the number of attempts that the slots finish during a claim. It falls at once and grows by
    /// doubling, so that one quick job among slow ones takes few.
    pub(crate) fn adapt<E: Engine>(&self, slots: &Slots<E>, jobs: &[Job], claim_time: Duration) {
        if !self.is_auto || jobs.is_empty() {
            return;
        }
        let RunTimes(ended, ran) = slots.take_run_times();
        let claim_time = claim_time.min(MAX_CLAIM_TIME);
        let largest_payload = jobs.iter().map(|job| job.payload.len()).fold(1, usize::max);
        let most = MAX_JOBS.min(MAX_BYTES / largest_payload) / self.jobs_per_slot;
        let time_ahead = (claim_time * CLAIMS_AHEAD).max(self.least_time);
        let by_time = ran.checked_div(ended).map_or(u128::MAX, |each| {
            time_ahead.as_nanos() * self.slots as u128 / each.as_nanos().max(1)
        });
        let mut window = locked(&self.state);
        let attempts = usize::try_from(by_time)
            .unwrap_or(most)
            .min(most)
            .min(window.attempts + ended as usize);
        *window = Window {
            attempts,
            claim_time,
            largest_payload,
        };
    }

    /// Notes that claimed jobs wait for slots.
    pub(crate) fn watch(&self) {
        if self.is_auto {
            self.claimed.notify_one();
        }
    }

    /// Releases jobs that wait because the handlers have become slow. Never returns.
    pub(crate) async fn release_overdue<E: Engine>(&self, slots: &Slots<E>) {
        loop {
            self.claimed.notified().await;
            // The release of a job would waste its share of a rate.
            while let Some(since) = slots.waiting_since().filter(|_| !self.is_limited()) {
                let until =
                    since + MIN_PATIENCE.max((CLAIMS_AHEAD + 2) * locked(&self.state).claim_time);
                if Instant::now() < until {
                    sleep_until(until).await;
                    continue;
                }
                locked(&self.state).attempts = 0;
                slots.take_run_times();
                slots.release_waiting();
            }
        }
    }
}
