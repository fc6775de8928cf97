//! Sweeping a queue in short time slices, and deleting dead, done and cancelled jobs.

use alkstore::engine::{SweepStep, TopicSet};
use alkstore::{Job, Swept};
use const_format::formatcp;

use super::effects::apply_effects;
use super::{Selection, finish};
use crate::budget::Budget;
use crate::database::Time;
use crate::error::SqlResult;
use crate::executor::{Executor, values};
use crate::queue::row::{DEAD_WITH_REQUEUE_FLAG, job_with_requeue_flag};
use crate::queue::workflow::saga::{LACKS_COMPENSATES_HEADER, OWES_NOTHING};
use crate::queue::{fan_in, workflow};
use crate::topics::wake_queue;

/// Maximum number of jobs in one time slice.
const MAX_JOBS: i64 = 200;

/// Statements that remove the jobs or keys of queue `?1` that are overdue at `?2`, oldest first.
pub(crate) struct Overdue {
    /// Selects the sizes of the first `?3` rows.
    pub(crate) sizes: &'static str,
    /// Removes the first `?3` rows.
    pub(crate) remove: &'static str,
}

/// Matches the dead jobs of queue `?1` that retention may delete: all but sagas that owe, compensations
/// and jobs that hold their group.
const IS_DISPOSABLE: &str = formatcp!(
    "{OWES_NOTHING} AND ({LACKS_COMPENSATES_HEADER} OR ?1 GLOB '*:deaths')
    AND (+group_key IS NULL OR NOT EXISTS (SELECT 1 FROM __alkstore_policies WHERE queue = ?1 AND hold_on_dead))"
);
const PAST_RETENTION: &str = formatcp!(
    "FROM __alkstore_dead_jobs WHERE queue = ?1 AND purge_at <= ?2 AND {IS_DISPOSABLE} ORDER BY purge_at LIMIT ?3"
);
pub(crate) const PURGE: Overdue = Overdue {
    sizes: formatcp!("SELECT length(payload) {PAST_RETENTION}"),
    remove: formatcp!("DELETE FROM __alkstore_dead_jobs WHERE id IN (SELECT id {PAST_RETENTION})"),
};

pub(crate) const PURGE_DONE: Overdue = Overdue {
    sizes: "SELECT length(payload) + coalesce(length(output), 0) FROM __alkstore_done_jobs
        WHERE queue = ?1 AND kept_until <= ?2 ORDER BY kept_until LIMIT ?3",
    remove: "DELETE FROM __alkstore_done_jobs WHERE id IN (
        SELECT id FROM __alkstore_done_jobs WHERE queue = ?1 AND kept_until <= ?2 ORDER BY kept_until LIMIT +?3)",
};

pub(crate) const PURGE_CANCELLED: Overdue = Overdue {
    sizes: "SELECT length(payload) FROM __alkstore_cancelled_jobs
        WHERE queue = ?1 AND kept_until <= ?2 ORDER BY kept_until LIMIT ?3",
    remove: "DELETE FROM __alkstore_cancelled_jobs WHERE id IN (
        SELECT id FROM __alkstore_cancelled_jobs WHERE queue = ?1 AND kept_until <= ?2 ORDER BY kept_until LIMIT +?3)",
};

const FIND_DEAD: &str = formatcp!(
    "SELECT {DEAD_WITH_REQUEUE_FLAG} FROM __alkstore_dead_jobs WHERE id = ?1 AND queue = ?2"
);
const DELETE_DEAD: &str = "DELETE FROM __alkstore_dead_jobs WHERE id = ?1";
const FREE_ENDED_KEY: &str = "DELETE FROM __alkstore_unique_keys
     WHERE queue = ?1 AND key = ?2 AND job = ?3 AND free_at IS NOT NULL";

/// The rows that one statement should remove.
pub(super) struct Chunk {
    pub(super) rows: i64,
    /// Whether the overdue rows or the byte budget ran out.
    pub(super) is_last: bool,
}

impl Overdue {
    /// Removes overdue rows until none remain or the budget is spent, and returns how many.
    pub(super) async fn run(
        &self,
        conn: &mut Executor<'_>,
        queue: &str,
        now: i64,
        budget: &mut Budget,
    ) -> SqlResult<u64> {
        let mut removed = 0;
        while let Some(Chunk { rows, is_last }) = self.next_chunk(conn, queue, now, budget).await? {
            removed += conn
                .execute(self.remove, &values![queue, now, rows])
                .await?
                .changes;
            if is_last {
                break;
            }
        }
        Ok(removed)
    }

    /// Charges the next statement's rows to the budget. Returns `None` if there are none, or none
    /// fit.
    pub(super) async fn next_chunk(
        &self,
        conn: &mut Executor<'_>,
        queue: &str,
        now: i64,
        budget: &mut Budget,
    ) -> SqlResult<Option<Chunk>> {
        let Some(limit) = budget.next_limit() else {
            return Ok(None);
        };
        let sizes = values![queue, now, limit];
        let rows = budget.charge(&conn.rows(self.sizes, &sizes, |row| row.get(0)).await?);
        Ok((rows > 0).then_some(Chunk {
            rows,
            is_last: rows < limit,
        }))
    }
}

/// Runs one time slice of a sweep.
pub(crate) async fn sweep(
    conn: &mut Executor<'_>,
    time @ Time { now, .. }: Time,
    queue: &str,
    wakes: &mut TopicSet,
) -> SqlResult<SweepStep> {
    let budget = &mut Budget::new(MAX_JOBS);
    let expired = finish(conn, time, queue, Selection::Swept(budget), wakes).await?;
    // Call this even if nothing expired. It processes jobs deleted with plain SQL, and wakes
    // the queue in case the purge below unblocks a group.
    apply_effects(conn, now, queue, wakes).await?;
    let dead = PURGE.run(conn, queue, now, budget).await?;
    let cancelled = PURGE_CANCELLED.run(conn, queue, now, budget).await?;
    let done = PURGE_DONE.run(conn, queue, now, budget).await?;
    fan_in::process_checks(conn, now, wakes).await?;
    super::dead_keys::sweep(conn, queue, now, budget).await?;
    Ok(SweepStep {
        swept: Swept::new(expired, dead + cancelled + done),
        more: budget.is_exhausted(),
    })
}

/// Deletes and returns dead jobs. With `is_requeue`, their fan-ins and workflow state are kept.
pub(crate) async fn take_dead(
    conn: &mut Executor<'_>,
    now: i64,
    queue: &str,
    ids: &[i64],
    is_requeue: bool,
    wakes: &mut TopicSet,
) -> SqlResult<Vec<Job>> {
    let mut jobs = Vec::with_capacity(ids.len());
    for id in ids {
        let Some(dead) = conn
            .row(FIND_DEAD, &values![*id, queue], job_with_requeue_flag)
            .await?
        else {
            continue;
        };
        if is_requeue && dead.run_id.is_some() {
            conn.execute(workflow::DETACH, &values![*id]).await?;
        }
        conn.execute(DELETE_DEAD, &values![*id]).await?;
        if let Some(key) = &dead.unique_key {
            conn.execute(FREE_ENDED_KEY, &values![queue, key.as_str(), *id])
                .await?;
        }
        if dead.group.is_some() {
            wake_queue(conn, queue, wakes).await?;
        }
        jobs.push(dead);
    }
    if !is_requeue {
        fan_in::process_checks(conn, now, wakes).await?;
    }
    Ok(jobs)
}
