//! The surveys of one queue, and the positions that follow from them.

use std::cmp::min;
use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::iter::zip;
use std::sync::Arc;
use std::time::{Duration, Instant};

use alkstore::{Job, Result};
use sqlx::postgres::PgRow;

use crate::old_snapshot::MIN_AGE;
use crate::sql::get;
use crate::statement::Arguments;

/// Product of the claims and of the jobs between two surveys, at first and later. It is proportional to the
/// entries that the claims pass, which then cost as much as a survey. In debug builds surveys are frequent, so
/// that all tests use them.
const INTERVALS: [u64; 2] = match cfg!(debug_assertions) {
    true => [1 << 4, 1 << 6],
    false => [1 << 8, 1 << 14],
};
/// Minimum number of claims between two surveys.
const MIN_CLAIMS: u64 = 4;
/// Number of surveys that are also due when claims have taken [`SLOW`] since the last one. Beside a million
/// deleted rows, a process would otherwise need many slow claims until it knows its first positions.
const FIRST_SURVEYS: u64 = 8;
const SLOW: Duration = Duration::from_millis(50);
/// Time after which slow claims lead to a survey, although the last one gave them no positions.
const RECHECK: Duration = Duration::from_secs(1);
/// Number of jobs between two surveys from which the positions lag: they follow from an earlier survey's mark.
const LAGGING_JOBS: u32 = 1000;
/// Number of surveys that bring positions up to date. One is due after each small claim.
const CATCH_UP: u8 = 4;
/// Maximum number of jobs of a small claim. In a larger one, the lag costs little for each job.
const SMALL_CLAIM: usize = 16;
/// Number of deleted rows from which the positions matter, also without an old snapshot. Two are left of each job.
const MIN_DELETED: i64 = if cfg!(debug_assertions) { 1000 } else { 40_000 };
/// Maximum number of priorities whose positions are kept.
pub(super) const MAX_LEVELS: usize = 32;
/// Shortest time between two full surveys. In debug builds they are frequent, so that all tests use them.
const FULL_INTERVAL: Duration = match cfg!(debug_assertions) {
    true => Duration::from_millis(50),
    false => Duration::from_secs(60),
};
/// Time after which a full survey without a result counts as lost: the runtime of its task has stopped.
const FULL_TIMEOUT: Duration = Duration::from_secs(60);
/// Minimum ratio of the time between full surveys to the time that one takes.
const FULL_RATIO: u32 = 100;

/// Position in the order of claims within a priority: time and id.
type Position = (i64, i64);

/// A moment: each job that becomes pending later has a later position, or is counted as late.
#[derive(Debug, Clone, Copy)]
struct Mark {
    position: Position,
    /// Number of late jobs.
    late: i64,
    /// Start of the server, in milliseconds.
    server: i64,
}

/// Positions of live jobs at one moment, without those that can only be after the mark.
#[derive(Debug)]
pub(super) struct Survey {
    mark: Mark,
    /// Transactions that may write jobs.
    writers: HashSet<String>,
    /// First time of a delayed job, a claim's deadline and an expiry.
    firsts: [Option<i64>; 3],
    /// Number of the first check that was due from its insert.
    check: Option<i64>,
    /// First position of a ready job of each priority, and first turn of an opened one.
    heads: BTreeMap<i64, Position>,
    turns: BTreeMap<i64, i64>,
    /// The trigger that counts late jobs exists.
    counts_late: bool,
    /// Number of transactions since the oldest snapshot that keeps deleted rows.
    oldest_snapshot: i64,
    /// Number of rows that were deleted or replaced since the last vacuum.
    deleted: i64,
}

impl Survey {
    /// Returns the id of the next job.
    pub(super) fn next_id(&self) -> i64 {
        self.mark.position.1
    }

    pub(super) fn read(row: &PgRow) -> Result<Self> {
        let (priorities, run_ats): (Vec<i64>, Vec<i64>) =
            (get(row, "priorities")?, get(row, "run_ats")?);
        let ids: Vec<i64> = get(row, "ids")?;
        let positions = zip(run_ats, ids);
        let (turn_priorities, turns): (Vec<i64>, Vec<i64>) =
            (get(row, "turn_priorities")?, get(row, "turns")?);
        Ok(Self {
            mark: Mark {
                position: (get(row, "time")?, get(row, "id")?),
                late: get(row, "late")?,
                server: get(row, "server")?,
            },
            writers: get::<Vec<String>>(row, "writers")?.into_iter().collect(),
            firsts: [get(row, "due")?, get(row, "deadline")?, get(row, "expiry")?],
            check: get(row, "check_id")?,
            heads: zip(priorities, positions).collect(),
            turns: zip(turn_priorities, turns).collect(),
            counts_late: get(row, "counts_late")?,
            oldest_snapshot: get(row, "oldest_snapshot")?,
            deleted: get(row, "deleted")?,
        })
    }
}

