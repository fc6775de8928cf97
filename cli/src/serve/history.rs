//! In-memory history of queue depths, for the backlog charts.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, MutexGuard};
use std::time::Duration;

use alkstore::{QueueStats, Stats};
use tokio::runtime::Handle;

use super::Dashboard;
use crate::label;

/// Time between two samples.
const INTERVAL: Duration = Duration::from_secs(5);
/// Number of samples: ten minutes.
const SAMPLES: usize = 120;

/// Recent samples, oldest first. Each maps queue labels to backlog sizes.
#[derive(Debug, Default)]
pub(super) struct History(VecDeque<BTreeMap<String, u64>>);

impl History {
    fn add(&mut self, stats: &Stats) {
        if self.0.len() == SAMPLES {
            self.0.pop_front();
        }
        let depth = |queue: &QueueStats| {
            queue.ready.at_least + queue.lapsed.at_least + queue.waiting.at_least
        };
        let depths = stats
            .queues
            .iter()
            .map(|queue| (label::from_stats(queue), depth(queue)));
        self.0.push_back(depths.collect());
    }

    /// Returns the samples of a queue, oldest first.
    pub(super) fn of(&self, queue: &str) -> Vec<u64> {
        let depths = self
            .0
            .iter()
            .map(|sample| sample.get(queue).copied().unwrap_or(0));
        depths.collect()
    }
}

impl Dashboard {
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
