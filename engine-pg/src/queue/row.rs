//! How jobs are stored: column lists, state predicates and row decoding.
//!
//! A job is a row in `jobs`, `dead_jobs` or `done_jobs`. A live job's state is encoded in
//! `claim_expires_at`:
//!
//! | value | state |
//! |---|---|
//! | null | pending |
//! | [`WAITING`] | waiting for room in its group, or for its fan-in's members |
//! | [`OPENED`] | admitted by its group, and reported as pending |
//! | anything else | claimed, with this lease deadline |
//!
//! Waiting and opened jobs are *parked*: the sentinel keeps them out of the pending indexes.

use alkstore::engine::{Enqueue, JobSettings, RunAt, Stamp};
use alkstore::{Headers, Job, JobState, Result};
use const_format::formatcp;
use sqlx::postgres::PgRow;

use super::errors;
use crate::sql::{Columns, MAX, MIN, get};
use crate::statement::{Arguments, arguments};

/// The columns copied when a job moves to `dead_jobs` or `done_jobs`.
pub(crate) const KEPT: &str = formatcp!("{COMMON}, errors");

/// The columns that every select list for a job starts with.
pub(super) const COMMON: &str = "id, queue, payload, priority, run_at, attempts, released, max_attempts, worker_id, \
    claimed_at, created_at, expires_at, visibility_timeout_s, backoff_base_s, backoff_max_s, \
    dead_letter_retention_s, headers, unique_key, group_key, place, run_id";

/// The select list that [`claimed_job`] expects.
pub(super) const CLAIM_COLUMNS: &str = formatcp!("{WITHOUT_ERRORS}, has_begun, stamp");

const WITHOUT_ERRORS: &str = formatcp!(
    "{COMMON}, last_error, claim_expires_at, NULL::bigint AS died_at, progress, joined_at, member_of, fan_in"
);

/// The select lists that [`job`] expects for live and dead jobs.
pub(crate) const LIVE: &str = formatcp!("{WITHOUT_ERRORS}, errors::text");
pub(super) const DEAD: &str = formatcp!(
    "{COMMON}, last_error, NULL::bigint AS claim_expires_at, died_at, progress, NULL::bigint AS joined_at,
    NULL::bigint AS member_of, fan_in, errors::text"
);

