//! An operator's repairs: ending a delay, cancelling in bulk and restarting a workflow from a step.

use alkstore::engine::{ForgetSteps, RunNowOutcome, TopicSet};
use alkstore::{Job, StepKind};
use const_format::formatcp;

use super::claim::groups;
use super::end::{Selection, finish};
use super::fan_in;
use super::workflow::JOB;
use super::workflow::saga::OWES_NOTHING;
use crate::database::Time;
use crate::error::SqlResult;
use crate::executor::{Executor, Row, tuple, values};
use crate::topics::wake_queue;

/// Selects the id of an unexpired job, and whether it is delayed at time `?3`.
const FIND_LIVE: &str = formatcp!(
    "SELECT id, run_at > ?3 AND typeof(claim_expires_at) <> 'integer' FROM __alkstore_jobs
    WHERE id = {JOB} AND +queue = ?2 AND coalesce(expires_at > ?3, 1)"
);
const CURRENT_WAIT: &str = "SELECT step.rowid, kind FROM __alkstore_jobs CROSS JOIN __alkstore_steps AS step USING (run_id)
    WHERE id = ?1 AND suspended_by = attempts + released ORDER BY number DESC LIMIT 1";
const END_TIMER: &str = "UPDATE __alkstore_steps SET deadline = ?2 WHERE rowid = ?1";
/// The branches of `all` back off separately, but an operator means them all.
const END_RETRIES: &str = "UPDATE __alkstore_steps SET deadline = ?2
    WHERE run_id = (SELECT run_id FROM __alkstore_jobs WHERE id = ?1) AND kind = 'retry' AND deadline > ?2";
const END_DELAY: &str = "UPDATE __alkstore_jobs SET run_at = ?2 WHERE id = ?1";
/// Lets a parked job join its group now, unless it is a follow-up that still has live members.
///
/// The job must keep `run_at > created_at`, even in the second of its enqueue. Otherwise an import or
/// a policy change would park it as a job without a delay, and so reorder the group.
const JOIN_GROUP: &str = "UPDATE __alkstore_jobs AS job SET joins_at = ?2, created_at = min(created_at, ?2 - 1)
    WHERE id = ?1 AND joins_at > ?2 AND NOT EXISTS (SELECT 1 FROM __alkstore_jobs WHERE member_of = job.fan_in)";

const IS_UNCLAIMED_SINCE: &str =
    "SELECT 1 FROM __alkstore_jobs WHERE id = ?1 AND attempts + released = ?2";

/// A replacement keeps the job's id and claim count, so unique jobs are also compared by content.
const IS_UNCHANGED: &str = formatcp!(
    "SELECT 1 FROM __alkstore_jobs WHERE id = ?1 AND +queue = ?2 AND attempts + released = ?3
    AND (unique_key IS NULL OR payload = ?4 AND group_key IS ?5) AND {OWES_NOTHING}"
);

const FORGOTTEN: &str = "FROM __alkstore_steps WHERE run_id = ?1 AND (number >= ?2 OR number = 0) AND kind <> 'compensation'";
const DISCARD_SIGNAL: &str = "DELETE FROM __alkstore_signals WHERE run_id = ?1 AND number = ?2";
const CONSUMED: &str =
    formatcp!("{FORGOTTEN} AND kind = 'signal' AND value IS NOT NULL AND ended_at IS NOT NULL");
/// These two raise the numbers of the unconsumed signals, to make room for the returned ones. SQLite
/// checks uniqueness after each row, so the signals pass through the unused numbers below zero.
/// Cancellation requests are negative too, hence the large offset.
const MOVE_SIGNALS_AWAY: &str = formatcp!(
    "UPDATE __alkstore_signals SET number = number - {OFFSET} WHERE run_id = ?1 AND number > 0"
);
const MOVE_SIGNALS_BACK: &str = formatcp!(
    "UPDATE __alkstore_signals SET number = number + {OFFSET} + (SELECT count(*) {CONSUMED})
    WHERE run_id = ?1 AND number < -{OFFSET} / 2"
);
const OFFSET: i64 = i64::MAX;
const RETURN_SIGNALS: &str = formatcp!(
    "INSERT INTO __alkstore_signals SELECT run_id, row_number() OVER (ORDER BY number), ?3, name, ended_at, value {CONSUMED}"
);
const FORGET: [&str; 3] = [
    formatcp!(
        "INSERT OR IGNORE INTO __alkstore_fan_in_checks SELECT fan_in {FORGOTTEN} AND fan_in IS NOT NULL"
    ),
    formatcp!(
        "UPDATE __alkstore_fan_ins SET run_id = NULL WHERE id IN (SELECT fan_in {FORGOTTEN})"
    ),
    formatcp!("DELETE {FORGOTTEN}"),
];

