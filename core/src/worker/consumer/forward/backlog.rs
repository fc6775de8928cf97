//! Backpressure for `by_key` consumers, so that forwarding doesn't run far ahead of the handlers.
//!
//! We count the queue's live jobs and express the spare capacity as a range of stream offsets, the
//! *room*. All processes share the consumer's offset, so they use up the same room rather than each
//! adding their own. A process doesn't count again until the offset leaves that range.
//!
//! A hard limit would let a few slow keys fill the backlog and block all other keys, whose events
//! come later in the stream. The limit is therefore soft:
//!
//! - Jobs held behind a dead job don't count.
//! - Forwarding continues while no job is waiting for a slot, unless the queue is paused. If a
//!   slot is idle, this also applies just below the limit, where one busy key would otherwise set the
//!   pace for all others.
//! - A backlog above the limit still accepts about one event for every two jobs that finish.

use std::ops::Range;
use std::time::Duration;

use tokio::time::Instant;

use super::DEFAULT_BACKLOG;
use crate::engine::Engine;
use crate::error::Result;
use crate::queue::Queue;
use crate::worker::jobs::leases::Leases;
use crate::worker::jobs::slot_usage::SlotUsage;

/// When the backlog is over half full, the next count waits this many times as long as the last one
/// took. This limits the share of time spent counting.
const PAUSE_FACTOR: u32 = 30;
/// Minimum and maximum of that wait.
const MIN_PAUSE: Duration = Duration::from_millis(100);
const MAX_PAUSE: Duration = Duration::from_secs(2);

pub(super) struct Backlog<'w, E: Engine> {
    max: i64,
    /// The running worker, or `None` in a test drain.
    worker: Option<&'w Leases<E>>,
    /// Forwarding can continue without a recount while the saved offset is in this range.
    capacity: Range<i64>,
    /// The saved offset and the number of live jobs at the last count.
    counted: Option<(i64, i64)>,
    next_count: Instant,
}

/// The live jobs of a queue.
struct Count {
    live: i64,
    /// Number of live jobs blocked behind a dead job in their group.
    held: i64,
    is_paused: bool,
    has_ready: bool,
    /// A group has a job to claim, or has changed since the last claim.
    has_unclaimed: bool,
}

impl<'w, E: Engine> Backlog<'w, E> {
    pub(super) fn new(max: u32, worker: Option<&'w Leases<E>>) -> Self {
        Self {
            max: max.into(),
            worker,
            capacity: 0..0,
            counted: None,
            next_count: Instant::now(),
        }
    }

    /// Returns the number of events that may be forwarded after a saved offset.
    pub(super) async fn capacity_after(&mut self, offset: i64, queue: &Queue<E>) -> Result<i64> {
        if self.capacity.contains(&offset) {
            // Shrink the range, so that a rewind can't reuse capacity that is already spent.
            self.capacity.start = offset;
        } else if self.pause().is_zero() {
            let started_at = Instant::now();
            let expected = self.counted.map_or(0, |(_, live)| live).max(self.max);
            let count = Count::of(queue, expected).await?;
            let capacity = self.capacity_for(&count, offset, self.needs_more_keys(&count, queue));
            self.capacity = offset..offset.saturating_add(capacity);
            self.counted = Some((offset, count.live));
            if count.live - count.held > self.max / 2 || self.capacity.is_empty() {
                let pause = (started_at.elapsed() * PAUSE_FACTOR).clamp(MIN_PAUSE, MAX_PAUSE);
                self.next_count = Instant::now() + pause;
            }
        } else {
            return Ok(0);
        }
        Ok(self.capacity.end - offset)
    }

    /// Whether the backlog has too few keys to keep the slots busy, however many jobs it has.
    fn needs_more_keys(&self, count: &Count, queue: &Queue<E>) -> bool {
        let Some(worker) = self.worker else {
            // A drain alternates between forwarding and claiming, so a group that is waiting for a
            // claim doesn't mean that the slots are busy.
            return !count.is_paused && !count.has_ready && count.live - count.held >= self.max;
        };
        let usage = worker.take_slot_usage(queue).unwrap_or_default();
        count.needs_more_keys(usage, self.max)
    }

    fn capacity_for(&self, count: &Count, offset: i64, needs_more_keys: bool) -> i64 {
        let jobs = (count.live - count.held).max(0);
        if needs_more_keys {
            // Double a small backlog, and grow a large one by a fixed amount.
            let growth = jobs.min(self.max.max(DEFAULT_BACKLOG.into()));
            return growth.max(self.max - jobs);
        }
        if jobs < self.max {
            return self.max - jobs;
        }
        match self.counted {
            Some((before, live)) if jobs > self.max && offset >= before => {
                let forwarded = offset - before;
                let ended = forwarded.saturating_add(live - count.live);
                // Subtract what was forwarded since the last count, because other processes may
                // already have used this allowance.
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
    fn needs_more_keys(&self, usage: SlotUsage, max: i64) -> bool {
        if self.is_paused || usage.had_surplus {
            return false;
        }
        let has_claimable = self.has_ready || self.has_unclaimed;
        if usage.filled_slots {
            // With every slot in use, more keys can't run any sooner. But a backlog that is still
            // full may consist of keys that take a slot only to fail again.
            return !has_claimable && self.live - self.held >= max;
        }
        usage.emptied_queue || !has_claimable
    }

    /// Counts the live jobs. The engine also counts done jobs up to the limit we pass, so we start
    /// with a low limit and double it as needed.
    async fn of<E: Engine>(queue: &Queue<E>, expected: i64) -> Result<Self> {
        let engine = queue.engine_if_open()?;
        let names = [&**queue.shared_name()];
        let held = queue.held_groups(usize::MAX).await?;
        let held: i64 = held.iter().map(|group| group.waiting).sum();
        let mut limit = expected.max(held);
        // Count grouped jobs first, so that a job claimed between the two reads isn't missed.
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
            is_paused: others.is_paused,
            has_ready: ready > 0,
            has_unclaimed: grouped.unclaimed_s.is_some(),
        })
    }
}

#[cfg(test)]
mod tests {
    use rstest::rstest;

    use super::*;

    #[rstest]
    #[case::a_slot_is_idle(false, 95, true)]
    #[case::all_slots_make_progress(true, 95, false)]
    #[case::all_slots_only_retry(true, 100, true)]
    fn the_backlog_grows_only_if_that_can_help(
        #[case] filled_slots: bool,
        #[case] live: i64,
        #[case] grows: bool,
    ) {
        let count = Count {
            live,
            held: 0,
            is_paused: false,
            has_ready: false,
            has_unclaimed: false,
        };
        let usage = SlotUsage {
            had_surplus: false,
            filled_slots,
            emptied_queue: true,
        };
        assert_eq!(count.needs_more_keys(usage, 100), grows);
    }
}
