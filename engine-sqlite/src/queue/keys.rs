//! Keys of unique jobs.
//!
//! A job ends when it is deleted from the live jobs, in whatever way. A trigger then notes its key, and
//! the same operation settles the key: it enqueues the run that waited for the end, frees the key, or
//! keeps it taken for a time.

use alkstore::engine::{Topic, TopicSet};

use crate::error::SqlResult;
use crate::executor::{Executor, Row, values};
use crate::notify::mark_changed;

pub(super) const TAKE_KEY: &str =
    "INSERT INTO __alkstore_unique_keys (queue, key, job, unique_for_s)
     VALUES (?1, ?2, ?3, ?4) ON CONFLICT (queue, key) DO UPDATE
     SET job = excluded.job, unique_for_s = excluded.unique_for_s, free_at = NULL";
pub(super) const DROP_NEXT_RUN: &str =
    "DELETE FROM __alkstore_next_runs WHERE queue = ?1 AND unique_key = ?2";
pub(super) const START_NEXT_RUN: &str = concat! {
    "INSERT INTO __alkstore_jobs (", inserted_columns!(), ", place, id)
    SELECT ", inserted_columns!(), ", place, ", new_id!(), " FROM __alkstore_next_runs
     WHERE queue = ?1 AND unique_key = ?2"
};
/// Selects the keys whose jobs have ended, their `unique_for_s`, and that and the group of the runs that
/// follow. A first row without a key says that the queue has a policy.
pub(super) const ENDED: &str =
    "SELECT e.key, coalesce(k.unique_for_s, 0), n.unique_for_s, n.group_key
    FROM __alkstore_ended_keys e
     LEFT JOIN __alkstore_unique_keys k ON k.queue = e.queue AND k.key = e.key
     LEFT JOIN __alkstore_next_runs n ON n.queue = e.queue AND n.unique_key = e.key
     WHERE e.queue = ?1 
    UNION ALL SELECT NULL, 0, NULL, NULL FROM __alkstore_policies WHERE queue = ?1 ORDER BY 1";
pub(super) const FREE_KEY: &str =
    "DELETE FROM __alkstore_unique_keys WHERE queue = ?1 AND key = ?2";
pub(super) const KEEP_KEY: &str =
    "UPDATE __alkstore_unique_keys SET free_at = ?3 WHERE queue = ?1 AND key = ?2";
pub(super) const SETTLED: &str = "DELETE FROM __alkstore_ended_keys WHERE queue = ?1";

/// Gives a key to a job.
pub(super) async fn take_key(
    x: &mut Executor<'_>,
    queue: &str,
    key: &str,
    job: i64,
    unique_for_s: i64,
) -> SqlResult<()> {
    let take = values![queue, key, job, unique_for_s];
    x.execute(TAKE_KEY, &take).await.map(|_| ())
}

/// Settles the keys of the queue's jobs that have ended since the last call. Returns `true` if it
/// enqueued a run that waited for that.
pub(super) async fn settle(
    x: &mut Executor<'_>,
    now: i64,
    queue: &str,
    wakes: &mut TopicSet,
) -> SqlResult<bool> {
    type Ended = (String, i64, Option<i64>, Option<String>);
    let read = |row: &Row<'_>| -> SqlResult<Ended> {
        Ok((
            row.text(0).unwrap_or_default().to_owned(),
            row.get(1)?,
            row.get(2)?,
            row.get(3)?,
        ))
    };
    let mut ended = x.rows(ENDED, &values![queue], read).await?;
    if ended.first().is_some_and(|(key, ..)| key.is_empty()) {
        // Other jobs, or callers of `wait`, may wait for the end.
        ended.remove(0);
        mark_changed(x, Topic::queue(queue)).await?;
        wakes.add(Topic::queue(queue));
    }
    if ended.is_empty() {
        return Ok(false);
    }
    for (key, unique_for_s, of_next_run, group) in &ended {
        let name = values![queue, key.as_str()];
        match of_next_run {
            Some(unique_for_s) => {
                let id = x.execute(START_NEXT_RUN, &name).await?.last_id;
                if let Some(group) = group {
                    super::groups::join(x, id, group, None).await?;
                }
                x.execute(DROP_NEXT_RUN, &name).await?;
                take_key(x, queue, key, id, *unique_for_s).await?;
                wakes.add(Topic::queue(queue));
            }
            None if *unique_for_s > 0 => {
                let free_at = now.saturating_add(*unique_for_s);
                let keep = values![queue, key.as_str(), free_at];
                x.execute(KEEP_KEY, &keep).await?;
            }
            None => {
                x.execute(FREE_KEY, &name).await?;
            }
        }
    }
    x.execute(SETTLED, &values![queue]).await?;
    Ok(ended
        .iter()
        .any(|(_, _, of_next_run, _)| of_next_run.is_some()))
}
