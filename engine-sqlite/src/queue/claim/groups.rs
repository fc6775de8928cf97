//! Admitting grouped jobs, fairly and within each group's limits.
//!
//! A grouped job starts out *parked*, outside the pending indexes. When its group has room, a claim
//! *opens* the job by giving it a round-robin position (the `turn` column), which makes it
//! claimable.
//!
//! Claims don't scan all groups. They only examine those with a *check*, a row in
//! `__alkstore_group_checks`. Every change that could let a group open a job must therefore insert
//! a check in the same transaction, or the job would be stranded.
//!
//! See `docs/decisions/groups.md`.

use std::cmp::Reverse;

use alkstore::{Job, Policy};
use const_format::formatcp;

use super::Demand;
use super::rates::GroupRates;
use crate::columns::{Columns, position};
use crate::error::SqlResult;
use crate::executor::{Executor, Row, tuple, values};
use crate::queue::row::{CLAIM_COLUMNS, IMMEDIATELY, IS_OPENED, OPENED};

/// The batch size for [`open`]: groups per round, jobs per group in a round, and roughly how many
/// jobs to open beyond those the claim wants.
pub(super) const BATCH_SIZE: i64 = 128;
/// Bounds how long one claim holds the writer lock. The next claim handles the remaining checks.
const MAX_ROUNDS: usize = 40;

const GROUP_JOBS: &str =
    "FROM __alkstore_jobs INDEXED BY __alkstore_jobs_groups WHERE queue = ?1 AND group_key = ?2";

pub(crate) const INSERT_CHECK: &str =
    "INSERT OR IGNORE INTO __alkstore_group_checks VALUES (?1, ?2, ?3, ?4)";
/// Inserts an immediate check for the group of job `?1`, at time `?2`.
pub(crate) const CHECK_GROUP_OF_JOB: &str = formatcp!(
    "INSERT OR IGNORE INTO __alkstore_group_checks SELECT queue, group_key, {IMMEDIATELY}, ?2 FROM __alkstore_jobs WHERE id = ?1"
);
/// Sets an existing job's group, which fires the trigger that parks it.
pub(crate) const JOIN: &str = "UPDATE __alkstore_jobs SET group_key = ?2 WHERE id = ?1";
const DUE_CHECKS: &str =
    "FROM __alkstore_group_checks AS due INDEXED BY __alkstore_group_checks_due
    WHERE queue = ?1 AND due_at <= ?2 ORDER BY due_at, since LIMIT +?3";
const DUE_GROUP_JOBS: &str = "FROM __alkstore_jobs INDEXED BY __alkstore_jobs_groups WHERE queue = ?1 AND group_key = due.group_key";
/// Selects the fields of [`DueGroup`]. `?4` says whether groups run one job at a time without a
/// rate, and `?5` is `hold_on_dead`. An open job has no `joins_at`, so it sorts first in its group.
const DUE_GROUPS: &str = formatcp!(
    "SELECT group_key, CASE
        WHEN NOT ?4 OR EXISTS (SELECT 1 {DUE_GROUP_JOBS} AND joins_at > {IMMEDIATELY}) THEN NULL
        WHEN ?5 AND EXISTS (SELECT 1 FROM __alkstore_dead_jobs INDEXED BY __alkstore_dead_jobs_groups
            WHERE queue = ?1 AND group_key = due.group_key) THEN NULL
        ELSE (SELECT CASE WHEN joins_at IS NOT NULL AND coalesce(place, id) = id THEN id END
            {DUE_GROUP_JOBS} ORDER BY joins_at, coalesce(place, id) LIMIT 1)
    END {DUE_CHECKS}"
);
/// Deletes all checks of the due groups, including future ones whose jobs may be gone.
/// [`next_jobs`] reinserts those that are still needed.
const DELETE_CHECKS: &str = formatcp!(
    "DELETE FROM __alkstore_group_checks WHERE queue = ?1 AND group_key IN (SELECT group_key {DUE_CHECKS})"
);

/// Selects the group's free capacity under limit `?3`, whether a dead job is blocking the group,
/// and when its next delayed job is due.
const STATE: &str = formatcp!(
    "SELECT CASE WHEN ?3 THEN ?3 - (SELECT count(*) {GROUP_JOBS} AND joins_at IS NULL) END,
        ?4 AND EXISTS (SELECT 1 FROM __alkstore_dead_jobs INDEXED BY __alkstore_dead_jobs_groups
            WHERE queue = ?1 AND group_key = ?2),
        (SELECT min(joins_at) {GROUP_JOBS} AND joins_at > {IMMEDIATELY})"
);

