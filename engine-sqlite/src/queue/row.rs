//! How jobs are stored: column lists, SQL conditions and row decoding.
//!
//! A job is a row in `__alkstore_jobs` (live), `__alkstore_dead_jobs`, `__alkstore_done_jobs` or
//! `__alkstore_cancelled_jobs`. A live job's state is encoded in `claim_expires_at`:
//!
//! | value | state |
//! |---|---|
//! | null | pending |
//! | an integer | claimed, with this lease deadline |
//! | [`WAITING`] | waiting for its group, or for its fan-in's members |
//! | [`OPENED`] | admitted by its group, but not yet claimed |
//!
//! SQLite sorts text after all numbers, so the last two never look like expired leases.

use alkstore::engine::{Enqueue, JobSettings};
use alkstore::{Headers, Job, JobState};
use const_format::{concatcp, formatcp};

use super::errors;
use crate::columns::{Columns, position};
use crate::error::SqlResult;
use crate::executor::{Row, Value, values};

/// Calls macro `$then` with the given columns followed by those of [`JobSettings`]. Rarely used
/// settings come last, so that most inserts can omit them.
macro_rules! with_settings {
    ($then:ident $(, $before:ident)*) => {
        $then!($($before,)* max_attempts, visibility_timeout_s, backoff_base_s, dead_letter_retention_s, backoff_max_s)
    };
}

/// Calls macro `$then` with the numeric columns that map directly to [`Job`] fields.
macro_rules! with_numbers {
    ($then:ident) => {
        with_settings! { $then, id, priority, run_at, attempts, claimed_at, created_at, expires_at }
    };
}

macro_rules! names {
    ($first:ident $(, $column:ident)*) => { concat!(stringify!($first) $(, ", ", stringify!($column))*) };
}

/// The columns of [`JobSettings`], which schedules have too.
pub(crate) const SETTINGS: &str = with_settings!(names);

/// The columns common to all job tables, except `last_error` and `errors`.
pub(super) const SHARED_COLUMNS: &str = formatcp!(
    "{}, released, queue, payload, worker_id, unique_key, headers, group_key, place",
    with_numbers!(names)
);

/// The columns that a claim reads, for [`claimable_job`].
pub(super) const CLAIM_COLUMNS: &str = formatcp!(
    "{SHARED_COLUMNS}, last_error, claim_expires_at, NULL, progress, joined_at, has_begun, member_of, fan_in, run_id"
);
/// A live job's columns, for [`job`]. The build fails unless the other tables' lists have the same
/// order, with `NULL` for the columns that they lack.
pub(super) const LIVE_COLUMNS: &str = formatcp!("{CLAIM_COLUMNS}, errors");
pub(super) const DEAD_COLUMNS: &str = formatcp!(
    "{SHARED_COLUMNS}, last_error, NULL, died_at, progress, NULL, NULL, NULL, fan_in, run_id, errors"
);
pub(super) const DONE_COLUMNS: &str = formatcp!(
    "{SHARED_COLUMNS}, last_error, 'done', NULL, output, done_at, kept_until, NULL, NULL, run_id, errors"
);
pub(super) const CANCELLED_COLUMNS: &str = formatcp!(
    "{SHARED_COLUMNS}, last_error, 'cancelled', NULL, NULL, done_at, kept_until, NULL, NULL, run_id, errors"
);

/// The columns for [`job_with_requeue_flag`].
pub(super) const LIVE_WITH_REQUEUE_FLAG: &str =
    formatcp!("{LIVE_COLUMNS}, has_begun IS NULL AND run_id IS NOT NULL AS is_plain_requeue");
pub(super) const DEAD_WITH_REQUEUE_FLAG: &str = formatcp!("{DEAD_COLUMNS}, is_plain_requeue");

/// The lists that [`job`] decodes. The first one starts with [`CLAIM_COLUMNS`].
const JOB: [Columns; 4] = [
    Columns::of(LIVE_COLUMNS),
    Columns::of(DEAD_COLUMNS),
    Columns::of(DONE_COLUMNS),
    Columns::of(CANCELLED_COLUMNS),
];

/// Positions whose meaning depends on the job's table.
const STATE: usize = position!(JOB, "claim_expires_at", "'done'", "'cancelled'");
const PROGRESS_OR_OUTPUT: usize = position!(JOB, "progress", "output");
const JOINED_OR_DONE_AT: usize = position!(JOB, "joined_at", "done_at");
const HAS_BEGUN_OR_KEPT_UNTIL: usize = position!(JOB, "has_begun", "kept_until");

/// The columns set by an enqueue, in the order of [`insert_values`]. Stored reruns have them too.
pub(super) const INSERT_COLUMNS: &str = formatcp!(
    "payload, queue, priority, run_at, created_at, expires_at, {SETTINGS}, headers, unique_key"
);

/// The number of columns in [`INSERT_COLUMNS`].
pub(super) const WIDTH: usize = count(INSERT_COLUMNS);
/// How many leading columns of [`INSERT_COLUMNS`] are needed for a job that [`is_common`].
pub(super) const COMMON_WIDTH: usize = position!([Columns::of(INSERT_COLUMNS)], "backoff_max_s");

