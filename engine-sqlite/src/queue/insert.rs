//! Inserting jobs.
//!
//! Ids must never be reused, but `AUTOINCREMENT` would write an extra page per enqueue (see
//! `docs/decisions/sqlite.md`). So a call's first job gets an explicit [`NEW_ID`], and SQLite
//! numbers the rest from there in multi-row inserts. Each statement binds as few values as the jobs
//! allow.
//!
//! Grouped jobs are inserted parked, with a check for the next claim; see [`groups`]. Unique jobs
//! go through [`keyed`].

pub(super) mod keyed;

use std::sync::LazyLock;

use alkstore::engine::{Enqueue, Results, outlined};
use const_format::formatcp;

use super::claim::groups;
use super::row::{
    COMMON_WIDTH, IMMEDIATELY, INSERT_COLUMNS, NEW_ID, WAITING, WIDTH, insert_values, is_common,
    parameters,
};
use crate::columns::{Columns, position};
use crate::error::SqlResult;
use crate::executor::{CHUNKS, Executor, chunk, chunked, values};

/// Statements that insert jobs.
struct Inserts {
    /// How many leading columns of [`INSERT_COLUMNS`] are set.
    width: usize,
    /// How many of those are bound separately for each job: all of them, or just the payload.
    per_job: usize,
    /// Inserts the first job of a call.
    first: String,
    /// Inserts the remaining jobs with null ids. Computing ids with a subquery on the same table
    /// would make SQLite copy the rows first.
    more: [String; CHUNKS.len()],
}

// Jobs that share their settings bind only the first column separately.
const _: () = assert!(position!([Columns::of(INSERT_COLUMNS)], "payload") == 0);

static SHARED_SETTINGS: LazyLock<Inserts> = LazyLock::new(|| Inserts::new(COMMON_WIDTH, 1));
static COMMON_COLUMNS: LazyLock<Inserts> =
    LazyLock::new(|| Inserts::new(COMMON_WIDTH, COMMON_WIDTH));
static ALL_COLUMNS: LazyLock<Inserts> = LazyLock::new(|| Inserts::new(WIDTH, WIDTH));

const PARKED: &str = formatcp!(
    "INSERT INTO __alkstore_jobs ({INSERT_COLUMNS}, group_key, place, joins_at, claim_expires_at, id)
     VALUES ({}, ?, ?, ?, '{WAITING}', {NEW_ID})",
    parameters!(INSERT_COLUMNS)
);

impl Inserts {
    fn new(width: usize, per_job: usize) -> Self {
        let columns = Vec::from_iter(INSERT_COLUMNS.split(',').take(width)).join(",");
        let head = format!("INSERT INTO __alkstore_jobs ({columns}, id) VALUES ");
        // The first row binds every column, and later rows reuse its shared parameters.
        let shared = String::from_iter((per_job + 1..=width).map(|n| format!("?{n}, ")));
        let row = |row| match row {
            _ if per_job == width => format!("({}NULL)", "?, ".repeat(width)),
            0 => format!("(?1, {shared}NULL)"),
            _ => format!("(?{}, {shared}NULL)", width + row),
        };
        let first = format!("{head}({}{NEW_ID})", "?, ".repeat(width));
        Self {
            width,
            per_job,
            first,
            more: chunked(&head, row, ""),
        }
    }
}

/// Inserts jobs and returns their ids.
pub(crate) async fn insert(
    conn: &mut Executor<'_>,
    now: i64,
    jobs: &[Enqueue<'_>],
) -> SqlResult<Results<i64>> {
    let mut ids = Results::with_capacity(jobs.len());
    let Some((first, mut rest)) = jobs.split_first() else {
        return Ok(ids);
    };
    if jobs.iter().any(|job| job.group.is_some()) {
        return outlined(insert_each(conn, now, jobs, None)).await;
    }
    let inserts: &Inserts = if !jobs.iter().all(is_common) {
        &ALL_COLUMNS
    } else if Enqueue::are_alike(jobs) {
        &SHARED_SETTINGS
    } else {
        &COMMON_COLUMNS
    };
    let first = &insert_values(now, first, None)[..inserts.width];
    ids.push(conn.execute(&inserts.first, first).await?.last_id);
    let mut values = Vec::new();
    while !rest.is_empty() {
        let (sql, size) = chunk(&inserts.more, rest.len());
        let (jobs, later) = rest.split_at(size);
        values.clear();
        for (n, job) in jobs.iter().enumerate() {
            let bound = if n == 0 {
                inserts.width
            } else {
                inserts.per_job
            };
            values.extend_from_slice(&insert_values(now, job, None)[..bound]);
        }
        let last = conn.execute(sql, &values).await?.last_id;
        // A statement's ids are consecutive, because only one connection writes at a time.
        let before_last = (0..size).rev();
        ids.extend(before_last.filter_map(|count| last.checked_sub_unsigned(count as u64)));
        rest = later;
    }
    Ok(ids)
}

/// Inserts jobs one at a time, with support for groups. Only pass `key` with a single job.
async fn insert_each(
    conn: &mut Executor<'_>,
    now: i64,
    jobs: &[Enqueue<'_>],
    key: Option<&str>,
) -> SqlResult<Results<i64>> {
    let mut ids = Results::with_capacity(jobs.len());
    let mut last_check = None;
    for job in jobs {
        let row = insert_values(now, job, key);
        let Some(group) = job.group else {
            ids.push(conn.execute(&ALL_COLUMNS.first, &row).await?.last_id);
            continue;
        };
        let run_at = job.run_at.resolve(now);
        let joins_at = if run_at > now { run_at } else { IMMEDIATELY };
        let check = (job.queue, group, joins_at);
        if last_check.replace(check) != Some(check) {
            let check = values![job.queue, group, joins_at, run_at.max(now)];
            conn.execute(groups::INSERT_CHECK, &check).await?;
        }
        let row = [&row[..], &values![group, job.requeued_to, joins_at]].concat();
        ids.push(conn.execute(PARKED, &row).await?.last_id);
    }
    Ok(ids)
}
