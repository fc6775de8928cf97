//! Deleting done jobs, cancelled jobs and reserved keys on request, and finding those that no sweep has deleted.

use alkstore::engine::TopicSet;
use const_format::formatcp;

use super::fan_in;
use super::row::IMMEDIATELY;
use crate::error::SqlResult;
use crate::executor::{Executor, values};

/// Triggers delete the job's steps and signals.
const DELETE: [&str; 2] = [
    "DELETE FROM __alkstore_done_jobs WHERE id = ?1 AND +queue = ?2",
    "DELETE FROM __alkstore_cancelled_jobs WHERE id = ?1 AND +queue = ?2",
];
/// A row that only [remembers](super::end::dead_keys) a dead workflow reserves nothing.
pub(crate) const DELETE_KEY: &str = formatcp!(
    "DELETE FROM __alkstore_unique_keys WHERE queue = ?1 AND key = ?2 AND +free_at > {IMMEDIATELY}"
);

/// Selects a table's queues that have a row which was due by `?1`, with one index lookup for each queue.
macro_rules! overdue {
    ($table:literal, $due_at:literal) => {
        formatcp!(
            "SELECT name FROM (WITH RECURSIVE names (name) AS (
                SELECT '' UNION ALL
                SELECT (SELECT min(queue) FROM {0} WHERE queue > name AND {1} IS NOT NULL) FROM names WHERE name IS NOT NULL
            ) SELECT name FROM names) WHERE EXISTS (SELECT 1 FROM {0} WHERE queue = name AND {1} > {2} AND {1} <= ?1)",
            $table, $due_at, IMMEDIATELY
        )
    };
}
const UNSWEPT: &str = formatcp!(
    "{} UNION {} UNION {}",
    overdue!("__alkstore_done_jobs", "kept_until"),
    overdue!("__alkstore_cancelled_jobs", "kept_until"),
    overdue!(
        "__alkstore_unique_keys INDEXED BY __alkstore_unique_keys_kept",
        "free_at"
    ),
);

pub(crate) async fn delete(
    conn: &mut Executor<'_>,
    now: i64,
    queue: &str,
    ids: &[i64],
    wakes: &mut TopicSet,
) -> SqlResult<Vec<i64>> {
    let mut deleted = Vec::new();
    for id in ids {
        for delete in DELETE {
            deleted.extend(
                conn.update(delete, &values![*id, queue])
                    .await?
                    .then_some(*id),
            );
        }
    }
    fan_in::process_checks(conn, now, wakes).await?;
    Ok(deleted)
}

pub(crate) async fn unswept_queues(conn: &mut Executor<'_>, due_by: i64) -> SqlResult<Vec<String>> {
    conn.rows(UNSWEPT, &values![due_by], |row| row.get(0)).await
}
