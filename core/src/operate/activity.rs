//! Recent worker activity, per queue.
//!
//! A healthy queue is usually empty, so job counts can't show that it is working. Workers record
//! their attempt counts for that purpose. See `docs/decisions/operating.md`.

use std::collections::BTreeMap;

use serde::Serialize;

use crate::engine::{ActivityRow, AttemptCounts, Engine};
use crate::error::Result;
use crate::name;
use crate::store::Store;

/// Number of minutes in [`ActivityRow::MINUTE_KEPT_S`].
const MINUTES: usize = 60;
/// Row limit for each kind of row (per minute and per worker). Covers an hour for 1000 queues.
const MAX_ROWS: i64 = 60_000;

/// A queue's recent activity, returned by [`Store::activity`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct QueueActivity {
    /// Name of the queue, or of the outbox.
    pub name: String,
    /// Whether this queue backs an outbox.
    pub is_outbox: bool,
    /// Attempts recorded in each of the last 60 minutes, ending with the current minute.
    pub minutes: Vec<AttemptCounts>,
    /// Up to 32 workers that were active in the last day, most recent first.
    pub workers: Vec<WorkerActivity>,
}

/// One worker's activity in a queue. Each call to `Worker::run` has its own entry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct WorkerActivity {
    /// The name under which the worker claims jobs.
    pub name: String,
    /// Seconds since the worker last recorded activity. A high value can mean that it is idle, busy
    /// with a long job, or no longer running.
    pub age_s: i64,
    /// The worker's attempts since this entry was created.
    pub attempts: AttemptCounts,
}

impl QueueActivity {
    fn new(queue: &str) -> Self {
        let outbox = name::outbox_of(queue);
        Self {
            name: outbox.unwrap_or(queue).to_owned(),
            is_outbox: outbox.is_some(),
            minutes: vec![AttemptCounts::default(); MINUTES],
            workers: Vec::new(),
        }
    }

    /// Returns the total attempt counts for the last 60 minutes.
    #[must_use]
    pub fn last_hour(&self) -> AttemptCounts {
        let mut sum = AttemptCounts::default();
        for minute in &self.minutes {
            sum += *minute;
        }
        sum
    }
}

/// Returns whether the rows of either kind that would be reported have exceeded the limit.
fn is_incomplete(rows: &[ActivityRow]) -> bool {
    let (mut workers, mut minutes) = (0, 0);
    for row in rows {
        match row.worker {
            Some(_) => workers += 1,
            None => minutes += i64::from(row.age_s < ActivityRow::MINUTE_KEPT_S),
        }
    }
    workers > MAX_ROWS || minutes > MAX_ROWS
}

/// # Recent activity
impl<E: Engine> Store<E> {
    /// Returns the activity of each queue in which a worker finished an attempt or a step in the last day.
    ///
    /// Queues are in the same order as in [`Store::stats`]. Unlike that method, this one also
    /// reports queues that have no jobs left.
    ///
    /// The counts are approximate, so don't use them for accounting. They lag by about ten seconds
    /// and omit attempts that a worker failed to [record](crate::worker::Worker::record_activity).
    /// They also miss a killed worker's last seconds, deaths from lease or job expiry, and work outside
    /// `Worker::run`. With more than 1000 busy queues, the oldest minutes are omitted, and the store
    /// logs a warning once. The same happens to workers' entries beyond 60,000.
    ///
    /// Activity is not exported or copied. The result is empty if the engine doesn't store it.
    ///
    /// # Errors
    ///
    /// [`Error::Database`](crate::Error::Database) if the database call fails.
    ///
    /// # Cancel safety
    ///
    /// This method only reads, so it is cancel safe.
    ///
    /// ```
    /// # use alkstore::{Engine, Result, Store};
    /// # async fn example<E: Engine>(store: Store<E>) -> Result<()> {
    /// for queue in store.activity().await? {
    ///     println!("{}: {} done in the last hour", queue.name, queue.last_hour().done);
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn activity(&self) -> Result<Vec<QueueActivity>> {
        let mut rows = self.engine_if_open()?.list_activity(MAX_ROWS + 1).await?;
        // Old rows are only deleted when a worker records activity, so an idle queue can still have
        // some.
        rows.retain(|row| {
            (-ActivityRow::MAX_AHEAD_S..ActivityRow::WORKER_KEPT_S).contains(&row.age_s)
        });
        if is_incomplete(&rows) && self.first_omits_activity() {
            tracing::warn!(
                limit = MAX_ROWS,
                "activity is incomplete: there are too many rows, so the oldest are omitted"
            );
        }
        rows.sort_unstable_by(|a, b| (a.age_s, &a.worker).cmp(&(b.age_s, &b.worker)));
        let mut queues = BTreeMap::new();
        for row in rows {
            let queue = queues
                .entry(row.queue)
                .or_insert_with_key(|name| QueueActivity::new(name));
            let age_s = row.age_s.max(0);
            let attempts = row.attempts;
            let minutes_ago = usize::try_from(age_s / 60).unwrap_or(MINUTES);
            if let Some(name) = row.worker {
                queue.workers.push(WorkerActivity {
                    name,
                    age_s,
                    attempts,
                });
            } else if let Some(minute) = queue.minutes.iter_mut().nth_back(minutes_ago) {
                *minute += attempts;
            }
        }
        Ok(queues.into_values().collect())
    }
}
