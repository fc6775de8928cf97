//! Counters of each queue's job attempts, per minute and per worker.

use alkstore::Result;
use alkstore::engine::{ActivityRow, AttemptCounts};

use crate::Postgres;
use crate::sql::{NOW, get, set_lock_timeout};
use crate::statement::{Scope, Statement, arguments};

const RECORDING: &str = "recording activity";

#[derive(Debug)]
pub(super) struct Statements {
    add: Statement,
    trim: Statement,
    list: Statement,
    active_workers: Statement,
}

impl Statements {
    pub(super) fn new(schema: &str) -> Self {
        let list = format!(
            "(SELECT queue, NULL::text AS worker, {NOW} - minute_at AS age_s, done, retried, dead
                 FROM {schema}.queue_activity ORDER BY minute_at DESC LIMIT $limit)
             UNION ALL (SELECT queue, worker, {NOW} - recorded_at, done, retried, dead
                 FROM {schema}.worker_activity ORDER BY recorded_at DESC LIMIT $limit)"
        );
        let active_workers = format!(
            "SELECT worker FROM {schema}.worker_activity WHERE queue = $queue AND recorded_at + $max_age_s >= {NOW}"
        );
        Self {
            active_workers: Statement::reading(
                "listing workers",
                "clock_offset, queue, max_age_s",
                active_workers,
            ),
            add: add(schema),
            trim: trim(schema),
            list: Statement::reading("listing entries", "clock_offset, limit", list),
        }
    }
}

/// Adds worker `$worker`'s attempts to the counters. Rows are locked in queue name order, so that
/// workers can't deadlock.
fn add(schema: &str) -> Statement {
    let lock_timeout = set_lock_timeout();
    let sums = "done = stored.done + excluded.done, retried = stored.retried + excluded.retried,
         dead = stored.dead + excluded.dead";
    let text = format!(
        "WITH added AS (
             SELECT * FROM unnest($queues::text[], $done::bigint[], $retried::bigint[], $dead::bigint[])
                 AS added (queue, done, retried, dead)
             WHERE {lock_timeout}
         ),
         minutes AS (
             INSERT INTO {schema}.queue_activity AS stored (minute_at, queue, done, retried, dead)
             SELECT {NOW} / 60 * 60, * FROM added ORDER BY queue
             ON CONFLICT (minute_at, queue) DO UPDATE SET {sums}
         )
         INSERT INTO {schema}.worker_activity AS stored (recorded_at, worker, queue, done, retried, dead)
         SELECT {NOW}, $worker::text, * FROM added ORDER BY queue
         ON CONFLICT (queue, worker) DO UPDATE SET recorded_at = excluded.recorded_at, {sums}"
    );
    Statement::waiting(
        RECORDING,
        "clock_offset, worker, queues, done, retried, dead",
        text,
    )
}

/// Deletes old rows, and workers beyond the per-queue limit for the queues in `$queues`. It skips locked
/// rows and commits separately, so it can't deadlock with [`add`].
fn trim(schema: &str) -> Statement {
    let max_skew_s = ActivityRow::MAX_AHEAD_S;
    let max_workers = ActivityRow::MAX_WORKERS;
    // With `OR`, only a bitmap scan could use the index for both ranges.
    let outside = |table, time, kept_s| {
        format!(
            "SELECT ctid FROM {schema}.{table} WHERE {time} <= {NOW} - {kept_s}
             UNION ALL SELECT ctid FROM {schema}.{table} WHERE {time} > {NOW} + {max_skew_s}"
        )
    };
    let old_minutes = outside("queue_activity", "minute_at", ActivityRow::MINUTE_KEPT_S);
    let old_workers = outside("worker_activity", "recorded_at", ActivityRow::WORKER_KEPT_S);
    let delete = |table: &str, rows: &str| {
        format!(
            "DELETE FROM {schema}.{table} WHERE ctid = ANY (ARRAY(
                 SELECT ctid FROM {schema}.{table} WHERE ctid = ANY (ARRAY({rows})) FOR UPDATE SKIP LOCKED
             ))"
        )
    };
    let unwanted = format!(
        "{old_workers}
             UNION SELECT surplus.ctid FROM unnest($queues::text[]) AS name CROSS JOIN LATERAL (
                 SELECT ctid FROM {schema}.worker_activity WHERE queue = name
                 ORDER BY worker <> $worker, recorded_at DESC, worker OFFSET {max_workers}
             ) AS surplus"
    );
    let minutes = delete("queue_activity", &old_minutes);
    let workers = delete("worker_activity", &unwanted);
    Statement::new(
        RECORDING,
        "clock_offset, worker, queues",
        format!("WITH minutes AS ({minutes}) {workers}"),
    )
}

impl Postgres {
    pub(super) async fn add_activity(
        &self,
        worker: &str,
        queues: &[(&str, AttemptCounts)],
    ) -> Result<()> {
        let inner = self.inner();
        let statements = &inner.statements.operate.activity;
        let names = || {
            arguments![inner.arguments(); worker].add_column("queues", queues, |(queue, _)| *queue)
        };
        let counts = || {
            names()
                .add_column("done", queues, |(_, counts)| counts.done)
                .add_column("retried", queues, |(_, counts)| counts.retried)
                .add_column("dead", queues, |(_, counts)| counts.dead)
        };
        inner
            .run(Scope::AutoCommit, &statements.add, counts)
            .await?;
        inner
            .run(Scope::AutoCommit, &statements.trim, names)
            .await?;
        Ok(())
    }

    pub(super) async fn read_active_workers(
        &self,
        queue: &str,
        max_age_s: i64,
    ) -> Result<Vec<String>> {
        let inner = self.inner();
        let statement = &inner.statements.operate.activity.active_workers;
        let arguments = || arguments![inner.arguments(); queue, max_age_s];
        let rows = inner.run(Scope::AutoCommit, statement, arguments).await?;
        rows.iter().map(|row| get(row, "worker")).collect()
    }

    pub(super) async fn read_activity(&self, limit: i64) -> Result<Vec<ActivityRow>> {
        let inner = self.inner();
        let statements = &inner.statements.operate.activity;
        let arguments = || arguments![inner.arguments(); limit];
        let rows = inner
            .run(Scope::AutoCommit, &statements.list, arguments)
            .await?;
        let read = |row| {
            let mut activity = ActivityRow::default();
            activity.queue = get(row, "queue")?;
            activity.worker = get(row, "worker")?;
            activity.age_s = get(row, "age_s")?;
            activity.attempts =
                AttemptCounts::new(get(row, "done")?, get(row, "retried")?, get(row, "dead")?);
            Ok(activity)
        };
        rows.iter().map(read).collect()
    }
}
