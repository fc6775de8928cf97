//! Scheduling one queue's surveys, and turning their results into watermarks.
//!
//! It takes at least three surveys to make a [`Mark`] safe to use:
//!
//! 1. One survey reads the mark (`last`).
//! 2. The next lists the open writing transactions, which could still commit jobs before the mark
//!    (`waiting`). The mark is `settled` as soon as a survey finds none of them open.
//! 3. The survey after that sees everything they committed. Its first live positions, capped at the
//!    mark, become the watermarks ([`Starts`]).
//!
//! These stages overlap, since each survey reads a new mark. A late job or a server restart
//! discards all marks and watermarks.

use std::cmp::min;
use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::iter::zip;
use std::sync::Arc;
use std::time::{Duration, Instant};

use alkstore::{Job, Result};
use sqlx::postgres::PgRow;

use crate::sql::get;
use crate::statement::Arguments;
use crate::thresholds::Thresholds;

/// Minimum number of claims between regular surveys.
const MIN_CLAIMS: u64 = 4;
/// Number of initial surveys that are due as soon as claims have taken [`SLOW`] in total. Otherwise
/// a new process facing a million dead tuples would make many slow claims before it had any
/// watermarks.
const FIRST_SURVEYS: u64 = 8;
/// Total claim time since the last survey that can trigger an early one.
const SLOW: Duration = Duration::from_millis(50);
/// How long before slow claims can trigger another survey if the last produced no watermarks.
const RECHECK: Duration = Duration::from_secs(1);
/// After this many jobs between surveys, the watermarks need to catch up. One survey isn't enough,
/// because its watermarks are capped at an earlier survey's mark.
const LAGGING_JOBS: u32 = 1000;
/// Number of extra surveys that bring the watermarks up to date, one after each small claim.
const CATCH_UP: u8 = 4;
/// The largest claim that triggers a catch-up survey. Larger claims spread the cost of stale
/// watermarks over many jobs.
const SMALL_CLAIM: usize = 16;
/// Maximum number of priorities with their own watermarks.
pub(super) const MAX_LEVELS: usize = 32;
/// When to give up on a full survey, whose task is lost if its runtime shuts down.
const FULL_TIMEOUT: Duration = Duration::from_secs(60);
/// Minimum interval between full surveys, as a multiple of the last one's duration. This limits
/// them to 1% of the time.
const FULL_RATIO: u32 = 100;

/// A job's `(run_at, id)`, which is the claim order within a priority.
type Position = (i64, i64);

/// A point in time. Any job that becomes pending afterwards either sorts at or after `position`, or
/// is counted as late.
#[derive(Debug, Clone, Copy)]
struct Mark {
    position: Position,
    /// The value of the late job counter.
    late: i64,
    /// The server's start time in Unix milliseconds, for detecting restarts.
    server: i64,
}

