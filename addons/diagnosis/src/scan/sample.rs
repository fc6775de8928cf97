//! The first jobs of each of a queue's lists, within one budget.

use alkstore::{BoxedStore, Job};

use super::{Cursor, List, Listed, read};
use crate::Result;
use crate::output::truncate;

/// A sample ends once it has read this many bytes.
const MAX_BYTES: usize = 8 << 20;
/// Each round gives what the shorter lists have left of the budget to the longer ones.
const MAX_ROUNDS: usize = 3;

/// Jobs without their payloads.
#[derive(Default)]
pub struct Sample {
    pub jobs: Vec<Listed>,
    /// The lists that have further jobs.
    pub unfinished: Vec<List>,
}

/// Part of a list.
#[derive(Clone, Copy)]
struct Range {
    from: Cursor,
    /// Whether it ends at the first job that isn't due, or that hasn't expired in a list by expiry.
    is_due_only: bool,
}

impl Sample {
    /// The budget for a page: enough for exact counts in most queues, and quick enough to read for every request.
    pub const JOBS: usize = 1200;

    /// Samples all live and dead jobs.
    pub async fn of_queue(
        store: &BoxedStore,
        label: &str,
        budget: usize,
        now: i64,
    ) -> Result<Self> {
        let others = [List::READY, List::OPENED, List::PROCESSING, List::DEAD];
        let mut ranges = not_due(now);
        ranges.extend(others.map(|list| Range::from(Cursor::start(list))));
        // These lists start with the jobs that are already due or have expired. Those get their own share,
        // so that they can't use up that of the later ones.
        ranges.extend([List::DELAYED, List::EXPIRING].map(|list| Range {
            from: Cursor::start(list),
            is_due_only: true,
        }));
        Self::read(store, label, ranges, budget, now).await
    }

    /// Samples only the lists in [`List::NOT_DUE`].
    pub(crate) async fn of_not_due(
        store: &BoxedStore,
        label: &str,
        budget: usize,
        now: i64,
    ) -> Result<Self> {
        Self::read(store, label, not_due(now), budget, now).await
    }

    pub fn is_complete(&self) -> bool {
        self.unfinished.is_empty()
    }

    async fn read(
        store: &BoxedStore,
        label: &str,
        mut ranges: Vec<Range>,
        budget: usize,
        now: i64,
    ) -> Result<Self> {
        let (mut jobs, mut bytes) = (Vec::new(), 0);
        for _ in 0..MAX_ROUNDS {
            let share = (budget - jobs.len()).checked_div(ranges.len()).unwrap_or(0);
            for range in std::mem::take(&mut ranges) {
                if share == 0 || bytes >= MAX_BYTES {
                    ranges.push(range);
                    continue;
                }
                let mut chunk = read(store, label, range.from, share).await?;
                bytes += chunk.jobs.iter().map(Job::page_bytes).sum::<usize>();
                let is_ahead = |job: &Job| match range.from.list {
                    List::EXPIRING => job.expires_at > Some(now),
                    _ => job.run_at > now,
                };
                if let Some(end) = chunk
                    .jobs
                    .iter()
                    .position(is_ahead)
                    .filter(|_| range.is_due_only)
                {
                    chunk.jobs.truncate(end);
                    chunk.next = None;
                }
                jobs.extend(chunk.jobs.into_iter().map(without_data));
                ranges.extend(chunk.next.map(|from| Range { from, ..range }));
            }
        }
        // A job may have moved to another list between two reads.
        jobs.sort_by_key(|job| job.id);
        jobs.dedup_by_key(|job| job.id);
        Ok(Self {
            jobs: Listed::of_all(store, jobs, now).await?,
            unfinished: ranges.iter().map(|range| range.from.list).collect(),
        })
    }
}

impl From<Cursor> for Range {
    fn from(from: Cursor) -> Self {
        Self {
            from,
            is_due_only: false,
        }
    }
}

fn not_due(now: i64) -> Vec<Range> {
    let starts = List::NOT_DUE
        .iter()
        .map(|list| Cursor::start(*list).skip_until(now));
    starts.map(Range::from).collect()
}

fn without_data(mut job: Job) -> Job {
    /// More than an error's group depends on.
    const MAX_ERROR_CHARS: usize = 2000;
    (job.payload, job.progress) = (Vec::new(), None);
    job.last_error = job
        .last_error
        .map(|error| truncate(&error, MAX_ERROR_CHARS));
    job
}
