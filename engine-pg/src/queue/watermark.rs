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
use std::time::{Duration, Instant};

use alkstore::engine::locked;
use alkstore::{Error, Job, Result};
use tokio::runtime::Handle;

use crate::Postgres;
use crate::statement::{Scope, arguments};
use crate::thresholds::Thresholds;
use survey::Survey;
use tracker::{StartedSurvey, Tracker};

pub(super) use scans::{JobIndex, Origin, Scans, Start};
pub(crate) use statements::{TOOK_LONG, late_jobs};
pub(super) use statements::{count_late, survey};
pub(super) use survey::Watermarks;

/// Maximum number of queues to track. The least recently surveyed queue is evicted.
const MAX_QUEUES: usize = 1000;

/// For this long after a survey has found few dead tuples, slow claims trigger no other survey, in any
/// queue. The count is for the whole table, so those claims are probably slow because of the network.
const CLEAN_FOR: Duration = Duration::from_secs(10);

/// Watermarks for the queues that this process claims from.
#[derive(Debug)]
pub(crate) struct WatermarkCache {
    queues: Mutex<HashMap<String, Tracker>>,
    thresholds: Thresholds,
    /// The start of the latest survey. It is set before the survey ends, because many queues can be due
    /// at the same moment, and cleared if the survey fails or finds many dead tuples.
    clean_at: Mutex<Option<Instant>>,
}

impl WatermarkCache {
    pub(crate) fn new(thresholds: Thresholds) -> Self {
        Self {
            queues: Mutex::default(),
            thresholds,
            clean_at: Mutex::default(),
        }
    }

    fn trackers(&self) -> MutexGuard<'_, HashMap<String, Tracker>> {
        locked(&self.queues)
    }

    /// Idle queues all reach their survey interval at the same poll, so one clean survey postpones theirs too.
    fn begin_survey_if_due(&self, tracker: &mut Tracker, is_idle: bool) -> Option<StartedSurvey> {
        if !tracker.is_survey_due() {
            return None;
        }
        let mut clean_at = locked(&self.clean_at);
        if clean_at.is_some_and(|at| at.elapsed() < CLEAN_FOR) && !tracker.needs_own_survey(is_idle)
        {
            return None;
        }
        *clean_at = Some(Instant::now());
        Some(tracker.begin_survey())
    }

    fn end_survey(&self, queue: &str, number: u64, survey: Option<Survey>) {
        if (survey.as_ref()).is_none_or(|survey| survey.has_dead_tuples(&self.thresholds)) {
            *locked(&self.clean_at) = None;
        }
        if let Some(tracker) = self.trackers().get_mut(queue) {
            tracker.end_survey(number, survey);
        }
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
        let cache = &inner.features.watermarks;
        let started = {
            let mut trackers = cache.trackers();
            let tracker = trackers.get_mut(queue)?;
            match cache.begin_survey_if_due(tracker, false) {
                Some(started) => started,
                None => return tracker.watermarks(),
            }
        };
        // A full survey can be slow, so don't wait for it. The current watermarks remain valid.
        match Handle::try_current() {
            Ok(runtime) if started.is_full => self.spawn_survey(&runtime, queue, started),
            _ => self.run_survey(queue, started).await,
        }
        cache.trackers().get(queue)?.watermarks()
    }

    /// Starts a survey in a task, for a caller that can be dropped at any point.
    pub(super) fn spawn_survey_if_due(&self, queue: &str) {
        let cache = &self.inner().features.watermarks;
        let mut trackers = cache.trackers();
        if self.inner().clock_offset() == 0
            && let Ok(runtime) = Handle::try_current()
            && let Some(tracker) = trackers.get_mut(queue)
            && let Some(started) = cache.begin_survey_if_due(tracker, true)
        {
            self.spawn_survey(&runtime, queue, started);
        }
    }

    fn spawn_survey(&self, runtime: &Handle, queue: &str, started: StartedSurvey) {
        let (engine, queue) = (self.clone(), queue.to_owned());
        runtime.spawn(async move { engine.run_survey(&queue, started).await });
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
        let cache = &self.inner().features.watermarks;
        cache.end_survey(queue, started.number, survey.ok());
    }

    async fn survey(&self, queue: &str, from: &Watermarks) -> Result<Survey> {
        let inner = self.inner();
        let survey = &inner.statements.queue.survey;
        let arguments = || from.add_to(arguments![inner.arguments(); queue]);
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

#[cfg(test)]
mod tests {
    use rstest::rstest;

    use super::*;

    const SLOW: Duration = Duration::from_secs(1);

    fn begin(cache: &WatermarkCache, queue: &str) -> Option<StartedSurvey> {
        cache.begin_survey_if_due(cache.trackers().get_mut(queue)?, false)
    }

    /// Surveys one queue after a slow claim, while a second queue has been just as slow.
    fn after_first_survey(dead_tuples: Option<i64>) -> WatermarkCache {
        let cache = WatermarkCache::new(Thresholds::DEFAULT);
        cache.record("first", &[], SLOW);
        cache.record("second", &[], SLOW);
        let started = begin(&cache, "first").unwrap();
        assert!(begin(&cache, "second").is_none());
        let survey = dead_tuples.map(|dead_tuples| Survey {
            oldest_snapshot: 0,
            dead_tuples,
            ..tracker::tests::survey()
        });
        cache.end_survey("first", started.number, survey);
        cache
    }

    #[rstest]
    #[case::clean(Some(0), false)]
    #[case::dead_tuples(Some(1_000_000), true)]
    #[case::failed(None, true)]
    fn slow_claims_start_another_survey_unless_the_table_is_clean(
        #[case] dead_tuples: Option<i64>,
        #[case] surveys_again: bool,
    ) {
        let cache = after_first_survey(dead_tuples);
        assert_eq!(begin(&cache, "second").is_some(), surveys_again);
    }

    #[test]
    fn a_clean_survey_holds_others_back_only_for_a_while() {
        let cache = after_first_survey(Some(0));
        *locked(&cache.clean_at) = Instant::now().checked_sub(CLEAN_FOR);
        assert!(begin(&cache, "second").is_some());
    }

    #[test]
    fn a_clean_survey_does_not_hold_back_a_busy_queue() {
        let cache = after_first_survey(Some(0));
        for _ in 0..Thresholds::DEFAULT.first_survey_interval {
            cache.record("second", &[], Duration::ZERO);
        }
        let as_idle = cache.begin_survey_if_due(cache.trackers().get_mut("second").unwrap(), true);
        assert!(as_idle.is_none());
        assert!(begin(&cache, "second").is_some());
    }
}