/// Arguments of [`Scans`](super::Scans): limits for all scans, and six numbers for each priority.
#[derive(Debug, Default)]
pub(in crate::queue) struct Starts {
    limits: Vec<i64>,
    levels: Vec<Option<i64>>,
}

impl Starts {
    fn new(mark: Mark, survey: &Survey, priorities: &BTreeSet<i64>) -> Self {
        let (time, next_id) = mark.position;
        // Checks and turns draw their numbers from the ids of jobs.
        let drawn = |first: Option<i64>| first.map_or(next_id, |first| min(first, next_id));
        let mut limits = vec![mark.late, mark.server, time];
        limits.extend(
            survey
                .firsts
                .map(|live| live.map_or(time, |live| min(live, time))),
        );
        limits.push(drawn(survey.check).max(0));
        let mut levels = Vec::with_capacity(6 * (priorities.len() + 1));
        let mut highest = Some(i64::MAX);
        // The last range is below all priorities.
        for priority in priorities.iter().rev().copied().map(Some).chain([None]) {
            let lowest = priority.map_or(Some(i64::MIN), |priority| priority.checked_add(1));
            let (lowest, highest_there) = lowest.zip(highest).unwrap_or((i64::MAX, i64::MIN));
            let start = priority.map(|priority| {
                let head = survey.heads.get(&priority);
                head.map_or(mark.position, |head| min(*head, mark.position))
            });
            let (run_at, id) = start.unzip();
            let turn = priority.map(|priority| drawn(survey.turns.get(&priority).copied()));
            levels.extend([
                Some(lowest),
                Some(highest_there),
                priority,
                run_at,
                id,
                turn,
            ]);
            highest = priority.and_then(|priority| priority.checked_sub(1));
        }
        Self { limits, levels }
    }

    /// Adds the two arguments.
    pub(in crate::queue) fn add_to(&self, arguments: Arguments) -> Arguments {
        arguments.add(&self.limits[..]).add(&self.levels[..])
    }
}

/// A survey that begins.
#[derive(Debug)]
pub(super) struct Begun {
    pub(super) number: u64,
    /// The positions that it starts from.
    pub(super) from: Arc<Starts>,
    /// It scans from the beginning of the indexes, which takes long if many deleted rows are kept.
    pub(super) is_full: bool,
}

/// The last full survey. It finds jobs that became pending while the server's clock was set back.
#[derive(Debug)]
struct Full {
    number: u64,
    begun: Instant,
    took: Option<Duration>,
}

/// Progress of the surveys of one queue.
#[derive(Debug)]
pub(super) struct Progress {
    starts: Arc<Starts>,
    /// There are many deleted rows. With few, scans from the beginning cost less.
    has_deleted: bool,
    /// An old snapshot keeps them.
    pub(super) is_held: bool,
    /// Priorities of jobs that were seen.
    priorities: BTreeSet<i64>,
    /// Claims and jobs since the last survey.
    since_survey: [u64; 2],
    /// Time that these claims took.
    claiming: Duration,
    /// Product of the two at which the next survey is due.
    interval: u64,
    /// Number of surveys.
    surveys: u64,
    /// Beginning of the last survey.
    pub(super) surveyed: Instant,
    /// The last survey has not ended.
    is_surveying: bool,
    /// Remaining surveys of [`CATCH_UP`].
    catch_up: u8,
    /// The last claim was small, and came after the last survey.
    after_small_claim: bool,
    /// Number of surveys in a row that left no positions, without those that catch up.
    misses: u64,
    /// Number of deleted rows at the last survey.
    deleted: i64,
    full: Option<Full>,
    /// The mark of the last survey.
    last: Option<Mark>,
    /// A mark, and the transactions that were open after it.
    waiting: Option<(Mark, HashSet<String>)>,
    /// A mark whose transactions have ended.
    settled: Option<Mark>,
}

