//! Enqueues of unique jobs.

use alkstore::engine::{EXPIRED, Results, Topic, TopicSet, UniqueJob};
use alkstore::{EnqueueOutcome, Enqueued, OnConflict};

use super::insert::{columns, insert_with_key};
use super::keys::{DROP_NEXT_RUN, settle, take_key};
use crate::error::SqlResult;
use crate::executor::{Executor, Row, values};
use crate::notify::mark_changed;

/// Selects the job that has the key `?2`, or that had it until lately. Such a job is neither pending
/// nor processing.
pub(super) const HOLDER: &str =
    "SELECT k.job, j.id IS NOT NULL AND typeof(j.claim_expires_at) <> 'integer',
         typeof(j.claim_expires_at) = 'integer', j.expires_at IS NOT NULL AND j.expires_at <= ?3
     FROM __alkstore_unique_keys k LEFT JOIN __alkstore_jobs j ON j.id = k.job
     WHERE k.queue = ?1 AND k.key = ?2 AND (k.free_at IS NULL OR k.free_at > ?3)";
pub(super) const EXPIRE_HOLDER: &str = move_to_dead!("?3", "id = ?1");
/// Replaces the pending job `?14`. `?15` is its group, and the other values are those of an insert.
pub(super) const REPLACE: &str = "UPDATE __alkstore_jobs SET priority = ?2, run_at = ?3,
         max_attempts = ?4, created_at = ?5, expires_at = ?6, visibility_timeout_s = ?7,
         backoff_base_s = ?8, dead_letter_retention_s = ?9, payload = ?10, backoff_max_s = ?11,
         headers = ?12, released = released + attempts, attempts = 0, claimed_at = NULL,
         last_error = NULL,
    claim_expires_at = NULL, joins_at = NULL, turn = NULL, progress = NULL, group_key = ?15,
    place = CASE group_key WHEN ?15 THEN coalesce(place, id) END
     WHERE id = ?14 AND queue = ?1 AND unique_key = ?13";
pub(super) const SET_NEXT_RUN: &str = concat! {
    "INSERT OR REPLACE INTO __alkstore_next_runs (", inserted_columns!(), ", unique_for_s, group_key, place)
    VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)"
};

/// The job that has a key.
struct Holder {
    id: i64,
    is_pending: bool,
    is_processing: bool,
    has_expired: bool,
}

/// Inserts jobs whose keys are free, and returns the queues to wake.
pub(super) async fn insert_unique(
    x: &mut Executor<'_>,
    now: i64,
    jobs: &[UniqueJob<'_>],
) -> SqlResult<(Results<Enqueued>, TopicSet)> {
    let mut all = Results::with_capacity(jobs.len());
    let mut wakes = TopicSet::default();
    let mut settled = None;
    for new in jobs {
        let queue = new.job.queue;
        if settled.replace(queue) != Some(queue) {
            // A process of an earlier release does not settle the keys of the jobs that it ends.
            settle(x, now, queue, &mut wakes).await?;
        }
        let (id, outcome) = match holder(x, now, new, &mut wakes).await? {
            Some(holder) => (holder.id, resolve(x, now, new, &holder).await?),
            None => {
                let id = insert_with_key(x, now, &new.job, new.key).await?;
                take_key(x, queue, new.key, id, new.unique_for_s).await?;
                (id, EnqueueOutcome::New)
            }
        };
        if matches!(outcome, EnqueueOutcome::New | EnqueueOutcome::Replaced) {
            wakes.add(Topic::queue(queue));
        }
        all.push(Enqueued::new(id, outcome));
    }
    Ok((all, wakes))
}

/// Returns the job that has the key, if the key is taken. Ends jobs that have expired.
async fn holder(
    x: &mut Executor<'_>,
    now: i64,
    new: &UniqueJob<'_>,
    wakes: &mut TopicSet,
) -> SqlResult<Option<Holder>> {
    let read = |row: &Row<'_>| {
        Ok(Holder {
            id: row.get(0)?,
            is_pending: row.get(1)?,
            is_processing: row.get(2)?,
            has_expired: row.get(3)?,
        })
    };
    let queue = new.job.queue;
    loop {
        let holder = x
            .rows(HOLDER, &values![queue, new.key, now], read)
            .await?
            .pop();
        match holder {
            // The run that follows may have expired, too.
            Some(expired) if expired.has_expired => {
                let expire = values![expired.id, now, EXPIRED];
                x.execute(EXPIRE_HOLDER, &expire).await?;
                settle(x, now, queue, wakes).await?;
            }
            holder => return Ok(holder),
        }
    }
}

/// Enqueues a job whose key is taken, as far as its policy says so.
async fn resolve(
    x: &mut Executor<'_>,
    now: i64,
    new: &UniqueJob<'_>,
    holder: &Holder,
) -> SqlResult<EnqueueOutcome> {
    let (queue, key) = (new.job.queue, new.key);
    let (group, _) = super::groups::columns(new.job.group_and_headers().0);
    let mut values = columns(now, &new.job, Some(key)).to_vec();
    match new.on_conflict {
        OnConflict::Replace | OnConflict::RunAgain if holder.is_pending => {
            values.extend(values![holder.id, group]);
            x.execute(REPLACE, &values).await?;
            x.execute(DROP_NEXT_RUN, &values![queue, key]).await?;
            take_key(x, queue, key, holder.id, new.unique_for_s).await?;
            mark_changed(x, Topic::queue(queue)).await?;
            Ok(EnqueueOutcome::Replaced)
        }
        OnConflict::RunAgain if holder.is_processing => {
            values.extend(values![new.unique_for_s, group, None::<i64>]);
            x.execute(SET_NEXT_RUN, &values).await?;
            Ok(EnqueueOutcome::WillRunAgain)
        }
        OnConflict::Keep | OnConflict::Replace | OnConflict::RunAgain => Ok(EnqueueOutcome::Kept),
    }
}
