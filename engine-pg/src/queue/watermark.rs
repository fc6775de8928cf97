//! Watermarks: positions in the indexes of jobs and checks before which nothing is live.
//!
//! The server keeps deleted rows and their index entries while an old snapshot may see them, for example
//! during a backup. A scan from the beginning of an index would pass all of them. So a claim starts its
//! scans at the first position that was live some jobs ago.
//!
//! A new job is behind all older ones of its priority, so it cannot be before such a position, with two
//! exceptions:
//!
//! - A transaction that wrote jobs before can commit later. So a mark, which is a time and an id, counts
//!   only after all transactions have ended that held a lock on the table when it was read.
//! - A job can become pending at an earlier position, for example after its claim lapsed. The database counts
//!   these late jobs, and a claim uses the positions only if their number has not changed.
//!
//! A [`Survey`] reads all of this in one statement after some claims. Positions are known after the third.

mod progress;
mod scans;
mod statements;

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use alkstore::engine::locked;
use alkstore::{Error, Job, Result};
use tokio::runtime::Handle;

use crate::Postgres;
use crate::statement::Scope;
use progress::{Begun, Progress, Survey};

pub(super) use progress::Starts;
pub(super) use scans::{Line, Origin, Scans, Start};
pub(crate) use statements::{TOOK_LONG, late_jobs};
pub(super) use statements::{count_late, survey};

/// Maximum number of queues whose positions are kept.
const MAX_QUEUES: usize = 1000;

/// Positions of live jobs in the queues that this process claims from.
#[derive(Debug, Default)]
pub(crate) struct Watermarks(Mutex<HashMap<String, Progress>>);

impl Watermarks {
    fn progress(&self) -> MutexGuard<'_, HashMap<String, Progress>> {
        locked(&self.0)
    }

    /// Records the jobs of a claim, and the time that it took.
    pub(super) fn record(&self, queue: &str, jobs: &[Job], took: Duration) {
        let mut queues = self.progress();
        if !queues.contains_key(queue) {
            if queues.len() >= MAX_QUEUES {
                let oldest = queues.values().map(|progress| progress.surveyed).min();
                queues.retain(|_, progress| Some(progress.surveyed) != oldest);
            }
            queues.insert(queue.to_owned(), Progress::new());
        }
        let Some(progress) = queues.get_mut(queue) else {
            return;
        };
        progress.record(jobs, took);
    }
}

impl Postgres {
    /// Returns the positions that a claim starts its scans from. There are none if it should scan from the
    /// beginning.
    pub(super) async fn scan_starts(&self, queue: &str) -> Option<Arc<Starts>> {
        let inner = self.inner();
        // Late jobs are recognized by the server's clock.
        if inner.clock_offset() != 0 {
            return None;
        }
        let begun = match inner.watermarks.progress().get_mut(queue) {
            None => return None,
            Some(progress) if !progress.is_survey_due() => return progress.starts(),
            Some(progress) => progress.begin_survey(),
        };
        // A claim does not wait for a full survey. Its own positions stay right.
        match Handle::try_current() {
            Ok(runtime) if begun.is_full => {
                let (engine, queue) = (self.clone(), queue.to_owned());
                runtime.spawn(async move { engine.run_survey(&queue, begun).await });
            }
            _ => self.run_survey(queue, begun).await,
        }
        inner.watermarks.progress().get(queue)?.starts()
    }

    /// Returns `true` if the last survey of a queue has found an old snapshot.
    pub(super) fn is_held(&self, queue: &str) -> bool {
        let queues = self.inner().watermarks.progress();
        queues.get(queue).is_some_and(|progress| progress.is_held)
    }

    /// Returns the known positions of such a queue.
    pub(super) fn held_starts(&self, queue: &str) -> Option<Arc<Starts>> {
        let queues = self.inner().watermarks.progress();
        let is_useful = |progress: &&Progress| progress.is_held && self.inner().clock_offset() == 0;
        queues.get(queue).filter(is_useful)?.starts()
    }

    async fn run_survey(&self, queue: &str, begun: Begun) {
        let survey = self.survey(queue, &begun.from).await;
        if let Err(error) = &survey {
            tracing::debug!(error = %format_args!("{error:#}"), queue, "reading positions of live jobs failed");
        }
        if let Some(progress) = self.inner().watermarks.progress().get_mut(queue) {
            progress.end_survey(begun.number, survey.ok());
        }
    }

    async fn survey(&self, queue: &str, from: &Starts) -> Result<Survey> {
        let (inner, survey) = (self.inner(), &self.inner().statements.queue.survey);
        let arguments = || from.add_to(inner.arguments().add(queue));
        let rows = inner.run(Scope::AutoCommit, survey, arguments).await?;
        let row = rows.first().ok_or_else(|| {
            Error::transient("reading positions of live jobs", "the server sent no row")
        })?;
        let survey = Survey::read(row)?;
        let renewal = &inner.statements.renewal;
        renewal.run_if_due(inner, survey.next_id()).await;
        Ok(survey)
    }
}
