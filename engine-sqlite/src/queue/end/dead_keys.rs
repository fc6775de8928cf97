//! Knowing whether a dead job's key has been used again, at no cost to the job that uses it.
//!
//! A job that dies keeps its row in `__alkstore_unique_keys`, as an already expired reservation. The next
//! job with that key takes the row, as it would any such reservation. Sweeps leave the row alone, and a
//! trigger deletes it with the dead job.

use const_format::formatcp;

use super::purge::Overdue;
use crate::budget::Budget;
use crate::error::SqlResult;
use crate::executor::{Executor, values};
use crate::queue::row::IMMEDIATELY;

/// The key's row still exists if it is reserved, or if a rerun has taken it.
const REMEMBER: &str = formatcp!(
    "INSERT OR IGNORE INTO __alkstore_unique_keys (queue, key, job, unique_for_s, free_at)
    SELECT queue, unique_key, id, 0, {IMMEDIATELY} FROM __alkstore_dead_jobs
    WHERE id IN (SELECT value FROM json_each(?1)) AND unique_key IS NOT NULL"
);
const IS_LAST_WITH_KEY: &str = "SELECT id FROM __alkstore_dead_jobs AS dead WHERE id = ?1 AND +queue = ?2
    AND id = (SELECT job FROM __alkstore_unique_keys WHERE queue = dead.queue AND key = dead.unique_key)";

const FIRST_OVERDUE: &str = formatcp!(
    "FROM __alkstore_unique_keys WHERE queue = ?1 AND free_at > {IMMEDIATELY} AND free_at <= ?2 ORDER BY free_at LIMIT ?3"
);
pub(crate) const FREE_KEYS: Overdue = Overdue {
    sizes: formatcp!("SELECT length(key) {FIRST_OVERDUE}"),
    remove: formatcp!(
        "DELETE FROM __alkstore_unique_keys WHERE (queue, key) IN (SELECT queue, key {FIRST_OVERDUE})"
    ),
};
const REMEMBER_OVERDUE: &str = formatcp!(
    "UPDATE __alkstore_unique_keys SET free_at = {IMMEDIATELY} WHERE (queue, key) IN (SELECT queue, key {FIRST_OVERDUE})
        AND EXISTS (SELECT 1 FROM __alkstore_dead_jobs WHERE id = job)"
);

/// Call this after the dead jobs' keys have been freed.
pub(super) async fn remember(conn: &mut Executor<'_>, ids: &[i64]) -> SqlResult<()> {
    let ids = serde_json::Value::from(ids).to_string();
    (conn.execute(REMEMBER, &values![ids.as_str()]).await).map(drop)
}

pub(in crate::queue) async fn last_with_key(
    conn: &mut Executor<'_>,
    queue: &str,
    ids: &[i64],
) -> SqlResult<Vec<i64>> {
    let mut last = Vec::new();
    for id in ids {
        last.extend(
            conn.first::<i64>(IS_LAST_WITH_KEY, &values![*id, queue])
                .await?,
        );
    }
    Ok(last)
}

/// Deletes the reservations that are over, except those that we must remember.
pub(super) async fn sweep(
    conn: &mut Executor<'_>,
    queue: &str,
    now: i64,
    budget: &mut Budget,
) -> SqlResult<()> {
    while let Some(chunk) = FREE_KEYS.next_chunk(conn, queue, now, budget).await? {
        let first = values![queue, now, chunk.rows];
        let remembered = conn.execute(REMEMBER_OVERDUE, &first).await?.changes;
        let others = values![queue, now, chunk.rows.saturating_sub_unsigned(remembered)];
        conn.execute(FREE_KEYS.remove, &others).await?;
        if chunk.is_last {
            break;
        }
    }
    Ok(())
}