/// Selects the group's first waiting jobs that have no delay. Requeued jobs get the earliest
/// possible join time, so they sort before all delayed jobs.
const UNDELAYED: &str = formatcp!(
    "SELECT CASE WHEN place IS NULL THEN created_at ELSE coalesce(joined_at, joins_at) END, coalesce(place, id), id {GROUP_JOBS} AND joins_at = {IMMEDIATELY} ORDER BY coalesce(place, id) LIMIT +?3"
);
const DELAYED: &str = formatcp!(
    "SELECT joins_at, coalesce(place, id), id {GROUP_JOBS} AND joins_at > {IMMEDIATELY}
     ORDER BY joins_at, coalesce(place, id) LIMIT +?3"
);
/// Gives a job the last round-robin position for its priority. `OR FAIL` saves SQLite from copying
/// pages to a statement journal, and is safe because an error rolls back the whole claim.
const OPEN: &str = formatcp!("UPDATE OR FAIL __alkstore_jobs AS job SET claim_expires_at = '{OPENED}', joins_at = NULL, opened_at = ?2,
    turn = 1 + coalesce((SELECT max(turn) FROM __alkstore_jobs
        WHERE queue = job.queue AND priority = job.priority AND {IS_OPENED}), 0)
    WHERE id = ?1");
const NEXT_OPENED: &str = formatcp!(
    "SELECT {CLAIM_COLUMNS}, opened_at FROM __alkstore_jobs INDEXED BY __alkstore_jobs_turns
    WHERE queue = ?1 AND {IS_OPENED} AND (expires_at IS NULL OR expires_at > ?2)
    ORDER BY priority DESC, turn LIMIT +?3"
);
/// Assigning `group_key` to itself fires the trigger that parks the job.
const PARK_OPENED: &str =
    formatcp!("UPDATE __alkstore_jobs SET group_key = group_key WHERE queue = ?1 AND {IS_OPENED}");
const CHECK_ALL: &str = formatcp!(
    "INSERT OR IGNORE INTO __alkstore_group_checks
    SELECT queue, group_key, {IMMEDIATELY}, strftime('%s', 'now') FROM __alkstore_jobs
    WHERE queue = ?1 AND group_key IS NOT NULL GROUP BY group_key"
);

/// A group with a due check.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct DueGroup {
    key: String,
    /// The one job to open, in the common case of an idle ordered group with no delayed jobs whose
    /// first job has never moved. Other groups need [`next_jobs`].
    next_job: Option<i64>,
}

impl DueGroup {
    fn from_row(row: &Row<'_>) -> SqlResult<Self> {
        Ok(Self {
            key: row.get(0)?,
            next_job: row.get(1)?,
        })
    }
}

/// A waiting job. The derived ordering is the order in which a group opens its jobs.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Waiting {
    joined_at: i64,
    place: i64,
    id: i64,
}

/// Parks all opened but unclaimed jobs and adds a check for every group, after a policy change.
pub(crate) async fn check_all(conn: &mut Executor<'_>, queue: &str) -> SqlResult<()> {
    conn.execute(PARK_OPENED, &values![queue]).await?;
    conn.execute(CHECK_ALL, &values![queue]).await.map(drop)
}

/// Opens jobs in the groups whose checks are due, oldest first.
pub(crate) async fn open(
    conn: &mut Executor<'_>,
    queue: &str,
    policy: &Policy,
    rates: Option<GroupRates<'_>>,
    now: i64,
    demand: i64,
) -> SqlResult<()> {
    let mut missing = demand.saturating_add(BATCH_SIZE);
    let is_ordered = i64::from(policy.group_limit == Some(1) && rates.is_none());
    let hold_on_dead = i64::from(policy.hold_on_dead);
    for _ in 0..MAX_ROUNDS {
        let due = values![queue, now, BATCH_SIZE, is_ordered, hold_on_dead];
        let mut groups = conn.rows(DUE_GROUPS, &due, DueGroup::from_row).await?;
        let checks = groups.len();
        if checks == 0 {
            break;
        }
        conn.execute(DELETE_CHECKS, &values![queue, now, BATCH_SIZE])
            .await?;
        // A group can have several due checks.
        groups.sort_unstable();
        groups.dedup();
        let mut round_robin = Vec::new();
        for group in &groups {
            if let Some(id) = group.next_job {
                round_robin.push((0, id, id));
            } else {
                let jobs = next_jobs(conn, queue, &group.key, policy, rates, now).await?;
                round_robin.extend((0..).zip(jobs).map(|(nth, job)| (nth, job.place, job.id)));
            }
        }
        // Round-robin: every group's first job comes before any group's second.
        round_robin.sort_unstable();
        for (_, _, id) in &round_robin {
            conn.execute(OPEN, &values![*id, now]).await?;
            missing -= 1;
        }
        // Only a full round can have left due checks behind, or inserted new ones.
        let round_size = checks.max(round_robin.len());
        let is_partial_round = i64::try_from(round_size).is_ok_and(|size| size < BATCH_SIZE);
        if missing <= 0 || is_partial_round {
            break;
        }
    }
    Ok(())
}

