//! Enqueueing unique jobs and their reruns.
//!
//! `__alkstore_unique_keys` maps each key to the job that holds it. If that job is processing,
//! `OnConflict::RunAgain` stores a rerun (a *next run*) in `__alkstore_next_runs`, to be enqueued
//! when the job finishes. The schema's triggers repeat this logic for SQL producers.

use alkstore::engine::{Enqueue, KeyedEnqueue, Results, RunAt, Topic, TopicSet};
use alkstore::{EnqueueOutcome, Enqueued, OnConflict};
use const_format::formatcp;

use crate::database::Time;
use crate::error::SqlResult;
use crate::executor::{Executor, Row, tuple, values};
use crate::queue::claim::groups;
use crate::queue::end::effects::apply_effects;
use crate::queue::end::{Selection, finish};
use crate::queue::row::{CLAIMED, IMMEDIATELY, INSERT_COLUMNS, NEW_ID, insert_values, parameters};
use crate::topics::wake_queue;

/// Selects the job that holds key `?2`, which may have finished within its `unique_for_s`. The
/// columns are the fields of [`Holder`] at time `?3`.
pub(crate) const HOLDER: &str = formatcp!(
    "SELECT job, id IS NOT NULL, coalesce(has_begun, {CLAIMED}, 0), coalesce(expires_at <= ?3, 0)
     FROM __alkstore_unique_keys k LEFT JOIN __alkstore_jobs ON id = job
     WHERE k.queue = ?1 AND key = ?2 AND (free_at IS NULL OR free_at > ?3)"
);