/// The first live position in each of a queue's indexes. Future times are left out, because they
/// can't be before the mark.
#[derive(Debug)]
pub(super) struct Survey {
    mark: Mark,
    /// Virtual ids of the transactions with a write lock on the jobs or checks.
    writers: HashSet<String>,
    /// The earliest `run_at` of a delayed job, lease deadline and job expiry, in that order.
    firsts: [Option<i64>; 3],
    /// The lowest number among the checks that were due as soon as they were inserted.
    check: Option<i64>,
    /// The first immediately ready job of each priority.
    heads: BTreeMap<i64, Position>,
    /// The round-robin position of the first opened job of each priority.
    turns: BTreeMap<i64, i64>,
    /// Whether the trigger that counts late jobs is enabled. Watermarks are unsafe without it.
    counts_late: bool,
    /// The age of the oldest snapshot, in transactions.
    oldest_snapshot: i64,
    /// The server's estimate of dead tuples in the jobs table.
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

/// A queue's watermarks, encoded as the two array arguments that [`Scans`](super::Scans) reads.
/// Both are empty if there are no watermarks.
#[derive(Debug, Default)]
pub(in crate::queue) struct Starts {
    /// The mark's late job count, server start and time, then each [`Start`](super::Start).
    limits: Vec<i64>,
    /// Six values per priority, highest first. See `LEVEL` in `scans.rs`.
    levels: Vec<Option<i64>>,
}

impl Starts {
    fn new(mark: Mark, survey: &Survey, priorities: &BTreeSet<i64>) -> Self {
        let (time, next_id) = mark.position;
        // Checks and round-robin positions use the job id sequence, so the mark caps them too.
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
        // A final level covers everything below the lowest known priority.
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

    pub(in crate::queue) fn add_to(&self, arguments: Arguments) -> Arguments {
        arguments.add(&self.limits[..]).add(&self.levels[..])
    }
}

/// A survey in progress.
#[derive(Debug)]
pub(super) struct Begun {
    pub(super) number: u64,
    /// The watermarks for the survey's own scans.
    pub(super) from: Arc<Starts>,
    /// Whether it scans from the start of the indexes, which is slow with many dead tuples.
    pub(super) is_full: bool,
}

/// The latest full survey. Full surveys ignore the watermarks, to find jobs that ended up before
/// them because the server's clock moved backwards.
#[derive(Debug)]
struct Full {
    number: u64,
    begun: Instant,
    took: Option<Duration>,
}

/// One queue's watermarks and survey schedule.
#[derive(Debug)]
pub(super) struct Progress {
    thresholds: Thresholds,
    starts: Arc<Starts>,
    /// Whether there are enough dead tuples to use watermarks. With few, a plain scan is cheaper.
    has_deleted: bool,
    /// Whether an old snapshot is preventing vacuum from removing dead tuples.
    pub(super) is_held: bool,
    /// The priorities seen so far, up to [`MAX_LEVELS`].
    priorities: BTreeSet<i64>,
    /// Claims and jobs since the last survey.
    since_survey: [u64; 2],
    /// Total time spent claiming since the last survey.
    claiming: Duration,
    /// The current threshold for `claims * jobs`. See [`Thresholds::survey_intervals`].
    interval: u64,
    /// Number of surveys started, which also identifies the latest.
    surveys: u64,
    /// When the latest survey started.
    pub(super) surveyed: Instant,
    /// Whether the latest survey is still running.
    is_surveying: bool,
    /// How many [`CATCH_UP`] surveys remain.
    catch_up: u8,
    /// The last claim was small, and came after the last survey.
    after_small_claim: bool,
    /// Consecutive surveys that produced no watermarks, not counting catch-up surveys.
    misses: u64,
    /// The dead tuple count at the last survey.
    deleted: i64,
    full: Option<Full>,
    /// The mark of the last survey.
    last: Option<Mark>,
    /// A mark, and the transactions that must end before it can be used.
    waiting: Option<(Mark, HashSet<String>)>,
    /// A mark whose transactions have all ended. The next survey turns it into watermarks.
    settled: Option<Mark>,
}

impl Progress {
    pub(super) fn new(thresholds: Thresholds) -> Self {
        Self {
            thresholds,
            starts: Arc::default(),
            has_deleted: false,
            is_held: false,
            priorities: BTreeSet::new(),
            since_survey: [0; 2],
            claiming: Duration::ZERO,
            interval: thresholds.survey_intervals[0],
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

    /// Returns the watermarks for a claim, or `None` to scan from the start.
    pub(super) fn starts(&self) -> Option<Arc<Starts>> {
        let is_useful = self.has_deleted && !self.starts.limits.is_empty();
        is_useful.then(|| Arc::clone(&self.starts))
    }

    /// Returns whether the next claim should run a survey. None is due during a full survey,
    /// because starting another would discard the full survey's result.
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
        self.interval = (self.interval * 2).min(self.thresholds.survey_intervals[1]);
        self.surveys += 1;
        let is_over = |full: &Full| {
            let pause = full.took.map_or(FULL_TIMEOUT, |took| took * FULL_RATIO);
            full.begun.elapsed() >= pause.max(self.thresholds.full_survey_interval)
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
        self.is_held = survey.oldest_snapshot > self.thresholds.snapshot_age;
        self.has_deleted = self.is_held || survey.deleted > self.thresholds.dead_tuples;
        let is_current = |other: &Mark| (other.late, other.server) == (mark.late, mark.server);
        if !survey.counts_late || !self.last.as_ref().is_none_or(is_current) {
            (self.last, self.waiting, self.settled) = (None, None, None);
            self.starts = Arc::default();
        }
        // Only use a mark that an earlier survey settled. Its writers ended before this survey took
        // its snapshot, so this survey has seen all their jobs.
        if let Some(settled) = self.settled.take() {
            self.note_priorities(survey.heads.keys().chain(survey.turns.keys()).copied());
            // With too many priorities the survey is truncated. A priority that it left out would
            // look empty, and its watermark would skip live jobs.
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
        // Pair these writers with the previous mark, which was certainly read before them.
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

    /// Counts a claim towards the next survey.
    pub(super) fn record(&mut self, jobs: &[Job], took: Duration) {
        self.claiming = self.claiming.saturating_add(took);
        let [claims, total] = &mut self.since_survey;
        self.after_small_claim = jobs.len() <= SMALL_CLAIM;
        *claims += 1;
        *total += jobs.len().max(1) as u64;
        self.note_priorities(jobs.iter().map(|job| job.priority));
    }

    /// Records a survey's result, which is `None` if it failed.
    pub(super) fn end_survey(&mut self, number: u64, survey: Option<Survey>) {
        if let Some(full) = &mut self.full
            && full.number == number
        {
            full.took = Some(full.begun.elapsed());
        }
        // Overlapping surveys may have read the database in either order. Use only the latest.
        if number != self.surveys {
            return;
        }
        self.is_surveying = false;
        let was_catching_up = self.catch_up > 0;
        self.catch_up = self.catch_up.saturating_sub(1);
        let Some(survey) = survey else { return };
        // Unlike `since_survey`, this also reflects other processes' claims.
        let newly_deleted = survey.deleted - self.deleted;
        self.deleted = survey.deleted;
        self.apply(survey);
        if !self.starts.limits.is_empty() {
            self.misses = 0;
            if newly_deleted >= 2 * i64::from(LAGGING_JOBS) {
                self.catch_up = CATCH_UP;
            }
        } else if !was_catching_up {
            // Back off exponentially while late jobs or an open transaction prevent watermarks.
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
        let mut progress = Progress::new(Thresholds::DEFAULT);
        let full = loop {
            let begun = next_survey(&mut progress);
            if begun.is_full {
                break begun;
            }
            progress.end_survey(begun.number, Some(survey()));
        };
        for _ in 0..Thresholds::DEFAULT.survey_intervals[1] {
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
            (0, Thresholds::DEFAULT.dead_tuples + 1, true),
        ] {
            let mut progress = Progress::new(Thresholds::DEFAULT);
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
        let mut progress = Progress::new(Thresholds::DEFAULT);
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
        let mut progress = Progress::new(Thresholds::DEFAULT);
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
