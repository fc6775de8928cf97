//! Counting each of a queue's jobs in exactly one [`Status`].
//!
//! Engines don't count retrying jobs, and count a suspended workflow twice. A sample tells these
//! apart. The jobs beyond the sample keep the engine's coarser state, so the counts still add up,
//! and the number of retrying jobs is a lower bound.

use std::ops::{Index, IndexMut};

use alkstore::engine::{Operate as _, Policies as _};
use alkstore::{BoxedStore, Count, JobState, QueueStats};

use super::{List, Listed, Sample, Status};
use crate::{Result, label};

/// Counting takes time for each job, so a higher cap would slow down the pages of large queues.
const MAX_COUNT: i64 = 1000;
/// A list of queues samples at most this many of them, because each takes several queries.
const MAX_SAMPLED_QUEUES: usize = 24;

#[derive(Debug, Clone, Copy, Default)]
pub struct Counts {
    by_status: [Count; Status::ALL.len()],
    /// Whether retrying jobs beyond the sample may be counted as delayed or waiting.
    is_coarse: bool,
}

impl Index<Status> for Counts {
    type Output = Count;

    fn index(&self, status: Status) -> &Count {
        &self.by_status[status as usize]
    }
}

impl IndexMut<Status> for Counts {
    fn index_mut(&mut self, status: Status) -> &mut Count {
        &mut self.by_status[status as usize]
    }
}

impl Counts {
    /// Counts the jobs of several queues, which share the budget for their samples.
    pub async fn of_queues(
        store: &BoxedStore,
        queues: &[QueueStats],
        now: i64,
    ) -> Result<Vec<Self>> {
        let not_due = |queue: &QueueStats| queue.delayed.at_least + queue.waiting.at_least;
        let mut counts = Vec::from_iter(queues.iter().map(Self::of_stats));
        let mut sampled = Vec::from_iter(
            queues
                .iter()
                .zip(&mut counts)
                .filter(|(queue, _)| not_due(queue) > 0),
        );
        // The largest queues are sampled. The smaller ones among them go first, and leave most of
        // their share to the rest.
        sampled.sort_by_key(|(queue, _)| not_due(queue));
        let (mut budget, total) = (Sample::JOBS, sampled.len());
        for (position, (queue, counts)) in sampled.into_iter().enumerate() {
            let left = total - position;
            let share = if left <= MAX_SAMPLED_QUEUES {
                budget / left
            } else {
                0
            };
            let sample = Sample::of_not_due(store, &label::from_stats(queue), share, now).await?;
            budget -= sample.jobs.len();
            counts.refine(&sample);
        }
        Ok(counts)
    }

    pub async fn of_queue(store: &BoxedStore, label: &str, sample: &Sample) -> Result<Self> {
        let stored = label::to_stored(label);
        let names = [stored.as_str()];
        // Count one past the cap to find out whether it was exceeded.
        let jobs = store.engine().count_jobs(&names, MAX_COUNT + 1).await?;
        let jobs = jobs.into_iter().next().unwrap_or_default();
        let others = store
            .engine()
            .count_policy_jobs(&names, MAX_COUNT + 1)
            .await?;
        let others = others.into_iter().next().unwrap_or_default();
        let mut counts = Self::default();
        for (status, count) in [
            (Status::Ready, jobs.ready + others.opened),
            (Status::Processing, jobs.processing),
            (Status::Lapsed, jobs.lapsed),
            (Status::Waiting, others.waiting),
            (Status::Suspended, others.suspended),
            (Status::Delayed, jobs.delayed),
            (Status::Dead, jobs.dead),
            (Status::Done, others.done),
            (Status::Cancelled, others.cancelled),
        ] {
            counts[status] = Count {
                at_least: count.min(MAX_COUNT).unsigned_abs(),
                is_more: count > MAX_COUNT,
            };
        }
        counts.refine(sample);
        // Engines don't count expired jobs.
        let sampled = Self::of_jobs(&sample.jobs, sample.unfinished.contains(&List::EXPIRING));
        counts[Status::Expired] = sampled[Status::Expired];
        if sample.is_complete() && !counts[Status::Ready].is_more {
            counts[Status::Ready] = sampled[Status::Ready];
        }
        Ok(counts)
    }

    /// Counts some of a sample's jobs.
    pub fn of_jobs<'j>(jobs: impl IntoIterator<Item = &'j Listed>, is_more: bool) -> Self {
        let mut counts = Self::default();
        for status in Status::ALL {
            // A sample has no finished jobs.
            counts[status].is_more = is_more || matches!(status, Status::Done | Status::Cancelled);
        }
        for listed in jobs {
            counts[listed.status].at_least += 1;
        }
        counts
    }

    /// Says what the jobs that are counted in this state are known to be.
    pub fn label(&self, status: Status) -> String {
        let may_be_retrying = self.is_coarse && matches!(status, Status::Delayed | Status::Waiting);
        format!(
            "{}{}",
            status.name(),
            if may_be_retrying { " or retrying" } else { "" }
        )
    }

    pub fn sum(&self, includes: impl Fn(Status) -> bool) -> Count {
        let counts = Status::ALL.into_iter().filter(|status| includes(*status));
        counts.fold(Count::default(), |sum, status| Count {
            at_least: sum.at_least + self[status].at_least,
            is_more: sum.is_more || self[status].is_more,
        })
    }

    fn of_stats(queue: &QueueStats) -> Self {
        let mut counts = Self::default();
        for (status, count) in [
            (Status::Ready, queue.ready),
            (Status::Processing, queue.processing),
            (Status::Lapsed, queue.lapsed),
            (Status::Waiting, queue.waiting),
            (Status::Delayed, queue.delayed),
            (Status::Dead, queue.dead),
            (Status::Done, queue.done),
        ] {
            counts[status] = count;
        }
        if queue.delayed.at_least + queue.waiting.at_least > 0 {
            counts[Status::Suspended] = queue.suspended;
        }
        counts
    }

    /// Splits the engine's delayed and waiting jobs into the states that they are shown in.
    fn refine(&mut self, sample: &Sample) {
        let mut unsampled = Self::default();
        if sample
            .unfinished
            .iter()
            .any(|list| List::NOT_DUE.contains(list))
        {
            unsampled = self.without(sample);
            unsampled[Status::Retrying].is_more = true;
            self.is_coarse = true;
        }
        let sampled = Self::of_jobs(&sample.jobs, false);
        for status in [
            Status::Waiting,
            Status::Retrying,
            Status::Suspended,
            Status::Delayed,
        ] {
            self[status] = unsampled[status];
            self[status].at_least += sampled[status].at_least;
        }
    }

    /// Takes the sampled jobs out of the engine's counts, and the suspended workflows out of the
    /// delayed and waiting jobs.
    fn without(mut self, sample: &Sample) -> Self {
        let mut take = |status: Status, count: u64| {
            let taken = count.min(self[status].at_least);
            self[status].at_least -= taken;
            taken
        };
        for listed in &sample.jobs {
            take(Status::Suspended, listed.wait.is_some().into());
            if listed.job.state == JobState::Waiting {
                take(Status::Waiting, 1);
            } else if listed.status.is_ahead() {
                take(Status::Delayed, 1);
            }
        }
        let suspended = take(Status::Suspended, u64::MAX);
        let delayed = take(Status::Delayed, suspended);
        let waiting = take(Status::Waiting, suspended - delayed);
        self[Status::Suspended].at_least = delayed + waiting;
        self
    }
}
