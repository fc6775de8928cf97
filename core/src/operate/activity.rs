//! The recent work of workers, by queue.

use std::collections::BTreeMap;

use serde::Serialize;

use crate::engine::{ActivityRow, AttemptCounts, Engine};
use crate::error::Result;
use crate::name;
use crate::store::Store;

/// Number of minutes in [`ActivityRow::MINUTE_KEPT_S`].
const MINUTES: usize = 60;
/// Maximum number of rows of each kind: an hour of a thousand queues.
const MAX_ROWS: i64 = 60_000;

/// The recent work in a queue, see [`Store::activity`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct QueueActivity {
    /// Name of the queue, or of the outbox.
    pub name: String,
    /// It is the queue of an outbox.
    pub is_outbox: bool,
    /// Attempts that were recorded in each of 60 minutes. The last is the current minute.
    pub minutes: Vec<AttemptCounts>,
    /// Up to 32 workers of the last day, the latest first.
    pub workers: Vec<WorkerActivity>,
}

/// The work of one run of a worker in a queue.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct WorkerActivity {
    /// Name that the worker claims jobs by.
    pub name: String,
    /// Seconds since its last record. It may be idle, at a long job, or gone.
    pub age_s: i64,
    /// Attempts since it entered the list.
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

    /// Returns the sum of all minutes.
    #[must_use]
    pub fn last_hour(&self) -> AttemptCounts {
        let mut sum = AttemptCounts::default();
        for minute in &self.minutes {
            sum += *minute;
        }
        sum
    }
}

impl<E: Engine> Store<E> {
    /// Returns the queues in which workers ended attempts during the last day, in the order of
    /// [`Store::stats`], which lacks a queue that has no jobs left.
    ///
    /// The counts are for people, not for accounts: they are about ten seconds late, and lack what a worker could
    /// not [record](crate::worker::Worker::record_activity). Beyond a thousand busy queues the oldest minutes
    /// are left out. Exports and copies have no activity, and neither has an engine that does not store it.
    ///
    /// # Errors
    ///
    /// [`Error::Database`](crate::Error::Database).
    ///
    /// # Cancel safety
    ///
    /// Nothing changes.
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
        let mut rows = self.live()?.list_activity(MAX_ROWS).await?;
        // Only a record deletes old rows.
        rows.retain(|row| {
            (-ActivityRow::MAX_AHEAD_S..ActivityRow::WORKER_KEPT_S).contains(&row.age_s)
        });
        rows.sort_unstable_by(|a, b| (a.age_s, &a.worker).cmp(&(b.age_s, &b.worker)));
        let mut queues = BTreeMap::new();
        for row in rows {
            let queue = queues
                .entry(row.queue)
                .or_insert_with_key(|name| QueueActivity::new(name));
            let (age_s, attempts) = (row.age_s.max(0), row.attempts);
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
