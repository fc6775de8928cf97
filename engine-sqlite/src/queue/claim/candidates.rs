//! Finding claimable jobs in a queue that has delayed or expiring jobs.
//!
//! *Claim order* is highest priority first, then `run_at`, then id. There are two ways to find the
//! first jobs, and each has a bad case:
//!
//! - Walk the priorities from the top. This is slow if many priorities have no ready job, and there
//!   can be as many priorities as jobs.
//! - Read all due (or unexpired) jobs from an index on time, and sort them. This is slow if there
//!   are many such jobs.
//!
//! The search alternates between the two with a growing bound on the work, so its cost is
//! proportional to the cheaper one. See `docs/decisions/claims.md`.

use std::cmp::Reverse;

use alkstore::Job;
use const_format::{concatcp, formatcp};

use super::MANY_EXPIRED;
use crate::error::SqlResult;
use crate::executor::{Executor, Row, values};
use crate::queue::row::{
    CLAIM_COLUMNS, DELAYED_EXPIRING_JOBS, DELAYED_JOBS, DUE_EXPIRING_JOBS, DUE_JOBS,
    ORDERED_EXPIRING_JOBS, PENDING, READY_EXPIRING_JOBS, READY_JOBS,
};

/// Number of priorities, or jobs, that the first attempt reads.
const FIRST_BOUND: i64 = 128;
/// Like [`FIRST_BOUND`], for jobs with an expiry. It is lower because each attempt runs up to five
/// queries, each of which may read this many rows.
const FIRST_EXPIRING_BOUND: i64 = 16;
/// Factor by which the bound grows with each attempt.
const GROWTH: i64 = 8;
/// The lower bound to which [`LIFETIME`] clamps times.
const EARLIEST: i64 = -(1 << 61);

/// The time from `run_at` to expiry, clamped to avoid overflow. Must match the indexed expression.
const LIFETIME: &str = "(min(max(expires_at, -2305843009213693952), 2305843009213693952) \
    - min(max(run_at, -2305843009213693952), 2305843009213693952))";

/// SQL for whether a job can be claimed at `$now`. A future `run_at` only counts if a delay or a retry
/// set it. Otherwise it just means that the clock was ahead when the job was enqueued.
///
/// The ready indexes have no delayed jobs. For other indexes, `$is_undelayed` must rule them out.
macro_rules! is_ready_at {
    ($now:literal $(, $is_undelayed:literal)?) => {
        concat!("(run_at <= ", $now, " OR ", $($is_undelayed, " AND ",)? "last_error IS NULL)")
    };
}

/// Applies `is_ready_at!` to a job that has been read from the ready index.
pub(crate) fn is_ready(job: &Job, now: i64) -> bool {
    job.run_at <= now || job.last_error.is_none()
}

/// Selects jobs without a delay or expiry, in claim order.
pub(crate) const READY: &str = formatcp!(
    "SELECT {CLAIM_COLUMNS} FROM {READY_JOBS} ORDER BY priority DESC, run_at, id LIMIT ?2"
);
/// Selects delayed jobs that are due.
pub(crate) const DUE: &str = formatcp!(
    "SELECT priority, run_at, id FROM {DUE_JOBS} AND run_at <= ?2 ORDER BY run_at LIMIT ?3"
);
/// Selects delayed jobs with an expiry that are due, and whether each is claimable.
pub(crate) const DUE_EXPIRING: &str = formatcp!(
    "SELECT priority, run_at, id, expires_at > ?2 FROM {DUE_EXPIRING_JOBS} AND run_at <= ?2
     ORDER BY run_at LIMIT ?3"
);
/// Selects jobs with a future expiry, and whether each is claimable.
pub(crate) const UNEXPIRED: &str = formatcp!(
    "SELECT priority, run_at, id, {PENDING}
         AND {}
     FROM __alkstore_jobs INDEXED BY __alkstore_jobs_expiring WHERE queue = ?1 AND expires_at > ?2
     ORDER BY expires_at LIMIT ?3",
    is_ready_at!("?2", "run_at <= created_at")
);

/// Statements that read jobs one priority after the other.
pub(crate) struct ByPriority {
    /// Selects the highest priority up to `?2`.
    pub(crate) next: &'static str,
    /// Selects up to `?4` jobs of the priority `?2` that are ready at `?3`.
    pub(crate) jobs: &'static str,
}