/// Returns the jobs that a group can open now. Inserts a new check if it reaches a job that isn't
/// due yet, or is cut short by [`BATCH_SIZE`].
async fn next_jobs(
    conn: &mut Executor<'_>,
    queue: &str,
    group: &str,
    policy: &Policy,
    rates: Option<GroupRates<'_>>,
    now: i64,
) -> SqlResult<Vec<Waiting>> {
    let hold_on_dead = i64::from(policy.hold_on_dead);
    let state = values![queue, group, policy.group_limit, hold_on_dead];
    let state = conn.row(STATE, &state, tuple!(0, 1, 2)).await?;
    let (capacity, is_blocked, next_delayed_at): (Option<i64>, bool, Option<i64>) =
        state.unwrap_or_default();
    let mut capacity = capacity.unwrap_or(BATCH_SIZE).min(BATCH_SIZE);
    if let Some(rates) = rates {
        capacity = capacity.min(rates.capacity(conn, group).await?);
    }
    let max_jobs = usize::try_from(capacity).unwrap_or(0);
    if max_jobs == 0 || is_blocked {
        return Ok(Vec::new());
    }
    let read = |row: &Row<'_>| {
        Ok(Waiting {
            joined_at: row.get(0)?,
            place: row.get(1)?,
            id: row.get(2)?,
        })
    };
    let first = values![queue, group, capacity];
    let mut jobs = conn.rows(UNDELAYED, &first, read).await?;
    if next_delayed_at.is_some() {
        // Make join times monotonic, so that sorting keeps enqueue order even if the clock went
        // back. A workflow that has freed its place rejoins as a delayed job, so its priority
        // requires that delayed jobs go before the backlog. Requeued jobs stay first.
        let delayed_first = policy.free_group_on_wait && policy.resume_priority.is_some();
        let mut latest = IMMEDIATELY;
        for job in &mut jobs {
            latest = latest.max(job.joined_at);
            let is_requeued = latest == IMMEDIATELY;
            job.joined_at = if delayed_first && !is_requeued {
                i64::MAX
            } else {
                latest
            };
        }
        for job in conn.rows(DELAYED, &first, read).await? {
            if job.joined_at > now {
                conn.execute(
                    INSERT_CHECK,
                    &values![queue, group, job.joined_at, job.joined_at],
                )
                .await?;
                break;
            }
            jobs.push(job);
        }
        jobs.sort_unstable();
        jobs.truncate(max_jobs);
    }
    if capacity == BATCH_SIZE && jobs.len() == max_jobs {
        conn.execute(INSERT_CHECK, &values![queue, group, IMMEDIATELY, now])
            .await?;
    }
    Ok(jobs)
}

/// Merges opened jobs with `others` in claim order, using the time a job was opened as its ready
/// time.
pub(super) async fn with_opened(
    conn: &mut Executor<'_>,
    queue: &str,
    now: i64,
    mut demand: Demand,
    others: Vec<Job>,
) -> SqlResult<Vec<Job>> {
    let mut remaining = demand;
    let read = |row: &Row<'_>| {
        let opened_at = row.get(position!([Columns::of(NEXT_OPENED)], "opened_at"))?;
        Ok(remaining.read(row)?.map(|job| (opened_at, job)))
    };
    let opened: Vec<(i64, Job)> = conn
        .rows_while(NEXT_OPENED, &values![queue, now, demand.jobs], read)
        .await?;
    if opened.is_empty() {
        return Ok(others);
    }
    let mut jobs = Vec::from_iter(
        others
            .into_iter()
            .map(|job| (job.run_at, job))
            .chain(opened),
    );
    jobs.sort_by_key(|(ready_at, job)| (Reverse(job.priority), *ready_at));
    let first = jobs.into_iter().map_while(|(_, job)| {
        let is_wanted = !demand.is_met();
        demand.subtract(&job);
        is_wanted.then_some(job)
    });
    Ok(first.collect())
}
