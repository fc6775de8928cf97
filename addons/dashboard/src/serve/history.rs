//! In-memory history of queue depths, for the backlog charts. On a large database, pages also
//! reuse the latest sample instead of counting jobs themselves.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, MutexGuard};
use std::time::{Duration, Instant};

use alkstore::{QueueStats, Stats};
use alkstore_diagnosis::label;
use tokio::runtime::Handle;

use super::Dashboard;

/// Time between two samples.
const INTERVAL: Duration = Duration::from_secs(5);
/// Number of samples: ten minutes.
const SAMPLES: usize = 120;

/// Statistics that counted more jobs than this are too slow to collect for every request.
const MAX_CHEAP_COUNT: u64 = 2000;

#[derive(Debug, Default)]
pub(super) struct History {
    /// Recent samples, oldest first. Each maps queue labels to backlog sizes.
    depths: VecDeque<BTreeMap<String, u64>>,
    /// The latest statistics, if they were expensive.
    cached: Option<(Instant, Stats)>,
}

impl History {
    pub(super) fn invalidate(&mut self) {
        self.cached = None;
    }

    fn cache(&mut self, stats: &Stats) {
        let counts = stats.queues.iter().flat_map(|queue| {
            [
                queue.ready,
                queue.delayed,
                queue.waiting,
                queue.dead,
                queue.done,
            ]
        });
        let counted: u64 = counts.map(|count| count.at_least).sum();
        self.cached = (counted > MAX_CHEAP_COUNT).then(|| (Instant::now(), stats.clone()));
    }

    fn add(&mut self, stats: &Stats) {
        self.cache(stats);
        if self.depths.len() == SAMPLES {
            self.depths.pop_front();
        }
        let depth = |queue: &QueueStats| {
            // A workflow that has given up its place in a group counts as waiting, but isn't due.
            let parked = queue
                .suspended
                .at_least
                .saturating_sub(queue.delayed.at_least);
            queue.ready.at_least
                + queue.lapsed.at_least
                + queue.waiting.at_least.saturating_sub(parked)
        };
        let depths = stats
            .queues
            .iter()
            .map(|queue| (label::from_stats(queue), depth(queue)));
        self.depths.push_back(depths.collect());
    }

    /// Returns the samples of a queue, oldest first.
    pub(super) fn of(&self, queue: &str) -> Vec<u64> {
        let depths = self
            .depths
            .iter()
            .map(|sample| sample.get(queue).copied().unwrap_or(0));
        depths.collect()
    }
}

impl Dashboard {
    /// Returns statistics, which may be a few seconds old if there are many jobs.
    pub(super) async fn stats(&self) -> alkstore::Result<Stats> {
        // The age limit lets errors show if sampling fails or hangs.
        if let Some((at, stats)) = &self.history().cached
            && at.elapsed() < 2 * INTERVAL
        {
            return Ok(stats.clone());
        }
        let stats = self.store.stats().await?;
        self.history().cache(&stats);
        Ok(stats)
    }

    pub(super) fn history(&self) -> MutexGuard<'_, History> {
        alkstore::engine::locked(&self.history)
    }
}

/// Spawns a task that takes samples until the dashboard is dropped or the store is closed.
pub(super) fn record(dashboard: &Arc<Dashboard>) {
    let Ok(runtime) = Handle::try_current() else {
        return;
    };
    let dashboard = Arc::downgrade(dashboard);
    runtime.spawn(async move {
        loop {
            let Some(store) = dashboard.upgrade().map(|dashboard| dashboard.store.clone()) else {
                return;
            };
            let stats = store.stats().await;
            if let (Ok(stats), Some(dashboard)) = (stats, dashboard.upgrade()) {
                dashboard.history().add(&stats);
                dashboard.checks().has_many_names = !stats.truncated.is_empty();
            }
            if store.is_closed() {
                return;
            }
            drop(store);
            tokio::time::sleep(INTERVAL).await;
        }
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_samples_are_dropped() {
        let mut history = History::default();
        for _ in 0..SAMPLES + 5 {
            history.add(&Stats::default());
        }
        assert_eq!(history.of("mail"), [0; SAMPLES]);
    }
}
