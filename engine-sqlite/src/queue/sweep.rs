//! Sweeps, in steps of bounded size.

use alkstore::Swept;
use alkstore::engine::{EXPIRED, SweepStep, TopicSet};

use super::keys::settle;
use crate::error::SqlResult;
use crate::executor::{Executor, Value, values};
use crate::step::Step;

/// Maximum number of jobs in one step.
const MAX_JOBS: i64 = 200;

/// Statements that end overdue jobs, or keys, of a queue `?1` at the time `?2`, most overdue first.
pub(super) struct EndOverdue {
    /// Selects the sizes of up to `?3` of them.
    pub(super) sizes: &'static str,
    /// Ends `?3` of them; `?4` is the reason, if there is one.
    pub(super) end: &'static str,
    reason: Option<&'static str>,
}

pub(super) const EXPIRE: EndOverdue = EndOverdue {
    sizes: "SELECT length(payload) FROM __alkstore_jobs
         WHERE queue = ?1 AND expires_at <= ?2 ORDER BY expires_at LIMIT ?3",
    end: move_to_dead!(
        "?4",
        "id IN (SELECT id FROM __alkstore_jobs WHERE queue = ?1 AND expires_at <= ?2
                ORDER BY expires_at LIMIT ?3)"
    ),
    reason: Some(EXPIRED),
};
pub(super) const PURGE: EndOverdue = EndOverdue {
    sizes: "SELECT length(payload) FROM __alkstore_dead_jobs
         WHERE queue = ?1 AND purge_at <= ?2 ORDER BY purge_at LIMIT ?3",
    end: "DELETE FROM __alkstore_dead_jobs WHERE id IN (
             SELECT id FROM __alkstore_dead_jobs
             WHERE queue = ?1 AND purge_at <= ?2 ORDER BY purge_at LIMIT ?3)",
    reason: None,
};

pub(super) const PURGE_DONE: EndOverdue = EndOverdue {
    sizes: "SELECT length(payload) + coalesce(length(output), 0) FROM __alkstore_done_jobs
        WHERE queue = ?1 AND kept_until <= ?2 ORDER BY kept_until LIMIT ?3",
    end: "DELETE FROM __alkstore_done_jobs WHERE id IN (
        SELECT id FROM __alkstore_done_jobs WHERE queue = ?1 AND kept_until <= ?2 ORDER BY kept_until LIMIT +?3)",
    reason: None,
};

pub(super) const FREE_KEYS: EndOverdue = EndOverdue {
    sizes: "SELECT length(key) FROM __alkstore_unique_keys
         WHERE queue = ?1 AND free_at <= ?2 ORDER BY free_at LIMIT ?3",
    end: "DELETE FROM __alkstore_unique_keys WHERE (queue, key) IN (
             SELECT queue, key FROM __alkstore_unique_keys
             WHERE queue = ?1 AND free_at <= ?2 ORDER BY free_at LIMIT ?3)",
    reason: None,
};

/// Runs one step of a sweep, and returns the queue if it has to be woken.
pub(super) async fn sweep(
    x: &mut Executor<'_>,
    queue: &str,
    now: i64,
) -> SqlResult<(SweepStep, TopicSet)> {
    let mut step = Step::new(MAX_JOBS);
    let mut wakes = TopicSet::default();
    let expired = end_overdue(x, &EXPIRE, queue, now, &mut step).await?;
    settle(x, now, queue, &mut wakes).await?;
    let purged = end_overdue(x, &PURGE, queue, now, &mut step).await?;
    let purged = purged + end_overdue(x, &PURGE_DONE, queue, now, &mut step).await?;
    end_overdue(x, &FREE_KEYS, queue, now, &mut step).await?;
    let step = SweepStep {
        swept: Swept::new(expired, purged),
        more: step.is_over(),
    };
    Ok((step, wakes))
}

/// Runs the statements until nothing is overdue or the step is over, and returns the number of ends.
pub(super) async fn end_overdue(
    x: &mut Executor<'_>,
    statements: &EndOverdue,
    queue: &str,
    now: i64,
    step: &mut Step,
) -> SqlResult<u64> {
    let mut ended = 0;
    while let Some(limit) = step.next() {
        let sizes = values![queue, now, limit];
        let sizes = x.rows(statements.sizes, &sizes, |row| row.get(0)).await?;
        let rows = step.take(&sizes);
        if rows > 0 {
            let mut end = values![queue, now, rows].to_vec();
            end.extend(statements.reason.map(Value::Text));
            ended += x.execute(statements.end, &end).await?.changes;
        }
        if rows < limit {
            break;
        }
    }
    Ok(ended)
}
