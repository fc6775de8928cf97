//! Deleting done jobs, cancelled jobs and reserved keys on request, and finding those that no sweep has deleted.

use alkstore::Result;
use sqlx::postgres::PgRow;

use crate::Postgres;
use crate::queue::row::IMMEDIATELY;
use crate::sql::{READ_NOW, SAME_NOW, get};
use crate::statement::{Scope, Statement, arguments};

#[derive(Debug)]
pub(in crate::queue) struct History {
    delete: Statement,
    delete_key: Statement,
    unswept: Statement,
}

impl History {
    pub(in crate::queue) fn new(schema: &str) -> Self {
        // Ordering a range keeps each lookup on the primary key. A trigger deletes the job's steps and signals.
        let delete = format!(
            "DELETE FROM {schema}.done_jobs WHERE ctid = ANY (ARRAY(
                SELECT (SELECT ctid FROM {schema}.done_jobs WHERE id BETWEEN job AND job ORDER BY id LIMIT 1) FROM unnest($ids::bigint[]) AS job
            )) AND queue IS NOT DISTINCT FROM $queue RETURNING id"
        );
        // If an enqueue is taking the key, we wait for it, and then find the key live. For
        // `IMMEDIATELY`, see `dead_keys.sql`.
        let delete_key = format!(
            "DELETE FROM {schema}.unique_keys WHERE queue = $queue AND key = $key AND (free_at > {IMMEDIATELY}) IS TRUE RETURNING true"
        );
        let unswept = format!(
            "WITH {READ_NOW} ({}) UNION ({})",
            overdue(&format!("{schema}.done_jobs"), "kept_until"),
            overdue(&format!("{schema}.unique_keys"), "free_at")
        );
        Self {
            delete: Statement::new("deleting history", "queue, ids", delete),
            delete_key: Statement::new("freeing a key", "queue, key", delete_key),
            unswept: Statement::reading("listing queues", "clock_offset, min_age_s", unswept),
        }
    }
}

/// Selects a table's queues that have a row which was due `$min_age_s` seconds ago, with one index lookup for each queue.
fn overdue(table: &str, due_at: &str) -> String {
    let first = |after| {
        format!(
            "SELECT queue, {due_at} AS at FROM {table} WHERE queue > {after} AND {due_at} > {IMMEDIATELY} ORDER BY 1, 2 LIMIT 1"
        )
    };
    format!(
        "WITH RECURSIVE oldest AS (({}) UNION ALL SELECT next.* FROM oldest CROSS JOIN LATERAL ({}) AS next)
        SELECT queue FROM oldest WHERE at <= {SAME_NOW} - $min_age_s",
        first("''"),
        first("oldest.queue")
    )
}

impl Postgres {
    pub(crate) async fn delete_kept(&self, queue: &str, ids: &[i64]) -> Result<Vec<i64>> {
        let (delete, read) = (&self.sql().history.delete, |row: &PgRow| get(row, "id"));
        let run = || {
            self.inner()
                .read(Scope::AutoCommit, delete, || arguments![queue, ids], read)
        };
        let mut deleted = run().await?;
        // A claim that links a late signal to its job changes the row's address, so the statement can miss it.
        if deleted.len() < ids.len() {
            deleted.extend(run().await?);
        }
        Ok(deleted)
    }

    pub(crate) async fn delete_key(&self, queue: &str, key: &str) -> Result<bool> {
        let delete = &self.sql().history.delete_key;
        self.inner()
            .returns_row(Scope::AutoCommit, delete, || arguments![queue, key])
            .await
    }

    pub(crate) async fn read_unswept(&self, min_age_s: i64) -> Result<Vec<String>> {
        let (list, read) = (&self.sql().history.unswept, |row: &PgRow| get(row, "queue"));
        let arguments = || arguments![self.inner().arguments(); min_age_s];
        self.inner()
            .read(Scope::AutoCommit, list, arguments, read)
            .await
    }
}
