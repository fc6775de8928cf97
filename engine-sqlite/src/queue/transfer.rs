//! Jobs and keys of another database.

use alkstore::engine::{EXPORT_PAGE_BYTES, KeyInfo};
use alkstore::{Headers, Job, JobState};

use super::groups;
use super::list::jobs_within;
use crate::error::{Failure, SqlResult};
use crate::executor::{Executor, Row, values};

const EXPORT_LIVE: &str = concat! {
    "SELECT ", live_columns!(), " FROM __alkstore_jobs WHERE id > ?1 ORDER BY id LIMIT ?2"
};
const EXPORT_DEAD: &str = concat! {
    "SELECT ", dead_columns!(), " FROM __alkstore_dead_jobs
     WHERE id > ?1 ORDER BY id LIMIT ?2"
};
const IMPORT_LIVE: &str = concat! {
    "INSERT OR REPLACE INTO __alkstore_jobs (", shared_columns!(), ", last_error, claim_expires_at, progress)
    VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)"
};
const IMPORT_DEAD: &str = concat! {
    "INSERT OR REPLACE INTO __alkstore_dead_jobs (", shared_columns!(), ", last_error, died_at, purge_at)
    VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)"
};

const IMPORT_DONE: &str = concat! {
    "INSERT OR REPLACE INTO __alkstore_done_jobs (", shared_columns!(), ", last_error, done_at, kept_until, output)
    VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)"
};
pub(crate) const LAST_JOB: &str = concat! { "SELECT ", new_id!(), " - 1" };
pub(crate) const SET_LAST_JOB: &str = "UPDATE __alkstore_last_job SET id = max(id, ?1)";

const KEYS: &str =
    "SELECT k.queue, k.key, k.job, coalesce(n.unique_for_s, k.unique_for_s), k.free_at,
         n.queue IS NOT NULL
     FROM __alkstore_unique_keys k
     LEFT JOIN __alkstore_next_runs n ON n.queue = k.queue AND n.unique_key = k.key
     WHERE (k.queue, k.key) > (?1, ?2) ORDER BY k.queue, k.key LIMIT ?3";
const NEXT_RUN: &str = "SELECT priority, run_at, max_attempts, created_at, expires_at,
         visibility_timeout_s, backoff_base_s, dead_letter_retention_s, payload, backoff_max_s, headers, group_key, place
    FROM __alkstore_next_runs WHERE queue = ?1 AND unique_key = ?2";
const IMPORT_KEY: &str = "INSERT OR REPLACE INTO __alkstore_unique_keys
         (queue, key, job, unique_for_s, free_at) VALUES (?1, ?2, ?3, ?4, ?5)";

/// Returns jobs of all queues after an id, up to `limit` and to the one that reaches `bytes`.
pub(crate) async fn export_jobs(
    x: &mut Executor<'_>,
    dead: bool,
    after: i64,
    limit: i64,
    bytes: i64,
) -> SqlResult<Vec<Job>> {
    let sql = if dead { EXPORT_DEAD } else { EXPORT_LIVE };
    x.rows_while(sql, &values![after, limit], jobs_within(bytes))
        .await
}

/// Writes a job as it is.
pub(crate) async fn import_job(x: &mut Executor<'_>, job: &Job) -> SqlResult<()> {
    let headers = encode(&job.headers)?;
    let mut values = values![
        job.id,
        &*job.queue,
        job.priority,
        job.run_at,
        job.attempts,
        job.max_attempts,
        job.worker_id.as_deref(),
        job.claimed_at,
        job.created_at,
        job.expires_at,
        job.visibility_timeout_s,
        job.backoff_base_s,
        job.backoff_max_s,
        job.dead_letter_retention_s,
        job.unique_key.as_deref(),
        &*job.payload,
        job.claims.saturating_sub(job.attempts),
        headers.as_deref(),
        job.group.as_deref(),
        job.place,
        job.last_error.as_deref(),
    ]
    .to_vec();
    if job.state == JobState::Dead {
        let died_at = job.died_at.unwrap_or(job.created_at);
        let purge_at = job
            .dead_letter_retention_s
            .map(|kept_s| died_at.saturating_add(kept_s));
        values.extend(values![died_at, purge_at]);
        x.execute(IMPORT_DEAD, &values).await?;
        // No live job has shown this id here.
        x.execute(SET_LAST_JOB, &values![job.id]).await?;
    } else if job.state == JobState::Done {
        values.extend(values![job.done_at, job.kept_until, job.output.as_deref()]);
        x.execute(IMPORT_DONE, &values).await?;
        x.execute(SET_LAST_JOB, &values![job.id]).await?;
    } else {
        values.extend(values![job.claim_expires_at, job.progress.as_deref()]);
        x.execute(IMPORT_LIVE, &values).await?;
    }
    if job.group.is_some() || job.state == JobState::Done {
        x.execute(groups::RAISE_VERSION, &[]).await?;
    }
    if let (Some(group), JobState::Waiting) = (&job.group, job.state) {
        groups::join(x, job.id, group, job.place).await?;
    }
    Ok(())
}

/// Returns the taken keys after that of `key` in `queue`.
pub(crate) async fn export_keys(
    x: &mut Executor<'_>,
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
    let keys = x.rows(KEYS, &values![queue, key, limit], read).await?;
    let mut all = Vec::with_capacity(keys.len());
    let mut bytes = EXPORT_PAGE_BYTES;
    for (mut info, runs_again) in keys {
        if runs_again {
            let next = |row: &Row<'_>| next_run(&info.queue, row);
            let key = values![&*info.queue, &*info.key];
            info.next_run = x.rows(NEXT_RUN, &key, next).await?.pop();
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

fn next_run(queue: &str, row: &Row<'_>) -> SqlResult<Job> {
    let mut job = Job::new(0, queue, row.get(8)?);
    job.priority = row.get(0)?;
    job.run_at = row.get(1)?;
    job.max_attempts = row.get(2)?;
    job.created_at = row.get(3)?;
    job.expires_at = row.get(4)?;
    job.visibility_timeout_s = row.get(5)?;
    job.backoff_base_s = row.get(6)?;
    job.dead_letter_retention_s = row.get(7)?;
    job.backoff_max_s = row.get(9)?;
    job.group = row.get(11)?;
    job.place = row.get(12)?;
    job.headers = Headers::decode(row.get::<Option<String>>(10)?.as_deref());
    Ok(job)
}

/// Writes a key as it is.
pub(crate) async fn import_key(x: &mut Executor<'_>, info: &KeyInfo) -> SqlResult<()> {
    let (queue, key) = (&*info.queue, &*info.key);
    let taken = values![queue, key, info.job, info.unique_for_s, info.free_at];
    x.execute(IMPORT_KEY, &taken).await?;
    if let Some(next) = &info.next_run {
        let headers = encode(&next.headers)?;
        let next = values![
            queue,
            next.priority,
            next.run_at,
            next.max_attempts,
            next.created_at,
            next.expires_at,
            next.visibility_timeout_s,
            next.backoff_base_s,
            next.dead_letter_retention_s,
            &*next.payload,
            next.backoff_max_s,
            headers.as_deref(),
            key,
            info.unique_for_s,
            next.group.as_deref(),
            next.place
        ];
        x.execute(super::unique::SET_NEXT_RUN, &next).await?;
    }
    Ok(())
}

fn encode(headers: &Headers) -> SqlResult<Option<String>> {
    let encoded = headers.encode();
    encoded.map_err(|error| Failure::new(format!("a job has wrong headers: {error}")))
}
