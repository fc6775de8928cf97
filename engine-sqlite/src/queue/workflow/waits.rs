//! Listing suspended workflows and what they are waiting for.
//!
//! A job is suspended while its claim count equals one of its steps' `suspended_by`. No index can
//! span those two tables, so `__alkstore_suspensions` has an entry for each such workflow. Entries
//! only serve listings and counts. Running a workflow never depends on them.
//!
//! Suspending adds the entry. The next claim removes it, and so does a trigger when the job leaves
//! the live table. Triggers on `suspended_by` also maintain the entries, as a fallback for
//! statements that don't. An entry can then outlive a claim, so listings check the job's row.

use alkstore::engine::{SuspendedPage, UnexpectedSignal};
use alkstore::{Job, Step};
use const_format::formatcp;

use super::{FIRST_SIGNAL, step_from_row};
use crate::columns::{Columns, position};
use crate::error::SqlResult;
use crate::executor::{Executor, Row, values, within_bytes};
use crate::queue::row::{LIVE_COLUMNS, job};

/// Adds the entry for step `?2` of workflow `?1`. Also binds the claim count, job, queue and time.
pub(super) const ADD: &str = "INSERT OR REPLACE INTO __alkstore_suspensions
    SELECT run_id, number, ?3, ?4, ?5, name, ?6 FROM __alkstore_steps WHERE run_id = ?1 AND number = ?2";
/// Adds the entry for an imported step, if it suspends its job. `?3` is the time, if known.
pub(super) const IMPORT: &str = "INSERT OR REPLACE INTO __alkstore_suspensions
    SELECT run_id, number, claims, job, queue, name, coalesce(?3, suspended_at)
    FROM __alkstore_unlisted_suspensions WHERE run_id = ?1 AND number = ?2";
pub(in crate::queue) const REMOVE: &str = "DELETE FROM __alkstore_suspensions WHERE run_id = ?1";

/// Joins `entry` to its job, unless that has been claimed since.
const JOIN_JOB: &str =
    "CROSS JOIN __alkstore_jobs ON id = entry.job AND attempts + released = entry.claims";
const JOIN_STEP: &str = "CROSS JOIN __alkstore_steps AS step ON step.run_id = entry.run_id AND step.number = entry.number";

/// The [`Step::suspended_at`] of row `step`. The `CASE` saves completed steps the lookup.
pub(super) const SUSPENDED_AT: &str = formatcp!(
    "CASE WHEN suspended_by IS NOT NULL THEN (SELECT suspended_at FROM __alkstore_suspensions AS entry {JOIN_JOB}
        WHERE entry.run_id = step.run_id AND entry.number = step.number) END"
);

/// Builds a listing. The subquery hides the entry's columns that have the same names as the job's.
macro_rules! list {
    ($index:literal, $filter:literal) => {
        formatcp!(
            "SELECT {LIVE_COLUMNS}, suspended_at FROM (
                SELECT run_id AS workflow, job, claims, suspended_at FROM __alkstore_suspensions INDEXED BY {}
                WHERE queue = ?1 AND {} AND (suspended_at, run_id) > (?3, ?4) AND suspended_at <= ?5
            ) AS entry {JOIN_JOB} ORDER BY suspended_at, workflow LIMIT +?6",
            $index, $filter
        )
    };
}
const LIST: &str = list!("__alkstore_suspensions_by_time", "?2 IS NULL");
const LIST_BY_NAME: &str = list!("__alkstore_suspensions_by_name", "name = ?2");

pub(super) const FIND: &str = formatcp!(
    "SELECT step.run_id, step.number, step.name, kind, deadline, ended_at, step.fan_in, suspended_by,
        CASE kind WHEN 'retry' THEN value END AS value, suspended_at
    FROM __alkstore_suspensions AS entry {JOIN_JOB} {JOIN_STEP}
    WHERE entry.run_id IN (SELECT json_each.value FROM json_each(?1))"
);

/// Starts from the signals, because few waiting workflows have any. With `min`, SQLite takes the
/// other columns from the row that has the minimum.
const UNEXPECTED_SIGNALS: &str = formatcp!(
    "SELECT entry.queue, entry.job, signal.name, sent_at, entry.name FROM (
        SELECT run_id, min(number), name, sent_at FROM __alkstore_signals WHERE number > 0 AND sent_at <= ?1 GROUP BY run_id
    ) AS signal CROSS JOIN __alkstore_suspensions AS entry ON entry.run_id = signal.run_id {JOIN_STEP} {JOIN_JOB}
    WHERE kind = 'signal' AND {FIRST_SIGNAL} IS NULL ORDER BY signal.run_id LIMIT ?2"
);

/// The statements for the query plan test.
#[cfg(test)]
pub(in crate::queue) const ALL: &[&str] = &[ADD, IMPORT, REMOVE, LIST, LIST_BY_NAME, FIND];

/// Returns when the tries of a retried step began to fail.
pub(super) fn failing_since(value: &[u8]) -> Option<i64> {
    serde_json::from_slice::<serde_json::Value>(value).ok()?["since"].as_i64()
}

pub(crate) async fn list(
    conn: &mut Executor<'_>,
    now: i64,
    page: SuspendedPage<'_>,
) -> SqlResult<Vec<(Job, i64)>> {
    let sql = if page.name.is_some() {
        LIST_BY_NAME
    } else {
        LIST
    };
    let latest = page
        .min_age_s
        .map_or(i64::MAX, |age| now.saturating_sub(age));
    let (after_time, after_id) = page.after;
    let values = values![
        page.queue, page.name, after_time, after_id, latest, page.limit
    ];
    let suspended_at = position!([Columns::of(LIST)], "suspended_at");
    let read = |row: &Row<'_>| Ok((job(row)?, row.get(suspended_at)?));
    let read = within_bytes(page.bytes, read, |(job, _): &(Job, i64)| job.page_bytes());
    conn.rows_while(sql, &values, read).await
}

pub(crate) async fn find(conn: &mut Executor<'_>, run_ids: &[i64]) -> SqlResult<Vec<Step>> {
    let ids = serde_json::Value::from(run_ids).to_string();
    conn.rows(FIND, &values![ids.as_str()], step_from_row).await
}

pub(crate) async fn unexpected_signals(
    conn: &mut Executor<'_>,
    sent_by: i64,
    limit: i64,
) -> SqlResult<Vec<UnexpectedSignal>> {
    let read = |row: &Row<'_>| {
        let mut signal = UnexpectedSignal::default();
        signal.queue = row.get(0)?;
        signal.job = row.get(1)?;
        signal.name = row.get(2)?;
        signal.sent_at = row.get(3)?;
        signal.awaited = row.get(4)?;
        Ok(signal)
    };
    conn.rows(UNEXPECTED_SIGNALS, &values![sent_by, limit], read)
        .await
}
