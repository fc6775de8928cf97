//! A survey's result, and the watermarks computed from it.

use std::cmp::min;
use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::iter::zip;

use alkstore::Result;
use sqlx::postgres::PgRow;

use crate::sql::get;
use crate::statement::{Arguments, arguments};
use crate::thresholds::Thresholds;

/// A job's `(run_at, id)`, which is the claim order within a priority.
pub(super) type Position = (i64, i64);

/// A point in time. Any job that becomes pending afterwards either sorts at or after `position`, or
/// is counted as late.
#[derive(Debug, Clone, Copy)]
pub(super) struct Mark {
    pub(super) position: Position,
    /// The value of the late job counter.
    pub(super) late_jobs: i64,
    /// The server's stamp, for detecting restarts and failovers.
    pub(super) server_stamp: i64,
}

/// The first live position in each of a queue's indexes. Future times are left out, because they
/// can't be before the mark.
#[derive(Debug)]
pub(super) struct Survey {
    pub(super) mark: Mark,
    /// Virtual ids of the transactions with a write lock on the jobs or checks.
    pub(super) writers: HashSet<String>,
    /// The earliest `run_at` of a delayed job.
    pub(super) first_due: Option<i64>,
    pub(super) first_lease_deadline: Option<i64>,
    pub(super) first_job_expiry: Option<i64>,
    /// The lowest number of an undelayed check (a request to re-examine a group, fan-in or workflow).
    pub(super) first_check: Option<i64>,
    /// The first immediately ready job of each priority.
    pub(super) ready_heads: BTreeMap<i64, Position>,
    /// The round-robin position of each priority's first claimable grouped job.
    pub(super) opened_heads: BTreeMap<i64, i64>,
    /// Whether the trigger that counts late jobs is enabled. Watermarks are unsafe without it.
    pub(super) detects_late_jobs: bool,
    /// The age of the oldest snapshot, in transactions.
    pub(super) oldest_snapshot: i64,
    /// The server's estimate of dead tuples in the jobs table.
    pub(super) dead_tuples: i64,
}

impl Survey {
    pub(super) fn saw_old_snapshot(&self, thresholds: &Thresholds) -> bool {
        self.oldest_snapshot > thresholds.snapshot_age
    }

    /// Returns whether there are enough dead tuples to make watermarks worthwhile.
    pub(super) fn has_dead_tuples(&self, thresholds: &Thresholds) -> bool {
        self.saw_old_snapshot(thresholds) || self.dead_tuples > thresholds.dead_tuples
    }

    /// Returns the id of the next job.
    pub(super) fn next_id(&self) -> i64 {
        self.mark.position.1
    }

    pub(super) fn read(row: &PgRow) -> Result<Self> {
        let priorities: Vec<i64> = get(row, "priorities")?;
        let run_ats: Vec<i64> = get(row, "run_ats")?;
        let ids: Vec<i64> = get(row, "ids")?;
        let positions = zip(run_ats, ids);
        let opened_priorities: Vec<i64> = get(row, "turn_priorities")?;
        let opened_positions: Vec<i64> = get(row, "turns")?;
        Ok(Self {
            mark: Mark {
                position: (get(row, "time")?, get(row, "id")?),
                late_jobs: get(row, "late")?,
                server_stamp: get(row, "server")?,
            },
            writers: get::<Vec<String>>(row, "writers")?.into_iter().collect(),
            first_due: get(row, "due")?,
            first_lease_deadline: get(row, "deadline")?,
            first_job_expiry: get(row, "expiry")?,
            first_check: get(row, "check_id")?,
            ready_heads: zip(priorities, positions).collect(),
            opened_heads: zip(opened_priorities, opened_positions).collect(),
            detects_late_jobs: get(row, "counts_late")?,
            oldest_snapshot: get(row, "oldest_snapshot")?,
            dead_tuples: get(row, "deleted")?,
        })
    }
}

/// A queue's watermarks, encoded as the two array arguments that [`Scans`](super::Scans) reads.
/// Both are empty if there are no watermarks.
#[derive(Debug, Default)]
pub(in crate::queue) struct Watermarks {
    /// The mark's late job count, server stamp and time, then each [`Start`](super::Start).
    limits: Vec<i64>,
    /// Six values per priority, highest first. See `LEVEL` in `scans.rs`.
    levels: Vec<Option<i64>>,
}

impl Watermarks {
    pub(super) fn new(mark: Mark, survey: &Survey, priorities: &BTreeSet<i64>) -> Self {
        let (time, next_id) = mark.position;
        // Checks and round-robin positions use the job id sequence, so the mark caps them too.
        let cap_id = |first: Option<i64>| first.map_or(next_id, |first| min(first, next_id));
        let cap_time = |first: Option<i64>| first.map_or(time, |first| min(first, time));
        let limits = vec![
            mark.late_jobs,
            mark.server_stamp,
            time,
            cap_time(survey.first_due),
            cap_time(survey.first_lease_deadline),
            cap_time(survey.first_job_expiry),
            cap_id(survey.first_check).max(0),
        ];
        let mut levels = Vec::with_capacity(6 * (priorities.len() + 1));
        let mut highest = Some(i64::MAX);
        // A final level covers everything below the lowest known priority.
        for priority in priorities.iter().rev().copied().map(Some).chain([None]) {
            let lowest = priority.map_or(Some(i64::MIN), |priority| priority.checked_add(1));
            // A bound overflows if there is no priority beyond it, which leaves an empty range.
            let (lowest, range_end) = lowest.zip(highest).unwrap_or((i64::MAX, i64::MIN));
            let start = priority.map(|priority| {
                let head = survey.ready_heads.get(&priority);
                head.map_or(mark.position, |head| min(*head, mark.position))
            });
            let (run_at, id) = start.unzip();
            let opened_start =
                priority.map(|priority| cap_id(survey.opened_heads.get(&priority).copied()));
            levels.extend([
                Some(lowest),
                Some(range_end),
                priority,
                run_at,
                id,
                opened_start,
            ]);
            highest = priority.and_then(|priority| priority.checked_sub(1));
        }
        Self { limits, levels }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.limits.is_empty()
    }

    pub(in crate::queue) fn add_to(&self, arguments: Arguments) -> Arguments {
        arguments![arguments; starts = &self.limits[..], levels = &self.levels[..]]
    }
}
