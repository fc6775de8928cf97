//! Advancing the test clock during a drain.
//!
//! A stopped clock can advance by any amount, but a running clock only advances by whole seconds.
//! Rate limits need finer steps, so we shift their stored times by the fractional part, and undo
//! the shift when the clock advances to the next second.

use std::time::Duration;

use crate::clock::Clock;
use crate::engine::Engine;
use crate::error::Result;
use crate::options::whole_seconds;
use crate::queue::Queue;
use crate::times::SECOND;

/// Minimum step for a running clock. Also replaces a zero step, so that a job that is ready but
/// can't be claimed doesn't stall the drain.
const MIN_STEP: Duration = Duration::from_millis(1);

pub(super) struct Time<'c> {
    clock: &'c Clock,
    is_stopped: bool,
    passed: Duration,
    total: Duration,
}

impl<'c> Time<'c> {
    pub(super) fn new(clock: &'c Clock, total: Duration) -> Self {
        let is_stopped = clock.stands_at().is_some();
        Self {
            clock,
            is_stopped,
            passed: Duration::ZERO,
            total: if is_stopped {
                total
            } else {
                Duration::from_secs(whole_seconds(total).unsigned_abs())
            },
        }
    }

    pub(super) fn left(&self) -> Duration {
        self.total - self.passed
    }

    /// Returns whether the drain is at the very start or end of its time span.
    pub(super) fn is_at_start_or_end(&self) -> bool {
        self.passed.is_zero() || self.left().is_zero()
    }

    pub(super) fn until_next_second(&self) -> Duration {
        match self.clock.stands_at() {
            Some((_, subsec)) => SECOND - subsec,
            None => Duration::from_secs(self.passed.as_secs() + 1) - self.passed,
        }
    }

    /// Returns how far to advance to reach work that is due in `next`.
    pub(super) async fn until<E: Engine>(
        &self,
        next: Duration,
        queue: Option<&Queue<E>>,
    ) -> Result<Duration> {
        Ok(match queue {
            _ if self.is_stopped => next,
            Some(queue) if queue.policy().await?.has_rate() => next,
            // Only rate limits need sub-second precision.
            None if next.subsec_nanos() == 0 && !next.is_zero() => next,
            _ => Duration::from_secs(next.as_secs().saturating_add(1)),
        })
    }

    /// Advances the clock and these queues' rate limits.
    pub(super) async fn pass<E: Engine>(
        &mut self,
        step: Duration,
        queues: &[Queue<E>],
    ) -> Result<()> {
        let before = self.passed;
        let is_exact = self.is_stopped && !step.is_zero();
        let step = if is_exact { step } else { step.max(MIN_STEP) };
        self.passed += step.min(self.left());
        if self.is_stopped {
            self.clock.advance(self.passed - before);
            return Ok(());
        }
        self.clock.advance(Duration::from_secs(
            self.passed.as_secs() - before.as_secs(),
        ));
        let by_us = i64::from(self.passed.subsec_micros()) - i64::from(before.subsec_micros());
        for queue in queues.iter().filter(|_| by_us != 0) {
            if queue.policy().await?.has_rate() {
                queue
                    .engine_if_open()?
                    .shift_rate(queue.shared_name(), by_us)
                    .await?;
            }
        }
        Ok(())
    }
}