/// The statements for the query plan test.
#[cfg(test)]
pub(super) const ALL: &[&str] = &[
    FIND_LIVE,
    CURRENT_WAIT,
    END_TIMER,
    END_RETRIES,
    END_DELAY,
    JOIN_GROUP,
    IS_UNCLAIMED_SINCE,
    IS_UNCHANGED,
    MOVE_SIGNALS_AWAY,
    MOVE_SIGNALS_BACK,
    FORGET[0],
    FORGET[1],
    FORGET[2],
];

pub(crate) async fn run_now(
    conn: &mut Executor<'_>,
    now: i64,
    queue: &str,
    id: i64,
    wakes: &mut TopicSet,
) -> SqlResult<RunNowOutcome> {
    let found: Option<(i64, bool)> = conn
        .row(FIND_LIVE, &values![id, queue, now], tuple!(0, 1))
        .await?;
    let Some((id, is_delayed)) = found else {
        return Ok(RunNowOutcome::NotFound);
    };
    if !is_delayed {
        return Ok(RunNowOutcome::NotDelayed);
    }
    let read = |row: &Row<'_>| {
        let kind = StepKind::named(row.text(1).unwrap_or_default());
        Ok((row.get::<i64>(0)?, kind))
    };
    if let Some((step, kind)) = conn.row(CURRENT_WAIT, &values![id], read).await? {
        if !matches!(kind, StepKind::Sleep | StepKind::Retry) {
            return Ok(RunNowOutcome::Waiting);
        }
        conn.execute(END_TIMER, &values![step, now]).await?;
    }
    let job = values![id, now];
    conn.execute(END_RETRIES, &job).await?;
    conn.execute(END_DELAY, &job).await?;
    if conn.update(JOIN_GROUP, &job).await? {
        conn.execute(groups::CHECK_GROUP_OF_JOB, &job).await?;
    }
    wake_queue(conn, queue, wakes).await?;
    Ok(RunNowOutcome::Ready)
}

pub(crate) async fn run_unchanged_now(
    conn: &mut Executor<'_>,
    now: i64,
    queue: &str,
    jobs: &[Job],
    wakes: &mut TopicSet,
) -> SqlResult<Vec<i64>> {
    let mut ids = Vec::new();
    for job in jobs {
        let listed = values![job.id, job.claims];
        if conn
            .first::<i64>(IS_UNCLAIMED_SINCE, &listed)
            .await?
            .is_some()
            && run_now(conn, now, queue, job.id, wakes).await? == RunNowOutcome::Ready
        {
            ids.push(job.id);
        }
    }
    Ok(ids)
}

pub(crate) async fn cancel_unchanged(
    conn: &mut Executor<'_>,
    time: Time,
    queue: &str,
    jobs: &[Job],
    wakes: &mut TopicSet,
) -> SqlResult<Vec<i64>> {
    let mut ids = Vec::with_capacity(jobs.len());
    for job in jobs {
        let listed = values![
            job.id,
            queue,
            job.claims,
            &*job.payload,
            job.group.as_deref()
        ];
        if conn.first::<i64>(IS_UNCHANGED, &listed).await?.is_some() {
            ids.push(job.id);
        }
    }
    // A page can have a job twice, if it moved to another list while the page was being read.
    ids.sort_unstable();
    ids.dedup();
    finish(conn, time, queue, Selection::Listed(&ids), wakes).await?;
    Ok(ids)
}

pub(crate) async fn forget_steps(
    conn: &mut Executor<'_>,
    now: i64,
    steps: ForgetSteps<'_>,
    wakes: &mut TopicSet,
) -> SqlResult<()> {
    let [run_id, from, queue] = values![steps.run_id, steps.from, steps.queue];
    for number in steps.discarded_signals {
        conn.execute(DISCARD_SIGNAL, &values![run_id, *number])
            .await?;
    }
    if steps.returns_signals {
        conn.execute(MOVE_SIGNALS_AWAY, &[run_id]).await?;
        conn.execute(MOVE_SIGNALS_BACK, &[run_id, from]).await?;
        conn.execute(RETURN_SIGNALS, &[run_id, from, queue]).await?;
    }
    for statement in FORGET {
        conn.execute(statement, &[run_id, from]).await?;
    }
    fan_in::process_checks(conn, now, wakes).await
}
