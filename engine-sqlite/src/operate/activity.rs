//! Counts of each queue's attempts, per minute and per worker.

use alkstore::engine::{ActivityRow, AttemptCounts};

use crate::error::SqlResult;
use crate::executor::{Executor, Row, values};

const ADD_TO_MINUTE: &str =
    "INSERT INTO __alkstore_queue_activity (minute_at, done, retried, dead, queue)
     VALUES (?1 / 60 * 60, ?2, ?3, ?4, ?5) ON CONFLICT (minute_at, queue)
     DO UPDATE SET done = done + ?2, retried = retried + ?3, dead = dead + ?4";
const ADD_TO_WORKER: &str =
    "INSERT INTO __alkstore_worker_activity (recorded_at, done, retried, dead, queue, worker)
     VALUES (?1, ?2, ?3, ?4, ?5, ?6) ON CONFLICT (queue, worker)
     DO UPDATE SET recorded_at = ?1, done = done + ?2, retried = retried + ?3, dead = dead + ?4";
const DELETE_SURPLUS: &str =
    "DELETE FROM __alkstore_worker_activity WHERE queue = ?1 AND worker IN (
         SELECT worker FROM __alkstore_worker_activity WHERE queue = ?1
         ORDER BY worker <> ?2, recorded_at DESC, worker LIMIT -1 OFFSET ?3)";
const DELETE_MINUTES: &str =
    "DELETE FROM __alkstore_queue_activity WHERE minute_at BETWEEN ?1 AND ?2";
const DELETE_WORKERS: &str =
    "DELETE FROM __alkstore_worker_activity WHERE recorded_at BETWEEN ?1 AND ?2";
const LIST: &str = "SELECT * FROM (SELECT queue, NULL, minute_at, done, retried, dead
         FROM __alkstore_queue_activity ORDER BY minute_at DESC LIMIT ?1)
     UNION ALL SELECT * FROM (SELECT queue, worker, recorded_at, done, retried, dead
         FROM __alkstore_worker_activity ORDER BY recorded_at DESC LIMIT ?1)";
const ACTIVE_WORKERS: &str =
    "SELECT worker FROM __alkstore_worker_activity WHERE queue = ?1 AND +recorded_at >= ?2";

pub(super) async fn record(
    conn: &mut Executor<'_>,
    now: i64,
    worker: &str,
    queues: &[(&str, AttemptCounts)],
) -> SqlResult<()> {
    for &(queue, counts) in queues {
        let row = values![now, counts.done, counts.retried, counts.dead, queue, worker];
        conn.execute(ADD_TO_MINUTE, &row[..5]).await?;
        conn.execute(ADD_TO_WORKER, &row).await?;
        conn.execute(
            DELETE_SURPLUS,
            &values![queue, worker, ActivityRow::MAX_WORKERS],
        )
        .await?;
    }
    // Rows far in the future were written under a wrong clock, and would never age out.
    let future_cutoff = now.saturating_add(ActivityRow::MAX_AHEAD_S + 1);
    for (delete, retention_s) in [
        (DELETE_MINUTES, ActivityRow::MINUTE_KEPT_S),
        (DELETE_WORKERS, ActivityRow::WORKER_KEPT_S),
    ] {
        conn.execute(delete, &values![i64::MIN, now.saturating_sub(retention_s)])
            .await?;
        conn.execute(delete, &values![future_cutoff, i64::MAX])
            .await?;
    }
    Ok(())
}

pub(super) async fn active_workers(
    conn: &mut Executor<'_>,
    queue: &str,
    since: i64,
) -> SqlResult<Vec<String>> {
    conn.rows(ACTIVE_WORKERS, &values![queue, since], |row: &Row<'_>| {
        row.get(0)
    })
    .await
}

pub(super) async fn list(
    conn: &mut Executor<'_>,
    now: i64,
    limit: i64,
) -> SqlResult<Vec<ActivityRow>> {
    let read = |row: &Row<'_>| {
        let mut activity = ActivityRow::default();
        activity.queue = row.get(0)?;
        activity.worker = row.get(1)?;
        activity.age_s = now.saturating_sub(row.get(2)?);
        activity.attempts = AttemptCounts::new(row.get(3)?, row.get(4)?, row.get(5)?);
        Ok(activity)
    };
    conn.rows(LIST, &values![limit], read).await
}
