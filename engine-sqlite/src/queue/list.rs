//! Lists and numbers of jobs.

use alkstore::Job;
use alkstore::engine::{JobList, JobPosition, Topic};

use super::columns::job;
use crate::error::SqlResult;
use crate::executor::{Executor, Row, values};
use crate::notify::mark_changed;

macro_rules! jobs {
    ($index:literal, $condition:literal) => {
        concat! { "__alkstore_jobs INDEXED BY __alkstore_jobs_", $index, " WHERE queue = ?1 AND ", $condition }
    };
}

/// Selects the jobs of the priority `?2` after `?3`, `?4`.
pub(super) const READY_OF_PRIORITY: &str = concat! {
    "SELECT ", live_columns!(), " FROM ", pending!(ready),
    " AND priority = ?2 AND (run_at, id) > (?3, ?4) ORDER BY run_at, id LIMIT ?5"
};
/// Selects the jobs of priorities below `?2`.
pub(super) const READY_BELOW: &str = concat! {
    "SELECT ", live_columns!(), " FROM ", pending!(ready),
    " AND priority < ?2 ORDER BY priority DESC, run_at, id LIMIT ?3"
};
pub(super) const DELAYED: &str = concat! {
    "SELECT ", live_columns!(), " FROM ", pending!(due),
    " AND (run_at, priority, id) > (?2, ?3, ?4) ORDER BY run_at, priority, id LIMIT ?5"
};
pub(super) const EXPIRING: &str = concat! {
    "SELECT ", live_columns!(), " FROM ",
    jobs!("expiring", "expires_at IS NOT NULL AND claim_expires_at IS NULL"),
    " AND (expires_at, id) > (?2, ?3) ORDER BY expires_at, id LIMIT ?4"
};
pub(super) const PROCESSING: &str = concat! {
    "SELECT ", live_columns!(), " FROM ", jobs!("claimed", "claim_expires_at <= 9223372036854775807"),
    " AND (claim_expires_at, id) > (?2, ?3) ORDER BY claim_expires_at, id LIMIT ?4"
};
pub(super) const DEAD: &str = concat! {
    "SELECT ", dead_columns!(), " FROM __alkstore_dead_jobs
     WHERE queue = ?1 AND id > ?2 ORDER BY id LIMIT ?3"
};
const FIND_DEAD: &str = concat! {
    "SELECT ", dead_columns!(), " FROM __alkstore_dead_jobs WHERE id = ?1 AND queue = ?2"
};
const DELETE_DEAD: &str = "DELETE FROM __alkstore_dead_jobs WHERE id = ?1";
const FREE_ENDED_KEY: &str = "DELETE FROM __alkstore_unique_keys
     WHERE queue = ?1 AND key = ?2 AND job = ?3 AND free_at IS NOT NULL";

macro_rules! next_queue {
    ($index:literal, $condition:literal) => {
        concat! {
            "SELECT * FROM (SELECT queue FROM __alkstore_jobs INDEXED BY __alkstore_jobs_", $index,
            " WHERE queue > ?1 AND ", $condition, " ORDER BY queue LIMIT 1) UNION ALL "
        }
    };
}
/// Selects the first queue after `?1` that has jobs or a policy, or is paused.
pub(crate) const NEXT_QUEUE: &str = concat! {
    "SELECT min(queue) FROM (",
    next_queue!("ready", "expires_at IS NULL AND run_at <= created_at AND claim_expires_at IS NULL"),
    next_queue!("due", "expires_at IS NULL AND run_at > created_at AND claim_expires_at IS NULL"),
    next_queue!("expiring", "expires_at IS NOT NULL"),
    next_queue!("claimed", "claim_expires_at IS NOT NULL"),
    "SELECT * FROM (SELECT queue FROM __alkstore_dead_jobs WHERE queue > ?1 ORDER BY queue LIMIT 1)
     UNION ALL SELECT min(queue) FROM __alkstore_policies WHERE queue > ?1
    UNION ALL SELECT min(queue) FROM __alkstore_done_jobs WHERE queue > ?1
    UNION ALL
     SELECT * FROM (SELECT queue FROM __alkstore_paused_queues WHERE queue > ?1 ORDER BY queue LIMIT 1))"
};