macro_rules! by_priority {
    ($index:ident, $ready:expr) => {
        ByPriority {
            next: concatcp! {
                "SELECT priority FROM ", $index,
                " AND priority <= ?2 ORDER BY priority DESC LIMIT 1"
            },
            jobs: concatcp! {
                "SELECT priority, run_at, id FROM ", $index,
                " AND priority = ?2 AND ", $ready, " ORDER BY run_at, id LIMIT ?4"
            },
        }
    };
}
pub(crate) const READY_BY_PRIORITY: ByPriority = by_priority!(READY_JOBS, is_ready_at!("?3"));
pub(crate) const DELAYED_BY_PRIORITY: ByPriority = by_priority!(DELAYED_JOBS, "run_at <= ?3");

const ORDERED_READY: &str = formatcp!("{ORDERED_EXPIRING_JOBS} AND (run_at > created_at) = 0");
const ORDERED_DELAYED: &str = formatcp!("{ORDERED_EXPIRING_JOBS} AND (run_at > created_at) = 1");
// These two step over expired jobs one by one, so they are only used while there are few.
pub(crate) const READY_EXPIRING_BY_PRIORITY: ByPriority = by_priority!(
    ORDERED_READY,
    concat!(is_ready_at!("?3"), " AND expires_at > ?3")
);
pub(crate) const DELAYED_EXPIRING_BY_PRIORITY: ByPriority =
    by_priority!(ORDERED_DELAYED, "run_at <= ?3 AND expires_at > ?3");

/// Statements that read expiring jobs by priority and [`LIFETIME`]. Among jobs with the same
/// priority and lifetime, the expired ones come first in the index, so one seek skips them.
pub(crate) struct ByLifetime {
    /// Selects the highest priority up to `?2`, and its longest lifetime.
    pub(crate) first: &'static str,
    /// Selects the longest lifetime below `?3` at priority `?2`.
    pub(crate) next: &'static str,
    /// Selects up to `?6` jobs that are ready at `?5` and whose `run_at` is `?4` or later.
    pub(crate) jobs: &'static str,
}

macro_rules! by_lifetime {
    ($index:ident, $ready:expr) => {
        ByLifetime {
            first: concatcp! {
                "SELECT priority, ", LIFETIME, " FROM ", $index,
                " AND priority <= ?2 ORDER BY priority DESC, ", LIFETIME, " DESC LIMIT 1"
            },
            next: concatcp! {
                "SELECT priority, ", LIFETIME, " FROM ", $index,
                " AND priority = ?2 AND ", LIFETIME, " < ?3 ORDER BY ", LIFETIME, " DESC LIMIT 1"
            },
            jobs: concatcp! {
                "SELECT priority, run_at, id FROM ", $index,
                " AND priority = ?2 AND ", LIFETIME, " = ?3 AND run_at >= ?4 AND ", $ready,
                " AND expires_at > ?5 ORDER BY run_at, id LIMIT ?6"
            },
        }
    };
}
pub(crate) const READY_BY_LIFETIME: ByLifetime =
    by_lifetime!(READY_EXPIRING_JOBS, is_ready_at!("?5"));
pub(crate) const DELAYED_BY_LIFETIME: ByLifetime =
    by_lifetime!(DELAYED_EXPIRING_JOBS, "run_at <= ?5");

/// The sort key for claim order: priority, `run_at` and id.
pub(crate) type Key = (Reverse<i64>, i64, i64);

fn key(row: &Row<'_>) -> SqlResult<Key> {
    Ok((Reverse(row.get(0)?), row.get(1)?, row.get(2)?))
}

fn exceeds(count: usize, bound: i64) -> bool {
    i64::try_from(count).is_ok_and(|count| count > bound)
}

/// A search for jobs that can be claimed.
pub(crate) struct Search<'q> {
    pub(crate) queue: &'q str,
    pub(crate) now: i64,
    pub(crate) wanted: i64,
}

