//! Exporting and importing jobs and unique keys.

use alkstore::engine::{EXPORT_PAGE_BYTES, KeyInfo};
use alkstore::{Headers, Job, JobState};
use const_format::formatcp;

use super::claim::groups;
use super::errors;
use super::row::{
    DEAD_WITH_REQUEUE_FLAG, INSERT_COLUMNS, LIVE_COLUMNS, LIVE_WITH_REQUEUE_FLAG, NEW_ID, RERUNS,
    SHARED_COLUMNS, job, job_with_requeue_flag, parameters, shared_values,
};
use crate::error::{SqlError, SqlResult};
use crate::executor::{Executor, Row, values, within_bytes};

const EXPORT_LIVE: &str = formatcp!(
    "SELECT {LIVE_WITH_REQUEUE_FLAG} FROM __alkstore_jobs WHERE id > ?1 ORDER BY id LIMIT ?2"
);
const EXPORT_DEAD: &str = formatcp!(
    "SELECT {DEAD_WITH_REQUEUE_FLAG} FROM __alkstore_dead_jobs
     WHERE id > ?1 ORDER BY id LIMIT ?2"
);
const SHARED_PARAMETERS: &str = parameters!(SHARED_COLUMNS);
const IMPORT_LIVE: &str = formatcp!(
    "INSERT OR REPLACE INTO __alkstore_jobs ({SHARED_COLUMNS}, last_error, errors, claim_expires_at, progress, joined_at, member_of, fan_in)
    VALUES ({SHARED_PARAMETERS}, ?, ?, ?, ?, ?, ?, ?)"
);
const IMPORT_DEAD: &str = formatcp!(
    "INSERT OR REPLACE INTO __alkstore_dead_jobs ({SHARED_COLUMNS}, last_error, errors, died_at, purge_at, progress, fan_in, is_plain_requeue)
    VALUES ({SHARED_PARAMETERS}, ?, ?, ?, ?, ?, ?, ?)"
);

const IMPORT_DONE: &str = formatcp!(
    "INSERT OR REPLACE INTO __alkstore_done_jobs ({SHARED_COLUMNS}, last_error, errors, done_at, kept_until, output)
    VALUES ({SHARED_PARAMETERS}, ?, ?, ?, ?, ?)"
);
const IMPORT_CANCELLED: &str = formatcp!(
    "INSERT OR REPLACE INTO __alkstore_cancelled_jobs ({SHARED_COLUMNS}, last_error, errors, done_at, kept_until)
    VALUES ({SHARED_PARAMETERS}, ?, ?, ?, ?)"
);
pub(crate) const LAST_JOB: &str = formatcp!("SELECT {NEW_ID} - 1");
pub(crate) const SET_LAST_JOB: &str = "UPDATE __alkstore_last_job SET id = max(id, ?1)";

const KEYS: &str =
    "SELECT k.queue, k.key, k.job, coalesce(n.unique_for_s, k.unique_for_s), k.free_at,
         n.queue IS NOT NULL
     FROM __alkstore_unique_keys k
     LEFT JOIN __alkstore_next_runs n ON n.queue = k.queue AND n.unique_key = k.key
     WHERE (k.queue, k.key) > (?1, ?2) ORDER BY k.queue, k.key LIMIT ?3";
const RERUN: &str =
    formatcp!("SELECT {LIVE_COLUMNS} FROM {RERUNS} WHERE queue = ?1 AND unique_key = ?2");
const IMPORT_RERUN: &str = formatcp!(
    "WITH job ({SHARED_COLUMNS}) AS (VALUES ({SHARED_PARAMETERS}))
     INSERT OR REPLACE INTO __alkstore_next_runs ({INSERT_COLUMNS}, group_key, place, unique_for_s)
     SELECT {INSERT_COLUMNS}, group_key, place, ? FROM job"
);
const IMPORT_KEY: &str = "INSERT OR REPLACE INTO __alkstore_unique_keys
         (queue, key, job, unique_for_s, free_at) VALUES (?1, ?2, ?3, ?4, ?5)";

/// Returns up to `limit` jobs from all queues after an id, ending with the one that exhausts
/// `bytes`.
pub(crate) async fn export_jobs(
    conn: &mut Executor<'_>,
    dead: bool,
    after: i64,
    limit: i64,
    bytes: i64,
) -> SqlResult<Vec<Job>> {
    let sql = if dead { EXPORT_DEAD } else { EXPORT_LIVE };
    let read = within_bytes(bytes, job_with_requeue_flag, Job::page_bytes);
    conn.rows_while(sql, &values![after, limit], read).await
}

