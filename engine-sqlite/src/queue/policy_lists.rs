//! Lists and numbers of grouped and done jobs.

use alkstore::Job;
use alkstore::engine::{JobPosition, PolicyCounts, PolicyList};

use super::list::jobs_within;
use super::policy::Gate;
use crate::error::{Failure, SqlResult};
use crate::executor::{Executor, Row, values};

const PARKED: &str = concat! {
    "SELECT ", live_columns!(), " FROM __alkstore_jobs INDEXED BY __alkstore_jobs_claimed
    WHERE queue = ?1 AND claim_expires_at = ?2 AND id > ?3 ORDER BY id LIMIT ?4"
};

/// Two ranges, because one over both columns would read all jobs of the second `?2`.
const DONE: &str = concat! {
    "SELECT ", done_columns!(), " FROM __alkstore_done_jobs WHERE queue = ?1 AND kept_until = ?2 AND id < ?3 AND ?2 > ?4
    UNION ALL
    SELECT ", done_columns!(), " FROM __alkstore_done_jobs WHERE queue = ?1 AND kept_until < ?2 AND kept_until > ?4
    ORDER BY kept_until DESC, id DESC LIMIT ?5"
};

const COUNT: &str = "SELECT
    (SELECT count(*) FROM (SELECT 1 FROM __alkstore_jobs WHERE queue = ?1 AND claim_expires_at = 'opened' LIMIT ?3)),
    (SELECT count(*) FROM (SELECT 1 FROM __alkstore_jobs WHERE queue = ?1 AND claim_expires_at = 'waiting' LIMIT ?3)),
    (SELECT count(*) FROM (SELECT 1 FROM __alkstore_done_jobs WHERE queue = ?1 AND kept_until > ?2 LIMIT ?3)),
    (SELECT opened_at FROM __alkstore_jobs WHERE queue = ?1 AND turn IS NOT NULL ORDER BY priority DESC, turn),
    (SELECT since FROM __alkstore_group_checks WHERE queue = ?1 AND due_at <= ?2 ORDER BY due_at, since)";

pub(crate) async fn list_policy_jobs(
    x: &mut Executor<'_>,
    now: i64,
    queue: &str,
    list: PolicyList,
    [_, second, id]: JobPosition,
    limit: i64,
    bytes: i64,
) -> SqlResult<Vec<Job>> {
    let read = jobs_within(bytes);
    match list {
        PolicyList::Opened => {
            x.rows_while(PARKED, &values![queue, "opened", id, limit], read)
                .await
        }
        PolicyList::Waiting => {
            x.rows_while(PARKED, &values![queue, "waiting", id, limit], read)
                .await
        }
        PolicyList::Done => {
            x.rows_while(DONE, &values![queue, !second, !id, now, limit], read)
                .await
        }
        other => Err(Failure::new(format!("this release cannot list {other:?}"))),
    }
}

pub(crate) async fn count_policy_jobs(
    x: &mut Executor<'_>,
    now: i64,
    queue: &str,
    limit: i64,
) -> SqlResult<PolicyCounts> {
    let read = |row: &Row<'_>| {
        let mut counts = PolicyCounts::default();
        (counts.opened, counts.waiting, counts.done) = (row.get(0)?, row.get(1)?, row.get(2)?);
        let unchecked = row.get::<Option<i64>>(4)?.filter(|_| counts.waiting > 0);
        let since = [row.get(3)?, unchecked].into_iter().flatten().min();
        counts.unclaimed_s = since.map(|since| now.saturating_sub(since).max(0));
        Ok(counts)
    };
    let mut counts = x
        .rows(COUNT, &values![queue, now, limit], read)
        .await?
        .pop()
        .unwrap_or_default();
    counts.policy = Gate::read(x, queue).await?.policy;
    Ok(counts)
}