/// A subquery that presents stored reruns with the columns of live jobs.
pub(super) const RERUNS: &str = "(SELECT *, 0 AS id, 0 AS attempts, 0 AS released, NULL AS claimed_at,
    NULL AS worker_id, NULL AS last_error, NULL AS claim_expires_at, NULL AS progress, NULL AS joined_at,
    NULL AS member_of, NULL AS fan_in, NULL AS run_id, NULL AS has_begun, NULL AS errors
    FROM __alkstore_next_runs)";

/// The next unused job id. `__alkstore_last_job` prevents the reuse of deleted jobs' ids.
pub(super) const NEW_ID: &str = "(SELECT max(coalesce((SELECT max(id) FROM __alkstore_jobs), 0), id) + 1 FROM __alkstore_last_job)";

/// The `claim_expires_at` of a parked job.
pub(super) const WAITING: &str = "waiting";
pub(super) const OPENED: &str = "opened";

/// The `joins_at` of a job without a delay, and the `due_at` of its check. Unlike the current time,
/// it stays due even if the clock is set back.
pub(super) const IMMEDIATELY: i64 = i64::MIN;

/// Conditions on live jobs, written so that SQLite can use the partial indexes.
pub(super) const PENDING: &str = "claim_expires_at IS NULL";
pub(super) const CLAIMED: &str = "claim_expires_at <= 9223372036854775807";
/// Only opened jobs have a round-robin position, which is stored in `turn`.
pub(super) const IS_OPENED: &str = "turn IS NOT NULL";

/// Matches jobs without a valid lease at time `?2`.
pub(super) const NOT_LEASED: &str =
    "(typeof(claim_expires_at) <> 'integer' OR +claim_expires_at < ?2)";

/// Matches expired leases. Append the time to compare with.
pub(super) const LEASE_EXPIRED_AT: &str = "claim_expires_at <";

/// Matches jobs in queue `?1` with claim count `?2` and a lease that is valid at `?3`. The `+`
/// stops SQLite from scanning the queue's claims instead of looking up the id.
pub(super) const CLAIM_IS_VALID: &str =
    formatcp!("+queue = ?1 AND attempts + released = ?2 AND claim_expires_at >= ?3 AND {CLAIMED}");

/// The assignments that make a claimed job pending.
pub(super) const TO_PENDING: &str = "worker_id = NULL, claim_expires_at = NULL";

macro_rules! index {
    ($name:literal, $condition:literal) => {
        concatcp!(
            "__alkstore_jobs INDEXED BY __alkstore_jobs_",
            $name,
            " WHERE queue = ?1 AND ",
            formatcp!($condition)
        )
    };
}

/// `FROM` clauses for the jobs of queue `?1`, one per index. "Ready" and "delayed" describe a job
/// when it became pending: a delayed job stays in its indexes once it is due.
pub(super) const READY_JOBS: &str = index!(
    "ready",
    "{PENDING} AND expires_at IS NULL AND run_at <= created_at"
);
pub(super) const DELAYED_JOBS: &str = index!(
    "delayed",
    "{PENDING} AND expires_at IS NULL AND run_at > created_at"
);
pub(super) const DUE_JOBS: &str = index!(
    "due",
    "{PENDING} AND expires_at IS NULL AND run_at > created_at"
);
pub(super) const READY_EXPIRING_JOBS: &str = index!(
    "ready_expiring",
    "{PENDING} AND expires_at IS NOT NULL AND run_at <= created_at"
);
pub(super) const DELAYED_EXPIRING_JOBS: &str = index!(
    "delayed_expiring",
    "{PENDING} AND expires_at IS NOT NULL AND run_at > created_at"
);
pub(super) const DUE_EXPIRING_JOBS: &str = index!(
    "due_expiring",
    "{PENDING} AND expires_at IS NOT NULL AND run_at > created_at"
);
pub(super) const ORDERED_EXPIRING_JOBS: &str =
    index!("ordered_expiring", "{PENDING} AND expires_at IS NOT NULL");
pub(super) const EXPIRING_JOBS: &str = index!("expiring", "expires_at IS NOT NULL");
pub(super) const NOT_PENDING_JOBS: &str = index!("claimed", "claim_expires_at IS NOT NULL");

/// Returns the number of columns in a list.
pub(crate) const fn count(columns: &str) -> usize {
    let mut rest = columns.as_bytes();
    let mut count = 1;
    while let [first, others @ ..] = rest {
        rest = others;
        count += (*first == b',') as usize;
    }
    count
}

/// Builds one parameter for each column of a list.
macro_rules! parameters {
    ($columns:expr) => {
        const_format::concatcp!(
            "?",
            const_format::str_repeat!(", ?", $crate::queue::row::count($columns) - 1)
        )
    };
}
pub(crate) use parameters;

/// Returns whether a job uses none of the rare options, and so can use the shorter insert.
pub(super) fn is_common(job: &Enqueue<'_>) -> bool {
    job.headers.is_none() && job.settings.backoff_max_s.is_none()
}