/// Overwrites an unclaimed job. Binds the new group twice, the [`INSERT_COLUMNS`] values, then the
/// id.
pub(crate) const REPLACE: &str = formatcp!("UPDATE __alkstore_jobs SET group_key = ?, place = CASE group_key WHEN ? THEN coalesce(place, id) END,
         ({INSERT_COLUMNS}) = ({}), released = released + attempts, attempts = 0, claimed_at = NULL, last_error = NULL, errors = NULL,
         claim_expires_at = NULL, joins_at = NULL, turn = NULL, progress = NULL
     WHERE id = ?", parameters!(INSERT_COLUMNS));
/// Like [`REPLACE`], for an opened job that stays in its group and priority. It leaves `group_key`
/// alone, because assigning that parks the job. Binds the values, the id, the group and the
/// priority.
const REPLACE_OPENED: &str = formatcp!("UPDATE __alkstore_jobs SET place = coalesce(place, id),
         ({INSERT_COLUMNS}) = ({}), released = released + attempts, attempts = 0, claimed_at = NULL, last_error = NULL, errors = NULL, progress = NULL
     WHERE id = ? AND +group_key = ? AND +priority = ? AND +turn IS NOT NULL", parameters!(INSERT_COLUMNS));
const RUN_AT: &str = "SELECT run_at FROM __alkstore_jobs WHERE id = ?1";
const JOINED: &str =
    "SELECT joins_at, created_at FROM __alkstore_jobs WHERE id = ?1 AND +group_key = ?2";
/// Allocates a job id without inserting a job.
pub(in crate::queue) const ALLOCATE_ID: &str =
    formatcp!("UPDATE __alkstore_last_job SET id = {NEW_ID}");
/// Moves job `?1` to the back of its group at time `?2`, using the id from [`ALLOCATE_ID`] as its
/// place.
const MOVE_TO_BACK: &str = "UPDATE __alkstore_jobs SET place = (SELECT id FROM __alkstore_last_job), joined_at = ?2 WHERE id = ?1";
/// Selects the start of a job's debounce window, unless a handler has already run the job.
const DEBOUNCE_START: &str = "SELECT created_at FROM __alkstore_jobs WHERE id = ?1 AND (claimed_at IS NULL OR attempts = 0 AND run_at <= claimed_at)";
const RERUN_DEBOUNCE_START: &str =
    "SELECT created_at FROM __alkstore_next_runs WHERE queue = ?1 AND unique_key = ?2";
const STORE_RERUN: &str = formatcp!(
    "INSERT OR REPLACE INTO __alkstore_next_runs (group_key, unique_for_s, {INSERT_COLUMNS}) VALUES (?, ?, {})",
    parameters!(INSERT_COLUMNS)
);
const TAKE_KEY: &str = "INSERT INTO __alkstore_unique_keys (queue, key, job, unique_for_s)
     VALUES (?1, ?2, ?3, ?4) ON CONFLICT (queue, key) DO UPDATE
     SET job = excluded.job, unique_for_s = excluded.unique_for_s, free_at = NULL";
pub(crate) const DELETE_RERUN: &str =
    "DELETE FROM __alkstore_next_runs WHERE queue = ?1 AND unique_key = ?2";
pub(crate) const ENQUEUE_RERUN: &str = formatcp!(
    "INSERT INTO __alkstore_jobs ({INSERT_COLUMNS}, place, joined_at, id)
    SELECT {INSERT_COLUMNS}, place, CASE WHEN place IS NOT NULL THEN created_at END, {NEW_ID} FROM __alkstore_next_runs
     WHERE queue = ?1 AND unique_key = ?2"
);

/// The job that holds a unique key.
struct Holder {
    id: i64,
    /// `false` if the job has finished and only reserves the key.
    is_live: bool,
    /// Also set for a workflow that has started, even while it is suspended.
    is_claimed: bool,
    is_expired: bool,
}

impl Holder {
    fn from_row(row: &Row<'_>) -> SqlResult<Self> {
        Ok(Self {
            id: row.get(0)?,
            is_live: row.get(1)?,
            is_claimed: row.get(2)?,
            is_expired: row.get(3)?,
        })
    }
}

/// Inserts each job whose key is free, and applies `on_conflict` to the others.
pub(crate) async fn insert_keyed(
    conn: &mut Executor<'_>,
    time: Time,
    jobs: &[KeyedEnqueue<'_>],
    wakes: &mut TopicSet,
) -> SqlResult<Results<Enqueued>> {
    let mut results = Results::with_capacity(jobs.len());
    for same_queue in jobs.chunk_by(|one, next| one.job.queue == next.job.queue) {
        // Deleting a job with plain SQL doesn't free its key, so catch up first.
        apply_effects(conn, time.now, same_queue[0].job.queue, wakes).await?;
        for new in same_queue {
            results.push(insert_one(conn, time, new, wakes).await?);
        }
    }
    Ok(results)
}

async fn insert_one(
    conn: &mut Executor<'_>,
    time: Time,
    new: &KeyedEnqueue<'_>,
    wakes: &mut TopicSet,
) -> SqlResult<Enqueued> {
    let job = new.job;
    let queue = new.job.queue;
    let key = new.key;
    let now = time.now;
    let key_values = |id| values![queue, key, id, new.unique_for_s];
    let Holder {
        id,
        is_live,
        is_claimed,
        ..
    } = loop {
        let values = values![queue, key, now];
        match conn.row(HOLDER, &values, Holder::from_row).await? {
            Some(holder) if !holder.is_expired => break holder,
            // Removing an expired holder may enqueue its rerun, which may also have expired.
            Some(Holder { id, .. }) => {
                finish(conn, time, queue, Selection::Expired(id), wakes).await?
            }
            None => {
                let id = super::insert_each(conn, now, &[job], Some(key)).await?[0];
                conn.execute(TAKE_KEY, &key_values(id)).await?;
                wakes.add(Topic::queue(queue));
                return Ok(Enqueued::new(id, EnqueueOutcome::New));
            }
        };
    };
    let outcome = match new.on_conflict {
        OnConflict::Replace | OnConflict::RunAgain if is_live && !is_claimed => {
            replace(conn, now, id, new).await?;
            conn.execute(DELETE_RERUN, &values![queue, key]).await?;
            conn.execute(TAKE_KEY, &key_values(id)).await?;
            wake_queue(conn, queue, wakes).await?;
            EnqueueOutcome::Replaced
        }
        OnConflict::RunAgain if is_claimed => {
            let first = match new.longest_s {
                Some(_) => {
                    conn.first(RERUN_DEBOUNCE_START, &values![queue, key])
                        .await?
                }
                None => None,
            };
            let first = first.unwrap_or(now).min(now);
            let row = insert_values(first, &backdated(now, first, job, new), Some(key));
            let next = [&values![job.group, new.unique_for_s][..], &row].concat();
            conn.execute(STORE_RERUN, &next).await?;
            EnqueueOutcome::WillRunAgain
        }
        OnConflict::Keep | OnConflict::Replace | OnConflict::RunAgain => EnqueueOutcome::Kept,
    };
    Ok(Enqueued::new(id, outcome))
}

/// Overwrites the unclaimed job `id`. Without a delay, a grouped job keeps its position if it has
/// already joined that group, and otherwise goes to the back.
///
/// A ready replacement also keeps the job's place in the queue, or its round-robin position.
/// Otherwise a key that is sent more often than the backlog drains would never run.
async fn replace(
    conn: &mut Executor<'_>,
    now: i64,
    id: i64,
    new: &KeyedEnqueue<'_>,
) -> SqlResult<()> {
    let mut job = new.job;
    let mut created_at = now;
    let mut moves_to_back = false;
    if job.group.is_some() && job.run_at.resolve(now) <= now {
        match conn
            .row(JOINED, &values![id, job.group], tuple!(0, 1))
            .await?
        {
            Some((None | Some(IMMEDIATELY), _)) => {}
            Some((Some(at), first)) if at <= now => {
                job.run_at = RunAt::At(at);
                created_at = first;
            }
            _ => moves_to_back = true,
        }
    }
    let first = match new.longest_s {
        Some(_) => conn.first(DEBOUNCE_START, &values![id]).await?,
        None => None,
    };
    let first = first.unwrap_or(created_at).min(now);
    let mut job = backdated(now, first, job, new);
    let run_at = job.run_at.resolve(now);
    let is_ready = run_at <= now;
    if is_ready && job.group.is_none() {
        let previous = conn.first(RUN_AT, &values![id]).await?;
        job.run_at = RunAt::At(run_at.min(previous.unwrap_or(run_at)));
    }
    let row = insert_values(first, &job, Some(new.key));
    if is_ready && job.group.is_some() {
        let values = [&row[..], &values![id, job.group, job.priority]].concat();
        if conn.update(REPLACE_OPENED, &values).await? {
            return Ok(());
        }
    }
    conn.execute(
        REPLACE,
        &[&values![job.group, job.group][..], &row, &values![id]].concat(),
    )
    .await?;
    if moves_to_back {
        conn.execute(ALLOCATE_ID, &[]).await?;
        conn.execute(MOVE_TO_BACK, &values![id, now]).await?;
    }
    Ok(())
}

/// Adjusts the times of a replacement job that keeps `first` as its creation time. The debounce
/// limit counts from `first`, but the expiry still counts from `now`.
fn backdated<'j>(
    now: i64,
    first: i64,
    mut job: Enqueue<'j>,
    new: &KeyedEnqueue<'j>,
) -> Enqueue<'j> {
    let latest = new
        .longest_s
        .map_or(i64::MAX, |longest| first.saturating_add(longest));
    job.run_at = RunAt::At(job.run_at.resolve(now).min(latest));
    job.expires = job
        .expires
        .map(|time| time.saturating_add(now.saturating_sub(first)));
    job
}

/// Enqueues a key's stored rerun and makes it the key's holder.
pub(crate) async fn enqueue_rerun(
    conn: &mut Executor<'_>,
    queue: &str,
    key: &str,
    unique_for_s: i64,
    group: Option<&str>,
) -> SqlResult<()> {
    let name = values![queue, key];
    let id = conn.execute(ENQUEUE_RERUN, &name).await?.last_id;
    if group.is_some() {
        conn.execute(groups::JOIN, &values![id, group]).await?;
    }
    conn.execute(DELETE_RERUN, &name).await?;
    let key_values = values![queue, key, id, unique_for_s];
    conn.execute(TAKE_KEY, &key_values).await.map(drop)
}