impl Search<'_> {
    /// Returns claimable jobs in claim order: at least `wanted`, or all if there are fewer.
    pub(crate) async fn run(&self, conn: &mut Executor<'_>) -> SqlResult<Vec<Key>> {
        let ready = self.by_priority(conn, &READY_BY_PRIORITY, i64::MAX).await?;
        let mut keys = ready.unwrap_or_default();
        keys.extend(self.delayed(conn).await?);
        keys.extend(self.expiring(conn).await?);
        keys.sort_unstable();
        Ok(keys)
    }

    async fn delayed(&self, conn: &mut Executor<'_>) -> SqlResult<Vec<Key>> {
        let mut bound = FIRST_BOUND;
        loop {
            let due = values![self.queue, self.now, bound.saturating_add(1)];
            let due = conn.rows(DUE, &due, key).await?;
            if !exceeds(due.len(), bound) {
                return Ok(due);
            }
            if let Some(keys) = self.by_priority(conn, &DELAYED_BY_PRIORITY, bound).await? {
                return Ok(keys);
            }
            bound = bound.saturating_mul(GROWTH);
        }
    }

    async fn expiring(&self, conn: &mut Executor<'_>) -> SqlResult<Vec<Key>> {
        let mut bound = FIRST_EXPIRING_BOUND;
        loop {
            let expired = values![self.queue, self.now, bound];
            let few_expired = conn.first::<i64>(MANY_EXPIRED, &expired).await?.is_none();
            let ready = if few_expired {
                self.by_priority(conn, &READY_EXPIRING_BY_PRIORITY, i64::MAX)
                    .await?
            } else {
                self.by_lifetime(conn, &READY_BY_LIFETIME, bound).await?
            };
            let delayed = match self.all_claimable(conn, DUE_EXPIRING, bound).await? {
                Some(due) => Some(due),
                None if few_expired => {
                    self.by_priority(conn, &DELAYED_EXPIRING_BY_PRIORITY, bound)
                        .await?
                }
                None => self.by_lifetime(conn, &DELAYED_BY_LIFETIME, bound).await?,
            };
            if let (Some(ready), Some(delayed)) = (ready, delayed) {
                return Ok([ready, delayed].concat());
            }
            if let Some(keys) = self.all_claimable(conn, UNEXPIRED, bound).await? {
                return Ok(keys);
            }
            bound = bound.saturating_mul(GROWTH);
        }
    }

    /// Returns the jobs that `sql` marks as claimable, or `None` if it selects more than `bound`.
    async fn all_claimable(
        &self,
        conn: &mut Executor<'_>,
        sql: &'static str,
        bound: i64,
    ) -> SqlResult<Option<Vec<Key>>> {
        let values = values![self.queue, self.now, bound.saturating_add(1)];
        let marked = |row: &Row<'_>| Ok(row.get::<bool>(3)?.then_some(key(row)?));
        let jobs = conn.rows(sql, &values, marked).await?;
        Ok((!exceeds(jobs.len(), bound)).then(|| jobs.into_iter().flatten().collect()))
    }

    fn is_enough(&self, keys: &[Key]) -> bool {
        exceeds(keys.len(), self.wanted.saturating_sub(1))
    }

    /// Walks priorities from the highest until it has enough jobs or runs out. Returns `None` if
    /// that would take more than `bound` priorities.
    async fn by_priority(
        &self,
        conn: &mut Executor<'_>,
        statements: &ByPriority,
        bound: i64,
    ) -> SqlResult<Option<Vec<Key>>> {
        let mut keys = Vec::new();
        let mut highest = i64::MAX;
        for _ in 0..bound {
            let next = values![self.queue, highest];
            let Some(priority) = conn.first::<i64>(statements.next, &next).await? else {
                return Ok(Some(keys));
            };
            let missing = self.wanted.saturating_sub_unsigned(keys.len() as u64);
            let jobs = values![self.queue, priority, self.now, missing];
            keys.extend(conn.rows(statements.jobs, &jobs, key).await?);
            match priority.checked_sub(1) {
                Some(lower) if !self.is_enough(&keys) => highest = lower,
                _ => return Ok(Some(keys)),
            }
        }
        Ok(None)
    }

    /// Like `by_priority`, for expiring jobs. It must read every lifetime within a priority,
    /// because any of them could hold the first job in claim order.
    async fn by_lifetime(
        &self,
        conn: &mut Executor<'_>,
        statements: &ByLifetime,
        bound: i64,
    ) -> SqlResult<Option<Vec<Key>>> {
        let group = |row: &Row<'_>| Ok((row.get::<i64>(0)?, row.get::<i64>(1)?));
        let mut keys = Vec::new();
        let first = values![self.queue, i64::MAX];
        let mut next = conn.row(statements.first, &first, group).await?;
        for _ in 0..bound {
            let Some((priority, lifetime)) = next else {
                return Ok(Some(keys));
            };
            // Jobs that were ready at `now - lifetime` or before have expired.
            let expired = Some(self.now.saturating_sub(lifetime)).filter(|at| *at >= EARLIEST);
            let earliest = expired.map_or(i64::MIN, |at| at.saturating_add(1));
            let wanted = self.wanted;
            let jobs = values![self.queue, priority, lifetime, earliest, self.now, wanted];
            keys.extend(conn.rows(statements.jobs, &jobs, key).await?);
            let shorter = values![self.queue, priority, lifetime];
            next = conn.row(statements.next, &shorter, group).await?;
            if next.is_none()
                && !self.is_enough(&keys)
                && let Some(lower) = priority.checked_sub(1)
            {
                let lower = values![self.queue, lower];
                next = conn.row(statements.first, &lower, group).await?;
            }
        }
        Ok(next.is_none().then_some(keys))
    }
}
