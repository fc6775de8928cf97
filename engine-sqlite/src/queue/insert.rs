//! Enqueues.

use std::sync::LazyLock;

use alkstore::engine::{NewJob, Results};

use super::groups;
use crate::error::SqlResult;
use crate::executor::{CHUNKS, Executor, Value, chunk, chunked, values};

/// Number of columns that an enqueue with all options binds for each job.
pub(super) const BOUND: usize = 13;

macro_rules! plain_columns {
    () => {
        "queue, priority, run_at, max_attempts, created_at, expires_at, visibility_timeout_s, \
         backoff_base_s, dead_letter_retention_s, payload"
    };
}
// The first columns are those of a plain job. So the values of a plain job are a part of these.
macro_rules! inserted_columns {
    () => {
        concat! { plain_columns!(), ", backoff_max_s, headers, unique_key" }
    };
}
// An id greater than all that ever were.
macro_rules! new_id {
    () => {
        "(SELECT max(coalesce((SELECT max(id) FROM __alkstore_jobs), 0), id) + 1
          FROM __alkstore_last_job)"
    };
}

/// Statements that insert jobs.
struct Inserts {
    /// Number of columns that they bind.
    bound: usize,
    /// Number of these columns that a statement binds only once, for all of its jobs.
    shared: usize,
    /// Inserts the first job of a call.
    first: &'static str,
    /// Inserts the jobs after the first one. SQLite chooses their ids itself: a subquery on the same
    /// table would make it copy the rows first.
    more: LazyLock<[String; CHUNKS.len()]>,
}

macro_rules! inserts {
    ($bound:expr, $columns:ident, $values:literal) => {
        inserts!($bound, $columns, $values, 0, |_| concat!("(", $values, "NULL)").to_owned())
    };
    ($bound:expr, $columns:ident, $values:literal, $shared:literal, $row:expr) => {
        Inserts {
            bound: $bound,
            shared: $shared,
            first: concat! {
                "INSERT INTO __alkstore_jobs (", $columns!(), ", id) VALUES (", $values, new_id!(), ")"
            },
            more: LazyLock::new(|| {
                let head = concat! { "INSERT INTO __alkstore_jobs (", $columns!(), ", id) VALUES " };
                chunked(head, $row, "")
            }),
        }
    };
}

/// Inserts jobs without the options that few jobs have. It writes the same rows with fewer values.
static PLAIN: Inserts = inserts!(10, plain_columns, "?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ");
/// Inserts jobs that differ only in their payloads.
static SIMILAR: Inserts = inserts!(
    10,
    plain_columns,
    "?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ",
    9,
    |row| format!("(?1, ?2, ?3, ?4, ?5, ?6, ?7, ?8, ?9, ?{}, NULL)", row + 10)
);
static ALL: Inserts = inserts!(
    BOUND,
    inserted_columns,
    "?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, "
);

const GROUPED: &str = concat! {
    "INSERT INTO __alkstore_jobs (", inserted_columns!(), ", group_key, place, joins_at, claim_expires_at, id)
    VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ", new_id!(), ")"
};

/// Inserts jobs and returns their ids.
pub(crate) async fn insert(
    x: &mut Executor<'_>,
    now: i64,
    jobs: &[NewJob<'_>],
) -> SqlResult<Results<i64>> {
    let mut ids = Results::with_capacity(jobs.len());
    let Some((first, mut rest)) = jobs.split_first() else {
        return Ok(ids);
    };
    if jobs.iter().any(|job| job.group_and_headers().0.is_some()) {
        return Box::pin(insert_grouped(x, now, jobs)).await;
    }
    let is_similar = |job: &NewJob<'_>| {
        NewJob {
            payload: first.payload,
            ..*job
        } == *first
    };
    let inserts = match jobs.iter().all(is_plain) {
        true if rest.iter().all(is_similar) => &SIMILAR,
        true => &PLAIN,
        false => &ALL,
    };
    let first = &columns(now, first, None)[..inserts.bound];
    ids.push(x.execute(inserts.first, first).await?.last_id);
    let mut values = Vec::new();
    while !rest.is_empty() {
        let (sql, size) = chunk(&inserts.more, rest.len());
        let (jobs, later) = rest.split_at(size);
        values.clear();
        values.extend_from_slice(&first[..inserts.shared]);
        for job in jobs {
            values.extend_from_slice(&columns(now, job, None)[inserts.shared..inserts.bound]);
        }
        let last = x.execute(sql, &values).await?.last_id;
        // The ids of one statement have no gaps, because only one connection writes at a time.
        let before_last = (0..size).rev();
        ids.extend(before_last.filter_map(|count| last.checked_sub_unsigned(count as u64)));
        rest = later;
    }
    Ok(ids)
}

/// Inserts a job with a unique key and returns its id.
pub(super) async fn insert_with_key(
    x: &mut Executor<'_>,
    now: i64,
    job: &NewJob<'_>,
    key: &str,
) -> SqlResult<i64> {
    let id = x
        .execute(ALL.first, &columns(now, job, Some(key)))
        .await?
        .last_id;
    if let (Some(group), _) = job.group_and_headers() {
        groups::join(x, id, group.name, group.place).await?;
    }
    Ok(id)
}

/// Inserts jobs of which some have groups, with the effect of [`groups::join`].
async fn insert_grouped(
    x: &mut Executor<'_>,
    now: i64,
    jobs: &[NewJob<'_>],
) -> SqlResult<Results<i64>> {
    x.execute(groups::RAISE_VERSION, &[]).await?;
    let (mut ids, mut checked) = (Results::with_capacity(jobs.len()), None);
    for job in jobs {
        let (group, place) = groups::columns(job.group_and_headers().0);
        let run_at = job.run_at.resolve(now);
        let joins_at = group.map(|_| {
            if run_at > now {
                run_at
            } else {
                groups::AT_ONCE
            }
        });
        let check = (job.queue, group, joins_at);
        if group.is_some() && checked.replace(check) != Some(check) {
            x.execute(
                groups::CHECK,
                &values![job.queue, group, joins_at, run_at.max(now)],
            )
            .await?;
        }
        let row = [
            &columns(now, job, None)[..],
            &values![group, place, joins_at, group.and(Some("waiting"))],
        ]
        .concat();
        ids.push(x.execute(GROUPED, &row).await?.last_id);
    }
    Ok(ids)
}

fn is_plain(job: &NewJob<'_>) -> bool {
    job.headers.is_none() && job.settings.backoff_max_s.is_none()
}

/// Returns the values of `inserted_columns!`.
pub(super) fn columns<'a>(now: i64, job: &NewJob<'a>, key: Option<&'a str>) -> [Value<'a>; BOUND] {
    values![
        job.queue,
        job.priority,
        job.run_at.resolve(now),
        job.settings.max_attempts,
        now,
        job.expires.map(|expires| now.saturating_add(expires)),
        job.settings.visibility_timeout_s,
        job.settings.backoff_base_s,
        job.settings.dead_letter_retention_s,
        job.payload,
        job.settings.backoff_max_s,
        job.group_and_headers().1,
        key,
    ]
}