impl Progress {
    pub(super) fn new() -> Self {
        Self {
            starts: Arc::default(),
            has_deleted: false,
            is_held: false,
            priorities: BTreeSet::new(),
            since_survey: [0; 2],
            claiming: Duration::ZERO,
            interval: INTERVALS[0],
            surveys: 0,
            surveyed: Instant::now(),
            is_surveying: false,
            catch_up: 0,
            after_small_claim: false,
            misses: 0,
            deleted: 0,
            full: None,
            last: None,
            waiting: None,
            settled: None,
        }
    }

    /// Returns the positions for a claim. There are none if it should scan from the beginning.
    pub(super) fn starts(&self) -> Option<Arc<Starts>> {
        let is_useful = self.has_deleted && !self.starts.limits.is_empty();
        is_useful.then(|| Arc::clone(&self.starts))
    }

    /// Returns `true` after enough claims. During a full survey no other one is due, whose result would
    /// replace its own.
    pub(super) fn is_survey_due(&self) -> bool {
        let [claims, jobs] = self.since_survey;
        let is_full_running =
            |full: &Full| full.took.is_none() && full.begun.elapsed() < FULL_TIMEOUT;
        let may_help = || {
            self.surveys < FIRST_SURVEYS
                || claims >= MIN_CLAIMS
                    && (self.starts().is_some() || self.surveyed.elapsed() >= RECHECK)
        };
        let lags = self.has_deleted && self.catch_up > 0;
        let is_due = claims >= MIN_CLAIMS && claims.saturating_mul(jobs) >= self.interval
            || self.claiming >= SLOW && may_help()
            || lags && self.after_small_claim && !self.is_surveying;
        is_due && !self.full.as_ref().is_some_and(is_full_running)
    }

    pub(super) fn begin_survey(&mut self) -> Begun {
        if self.since_survey[1] >= u64::from(LAGGING_JOBS) {
            self.catch_up = CATCH_UP;
        }
        (self.is_surveying, self.after_small_claim) = (true, false);
        self.surveyed = Instant::now();
        (self.since_survey, self.claiming) = ([0; 2], Duration::ZERO);
        self.interval = (self.interval * 2).min(INTERVALS[1]);
        self.surveys += 1;
        let is_over = |full: &Full| {
            let pause = full.took.map_or(FULL_TIMEOUT, |took| took * FULL_RATIO);
            full.begun.elapsed() >= pause.max(FULL_INTERVAL)
        };
        let is_full = self.settled.is_some() && self.full.as_ref().is_none_or(is_over);
        if is_full {
            self.full = Some(Full {
                number: self.surveys,
                begun: Instant::now(),
                took: None,
            });
        }
        let from = match is_full {
            true => Arc::default(),
            false => Arc::clone(&self.starts),
        };
        Begun {
            number: self.surveys,
            from,
            is_full,
        }
    }

    fn apply(&mut self, survey: Survey) {
        let mark = survey.mark;
        self.is_held = survey.oldest_snapshot > MIN_AGE;
        self.has_deleted = self.is_held || survey.deleted > MIN_DELETED;
        let is_current = |other: &Mark| (other.late, other.server) == (mark.late, mark.server);
        if !survey.counts_late || !self.last.as_ref().is_none_or(is_current) {
            (self.last, self.waiting, self.settled) = (None, None, None);
            self.starts = Arc::default();
        }
        // Its transactions had ended before the snapshot of this survey.
        if let Some(settled) = self.settled.take() {
            self.note_priorities(survey.heads.keys().chain(survey.turns.keys()).copied());
            // With more priorities the survey may lack the first job of one that is known.
            self.starts = match survey.heads.len().max(survey.turns.len()) <= MAX_LEVELS {
                true => Arc::new(Starts::new(settled, &survey, &self.priorities)),
                false => Arc::default(),
            };
        }
        if let Some((waiting, writers)) = &self.waiting
            && writers.is_disjoint(&survey.writers)
        {
            self.settled = Some(*waiting);
            self.waiting = None;
        }
        // These transactions were read after the last mark.
        if self.waiting.is_none()
            && let Some(last) = self.last
        {
            match survey.writers.is_empty() {
                true => self.settled = Some(last),
                false => self.waiting = Some((last, survey.writers)),
            }
        }
        self.last = survey.counts_late.then_some(mark);
    }

    /// Records the jobs of a claim, and the time that it took.
    pub(super) fn record(&mut self, jobs: &[Job], took: Duration) {
        self.claiming = self.claiming.saturating_add(took);
        let [claims, total] = &mut self.since_survey;
        self.after_small_claim = jobs.len() <= SMALL_CLAIM;
        *claims += 1;
        *total += jobs.len().max(1) as u64;
        self.note_priorities(jobs.iter().map(|job| job.priority));
    }

