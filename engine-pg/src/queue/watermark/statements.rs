//! The SQL of watermarks.

use crate::old_snapshot::{AGE, HOLDERS};
use crate::queue::claim::candidates;
use crate::queue::insert::IDS_PER_DRAW;
use crate::queue::row::{EXPIRED_AT, LAPSED_AT, NEAR_QUEUE};
use crate::sql::{NOW, literal};
use crate::statement::Statement;

use super::progress::MAX_LEVELS;

const MIN: &str = "(-9223372036854775808)::bigint";
const MAX: &str = "9223372036854775807";

/// The name of the sequence that counts late jobs, as a literal.
pub(crate) fn late_jobs(schema: &str) -> String {
    literal(&format!("{schema}.late_jobs_seq"))
}

/// A condition that is true in an insert that took long: its jobs may be before a mark. Few statements pass
/// the end of a second within this time.
pub(crate) const TOOK_LONG: &str = "floor(date_part('epoch', clock_timestamp() - interval '20 ms')) \
     > floor(date_part('epoch', statement_timestamp()))";

/// A column of an insert, which counts late jobs if a condition is true.
pub(in crate::queue) fn count_late(schema: &str, condition: &str) -> String {
    let sequence = late_jobs(schema);
    format!("CASE WHEN {TOOK_LONG} OR {condition} THEN nextval({sequence}) END AS late")
}

/// Number of late jobs.
fn late(schema: &str) -> String {
    let sequence = late_jobs(schema);
    format!("coalesce(pg_sequence_last_value({sequence}::regclass), 0)")
}

/// Time at which the server started, in milliseconds.
const SERVER: &str = "(date_part('epoch', pg_postmaster_start_time()) * 1000)::bigint";

/// Scans of the indexes of jobs.
#[derive(Debug, Clone, Copy)]
pub(in crate::queue) struct Scans<'s> {
    pub(in crate::queue) schema: &'s str,
    /// Number of the first of the two arguments that [`Starts`](super::Starts) adds. Without them, the scans
    /// begin with the first entry.
    pub(in crate::queue) starts: Option<usize>,
}

impl Scans<'_> {
    /// The subqueries `starts` and `levels`, for the beginning of a `WITH`. Both are without limits if there
    /// was a late job or the server has restarted.
    ///
    /// `levels` partitions the priorities, in the order of claims. Each row has a range of priorities, and
    /// one priority below it with the first position that may be live.
    pub(in crate::queue) fn subqueries(self) -> String {
        let Some(limits) = self.starts else {
            return String::new();
        };
        let (late, levels) = (late(self.schema), limits + 1);
        let limit = |n: usize| format!("CASE WHEN holds THEN ${limits}[{n}] ELSE {MIN} END");
        let (due, deadline, expiry) = (limit(4), limit(5), limit(6));
        let columns: Vec<_> = (1..=5)
            .map(|n| format!("${levels}[5 * nth + {n}]"))
            .collect();
        let columns = columns.join(", ");
        format!(
            "starts AS MATERIALIZED (
                 SELECT holds, {due} AS due, {deadline} AS deadline, {expiry} AS expiry
                 FROM (SELECT coalesce(
                     ${limits}::bigint[] <> '{{}}' AND ${limits}[1] = {late}
                         AND ${limits}[2] = {SERVER} AND ${limits}[3] <= {NOW}, false
                 ) AS holds) AS checked
             ),
             levels (nth, lowest, highest, priority, run_at, id) AS MATERIALIZED (
                 SELECT nth, {columns}
                 FROM generate_series(0, cardinality(${levels}::bigint[]) / 5 - 1) AS nth
                 WHERE (SELECT holds FROM starts)
                 UNION ALL
                 SELECT 0, {MIN}, {MAX}, NULL, NULL, NULL WHERE NOT (SELECT holds FROM starts)
             ),"
        )
    }

    /// A further condition on a column of times: that it is not before the start `due`, `deadline` or
    /// `expiry`.
    pub(in crate::queue) fn start_bound(self, column: &str, start: &str) -> String {
        match self.starts {
            Some(_) => format!("AND {column} >= (SELECT {start} FROM starts)"),
            None => String::new(),
        }
    }

    /// Selects columns of the first job of [`candidates::ready`] that satisfies a condition on its priority,
    /// in the order of claims.
    pub(in crate::queue) fn first_ready(self, columns: &str, condition: &str) -> String {
        let ready = candidates::ready(self.schema);
        let order = "ORDER BY priority DESC, run_at, id LIMIT 1";
        if self.starts.is_none() {
            return format!("SELECT {columns} FROM {ready} AND {condition} {order}");
        }
        format!(
            "SELECT first.* FROM levels CROSS JOIN LATERAL (
                 (SELECT {columns} FROM {ready} AND priority >= levels.lowest
                      AND priority <= levels.highest AND {condition} {order})
                 UNION ALL
                 (SELECT {columns} FROM {ready} AND priority = levels.priority AND {condition}
                      AND (run_at, id) >= (levels.run_at, levels.id)
                  ORDER BY run_at, id LIMIT 1)
                 LIMIT 1
             ) AS first ORDER BY levels.nth LIMIT 1"
        )
    }
}