/// The columns of a done job for [`any_job`].
pub(super) const DONE: &str = formatcp!("{COMMON}, last_error, NULL::bigint AS claim_expires_at, NULL::bigint AS died_at, NULL::bytea AS progress,
    NULL::bigint AS joined_at, NULL::bigint AS member_of, NULL::bigint AS fan_in, errors::text, output, done_at, kept_until, is_cancelled");

/// The [`JobSettings`] columns, shared by jobs and schedules. Rarely used ones come last.
const COMMON_SETTINGS: &str =
    "visibility_timeout_s, max_attempts, backoff_base_s, dead_letter_retention_s";
pub(crate) const SETTINGS: &str = formatcp!("{COMMON_SETTINGS}, backoff_max_s");

/// The columns overwritten with the caller's values when a unique job is replaced.
pub(super) const REPLACED: &str =
    formatcp!("payload, priority, run_at, created_at, expires_at, {SETTINGS}, headers");

/// The columns that a unique job's rerun in `next_runs` has in common with `jobs`.
pub(crate) const NEXT_RUN: &str = formatcp!("queue, {REPLACED}, group_key, place");
/// Filler for the remaining [`LIVE`] columns, so that a rerun can be read as a job.
pub(crate) const NOT_IN_NEXT_RUN: &str = "0::bigint AS id, 0::bigint AS attempts, 0::bigint AS released,
    NULL::text AS worker_id, NULL::bigint AS claimed_at, NULL::text AS unique_key, NULL::text AS last_error,
    NULL::bigint AS claim_expires_at, NULL::bytea AS progress, NULL::bigint AS joined_at,
    NULL::bigint AS member_of, NULL::bigint AS fan_in, NULL::bigint AS run_id, NULL::jsonb AS errors";

/// Sentinels in `claim_expires_at` for parked jobs. `i64::MAX` is left for leases that saturate.
pub(crate) const WAITING: i64 = i64::MAX - 1;
pub(super) const OPENED: i64 = i64::MAX - 2;

/// The `joins_at` of a grouped job without a delay, and the `due_at` of its check. Using the
/// minimum keeps them due however far the clock moves backwards.
pub(crate) const IMMEDIATELY: &str = MIN;
pub(crate) const JOINS_AT: &str =
    formatcp!("CASE WHEN run_at > created_at THEN run_at ELSE {IMMEDIATELY} END");

/// The `joins_at` of a grouped follow-up, which only joins its group once its members finish.
pub(crate) const NEVER: i64 = i64::MAX;

/// A check's `first_place` when no job was added to the group. In contrast, null means that a job
/// may have been added at any position.
pub(super) const NO_PLACE: &str = MAX;

/// Matches follow-ups that are still waiting for their members.
pub(super) const AWAITS_MEMBERS: &str =
    formatcp!("claim_expires_at = {WAITING} AND coalesce(joins_at, {NEVER}) = {NEVER}");

/// Predicates for pending jobs: immediately ready or delayed, each with or without an expiry. They
/// must match the partial indexes' predicates.
pub(super) const PENDING: &str = "claim_expires_at IS NULL";
pub(super) const READY: &str =
    formatcp!("{PENDING} AND expires_at IS NULL AND run_at <= created_at");
pub(super) const DELAYED: &str = formatcp!(
    "{PENDING} AND expires_at IS NULL AND (run_at > created_at OR int8gt(run_at, created_at))"
);
pub(super) const READY_EXPIRING: &str =
    formatcp!("{PENDING} AND expires_at IS NOT NULL AND run_at <= created_at");
pub(super) const DELAYED_EXPIRING: &str =
    formatcp!("{PENDING} AND expires_at IS NOT NULL AND run_at > created_at");

/// Equivalent to [`DELAYED`], but matches the index in claim order instead of the one by `run_at`.
pub(super) const DELAYED_IN_ORDER: &str = formatcp!(
    "{PENDING} AND expires_at IS NULL AND (run_at > created_at OR int8lt(created_at, run_at))"
);

/// Equivalent to [`DELAYED_EXPIRING`], for the index by `run_at`. The planner can't see that, so it
/// never uses one index in place of the other.
pub(super) const DELAYED_EXPIRING_BY_TIME: &str =
    formatcp!("{PENDING} AND CASE WHEN expires_at IS NOT NULL THEN run_at > created_at END");

/// Equivalent to [`READY_EXPIRING`] and [`DELAYED_EXPIRING`], for their shared index in claim order.
pub(super) const READY_EXPIRING_IN_ORDER: &str =
    formatcp!("{PENDING} AND num_nonnulls(expires_at) = 1 AND (run_at > created_at)::int = 0");
pub(super) const DELAYED_EXPIRING_IN_ORDER: &str =
    formatcp!("{PENDING} AND num_nonnulls(expires_at) = 1 AND (run_at > created_at)::int = 1");

/// A condition on claimed and parked jobs, which share an index.
pub(super) const NOT_PENDING: &str = "claim_expires_at IS NOT NULL";

/// Claimed jobs occupy two ranges of the lease deadline index, on either side of the parked jobs.
pub(super) const CLAIMED: &str = formatcp!("claim_expires_at < {OPENED}");
pub(super) const CLAIMED_FOREVER: &str = formatcp!("claim_expires_at > {WAITING}");

/// The last second of a job's lease, or null if the job isn't claimed.
pub(super) const LEASED_UNTIL: &str =
    formatcp!("CASE WHEN {CLAIMED} OR {CLAIMED_FOREVER} THEN claim_expires_at END");

/// Matches pending and parked jobs that haven't started a workflow. Unique enqueues treat all other
/// live jobs as running.
pub(super) const REPLACEABLE: &str =
    formatcp!("coalesce(NOT has_begun, claim_expires_at IN ({OPENED}, {WAITING}), true)");

/// Matches opened jobs. This is the predicate of the round-robin index, `jobs_turns`.
pub(super) const IN_ROUND_ROBIN: &str = "turn IS NOT NULL";

/// Incomplete predicates for expired leases and expired jobs. Append the current time.
pub(super) const LEASE_EXPIRED_AT: &str = formatcp!("{NOT_PENDING} AND claim_expires_at <");
pub(super) const JOB_EXPIRED_AT: &str = "expires_at IS NOT NULL AND expires_at <=";

/// The assignments that make a claimed job pending.
pub(super) const TO_PENDING: &str = "worker_id = NULL, claim_expires_at = NULL";

/// Matches jobs whose queue name has the same hash as `$queue`. Most indexes start with this hash,
/// which is cheaper to compare and copy than the name.
///
/// Hashes can collide, so [`IN_QUEUE`] compares the name too. Avoid that when reading only the
/// first row: the planner treats the two conditions as independent, expects almost no rows, and may
/// sort the whole queue.
pub(super) const SAME_QUEUE_HASH: &str =
    "hashtextextended(queue, 0) = hashtextextended($queue::text COLLATE \"C\", 0)";

/// A condition on jobs of `$queue`.
pub(super) const IN_QUEUE: &str = formatcp!("{SAME_QUEUE_HASH} AND queue = $queue");

/// Matches claimed jobs whose lease is still valid at `now`.
///
/// The `coalesce` makes the planner use the primary key. A plain comparison would match the lease
/// deadline index, and a plan cached while that index was empty would scan every claimed job.
pub(super) fn lease_is_valid(now: &str) -> String {
    format!("coalesce(claim_expires_at, {MIN}) >= {now} AND worker_id IS NOT NULL")
}

/// Matches claimed jobs with more than half of their lease left. See [`lease_is_valid`] for the
/// `coalesce`.
pub(super) fn lease_is_fresh(now: &str) -> String {
    format!("coalesce(claim_expires_at - {now} > visibility_timeout_s / 2, false)")
}

/// How an insert sends its jobs' options.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Binding {
    /// One value per option, which all the jobs share.
    Scalars,
    /// One array per option, with an element for each job.
    Arrays,
}

