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
//! [`tracker`] schedules surveys, `survey.sql` is their statement, [`mod@survey`] computes the
//! watermarks, and [`scans`] builds the SQL that uses them. See
//! `docs/decisions/postgres-watermarks.md`.

mod scans;
mod statements;
mod survey;
mod tracker;

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use alkstore::engine::locked;
use alkstore::{Error, Job, Result};
use tokio::runtime::Handle;

use crate::Postgres;
use crate::statement::Scope;
use crate::thresholds::Thresholds;
use survey::Survey;
use tracker::{StartedSurvey, Tracker};

pub(super) use scans::{JobIndex, Origin, Scans, Start};
pub(crate) use statements::{TOOK_LONG, late_jobs};
pub(super) use statements::{count_late, survey};
pub(super) use survey::Watermarks;

/// Maximum number of queues to track. The least recently surveyed queue is evicted.
const MAX_QUEUES: usize = 1000;

/// Watermarks for the queues that this process claims from.
#[derive(Debug)]
pub(crate) struct WatermarkCache {
    queues: Mutex<HashMap<String, Tracker>>,
    thresholds: Thresholds,
}

impl WatermarkCache {
    pub(crate) fn new(thresholds: Thresholds) -> Self {
        Self {
            queues: Mutex::default(),
            thresholds,
        }
    }

    fn trackers(&self) -> MutexGuard<'_, HashMap<String, Tracker>> {
        locked(&self.queues)
    }

    /// Records a claim's jobs and duration, which determine when the next survey is due.
    pub(super) fn record(&self, queue: &str, jobs: &[Job], took: Duration) {
        let mut queues = self.trackers();
        if !queues.contains_key(queue) {
            if queues.len() >= MAX_QUEUES {
                let oldest = queues.values().map(|tracker| tracker.surveyed_at).min();
                queues.retain(|_, tracker| Some(tracker.surveyed_at) != oldest);
            }
            queues.insert(queue.to_owned(), Tracker::new(self.thresholds));
        }
        let Some(tracker) = queues.get_mut(queue) else {
            return;
        };
        tracker.record(jobs, took);
    }

    /// Records a queue's share of the time that a poll of many queues took.
    pub(super) fn record_poll(&self, queue: &str, took: Duration) {
        if let Some(tracker) = self.trackers().get_mut(queue) {
            tracker.record_poll(took);
        }
    }
}

impl Postgres {
    /// Returns the watermarks for a claim, or `None` to scan from the start. Runs a survey if due.
    pub(super) async fn watermarks_for_claim(&self, queue: &str) -> Option<Arc<Watermarks>> {
        let inner = self.inner();
        // Late jobs are detected with the server's clock, so a test clock disables watermarks.
        if inner.clock_offset() != 0 {
            return None;
        }
        let started = match inner.features.watermarks.trackers().get_mut(queue) {
            None => return None,
            Some(tracker) if !tracker.is_survey_due() => return tracker.watermarks(),
            Some(tracker) => tracker.begin_survey(),
        };
        // A full survey can be slow, so don't wait for it. The current watermarks remain valid.
        match Handle::try_current() {
            Ok(runtime) if started.is_full => {
                let engine = self.clone();
                let queue = queue.to_owned();
                runtime.spawn(async move { engine.run_survey(&queue, started).await });
            }
            _ => self.run_survey(queue, started).await,
        }
        inner
            .features
            .watermarks
            .trackers()
            .get(queue)?
            .watermarks()
    }

    /// Returns whether the queue's last survey found that an old snapshot is held.
    pub(super) fn saw_old_snapshot(&self, queue: &str) -> bool {
        let queues = self.inner().features.watermarks.trackers();
        queues
            .get(queue)
            .is_some_and(|tracker| tracker.saw_old_snapshot)
    }

    /// Returns the queue's watermarks, but only while an old snapshot is held. Never runs a survey.
    pub(super) fn watermarks_if_old_snapshot(&self, queue: &str) -> Option<Arc<Watermarks>> {
        let queues = self.inner().features.watermarks.trackers();
        let is_useful =
            |tracker: &&Tracker| tracker.saw_old_snapshot && self.inner().clock_offset() == 0;
        queues.get(queue).filter(is_useful)?.watermarks()
    }

    async fn run_survey(&self, queue: &str, started: StartedSurvey) {
        let survey = self.survey(queue, &started.from).await;
        if let Err(error) = &survey {
            tracing::debug!(error = %format_args!("{error:#}"), queue, "reading positions of live jobs failed");
        }
        if let Some(tracker) = self.inner().features.watermarks.trackers().get_mut(queue) {
            tracker.end_survey(started.number, survey.ok());
        }
    }

    async fn survey(&self, queue: &str, from: &Watermarks) -> Result<Survey> {
        let inner = self.inner();
        let survey = &inner.statements.queue.survey;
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