/// Reads the next mark, the transactions that may write jobs, and the first live positions of the
/// queue `$2` in each index.
pub(in crate::queue) fn survey(schema: &str) -> Statement {
    let scans = Scans {
        schema,
        starts: Some(3),
    };
    let (starts, late) = (scans.subqueries(), late(schema));
    let key = "priority, run_at, id";
    let (first, next) = (
        scans.first_ready(key, "true"),
        scans.first_ready(key, "priority < heads.priority"),
    );
    let delayed = candidates::delayed(schema);
    let (jobs, ids) = (
        literal(&format!("{schema}.jobs")),
        literal(&format!("{schema}.jobs_id_seq")),
    );
    let text = format!(
        "WITH RECURSIVE {starts}
         heads AS (
             ({first})
             UNION ALL
             SELECT below.* FROM heads CROSS JOIN LATERAL ({next}) AS below
         ),
         first_heads AS MATERIALIZED (SELECT * FROM heads LIMIT {MAX_LEVELS} + 1)
         SELECT
             -- A little earlier: the time of a statement that has just begun may be before it.
             floor(date_part('epoch', statement_timestamp() - interval '40 ms'))::bigint + $1
                 AS time,
             coalesce(pg_sequence_last_value({ids}::regclass) + {IDS_PER_DRAW}, {MIN}) AS id,
             {late} AS late, {SERVER} AS server,
             ARRAY(
                 SELECT DISTINCT virtualtransaction FROM pg_locks
                 WHERE relation = {jobs}::regclass AND mode <> 'AccessShareLock' AND granted
                     AND database = (SELECT oid FROM pg_database WHERE datname = current_database())
                     AND pid IS DISTINCT FROM pg_backend_pid()
             ) AS writers,
             (SELECT run_at FROM {delayed} AND run_at <= {NOW}
                  AND run_at >= (SELECT due FROM starts)
              ORDER BY run_at, priority, id LIMIT 1) AS due,
             (SELECT claim_expires_at FROM {schema}.jobs
              WHERE {NEAR_QUEUE} AND {LAPSED_AT} {NOW}
                  AND claim_expires_at >= (SELECT deadline FROM starts)
              ORDER BY claim_expires_at, id LIMIT 1) AS deadline,
             (SELECT expires_at FROM {schema}.jobs
              WHERE {NEAR_QUEUE} AND {EXPIRED_AT} {NOW}
                  AND expires_at >= (SELECT expiry FROM starts)
              ORDER BY expires_at, id LIMIT 1) AS expiry,
             ARRAY(SELECT priority FROM first_heads ORDER BY priority DESC) AS priorities,
             ARRAY(SELECT run_at FROM first_heads ORDER BY priority DESC) AS run_ats,
             ARRAY(SELECT id FROM first_heads ORDER BY priority DESC) AS ids,
             EXISTS (
                 SELECT FROM pg_trigger
                 WHERE tgrelid = {jobs}::regclass AND tgname = 'late_job' AND tgenabled IN ('O', 'A')
             ) AS counts_late,
             (SELECT {AGE} FROM {HOLDERS}) AS oldest_snapshot,
             pg_stat_get_dead_tuples({jobs}::regclass) AS deleted"
    );
    Statement::reading("reading positions of live jobs", text)
}