/// Returns the values of [`INSERT_COLUMNS`].
pub(super) fn insert_values<'a>(
    now: i64,
    job: &Enqueue<'a>,
    key: Option<&'a str>,
) -> [Value<'a>; WIDTH] {
    let run_at = job.run_at.resolve(now);
    let expires_at = job.expires.map(|expires| now.saturating_add(expires));
    macro_rules! bind {
        ($($setting:ident),*) => {
            values![job.payload, job.queue, job.priority, run_at, now, expires_at, $(job.settings.$setting,)* job.headers, key]
        };
    }
    with_settings!(bind)
}

/// Returns the values of [`SHARED_COLUMNS`].
pub(super) fn shared_values<'a>(
    job: &'a Job,
    headers: Option<&'a str>,
) -> [Value<'a>; count(SHARED_COLUMNS)] {
    macro_rules! bind {
        ($($number:ident),*) => {
            values![$(job.$number,)* job.claims.saturating_sub(job.attempts), &*job.queue, &*job.payload,
                job.worker_id.as_deref(), job.unique_key.as_deref(), headers, job.group.as_deref(), job.place]
        };
    }
    with_numbers!(bind)
}

/// Returns the values of [`SETTINGS`].
pub(crate) fn settings_values(settings: JobSettings) -> [Value<'static>; count(SETTINGS)] {
    macro_rules! bind {
        ($($setting:ident),*) => { values![$(settings.$setting),*] };
    }
    with_settings!(bind)
}

/// Reads the columns [`SETTINGS`].
pub(crate) fn settings(row: &Row<'_>) -> SqlResult<JobSettings> {
    macro_rules! read {
        ($($setting:ident),*) => { JobSettings { $($setting: row.get(stringify!($setting))?),* } };
    }
    Ok(with_settings!(read))
}

/// Decodes a row selected with [`LIVE_COLUMNS`] or another table's list.
pub(super) fn job(row: &Row<'_>) -> SqlResult<Job> {
    let mut job = job_without_errors(row)?;
    if let Some(history) = row.text(position!(JOB, "errors")) {
        job.errors = errors::decode(history);
    }
    Ok(job)
}

/// Decodes a row selected with [`CLAIM_COLUMNS`].
pub(super) fn claimable_job(row: &Row<'_>) -> SqlResult<Job> {
    let mut job = job_without_errors(row)?;
    if job.run_id.is_some() {
        job.is_unstarted = row.get::<Option<i64>>(HAS_BEGUN_OR_KEPT_UNTIL)?.is_none();
    }
    Ok(job)
}

fn job_without_errors(row: &Row<'_>) -> SqlResult<Job> {
    let mut job = Job::new(0, "", Vec::new());
    macro_rules! read {
        ($($field:ident),*) => {{ $(job.$field = row.get(position!(JOB, stringify!($field)))?;)* }};
    }
    with_numbers!(read);
    read!(queue, payload, worker_id, unique_key);
    let released: i64 = row.get(position!(JOB, "released"))?;
    job.claims = released.saturating_add(job.attempts);
    let headers: Option<String> = row.get(position!(JOB, "headers"))?;
    job.headers = Headers::decode(headers.as_deref());
    job.group = row.get(position!(JOB, "group_key"))?;
    if job.group.is_some() {
        job.place = row.get(position!(JOB, "place"))?;
        job.joined_at = row.get(JOINED_OR_DONE_AT)?;
    }
    read!(last_error, member_of, fan_in, run_id);
    read_state(&mut job, row)?;
    Ok(job)
}

/// Like [`job`], but also reads [`Job::is_plain_requeue`].
pub(super) fn job_with_requeue_flag(row: &Row<'_>) -> SqlResult<Job> {
    const LISTS: [Columns; 2] = [
        Columns::of(LIVE_WITH_REQUEUE_FLAG),
        Columns::of(DEAD_WITH_REQUEUE_FLAG),
    ];
    let mut job = job(row)?;
    job.is_plain_requeue = row.get(position!(LISTS, "is_plain_requeue"))?;
    Ok(job)
}

/// Decodes the state-dependent columns.
fn read_state(job: &mut Job, row: &Row<'_>) -> SqlResult<()> {
    job.progress = row.get(PROGRESS_OR_OUTPUT)?;
    job.state = match row.text(STATE) {
        Some(WAITING) => JobState::Waiting,
        Some(state @ ("done" | "cancelled")) => {
            job.output = job.progress.take();
            job.joined_at = None;
            job.done_at = row.get(JOINED_OR_DONE_AT)?;
            job.kept_until = row.get(HAS_BEGUN_OR_KEPT_UNTIL)?;
            if state == "done" {
                JobState::Done
            } else {
                JobState::Cancelled
            }
        }
        Some(_) => JobState::Pending,
        None => {
            job.claim_expires_at = row.get(STATE)?;
            job.died_at = row.get(position!(JOB, "died_at"))?;
            match (job.died_at, job.claim_expires_at) {
                (Some(_), _) => JobState::Dead,
                (None, Some(_)) => JobState::Processing,
                (None, None) => JobState::Pending,
            }
        }
    };
    Ok(())
}