/// Which columns an insert sends. Narrower inserts are faster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Width {
    /// The columns that every job needs.
    Common,
    /// Also `backoff_max_s` and `headers`.
    Rare,
    /// Also the group.
    Grouped,
}

impl Width {
    pub(super) fn of(job: &Enqueue<'_>) -> Self {
        match (job.group, job.headers, job.settings.backoff_max_s) {
            (None, None, None) => Self::Common,
            (None, ..) => Self::Rare,
            (Some(_), ..) => Self::Grouped,
        }
    }

    /// Returns the columns whose values are stored as they are sent.
    pub(super) const fn copied(self) -> &'static str {
        match self {
            Self::Common => formatcp!("queue, priority, {COMMON_SETTINGS}"),
            Self::Rare => formatcp!("queue, priority, {SETTINGS}, headers"),
            Self::Grouped => formatcp!("queue, priority, {SETTINGS}, headers, group_key, place"),
        }
    }

    /// Binds `is_relative`, `run_at`, `expires` and the [copied](Self::copied) columns.
    pub(super) fn add(
        self,
        mut all: Arguments,
        jobs: &[Enqueue<'_>],
        binding: Binding,
    ) -> Arguments {
        macro_rules! add {
            ($job:ident => $($name:ident = $value:expr),*) => {$(
                all = match (binding, jobs) {
                    (Binding::Scalars, [$job, ..]) => all.add(stringify!($name), $value),
                    _ => all.add_column(stringify!($name), jobs, |$job| $value),
                };
            )*};
        }
        add!(job => is_relative = !matches!(job.run_at, RunAt::At(_)), run_at = job.run_at.resolve(0));
        add!(job => expires = job.expires, queue = job.queue, priority = job.priority);
        add!(job => visibility_timeout_s = job.settings.visibility_timeout_s);
        add!(job => max_attempts = job.settings.max_attempts, backoff_base_s = job.settings.backoff_base_s);
        add!(job => dead_letter_retention_s = job.settings.dead_letter_retention_s);
        if self >= Self::Rare {
            add!(job => backoff_max_s = job.settings.backoff_max_s, headers = job.headers);
        }
        if self >= Self::Grouped {
            add!(job => group_key = job.group, place = job.requeued_to);
        }
        all
    }
}