    /// Ends a survey, also one that failed.
    pub(super) fn end_survey(&mut self, number: u64, survey: Option<Survey>) {
        if let Some(full) = &mut self.full
            && full.number == number
        {
            full.took = Some(full.begun.elapsed());
        }
        // Results of surveys that run at the same time have no order.
        if number != self.surveys {
            return;
        }
        self.is_surveying = false;
        let was_catching_up = self.catch_up > 0;
        self.catch_up = self.catch_up.saturating_sub(1);
        let Some(survey) = survey else { return };
        // This includes the jobs of other processes.
        let newly_deleted = survey.deleted - self.deleted;
        self.deleted = survey.deleted;
        self.apply(survey);
        if !self.starts.limits.is_empty() {
            self.misses = 0;
            if newly_deleted >= 2 * i64::from(LAGGING_JOBS) {
                self.catch_up = CATCH_UP;
            }
        } else if !was_catching_up {
            // Attempts become rarer while late jobs or an open transaction defeat them.
            self.misses += 1;
            if self.misses.is_power_of_two() {
                self.catch_up = CATCH_UP;
            }
        }
    }

    fn note_priorities(&mut self, priorities: impl Iterator<Item = i64>) {
        for priority in priorities {
            if self.priorities.len() < MAX_LEVELS {
                self.priorities.insert(priority);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn survey() -> Survey {
        Survey {
            mark: Mark {
                position: (1, 1),
                late: 0,
                server: 1,
            },
            writers: HashSet::new(),
            firsts: [None; 3],
            check: None,
            heads: BTreeMap::new(),
            turns: BTreeMap::new(),
            counts_late: true,
            oldest_snapshot: i64::MAX,
            deleted: 0,
        }
    }

    /// Records claims until a survey is due, and begins it.
    fn next_survey(progress: &mut Progress) -> Begun {
        while !progress.is_survey_due() {
            progress.record(&[], Duration::ZERO);
        }
        progress.begin_survey()
    }

    #[test]
    fn no_survey_replaces_the_result_of_a_full_one() {
        let mut progress = Progress::new();
        let full = loop {
            let begun = next_survey(&mut progress);
            if begun.is_full {
                break begun;
            }
            progress.end_survey(begun.number, Some(survey()));
        };
        for _ in 0..INTERVALS[1] {
            progress.record(&[], Duration::ZERO);
        }
        assert!(!progress.is_survey_due());
        progress.end_survey(full.number, Some(survey()));
        assert!(progress.starts().is_some());
        assert!(progress.is_survey_due());
    }

    #[test]
    fn positions_are_used_if_a_scan_from_the_beginning_passes_many_deleted_rows() {
        for (oldest_snapshot, deleted, used) in [
            (0, 0, false),
            (i64::MAX, 0, true),
            (0, MIN_DELETED + 1, true),
        ] {
            let mut progress = Progress::new();
            for _ in 0..FIRST_SURVEYS {
                let begun = next_survey(&mut progress);
                let survey = Survey {
                    oldest_snapshot,
                    deleted,
                    ..survey()
                };
                progress.end_survey(begun.number, Some(survey));
            }
            assert_eq!(progress.starts().is_some(), used);
        }
    }

    #[test]
    fn slow_claims_bring_the_first_surveys_forward() {
        let mut progress = Progress::new();
        for _ in 0..FIRST_SURVEYS {
            assert!(!progress.is_survey_due());
            progress.record(&[], SLOW);
            assert!(progress.is_survey_due());
            let begun = progress.begin_survey();
            progress.end_survey(begun.number, None);
        }
        progress.record(&[], SLOW);
        assert!(!progress.is_survey_due());
    }

    #[test]
    fn positions_return_within_two_claims_after_a_late_job_is_noticed() {
        let mut progress = Progress::new();
        for _ in 0..20 {
            let begun = next_survey(&mut progress);
            progress.end_survey(begun.number, Some(survey()));
        }
        let late = || {
            let mut survey = survey();
            survey.mark.late = 1;
            Some(survey)
        };
        let begun = next_survey(&mut progress);
        progress.end_survey(begun.number, late());
        for _ in 0..2 {
            assert!(progress.starts().is_none());
            progress.record(&[], Duration::ZERO);
            assert!(progress.is_survey_due());
            let begun = progress.begin_survey();
            progress.end_survey(begun.number, late());
        }
        assert!(progress.starts().is_some());
    }
}
