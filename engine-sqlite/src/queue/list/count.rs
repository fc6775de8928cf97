//! Counting jobs, up to a limit, and listing queues and blocked groups.

use alkstore::HeldGroup;
use alkstore::engine::{JobCounts, PolicyCounts};
use const_format::{concatcp, formatcp, str_replace};

use crate::error::SqlResult;
use crate::executor::{Executor, Row, values};
use crate::queue::claim::candidates::READY_BY_PRIORITY;
use crate::queue::policy::{IS_PAUSED, Limiter};
use crate::queue::row::{
    CLAIMED, DUE_JOBS, EXPIRING_JOBS, IS_OPENED, LEASE_EXPIRED_AT, NOT_PENDING_JOBS, OPENED,
    PENDING, READY_JOBS, WAITING,
};

/// Selects the first queue after `?1` that has jobs or a policy, or is paused.
const NEXT_QUEUE: &str = str_replace!(formatcp!("SELECT min(queue) FROM (
             SELECT min(queue) AS queue FROM {READY_JOBS} UNION ALL SELECT min(queue) FROM {DUE_JOBS}
             UNION ALL SELECT min(queue) FROM {EXPIRING_JOBS} UNION ALL SELECT min(queue) FROM {NOT_PENDING_JOBS}
             UNION ALL SELECT min(queue) FROM __alkstore_dead_jobs WHERE queue > ?1
             UNION ALL SELECT min(queue) FROM __alkstore_done_jobs WHERE queue > ?1
             UNION ALL SELECT min(queue) FROM __alkstore_cancelled_jobs WHERE queue > ?1
             UNION ALL SELECT min(queue) FROM __alkstore_policies WHERE queue > ?1
             UNION ALL SELECT min(queue) FROM __alkstore_paused_queues WHERE queue > ?1)"), "queue = ?1", "queue > ?1");

/// Counts rows up to the limit `?3`.
macro_rules! count {
    ($from:literal) => {
        concatcp! { "(SELECT count(*) FROM (SELECT 1 FROM ", formatcp!($from), " LIMIT ?3))" }
    };
}

/// Selects five counts for queue `?1` at time `?2`: ready, delayed, processing, lease expired and
/// dead. Then selects the paused flag and the earliest due `run_at`, first among expiring jobs and
/// then among delayed jobs.
const COUNT: &str = formatcp!("SELECT {} + {} + coalesce(sum(run_at <= ?2 OR run_at <= created_at), 0),
         {} + coalesce(sum(run_at > ?2 AND run_at > created_at), 0), {}, {}, {}, {IS_PAUSED},
         min(CASE WHEN run_at <= ?2 THEN run_at END),
         (SELECT run_at FROM {DUE_JOBS} AND run_at <= ?2 ORDER BY run_at LIMIT 1)
     FROM (SELECT run_at, created_at, claim_expires_at FROM {EXPIRING_JOBS} AND expires_at > ?2 LIMIT ?3) WHERE {PENDING}",
    count!("{READY_JOBS}"), count!("{DUE_JOBS} AND run_at <= ?2"), count!("{DUE_JOBS} AND run_at > ?2"),
    count!("{NOT_PENDING_JOBS} AND {CLAIMED} AND claim_expires_at >= ?2"), count!("{NOT_PENDING_JOBS} AND {LEASE_EXPIRED_AT} ?2"), count!("__alkstore_dead_jobs WHERE queue = ?1"));
const COUNT_POLICY_JOBS: &str = formatcp!("SELECT {}, {}, {},
    (SELECT opened_at FROM __alkstore_jobs WHERE queue = ?1 AND {IS_OPENED} ORDER BY priority DESC, turn),
    (SELECT since FROM __alkstore_group_checks WHERE queue = ?1 AND due_at <= ?2 ORDER BY due_at, since), {}, {}",
    count!("__alkstore_jobs WHERE queue = ?1 AND claim_expires_at = '{OPENED}'"),
    count!("__alkstore_jobs WHERE queue = ?1 AND claim_expires_at = '{WAITING}'"),
    count!("__alkstore_done_jobs WHERE queue = ?1 AND kept_until > ?2"),
    count!("__alkstore_cancelled_jobs WHERE queue = ?1 AND kept_until > ?2"),
    count!("__alkstore_suspensions WHERE queue = ?1"));

/// Selects the earliest `run_at` of a priority.
const OLDEST_READY: &str =
    formatcp!("SELECT run_at FROM {READY_JOBS} AND priority = ?2 ORDER BY run_at LIMIT 1");

const HELD_GROUPS: &str = "SELECT group_key, min(id), (SELECT count(*) FROM __alkstore_jobs
        WHERE queue = ?1 AND group_key = dead.group_key AND joins_at IS NOT NULL)
    FROM __alkstore_dead_jobs AS dead
    WHERE queue = ?1 AND group_key IS NOT NULL AND (SELECT hold_on_dead FROM __alkstore_policies WHERE queue = ?1)
    GROUP BY group_key ORDER BY group_key LIMIT ?2";

