//! Looking up, listing and counting jobs.
//!
//! Listings use keyset pagination over an index. Their statements all take the same parameters: the
//! queue (`?1`), the cursor (`?2` to `?4`), the current time (`?5`) and the row limit (`?6`).
//! Reading stops once the page's byte budget is spent.

pub(crate) mod count;

use alkstore::Job;
use alkstore::engine::{JobList, JobPosition, PolicyList};
use const_format::formatcp;

use super::row::{
    CANCELLED_COLUMNS, CLAIMED, DEAD_COLUMNS, DONE_COLUMNS, DUE_JOBS, EXPIRING_JOBS, LIVE_COLUMNS,
    NOT_PENDING_JOBS, OPENED, PENDING, READY_JOBS, WAITING, job,
};
use crate::error::{SqlError, SqlResult};
use crate::executor::{Executor, values, within_bytes};

/// Selects the queues in JSON array `?1` that have no live jobs, group checks or group rate timers.
/// No single index covers all of a queue's jobs, so there is one condition per partial index.
pub(super) const EMPTY: &str = const_format::formatcp!(
    "SELECT value FROM json_each(?1)
    WHERE NOT {JOBS} claim_expires_at IS NULL AND expires_at IS NULL AND run_at <= created_at)
        AND NOT {JOBS} claim_expires_at IS NULL AND expires_at IS NULL AND run_at > created_at)
        AND NOT {JOBS} claim_expires_at IS NOT NULL) AND NOT {JOBS} expires_at IS NOT NULL)
        AND NOT EXISTS (SELECT 1 FROM __alkstore_group_checks WHERE queue = value)
        AND NOT EXISTS (SELECT 1 FROM __alkstore_rated_groups WHERE queue = value)",
    JOBS = "EXISTS (SELECT 1 FROM __alkstore_jobs WHERE queue = value AND",
);

pub(super) const FIND_UNIQUE: &str =
    "SELECT job FROM __alkstore_unique_keys WHERE queue = ?1 AND key = ?2 AND free_at IS NULL";
pub(super) const FIND: &str = formatcp!(
    "SELECT {LIVE_COLUMNS} FROM __alkstore_jobs WHERE id = ?1 AND queue = ?2 UNION ALL
     SELECT {DEAD_COLUMNS} FROM __alkstore_dead_jobs WHERE id = ?1 AND queue = ?2
    UNION ALL
    SELECT {DONE_COLUMNS} FROM __alkstore_done_jobs WHERE id = ?1 AND queue = ?2 AND kept_until > ?3
    UNION ALL
    SELECT {CANCELLED_COLUMNS} FROM __alkstore_cancelled_jobs WHERE id = ?1 AND queue = ?2 AND kept_until > ?3"
);
pub(super) const IS_LIVE: &str =
    "SELECT 1 FROM __alkstore_jobs WHERE id = ?1 AND queue = ?2 AND coalesce(expires_at > ?3, 1)";
pub(super) const READ: &str = formatcp!(
    "SELECT {LIVE_COLUMNS} FROM __alkstore_jobs WHERE queue = ?1 AND id > ?2
     ORDER BY id LIMIT ?3"
);