/// Stores a job, preserving its id and state.
pub(crate) async fn import_job(conn: &mut Executor<'_>, job: &Job) -> SqlResult<()> {
    let headers = encode(&job.headers)?;
    let errors = errors::encode(&job.errors);
    let mut values = shared_values(job, headers.as_deref()).to_vec();
    values.extend(values![job.last_error.as_deref(), errors.as_deref()]);
    if job.state == JobState::Dead {
        let died_at = job.died_at.unwrap_or(job.created_at);
        let purge_at = job
            .dead_letter_retention_s
            .map(|retention_s| died_at.saturating_add(retention_s));
        values.extend(values![
            died_at,
            purge_at,
            job.progress.as_deref(),
            job.fan_in,
            i64::from(job.is_plain_requeue)
        ]);
        conn.execute(IMPORT_DEAD, &values).await?;
        // The job never passed through this database's live table, so reserve its id explicitly.
        conn.execute(SET_LAST_JOB, &values![job.id]).await?;
    } else if job.state == JobState::Done {
        values.extend(values![job.done_at, job.kept_until, job.output.as_deref()]);
        conn.execute(IMPORT_DONE, &values).await?;
        conn.execute(SET_LAST_JOB, &values![job.id]).await?;
    } else if job.state == JobState::Cancelled {
        values.extend(values![job.done_at, job.kept_until]);
        conn.execute(IMPORT_CANCELLED, &values).await?;
        conn.execute(SET_LAST_JOB, &values![job.id]).await?;
    } else {
        values.extend(values![
            job.claim_expires_at,
            job.progress.as_deref(),
            job.joined_at,
            job.member_of,
            job.fan_in
        ]);
        conn.execute(IMPORT_LIVE, &values).await?;
    }
    if let Some(run_id) = job.run_id {
        super::workflow::attach(conn, run_id, job).await?;
    }
    if job.fan_in.is_some() && job.state == JobState::Waiting {
        conn.execute(super::fan_in::PARK, &values![job.id]).await?;
    } else if let (Some(group), JobState::Waiting) = (&job.group, job.state) {
        conn.execute(groups::JOIN, &values![job.id, &**group])
            .await?;
    }
    Ok(())
}

/// Returns a page of unique keys after the cursor `(queue, key)`.
pub(crate) async fn export_keys(
    conn: &mut Executor<'_>,
    queue: &str,
    key: &str,
    limit: i64,
) -> SqlResult<Vec<KeyInfo>> {
    let read = |row: &Row<'_>| {
        let mut info = KeyInfo::default();
        info.queue = row.get(0)?;
        info.key = row.get(1)?;
        info.job = row.get(2)?;
        info.unique_for_s = row.get(3)?;
        info.free_at = row.get(4)?;
        Ok((info, row.get::<bool>(5)?))
    };
    let keys = conn.rows(KEYS, &values![queue, key, limit], read).await?;
    let mut all = Vec::with_capacity(keys.len());
    let mut bytes = EXPORT_PAGE_BYTES;
    for (mut info, has_rerun) in keys {
        if has_rerun {
            let key = values![&*info.queue, &*info.key];
            info.next_run = conn.row(RERUN, &key, job).await?;
            info.next_run
                .iter_mut()
                .for_each(|next| next.unique_key = None);
        }
        let size = info.next_run.as_ref().map_or(0, Job::page_bytes);
        bytes = bytes.saturating_sub_unsigned(size as u64);
        all.push(info);
        if bytes <= 0 {
            break;
        }
    }
    Ok(all)
}

/// Stores a unique key and its rerun, if any.
pub(crate) async fn import_key(conn: &mut Executor<'_>, info: &KeyInfo) -> SqlResult<()> {
    let queue = &*info.queue;
    let key = &*info.key;
    let taken = values![queue, key, info.job, info.unique_for_s, info.free_at];
    conn.execute(IMPORT_KEY, &taken).await?;
    if let Some(mut next) = info.next_run.clone() {
        next.queue = queue.into();
        next.unique_key = Some(key.into());
        let headers = encode(&next.headers)?;
        let mut values = shared_values(&next, headers.as_deref()).to_vec();
        values.push(info.unique_for_s.into());
        conn.execute(IMPORT_RERUN, &values).await?;
    }
    Ok(())
}

fn encode(headers: &Headers) -> SqlResult<Option<String>> {
    let encoded = headers.encode();
    encoded.map_err(|error| SqlError::new(format!("a job has invalid headers: {error}")))
}