/// How many priorities are searched for the oldest ready job.
const MAX_PRIORITIES: usize = 100;

/// Returns the names of queues in ascending order.
pub(crate) async fn list_queues(conn: &mut Executor<'_>, limit: i64) -> SqlResult<Vec<String>> {
    let mut queues: Vec<String> = Vec::new();
    while i64::try_from(queues.len()).is_ok_and(|found| found < limit) {
        let last = queues.last().map_or("", String::as_str);
        let next = conn
            .first::<Option<String>>(NEXT_QUEUE, &values![last])
            .await?;
        match next.flatten() {
            Some(next) => queues.push(next),
            None => break,
        }
    }
    Ok(queues)
}

/// Counts the jobs of a queue, each kind up to `limit`.
pub(crate) async fn count_jobs(
    conn: &mut Executor<'_>,
    now: i64,
    queue: &str,
    limit: i64,
) -> SqlResult<JobCounts> {
    let oldest = oldest_ready(conn, queue).await?;
    let read = |row: &Row<'_>| {
        let oldest = [oldest, row.get(6)?, row.get(7)?].into_iter().flatten();
        Ok(JobCounts {
            ready: row.get::<i64>(0)?.min(limit),
            delayed: row.get::<i64>(1)?.min(limit),
            processing: row.get(2)?,
            lapsed: row.get(3)?,
            dead: row.get(4)?,
            is_paused: row.get(5)?,
            oldest_ready_s: oldest.min().map(|run_at| now.saturating_sub(run_at).max(0)),
        })
    };
    let counts = conn.row(COUNT, &values![queue, now, limit], read).await?;
    Ok(counts.unwrap_or_default())
}

/// Returns the earliest `run_at` among pending jobs without a delay or expiry.
async fn oldest_ready(conn: &mut Executor<'_>, queue: &str) -> SqlResult<Option<i64>> {
    let mut oldest = None;
    let mut highest = i64::MAX;
    for _ in 0..MAX_PRIORITIES {
        let next = conn
            .first::<i64>(READY_BY_PRIORITY.next, &values![queue, highest])
            .await?;
        let Some(priority) = next else {
            break;
        };
        let first = conn
            .first::<i64>(OLDEST_READY, &values![queue, priority])
            .await?;
        oldest = [oldest, first].into_iter().flatten().min();
        match priority.checked_sub(1) {
            Some(lower) => highest = lower,
            None => break,
        }
    }
    Ok(oldest)
}

pub(crate) async fn count_policy_jobs(
    conn: &mut Executor<'_>,
    now: i64,
    queue: &str,
    limit: i64,
) -> SqlResult<PolicyCounts> {
    let read = |row: &Row<'_>| {
        let mut counts = PolicyCounts::default();
        counts.opened = row.get(0)?;
        counts.waiting = row.get(1)?;
        counts.done = row.get(2)?;
        counts.cancelled = row.get(5)?;
        counts.suspended = row.get(6)?;
        let unchecked = row.get::<Option<i64>>(4)?.filter(|_| counts.waiting > 0);
        let since = [row.get(3)?, unchecked].into_iter().flatten().min();
        counts.unclaimed_s = since.map(|since| now.saturating_sub(since).max(0));
        Ok(counts)
    };
    let mut counts = conn
        .row(COUNT_POLICY_JOBS, &values![queue, now, limit], read)
        .await?
        .unwrap_or_default();
    counts.policy = Limiter::read(conn, queue).await?.policy;
    Ok(counts)
}

pub(crate) async fn held_groups(
    conn: &mut Executor<'_>,
    queue: &str,
    limit: i64,
) -> SqlResult<Vec<HeldGroup>> {
    conn.rows(HELD_GROUPS, &values![queue, limit], |row| {
        Ok(HeldGroup::new(row.get(0)?, row.get(1)?, row.get(2)?))
    })
    .await
}