/// Adds the values of [`SETTINGS`].
pub(crate) fn add_settings(before: Arguments, settings: JobSettings) -> Arguments {
    arguments![before;
        visibility_timeout_s = settings.visibility_timeout_s,
        max_attempts = settings.max_attempts, backoff_base_s = settings.backoff_base_s,
        dead_letter_retention_s = settings.dead_letter_retention_s,
        backoff_max_s = settings.backoff_max_s]
}

/// Reads the columns [`SETTINGS`].
pub(crate) fn settings(row: &PgRow) -> Result<JobSettings> {
    Ok(JobSettings {
        visibility_timeout_s: get(row, "visibility_timeout_s")?,
        max_attempts: get(row, "max_attempts")?,
        backoff_base_s: get(row, "backoff_base_s")?,
        backoff_max_s: get(row, "backoff_max_s")?,
        dead_letter_retention_s: get(row, "dead_letter_retention_s")?,
    })
}

/// Decodes a job. The row must start with the [`LIVE`] or [`DEAD`] columns, in order.
pub(crate) fn job(row: &PgRow) -> Result<Job> {
    let mut columns = Columns::new(row);
    let mut job = job_without_errors(&mut columns)?;
    job.errors = errors::decode(columns.get::<Option<String>>("errors")?.as_deref());
    Ok(job)
}

/// Decodes a job without its error history, which claims don't return.
pub(super) fn claimed_job(row: &PgRow) -> Result<Job> {
    let mut columns = Columns::new(row);
    let mut job = job_without_errors(&mut columns)?;
    let has_begun: Option<bool> = columns.get("has_begun")?;
    job.is_unstarted = job.run_id.is_some() && has_begun.is_none();
    job.stamp = Stamp(columns.get::<Option<i64>>("stamp")?.unwrap_or(0));
    Ok(job)
}

fn job_without_errors(columns: &mut Columns<'_>) -> Result<Job> {
    let id = columns.get("id")?;
    let queue = columns.get::<String>("queue")?;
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
    job.run_id = columns.get("run_id")?;
    job.last_error = columns.get("last_error")?;
    job.claim_expires_at = columns.get("claim_expires_at")?;
    job.died_at = columns.get("died_at")?;
    job.progress = columns.get("progress")?;
    job.joined_at = columns.get("joined_at")?;
    job.member_of = columns.get("member_of")?;
    job.fan_in = columns.get("fan_in")?;
    let can_wait = job.group.is_some() || job.fan_in.is_some();
    let parked = job
        .claim_expires_at
        .take_if(|at| matches!(*at, WAITING | OPENED) && can_wait);
    job.state = match (job.died_at, job.claim_expires_at) {
        _ if parked == Some(WAITING) => JobState::Waiting,
        (Some(_), _) => JobState::Dead,
        (None, Some(_)) => JobState::Processing,
        (None, None) => JobState::Pending,
    };
    Ok(job)
}

/// The extra column that [`job_with_origin`] needs.
pub(super) fn is_plain_requeue(schema: &str) -> String {
    format!(
        "CASE WHEN run_id IS NOT NULL THEN (SELECT plain_job = job FROM {schema}.requeued_runs WHERE requeued_runs.id = run_id) END IS TRUE
            AS is_plain_requeue"
    )
}

/// Like [`job`], but also reads [`Job::is_plain_requeue`], for exports and requeues.
pub(super) fn job_with_origin(row: &PgRow) -> Result<Job> {
    let mut job = job(row)?;
    job.is_plain_requeue = get(row, "is_plain_requeue")?;
    Ok(job)
}

/// Reads a job in any state from the columns [`DONE`].
pub(super) fn any_job(row: &PgRow) -> Result<Job> {
    let mut job = job(row)?;
    job.output = get(row, "output")?;
    job.done_at = get(row, "done_at")?;
    job.kept_until = get(row, "kept_until")?;
    if get::<Option<bool>>(row, "is_cancelled")? == Some(true) {
        job.state = JobState::Cancelled;
    } else if job.done_at.is_some() {
        job.state = JobState::Done;
    }
    Ok(job)
}
