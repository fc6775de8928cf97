//! Sweeping a queue in bounded steps, and deleting dead and done jobs.

use alkstore::engine::{SweepStep, TopicSet};
use alkstore::{Job, Swept};
use const_format::formatcp;

use super::{Which, end, follow_ends};
use crate::database::Time;
use crate::error::SqlResult;
use crate::executor::{Executor, values};
use crate::notify::wake_queue;
use crate::queue::row::{DEAD, job};
use crate::queue::{fan_in, run};
use crate::step::Step;

/// Maximum number of jobs in one step.
const MAX_JOBS: i64 = 200;

/// Statements that remove the jobs or keys of queue `?1` that are overdue at `?2`, oldest first.
pub(crate) struct Overdue {
    /// Selects the sizes of the first `?3` rows.
    pub(crate) sizes: &'static str,
    /// Removes the first `?3` rows.
    pub(crate) end: &'static str,
}

pub(crate) const PURGE: Overdue = Overdue {
    sizes: "SELECT length(payload) FROM __alkstore_dead_jobs
         WHERE queue = ?1 AND purge_at <= ?2 ORDER BY purge_at LIMIT ?3",
    end: "DELETE FROM __alkstore_dead_jobs WHERE id IN (
             SELECT id FROM __alkstore_dead_jobs
             WHERE queue = ?1 AND purge_at <= ?2 ORDER BY purge_at LIMIT ?3)",
};

pub(crate) const PURGE_DONE: Overdue = Overdue {
    sizes: "SELECT length(payload) + coalesce(length(output), 0) FROM __alkstore_done_jobs
        WHERE queue = ?1 AND kept_until <= ?2 ORDER BY kept_until LIMIT ?3",
    end: "DELETE FROM __alkstore_done_jobs WHERE id IN (
        SELECT id FROM __alkstore_done_jobs WHERE queue = ?1 AND kept_until <= ?2 ORDER BY kept_until LIMIT +?3)",
};

pub(crate) const FREE_KEYS: Overdue = Overdue {
    sizes: "SELECT length(key) FROM __alkstore_unique_keys
         WHERE queue = ?1 AND free_at <= ?2 ORDER BY free_at LIMIT ?3",
    end: "DELETE FROM __alkstore_unique_keys WHERE (queue, key) IN (
             SELECT queue, key FROM __alkstore_unique_keys
             WHERE queue = ?1 AND free_at <= ?2 ORDER BY free_at LIMIT ?3)",
};

const FIND_DEAD: &str =
    formatcp!("SELECT {DEAD} FROM __alkstore_dead_jobs WHERE id = ?1 AND queue = ?2");
const DELETE_DEAD: &str = "DELETE FROM __alkstore_dead_jobs WHERE id = ?1";
const FREE_ENDED_KEY: &str = "DELETE FROM __alkstore_unique_keys
     WHERE queue = ?1 AND key = ?2 AND job = ?3 AND free_at IS NOT NULL";

impl Overdue {
    /// Removes overdue rows until none remain or the budget is spent, and returns how many.
    pub(super) async fn run(
        &self,
        x: &mut Executor<'_>,
        queue: &str,
        now: i64,
        step: &mut Step,
    ) -> SqlResult<u64> {
        let mut ended = 0;
        while let Some((rows, is_last)) = self.next(x, queue, now, step).await? {
            ended += x
                .execute(self.end, &values![queue, now, rows])
                .await?
                .changes;
            if is_last {
                break;
            }
        }
        Ok(ended)
    }

    /// Returns how many rows the next statement should remove, and whether it is the step's last.
    pub(super) async fn next(
        &self,
        x: &mut Executor<'_>,
        queue: &str,
        now: i64,
        step: &mut Step,
    ) -> SqlResult<Option<(i64, bool)>> {
        let Some(limit) = step.next() else {
            return Ok(None);
        };
        let sizes = values![queue, now, limit];
        let rows = step.take(&x.rows(self.sizes, &sizes, |row| row.get(0)).await?);
        Ok((rows > 0).then_some((rows, rows < limit)))
    }
}

/// Runs one step of a sweep.
pub(crate) async fn sweep(
    x: &mut Executor<'_>,
    time @ Time { now, .. }: Time,
    queue: &str,
    wakes: &mut TopicSet,
) -> SqlResult<SweepStep> {
    let step = &mut Step::new(MAX_JOBS);
    let expired = end(x, time, queue, Which::Swept(step), wakes).await?;
    // Call this even if nothing expired. It processes jobs finished by older releases, and wakes
    // the queue in case the purge below unblocks a group.
    follow_ends(x, now, queue, wakes).await?;
    let dead = PURGE.run(x, queue, now, step).await?;
    fan_in::follow(x, now, wakes).await?;
    let done = PURGE_DONE.run(x, queue, now, step).await?;
    FREE_KEYS.run(x, queue, now, step).await?;
    Ok(SweepStep {
        swept: Swept::new(expired, dead + done),
        more: step.is_over(),
    })
}

/// Deletes and returns dead jobs. With `is_requeue`, their fan-ins and workflow state are kept.
pub(crate) async fn take_dead(
    x: &mut Executor<'_>,
    now: i64,
    queue: &str,
    ids: &[i64],
    is_requeue: bool,
    wakes: &mut TopicSet,
) -> SqlResult<Vec<Job>> {
    let mut jobs = Vec::with_capacity(ids.len());
    for id in ids {
        let Some(dead) = x.row(FIND_DEAD, &values![*id, queue], job).await? else {
            continue;
        };
        if is_requeue && dead.run_id.is_some() {
            x.execute(run::DETACH, &values![*id]).await?;
        }
        x.execute(DELETE_DEAD, &values![*id]).await?;
        if let Some(key) = &dead.unique_key {
            x.execute(FREE_ENDED_KEY, &values![queue, key.as_str(), *id])
                .await?;
        }
        if dead.group.is_some() {
            wake_queue(x, queue, wakes).await?;
        }
        jobs.push(dead);
    }
    if !is_requeue {
        fan_in::follow(x, now, wakes).await?;
    }
    Ok(jobs)
}
