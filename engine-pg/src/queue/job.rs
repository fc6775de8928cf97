//! The columns of jobs.

use alkstore::{Headers, Job, JobState, Result};
use sqlx::postgres::PgRow;

use crate::sql::{Columns, get};

/// The columns that a job keeps when it moves to dead storage.
macro_rules! kept_columns {
    () => {
        "id, queue, payload, priority, run_at, attempts, released, max_attempts, worker_id, \
         claimed_at, created_at, expires_at, visibility_timeout_s, backoff_base_s, backoff_max_s, \
         dead_letter_retention_s, headers, unique_key, group_key, place"
    };
}
pub(super) const KEPT: &str = kept_columns!();
/// The columns of a live job for [`job`].
pub(super) const LIVE: &str = concat!(
    kept_columns!(),
    ", last_error, claim_expires_at, NULL::bigint AS died_at, progress"
);
/// The columns of a dead job for [`job`].
pub(super) const DEAD: &str = concat!(
    kept_columns!(),
    ", last_error, NULL::bigint AS claim_expires_at, died_at, NULL::bytea AS progress"
);

/// The columns of a done job for [`any_job`].
pub(super) const DONE: &str = concat!(
    kept_columns!(),
    ", last_error, NULL::bigint AS claim_expires_at, NULL::bigint AS died_at, NULL::bytea AS progress, \
    output, done_at, kept_until"
);

/// The `claim_expires_at` of a parked job. A lease that saturates ends after both.
pub(crate) const WAITING: i64 = i64::MAX - 1;
pub(super) const OPENED: i64 = i64::MAX - 2;

/// The `joins_at` of a job that is not delayed, and the `due_at` of its check. No clock can be set back before it.
pub(super) const AT_ONCE: &str = "(-9223372036854775808)::bigint";
pub(crate) const JOINS_AT: &str =
    "CASE WHEN run_at > created_at THEN run_at ELSE (-9223372036854775808)::bigint END";

/// Reads a job from the columns [`LIVE`] or [`DEAD`], in their order.
pub(super) fn job(row: &PgRow) -> Result<Job> {
    let mut columns = Columns::new(row);
    let (id, queue) = (columns.get("id")?, columns.get::<String>("queue")?);
    let mut job = Job::new(id, queue, columns.get("payload")?);
    job.priority = columns.get("priority")?;
    job.run_at = columns.get("run_at")?;
    job.attempts = columns.get("attempts")?;
    job.claims = job.attempts + columns.get::<i64>("released")?;
    job.max_attempts = columns.get("max_attempts")?;
    job.worker_id = columns.get("worker_id")?;
    job.claimed_at = columns.get("claimed_at")?;
    job.created_at = columns.get("created_at")?;
    job.expires_at = columns.get("expires_at")?;
    job.visibility_timeout_s = columns.get("visibility_timeout_s")?;
    job.backoff_base_s = columns.get("backoff_base_s")?;
    job.backoff_max_s = columns.get("backoff_max_s")?;
    job.dead_letter_retention_s = columns.get("dead_letter_retention_s")?;
    job.headers = Headers::decode(columns.get("headers")?);
    job.unique_key = columns.get("unique_key")?;
    job.group = columns.get("group_key")?;
    job.place = columns.get("place")?;
    job.last_error = columns.get("last_error")?;
    job.claim_expires_at = columns.get("claim_expires_at")?;
    job.died_at = columns.get("died_at")?;
    job.progress = columns.get("progress")?;
    let parked = job
        .claim_expires_at
        .take_if(|at| matches!(*at, WAITING | OPENED) && job.group.is_some());
    job.state = match (job.died_at, job.claim_expires_at) {
        _ if parked == Some(WAITING) => JobState::Waiting,
        (Some(_), _) => JobState::Dead,
        (None, Some(_)) => JobState::Processing,
        (None, None) => JobState::Pending,
    };
    Ok(job)
}

/// Reads a job in any state from the columns [`DONE`].
pub(super) fn any_job(row: &PgRow) -> Result<Job> {
    let mut job = job(row)?;
    (job.output, job.done_at, job.kept_until) = (
        get(row, "output")?,
        get(row, "done_at")?,
        get(row, "kept_until")?,
    );
    if job.done_at.is_some() {
        job.state = JobState::Done;
    }
    Ok(job)
}
