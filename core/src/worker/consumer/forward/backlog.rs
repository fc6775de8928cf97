//! The bound on the jobs that are forwarded ahead of their handlers.
//!
//! A count gives room up to an offset. All processes share the offset, so together they stay within that
//! room, and none counts again before it is used up.

use std::ops::Range;
use std::time::Duration;

use tokio::time::Instant;

use crate::engine::Engine;
use crate::error::Result;
use crate::queue::Queue;

/// Pause after the count of a backlog that is more than half full, as a multiple of the count's time.
const PAUSE_FACTOR: u32 = 30;
/// Shortest and longest such pause.
const PAUSES: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(2));

pub(super) struct Backlog {
    max: i64,
    /// Saved offsets after which there is room.
    room: Range<i64>,
    next_count: Instant,
}

impl Backlog {
    pub(super) fn new(max: i64) -> Self {
        Self {
            max,
            room: 0..0,
            next_count: Instant::now(),
        }
    }

    /// Returns the number of events that may be forwarded after a saved offset.
    pub(super) async fn room_after<E: Engine>(
        &mut self,
        offset: i64,
        queue: &Queue<E>,
    ) -> Result<i64> {
        if self.room.contains(&offset) {
            // A rewind must not give the same room again.
            self.room.start = offset;
        } else if self.pause().is_zero() {
            let begun = Instant::now();
            let jobs = count(queue, self.max).await?;
            self.room = offset..offset.saturating_add(self.max - jobs);
            if jobs > self.max / 2 || self.room.is_empty() {
                let pause = (begun.elapsed() * PAUSE_FACTOR).clamp(PAUSES.0, PAUSES.1);
                self.next_count = Instant::now() + pause;
            }
        } else {
            return Ok(0);
        }
        Ok(self.room.end - offset)
    }

    /// Returns the time until the next count.
    pub(super) fn pause(&self) -> Duration {
        self.next_count.saturating_duration_since(Instant::now())
    }
}

/// Counts the live jobs that no dead job holds up, up to `max`.
async fn count<E: Engine>(queue: &Queue<E>, max: i64) -> Result<i64> {
    let (engine, names) = (queue.live()?, [&**queue.shared_name()]);
    let held = queue.held_groups(usize::MAX).await?;
    let held: i64 = held.iter().map(|group| group.waiting).sum();
    // In this order, a job that is claimed meanwhile is not missed.
    let mut jobs = -held;
    for counts in engine.count_policy_jobs(&names, max + held).await? {
        jobs += counts.waiting + counts.opened;
    }
    for counts in engine.count_jobs(&names, max).await? {
        jobs += counts.ready + counts.delayed + counts.processing + counts.lapsed;
    }
    Ok(jobs.clamp(0, max))
}
