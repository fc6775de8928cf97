//! Leaving out the jobs of a batch that a later one with the same unique key overrides.
//!
//! Each replacement leaves a row version on Postgres, which the next one must step over. So a batch
//! that repeats a key would take quadratic time.

use rustc_hash::FxHashMap;

use crate::engine::{EnqueueOutcome, Enqueued, KeyedEnqueue, OnConflict, Results};

/// Smaller batches aren't worth searching.
const MIN_JOBS: usize = 16;

/// For each job of a batch, the position of the sent job whose result it gets. Empty if all were sent.
pub(super) struct Repeats(Vec<usize>, OnConflict);

impl Repeats {
    /// Of a key's jobs that follow each other in one group, keeps the first two and the last. The
    /// second one's result holds for those in between. All other options are the same in a batch.
    pub(super) fn remove_from(jobs: &mut Results<KeyedEnqueue<'_>>) -> Self {
        if jobs.len() < MIN_JOBS {
            return Self(Vec::new(), OnConflict::Keep);
        }
        let on_conflict = jobs[0].on_conflict;
        // The latest run of each key: its length, and the positions of its second and last jobs.
        let mut runs = FxHashMap::<&str, (usize, usize, usize)>::default();
        let mut stand_ins = Vec::from_iter(0..jobs.len());
        for (n, job) in jobs.iter().enumerate() {
            let (length, second, last) = runs.entry(job.key).or_insert((0, n, n));
            if jobs[*last].job.group != job.job.group {
                *length = 0;
            }
            *length += 1;
            match length {
                2 => *second = n,
                4.. => stand_ins[*last] = *second,
                _ => {}
            }
            *last = n;
        }
        let (mut kept, mut positions) = (Results::new(), Vec::with_capacity(jobs.len()));
        for (n, stand_in) in stand_ins.into_iter().enumerate() {
            if stand_in == n {
                positions.push(kept.len());
                kept.push(jobs[n]);
            } else {
                positions.push(positions[stand_in]);
            }
        }
        *jobs = kept;
        Self(positions, on_conflict)
    }

    /// Returns a result for each job of the whole batch.
    pub(super) fn restore(self, mut results: Results<Enqueued>) -> Results<Enqueued> {
        let Self(positions, on_conflict) = self;
        if positions.is_empty() {
            return results;
        }
        let take = |position| {
            let result: &mut Enqueued = results.get_mut(position)?;
            let first = *result;
            if first.outcome == EnqueueOutcome::New {
                result.outcome = match on_conflict {
                    OnConflict::Keep => EnqueueOutcome::Kept,
                    OnConflict::Replace | OnConflict::RunAgain => EnqueueOutcome::Replaced,
                };
            }
            Some(first)
        };
        positions.into_iter().filter_map(take).collect()
    }
}