// Counts rows up to the limit `?3`.
macro_rules! count {
    ($from:expr) => {
        concat! { "(SELECT count(*) FROM (SELECT 1 FROM ", $from, " LIMIT ?3))" }
    };
}
/// Counts the live jobs of the queue `?1` at the time `?2`: ready, delayed, processing and lapsed ones.
/// Selects the earliest `run_at` of the ready ones, without those that were ready at their enqueue and do
/// not expire.
pub(crate) const COUNT_LIVE: &str = concat! {
    "SELECT ", count!(pending!(ready)), " + ", count!(concat!(pending!(due), " AND run_at <= ?2")),
    " + coalesce(sum(run_at <= ?2 OR run_at <= created_at), 0), ",
    count!(concat!(pending!(due), " AND run_at > ?2")),
    " + coalesce(sum(run_at > ?2 AND run_at > created_at), 0), ",
    count!(jobs!("claimed", "claim_expires_at BETWEEN ?2 AND 9223372036854775807")), ", ",
    count!(jobs!("claimed", "claim_expires_at < ?2")), ",
     min(CASE WHEN run_at <= ?2 THEN run_at END),
     (SELECT run_at FROM ", pending!(due), " AND run_at <= ?2 ORDER BY run_at LIMIT 1)
     FROM (SELECT * FROM (SELECT run_at, created_at, claim_expires_at FROM ",
    jobs!("expiring", "expires_at > ?2"), " LIMIT ?3) WHERE claim_expires_at IS NULL)"
};
pub(crate) const COUNT_DEAD: &str = "SELECT count(*) FROM (
         SELECT 1 FROM __alkstore_dead_jobs WHERE queue = ?1 LIMIT ?2)";
/// Selects the earliest `run_at` of a priority.
pub(crate) const OLDEST_READY: &str = concat! {
    "SELECT run_at FROM ", pending!(ready), " AND priority = ?2 ORDER BY run_at LIMIT 1"
};

/// Returns a reader of jobs that ends after the one that reaches `bytes`.
pub(super) fn jobs_within(mut bytes: i64) -> impl FnMut(&Row<'_>) -> SqlResult<Option<Job>> {
    move |row| {
        if bytes <= 0 {
            return Ok(None);
        }
        let job = job(row)?;
        bytes = bytes.saturating_sub_unsigned(job.page_bytes() as u64);
        Ok(Some(job))
    }
}

/// Returns jobs of a list after a position.
pub(crate) async fn list_jobs(
    x: &mut Executor<'_>,
    queue: &str,
    list: JobList,
    [first, second, id]: JobPosition,
    limit: i64,
    bytes: i64,
) -> SqlResult<Vec<Job>> {
    let mut read = jobs_within(bytes);
    match list {
        JobList::Ready => {
            let priority = !first;
            let same = values![queue, priority, second, id, limit];
            let mut jobs = x.rows_while(READY_OF_PRIORITY, &same, &mut read).await?;
            let missing = limit.saturating_sub_unsigned(jobs.len() as u64);
            let below = values![queue, priority, missing];
            jobs.extend(x.rows_while(READY_BELOW, &below, &mut read).await?);
            Ok(jobs)
        }
        JobList::Delayed => {
            let after = values![queue, first, second, id, limit];
            x.rows_while(DELAYED, &after, &mut read).await
        }
        JobList::Expiring => {
            x.rows_while(EXPIRING, &values![queue, second, id, limit], &mut read)
                .await
        }
        JobList::Processing => {
            x.rows_while(PROCESSING, &values![queue, second, id, limit], &mut read)
                .await
        }
        JobList::Dead => {
            x.rows_while(DEAD, &values![queue, id, limit], &mut read)
                .await
        }
    }
}

/// Deletes dead jobs and returns them.
pub(crate) async fn take_dead(
    x: &mut Executor<'_>,
    queue: &str,
    ids: &[i64],
) -> SqlResult<Vec<Job>> {
    let mut jobs = Vec::with_capacity(ids.len());
    for id in ids {
        let Some(dead) = x.rows(FIND_DEAD, &values![*id, queue], job).await?.pop() else {
            continue;
        };
        x.execute(DELETE_DEAD, &values![*id]).await?;
        if let Some(key) = &dead.unique_key {
            x.execute(FREE_ENDED_KEY, &values![queue, key.as_str(), *id])
                .await?;
        }
        if dead.group.is_some() {
            mark_changed(x, Topic::queue(queue)).await?;
        }
        jobs.push(dead);
    }
    Ok(jobs)
}
