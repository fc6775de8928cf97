//! The time that passes in a drain.
//!
//! The clock of a test moves by whole seconds, and a rate spaces its claims more finely. So the rates run ahead of the
//! clock by a part of a second, which they give back when the clock moves.

use std::time::Duration;

use crate::engine::Engine;
use crate::error::Result;
use crate::options::whole_seconds;
use crate::queue::Queue;
use crate::testing::Clock;

/// Shortest step, so that a job which no claim gets does not stop the time.
const MIN_STEP: Duration = Duration::from_millis(1);

pub(super) struct Time<'c> {
    clock: &'c Clock,
    passed: Duration,
    total: Duration,
}

impl<'c> Time<'c> {
    pub(super) fn new(clock: &'c Clock, total: Duration) -> Self {
        let total = Duration::from_secs(whole_seconds(total).unsigned_abs());
        let passed = Duration::ZERO;
        Self {
            clock,
            passed,
            total,
        }
    }

    pub(super) fn left(&self) -> Duration {
        self.total - self.passed
    }

    pub(super) fn until_next_second(&self) -> Duration {
        Duration::from_secs(self.passed.as_secs() + 1) - self.passed
    }

    /// Lets time pass for the clock and for these queues, which have a rate.
    pub(super) async fn pass<E: Engine>(
        &mut self,
        step: Duration,
        rated: &[&Queue<E>],
    ) -> Result<()> {
        let before = self.passed;
        self.passed += step.max(MIN_STEP).min(self.left());
        self.clock.advance(Duration::from_secs(
            self.passed.as_secs() - before.as_secs(),
        ));
        let by_us = i64::from(self.passed.subsec_micros()) - i64::from(before.subsec_micros());
        for queue in rated.iter().filter(|_| by_us != 0) {
            queue.live()?.shift_rate(queue.shared_name(), by_us).await?;
        }
        Ok(())
    }
}
