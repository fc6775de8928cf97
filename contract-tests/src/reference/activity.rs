//! Attempts of workers, by minute and by worker.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use alkstore::engine::{ActivityRow, AttemptCounts};

#[derive(Debug, Clone, Default)]
pub(super) struct Activity {
    /// Attempts by the start of their minute and by queue.
    minutes: BTreeMap<(i64, String), AttemptCounts>,
    /// Time of the last record and all attempts, by queue and worker.
    workers: BTreeMap<(String, String), (i64, AttemptCounts)>,
}

impl Activity {
    pub(super) fn record(&mut self, now: i64, worker: &str, queues: &[(&str, AttemptCounts)]) {
        for &(queue, counts) in queues {
            *self
                .minutes
                .entry((now / 60 * 60, queue.into()))
                .or_default() += counts;
            let (at, sum) = self
                .workers
                .entry((queue.into(), worker.into()))
                .or_default();
            *at = now;
            *sum += counts;
            let mut ranked =
                Vec::from_iter(self.workers.keys().filter(|key| key.0 == queue).cloned());
            ranked.sort_by_key(|key| (key.1 != worker, Reverse(self.workers[key].0)));
            for (key, _) in ranked
                .iter()
                .zip(0..)
                .filter(|(_, rank)| *rank >= ActivityRow::MAX_WORKERS)
            {
                self.workers.remove(key);
            }
        }
        let stays =
            |at, kept_s| (-ActivityRow::MAX_AHEAD_S..kept_s).contains(&now.saturating_sub(at));
        self.minutes
            .retain(|(at, _), _| stays(*at, ActivityRow::MINUTE_KEPT_S));
        self.workers
            .retain(|_, (at, _)| stays(*at, ActivityRow::WORKER_KEPT_S));
    }

    pub(super) fn list(&self, now: i64, limit: i64) -> Vec<ActivityRow> {
        let row = |queue: &str, worker, at, attempts| {
            let mut row = ActivityRow::default();
            (row.queue, row.worker) = (queue.into(), worker);
            (row.age_s, row.attempts) = (now.saturating_sub(at), attempts);
            row
        };
        let latest = |mut rows: Vec<ActivityRow>| {
            rows.sort_by_key(|row| row.age_s);
            rows.truncate(usize::try_from(limit).unwrap_or(0));
            rows
        };
        let minutes = self
            .minutes
            .iter()
            .map(|((at, queue), sum)| row(queue, None, *at, *sum));
        let workers = self
            .workers
            .iter()
            .map(|((queue, worker), (at, sum))| row(queue, Some(worker.clone()), *at, *sum));
        [latest(minutes.collect()), latest(workers.collect())].concat()
    }
}