/// Builds a list's statements, one for each column of its cursor. With a single comparison of row
/// values, SQLite would scan all jobs that differ from the cursor only in their id. A large batch
/// has many of those, so paging through it would take quadratic time.
macro_rules! live_jobs {
    ($from:expr, $($range:literal),+) => {
        &[$(formatcp!("SELECT {LIVE_COLUMNS} FROM {} AND {} LIMIT +?6", $from, formatcp!($range))),+]
    };
}
const READY: &[&str] = live_jobs!(
    READY_JOBS,
    "priority = ~?2 AND run_at = ?3 AND id > ?4 ORDER BY id",
    "priority = ~?2 AND run_at > ?3 ORDER BY run_at, id",
    "priority < ~?2 ORDER BY priority DESC, run_at, id"
);
const DELAYED: &[&str] = live_jobs!(
    DUE_JOBS,
    "run_at = ?2 AND priority = ?3 AND id > ?4 ORDER BY id",
    "run_at = ?2 AND priority > ?3 ORDER BY priority, id",
    "run_at > ?2 ORDER BY run_at, priority, id"
);
const EXPIRING: &[&str] = live_jobs!(
    EXPIRING_JOBS,
    "{PENDING} AND expires_at = ?3 AND id > ?4 ORDER BY id",
    "{PENDING} AND expires_at > ?3 ORDER BY expires_at, id"
);
const PROCESSING: &[&str] = live_jobs!(
    NOT_PENDING_JOBS,
    "claim_expires_at = ?3 AND id > ?4 ORDER BY id",
    "{CLAIMED} AND claim_expires_at > ?3 ORDER BY claim_expires_at, id"
);
const DEAD_JOBS: &str = formatcp!(
    "SELECT {DEAD_COLUMNS} FROM __alkstore_dead_jobs WHERE queue = ?1 AND id > ?4 ORDER BY id LIMIT ?6"
);
pub(crate) const NEWEST_DEAD: &str = formatcp!(
    "SELECT {DEAD_COLUMNS} FROM __alkstore_dead_jobs WHERE queue = ?1 AND id < ?4 ORDER BY id DESC LIMIT ?6"
);
const PARKED: &str =
    formatcp!("SELECT {LIVE_COLUMNS} FROM {NOT_PENDING_JOBS} AND id > ?4 AND claim_expires_at");

/// Uses two index ranges, because a single comparison on both columns would scan every job with the
/// same `kept_until` as the cursor.
macro_rules! kept_jobs {
    ($select:literal) => {
        formatcp!(
            "{0} WHERE queue = ?1 AND kept_until = ~?3 AND id < ~?4 AND ~?3 > ?5
             UNION ALL {0} WHERE queue = ?1 AND kept_until < ~?3 AND kept_until > ?5
             ORDER BY kept_until DESC, id DESC LIMIT ?6",
            formatcp!($select)
        )
    };
}
const DONE_JOBS: &str = kept_jobs!("SELECT {DONE_COLUMNS} FROM __alkstore_done_jobs");
const CANCELLED_JOBS: &str =
    kept_jobs!("SELECT {CANCELLED_COLUMNS} FROM __alkstore_cancelled_jobs");

/// Returns the statements of a list, for [`page`].
pub(crate) fn list_statements(list: JobList) -> &'static [&'static str] {
    match list {
        JobList::Ready => READY,
        JobList::Delayed => DELAYED,
        JobList::Expiring => EXPIRING,
        JobList::Processing => PROCESSING,
        JobList::Dead => &[DEAD_JOBS],
    }
}

pub(crate) fn policy_list_statements(list: PolicyList) -> SqlResult<&'static [&'static str]> {
    match list {
        PolicyList::Opened => Ok(&[formatcp!("{PARKED} = '{OPENED}' ORDER BY id LIMIT ?6")]),
        PolicyList::Waiting => Ok(&[formatcp!("{PARKED} = '{WAITING}' ORDER BY id LIMIT ?6")]),
        PolicyList::Done => Ok(&[DONE_JOBS]),
        PolicyList::Cancelled => Ok(&[CANCELLED_JOBS]),
        other => Err(SqlError::new(format!("this release cannot list {other:?}"))),
    }
}

/// Returns up to `limit` jobs after the cursor, ending with the job that exhausts `bytes`.
pub(crate) async fn page(
    conn: &mut Executor<'_>,
    now: i64,
    list: &[&'static str],
    queue: &str,
    [first, second, id]: JobPosition,
    limit: i64,
    bytes: i64,
) -> SqlResult<Vec<Job>> {
    let mut jobs = Vec::new();
    let mut read = within_bytes(bytes, job, Job::page_bytes);
    for sql in list {
        let missing = limit.saturating_sub_unsigned(jobs.len() as u64);
        let after = values![queue, first, second, id, now, missing];
        jobs.extend(conn.rows_while(sql, &after, &mut read).await?);
    }
    Ok(jobs)
}
