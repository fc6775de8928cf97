//! Skipping dead index entries when claiming.
//!
//! Postgres keeps deleted rows and their index entries while any snapshot might see them, for
//! example during a backup. A claim that scanned from the start of an index would step over every
//! job finished since. Each process therefore remembers *watermarks*, index positions before which
//! nothing is live, and starts its scans there.
//!
//! Every so often, a claim runs a [`Survey`]. This statement reads the first live position in each
//! index, and a *mark*: the current time and the next job id. New jobs normally sort after the
//! mark, so a watermark is the lower of the first live position and an earlier survey's mark.
//!
//! # Invariants
//!
//! Claims can't see a job that is before a watermark. There are two ways for one to get there:
//!
//! - An earlier insert commits after the survey. To prevent this, a mark isn't used until every
//!   transaction that had a write lock on `jobs` or `group_checks` at the time has ended. Writers
//!   must take that lock before drawing an id.
//! - A job becomes pending at an earlier position, for example when its lease expires. Every write
//!   that creates such a *late job* must increment a sequence. Claims ignore their watermarks if
//!   the sequence has changed.
//!
//! If the server's clock moves backwards, a job can still be hidden until the next full survey.
//!
//! [`progress`] schedules surveys and computes the watermarks, and [`scans`] builds the SQL that
//! uses them. See `docs/decisions/postgres-watermarks.md`.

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
use crate::thresholds::Thresholds;
use progress::{Begun, Progress, Survey};

pub(super) use progress::Starts;
pub(super) use scans::{Line, Origin, Scans, Start};
pub(crate) use statements::{TOOK_LONG, late_jobs};
pub(super) use statements::{count_late, survey};

/// Maximum number of queues to track. The least recently surveyed queue is evicted.
const MAX_QUEUES: usize = 1000;

/// Watermarks for the queues that this process claims from.
#[derive(Debug)]
pub(crate) struct Watermarks {
    queues: Mutex<HashMap<String, Progress>>,
    thresholds: Thresholds,
}

impl Watermarks {
    pub(crate) fn new(thresholds: Thresholds) -> Self {
        Self {
            queues: Mutex::default(),
            thresholds,
        }
    }

    fn progress(&self) -> MutexGuard<'_, HashMap<String, Progress>> {
        locked(&self.queues)
    }

    /// Records a claim's jobs and duration, which determine when the next survey is due.
    pub(super) fn record(&self, queue: &str, jobs: &[Job], took: Duration) {
        let mut queues = self.progress();
        if !queues.contains_key(queue) {
            if queues.len() >= MAX_QUEUES {
                let oldest = queues.values().map(|progress| progress.surveyed).min();
                queues.retain(|_, progress| Some(progress.surveyed) != oldest);
            }
            queues.insert(queue.to_owned(), Progress::new(self.thresholds));
        }
        let Some(progress) = queues.get_mut(queue) else {
            return;
        };
        progress.record(jobs, took);
    }
}

impl Postgres {
    /// Returns the watermarks for a claim, or `None` to scan from the start. Runs a survey if due.
    pub(super) async fn scan_starts(&self, queue: &str) -> Option<Arc<Starts>> {
        let inner = self.inner();
        // Late jobs are detected with the server's clock, so a test clock disables watermarks.
        if inner.clock_offset() != 0 {
            return None;
        }
        let begun = match inner.watermarks.progress().get_mut(queue) {
            None => return None,
            Some(progress) if !progress.is_survey_due() => return progress.starts(),
            Some(progress) => progress.begin_survey(),
        };
        // A full survey can be slow, so don't wait for it. The current watermarks remain valid.
        match Handle::try_current() {
            Ok(runtime) if begun.is_full => {
                let (engine, queue) = (self.clone(), queue.to_owned());
                runtime.spawn(async move { engine.run_survey(&queue, begun).await });
            }
            _ => self.run_survey(queue, begun).await,
        }
        inner.watermarks.progress().get(queue)?.starts()
    }

    /// Returns whether the queue's last survey found that an old snapshot is held.
    pub(super) fn is_held(&self, queue: &str) -> bool {
        let queues = self.inner().watermarks.progress();
        queues.get(queue).is_some_and(|progress| progress.is_held)
    }

    /// Returns the queue's watermarks, but only while an old snapshot is held. Never runs a survey.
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
