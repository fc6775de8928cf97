//! The statistics of queues, joined with their activity.

use std::collections::BTreeMap;

use alkstore::{Count, QueueActivity, QueueStats, Stats};
use alkstore_diagnosis::label;

/// The most queues that `Store::stats` returns.
const MAX_QUEUES: usize = 1000;

/// A queue that has jobs or was active lately.
#[derive(Default)]
pub(super) struct Overview<'q> {
    pub(super) stats: Option<&'q QueueStats>,
    pub(super) activity: Option<&'q QueueActivity>,
}

impl Overview<'_> {
    pub(super) fn count(&self, of: fn(&QueueStats) -> Count) -> Count {
        self.stats.map(of).unwrap_or_default()
    }

    pub(super) fn is_paused(&self) -> bool {
        self.stats.is_some_and(|stats| stats.is_paused)
    }

    pub(super) fn oldest_ready_s(&self) -> Option<i64> {
        self.stats?.oldest_ready_s
    }

    /// Returns the number of seconds since any worker recorded activity.
    pub(super) fn idle_s(&self) -> Option<i64> {
        Some(self.activity?.workers.first()?.age_s)
    }
}

/// Merges statistics and activity, keyed by queue label. Also returns whether queues were left out.
pub(super) fn join<'q>(
    stats: &'q Stats,
    activity: &'q [QueueActivity],
) -> (BTreeMap<String, Overview<'q>>, bool) {
    let mut is_cut = stats.truncated.contains(&"queues");
    let mut queues = BTreeMap::<_, Overview<'_>>::new();
    for queue in &stats.queues {
        queues.entry(label::from_stats(queue)).or_default().stats = Some(queue);
    }
    for queue in activity {
        let label = label::from_activity(queue);
        // If the statistics were truncated, a queue missing from them may still have jobs. Omit it
        // rather than show it as empty.
        if queues.len() < MAX_QUEUES || queues.contains_key(&label) {
            queues.entry(label).or_default().activity = Some(queue);
        } else {
            is_cut = true;
        }
    }
    (queues, is_cut)
}
