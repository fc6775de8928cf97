//! Columns of jobs, and the statement that moves jobs to dead storage.

use alkstore::{Headers, Job, JobState};

use crate::error::SqlResult;
use crate::executor::Row;

// Passes the columns that live and dead jobs share to another macro. `Job` has fields of the same
// names, so that the statements and `job` below cannot disagree about the order.
macro_rules! with_shared_columns {
    ($then:ident) => {
        $then! {
            id, queue, priority, run_at, attempts, max_attempts, worker_id, claimed_at, created_at,
            expires_at, visibility_timeout_s, backoff_base_s, backoff_max_s,
            dead_letter_retention_s, unique_key, payload
        }
    };
}
macro_rules! list {
    ($first:ident $(, $column:ident)*) => {
        concat!(stringify!($first) $(, ", ", stringify!($column))*)
    };
}
macro_rules! shared_columns {
    () => {
        concat! { with_shared_columns!(list), ", released, headers, group_key, place" }
    };
}
// The columns that `job` reads.
macro_rules! live_columns {
    () => {
        concat! { shared_columns!(), ", last_error, claim_expires_at, NULL, progress, NULL, NULL" }
    };
}

macro_rules! dead_columns {
    () => {
        concat! { shared_columns!(), ", last_error, NULL, died_at, NULL, NULL, NULL" }
    };
}

macro_rules! done_columns {
    () => {
        concat! { shared_columns!(), ", last_error, 'done', NULL, output, done_at, kept_until" }
    };
}

/// Number of these columns.
pub(super) const LIVE_COLUMNS: usize = 26;
macro_rules! read_job {
    ($($column:ident),*) => {
        /// Reads a job.
        pub(super) fn job(row: &Row<'_>) -> SqlResult<Job> {
            let mut job = Job::new(0, "", Vec::new());
            let mut next = 0;
            $(
                job.$column = row.get(next)?;
                next += 1;
            )*
            job.claims = job.attempts.saturating_add(row.get(next)?);
            let headers: Option<String> = row.get(next + 1)?;
            job.headers = Headers::decode(headers.as_deref());
            job.group = row.get(next + 2)?;
            if job.group.is_some() {
                job.place = row.get(next + 3)?;
            }
            job.last_error = row.get(next + 4)?;
            read_state(&mut job, row, next + 5)?;
            Ok(job)
        }
    };
}
with_shared_columns!(read_job);

/// Reads the columns from the deadline on, which may be a text that names the state.
fn read_state(job: &mut Job, row: &Row<'_>, deadline: usize) -> SqlResult<()> {
    job.progress = row.get(deadline + 2)?;
    job.state = match row.text(deadline) {
        Some("waiting") => JobState::Waiting,
        Some("done") => {
            job.output = job.progress.take();
            (job.done_at, job.kept_until) = (row.get(deadline + 3)?, row.get(deadline + 4)?);
            JobState::Done
        }
        Some(_) => JobState::Pending,
        None => {
            (job.claim_expires_at, job.died_at) = (row.get(deadline)?, row.get(deadline + 1)?);
            match (job.died_at, job.claim_expires_at) {
                (Some(_), _) => JobState::Dead,
                (None, Some(_)) => JobState::Processing,
                (None, None) => JobState::Pending,
            }
        }
    };
    Ok(())
}

// Tells whether the queue `?1` has a policy or grouped jobs for a claim to look at.
macro_rules! is_gated {
    () => {
        "EXISTS (SELECT 1 FROM __alkstore_policies WHERE queue = ?1)
        OR EXISTS (SELECT 1 FROM __alkstore_group_checks WHERE queue = ?1)
        OR EXISTS (SELECT 1 FROM __alkstore_jobs WHERE queue = ?1 AND turn IS NOT NULL)"
    };
}

// Tells whether the queue `?1` is paused.
macro_rules! is_paused {
    () => {
        "EXISTS (SELECT 1 FROM __alkstore_paused_queues WHERE queue = ?1)"
    };
}

// Moves the jobs that `$which` selects to dead storage, with `$error` as their last error. `?2` is
// now; the sum saturates.
macro_rules! move_to_dead {
    ($error:literal, $which:literal) => {
        concat! {
            "INSERT INTO __alkstore_dead_jobs (", shared_columns!(), ", last_error, died_at, purge_at)
             SELECT ", shared_columns!(), ", ", $error, ", ?2, CASE
                WHEN dead_letter_retention_s > 9223372036854775807 - ?2 THEN 9223372036854775807
                ELSE ?2 + dead_letter_retention_s END
             FROM __alkstore_jobs WHERE ", $which
        }
    };
}
