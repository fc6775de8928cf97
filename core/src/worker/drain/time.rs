//! The time that passes in a drain.
//!
//! A running clock moves by whole seconds, and a rate spaces its claims more finely. So the rates run ahead of such a
//! clock by a part of a second, which they give back when the clock moves.

use std::time::Duration;

use crate::clock::Clock;
use crate::engine::Engine;
use crate::error::Result;
use crate::options::whole_seconds;
use crate::queue::Queue;
use crate::times::SECOND;

/// Shortest step of a running clock, and the step for a job which no claim gets, so that it does not stop the time.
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
            total: match is_stopped {
                true => total,
                false => Duration::from_secs(whole_seconds(total).unsigned_abs()),
            },
        }
    }

    pub(super) fn left(&self) -> Duration {
        self.total - self.passed
    }

    /// Returns `true` before any time has passed, and after all.
    pub(super) fn is_at_an_end(&self) -> bool {
        self.passed.is_zero() || self.left().is_zero()
    }

    pub(super) fn until_next_second(&self) -> Duration {
        match self.clock.stands_at() {
            Some((_, subsec)) => SECOND - subsec,
            None => Duration::from_secs(self.passed.as_secs() + 1) - self.passed,
        }
    }

    /// Returns the step to the next work of a queue or of the schedules.
    pub(super) async fn until<E: Engine>(
        &self,
        next: Duration,
        queue: Option<&Queue<E>>,
    ) -> Result<Duration> {
        Ok(match queue {
            _ if self.is_stopped => next,
            Some(queue) if queue.policy().await?.has_rate() => next,
            // All else happens at whole seconds.
            None if next.subsec_nanos() == 0 && !next.is_zero() => next,
            _ => Duration::from_secs(next.as_secs().saturating_add(1)),
        })
    }

    /// Lets time pass for the clock and for the rates of these queues.
    pub(super) async fn pass<E: Engine>(
        &mut self,
        step: Duration,
        queues: &[Queue<E>],
    ) -> Result<()> {
        let (before, is_exact) = (self.passed, self.is_stopped && !step.is_zero());
        self.passed += if is_exact { step } else { step.max(MIN_STEP) }.min(self.left());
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
                queue.live()?.shift_rate(queue.shared_name(), by_us).await?;
            }
        }
        Ok(())
    }
}
