//! The bound on the jobs that are forwarded ahead of their handlers.
//!
//! A count gives room up to an offset. All processes share the offset, so together they stay within that
//! room, and none counts again before it is used up.
//!
//! A few keys can fill the backlog, and the events of all others lie behind theirs. So the bound gives way while no job
//! waits for a slot, and a backlog that is over its bound still takes events, fewer than jobs end.

use std::ops::Range;
use std::time::Duration;

use tokio::time::Instant;

use super::DEFAULT_BACKLOG;
use crate::engine::Engine;
use crate::error::Result;
use crate::queue::Queue;

/// Pause after the count of a backlog that is more than half full, as a multiple of the count's time.
const PAUSE_FACTOR: u32 = 30;
/// Shortest and longest such pause.
const PAUSES: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(2));

pub(super) struct Backlog {
    max: i64,
    /// A claim follows each count, so a group that no claim has looked at does not show that the slots are busy.
    is_drained: bool,
    /// Saved offsets after which there is room.
    room: Range<i64>,
    /// The saved offset and the number of live jobs at the last count.
    counted: Option<(i64, i64)>,
    next_count: Instant,
}

/// The live jobs of a queue.
struct Count {
    live: i64,
    /// Number of those that a dead job holds up.
    held: i64,
    /// The queue is paused, or a job is ready.
    has_ready: bool,
    /// A group has a job to claim, or has changed since the last claim.
    has_unclaimed: bool,
}

impl Backlog {
    pub(super) fn new(max: i64) -> Self {
        Self {
            max,
            is_drained: false,
            room: 0..0,
            counted: None,
            next_count: Instant::now(),
        }
    }

    pub(super) fn of_drain(max: i64) -> Self {
        Self {
            is_drained: true,
            ..Self::new(max)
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
            let expected = self.counted.map_or(0, |(_, live)| live).max(self.max);
            let count = Count::of(queue, expected).await?;
            self.room = offset..offset.saturating_add(self.room_for(&count, offset));
            self.counted = Some((offset, count.live));
            if count.live - count.held > self.max / 2 || self.room.is_empty() {
                let pause = (begun.elapsed() * PAUSE_FACTOR).clamp(PAUSES.0, PAUSES.1);
                self.next_count = Instant::now() + pause;
            }
        } else {
            return Ok(0);
        }
        Ok(self.room.end - offset)
    }

    fn room_for(&self, count: &Count, offset: i64) -> i64 {
        let jobs = (count.live - count.held).max(0);
        if jobs < self.max {
            return self.max - jobs;
        }
        if !count.has_ready && (self.is_drained || !count.has_unclaimed) {
            return jobs.min(self.max.max(DEFAULT_BACKLOG.into()));
        }
        match self.counted {
            Some((before, live)) if jobs > self.max && offset >= before => {
                let forwarded = offset - before;
                let ended = forwarded.saturating_add(live - count.live);
                // Other processes may have used this room already.
                (ended - ended / 2 - forwarded).clamp(0, self.max)
            }
            _ => 0,
        }
    }

    /// Returns the time until the next count.
    pub(super) fn pause(&self) -> Duration {
        self.next_count.saturating_duration_since(Instant::now())
    }
}

impl Count {
    /// Counts with a limit that is just high enough, because the engine counts done jobs too.
    async fn of<E: Engine>(queue: &Queue<E>, expected: i64) -> Result<Self> {
        let (engine, names) = (queue.live()?, [&**queue.shared_name()]);
        let held = queue.held_groups(usize::MAX).await?;
        let held: i64 = held.iter().map(|group| group.waiting).sum();
        let mut limit = expected.max(held);
        // In this order, a job that is claimed meanwhile is not missed.
        let grouped = loop {
            limit = limit.saturating_mul(2);
            let counts = engine.count_policy_jobs(&names, limit).await?;
            let counts = counts.first().copied().unwrap_or_default();
            if counts.waiting < limit {
                break counts;
            }
        };
        let others = engine.count_jobs(&names, limit).await?;
        let others = others.into_iter().next().unwrap_or_default();
        let ready = grouped.opened + others.ready + others.lapsed;
        Ok(Self {
            live: grouped.waiting + ready + others.delayed + others.processing,
            held,
            has_ready: ready > 0 || others.is_paused,
            has_unclaimed: grouped.unclaimed_s.is_some(),
        })
    }
}
