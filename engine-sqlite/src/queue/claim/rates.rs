//! Per-group rate limits.
//!
//! A group opens only as many jobs as its rate allows. Claiming one stores the time of the group's
//! next allowed claim in `__alkstore_rated_groups`. That row doubles as a timer: once it is due, a
//! claim checks the group, and deletes the row unless it takes another of the group's jobs.
//!
//! Retried and released jobs are parked again so that they can't bypass the rate. See
//! `docs/decisions/groups.md`.

use std::collections::BTreeMap;

use alkstore::engine::Pace;
use alkstore::{Job, Policy};
use const_format::formatcp;

use super::groups::{BATCH_SIZE, INSERT_CHECK};
use crate::error::SqlResult;
use crate::executor::{Executor, tuple, values};
use crate::queue::row::{IMMEDIATELY, IS_OPENED};

const NEXT: &str =
    "SELECT next_claim_us FROM __alkstore_rated_groups WHERE queue = ?1 AND group_key = ?2";
const CAPACITY: &str = formatcp!(
    "SELECT ({NEXT}), count(*) FROM __alkstore_jobs INDEXED BY __alkstore_jobs_opened
    WHERE queue = ?1 AND group_key = ?2 AND {IS_OPENED}"
);
const SET_NEXT: &str = "INSERT OR REPLACE INTO __alkstore_rated_groups VALUES (?1, ?2, ?3)";
/// Pulls back timers that were set under a slower rate, or while the clock was ahead.
const CLAMP_TIMERS: &str =
    "UPDATE __alkstore_rated_groups SET next_claim_us = ?2 WHERE queue = ?1 AND next_claim_us > ?2";
const DUE: &str =
    "SELECT group_key FROM __alkstore_rated_groups WHERE queue = ?1 AND next_claim_us <= ?2
    ORDER BY next_claim_us LIMIT +?3";
const DELETE_TIMER: &str = "DELETE FROM __alkstore_rated_groups WHERE queue = ?1 AND group_key = ?2 AND next_claim_us <= ?3";
pub(in crate::queue) const DELETE_ALL_TIMERS: &str =
    "DELETE FROM __alkstore_rated_groups WHERE queue = ?1";
pub(in crate::queue) const SHIFT: &str =
    "UPDATE __alkstore_rated_groups SET next_claim_us = next_claim_us - ?2 WHERE queue = ?1";
pub(super) const EARLIEST: &str =
    "SELECT min(next_claim_us) FROM __alkstore_rated_groups WHERE queue = ?1";

/// Assigning `group_key` to itself fires the trigger that parks the job. Clearing the delay
/// restores the job's original position in the group.
const PARK: &str = "UPDATE __alkstore_jobs SET run_at = min(run_at, created_at), group_key = group_key WHERE id = ?1";

/// A queue's per-group rate limit, evaluated at the time of one claim.
#[derive(Debug, Clone, Copy)]
pub(crate) struct GroupRates<'q> {
    queue: &'q str,
    pace: Pace,
    now_us: i64,
}

impl<'q> GroupRates<'q> {
    pub(super) fn of(queue: &'q str, policy: &Policy, now_us: i64) -> Option<Self> {
        Pace::of_groups(policy).map(|pace| Self {
            queue,
            pace,
            now_us,
        })
    }

    /// Inserts checks for a bounded number of groups whose timers are due, and returns the groups.
    pub(super) async fn check_due(
        &self,
        conn: &mut Executor<'_>,
        now: i64,
    ) -> SqlResult<Vec<String>> {
        conn.execute(
            CLAMP_TIMERS,
            &values![self.queue, self.pace.latest(self.now_us)],
        )
        .await?;
        let first = values![self.queue, self.now_us, 32 * BATCH_SIZE];
        let due: Vec<String> = conn.rows(DUE, &first, |row| row.get(0)).await?;
        for group in &due {
            conn.execute(
                INSERT_CHECK,
                &values![self.queue, &**group, IMMEDIATELY, now],
            )
            .await?;
        }
        Ok(due)
    }

    /// Returns the number of further jobs that a group may open.
    pub(super) async fn capacity(&self, conn: &mut Executor<'_>, group: &str) -> SqlResult<i64> {
        let state = conn
            .row(CAPACITY, &values![self.queue, group], tuple!(0, 1))
            .await?;
        let (next, opened): (Option<i64>, i64) = state.unwrap_or_default();
        Ok(self.pace.allowed(next.unwrap_or(i64::MIN), self.now_us) - opened)
    }

    /// Charges claimed jobs to their groups, and deletes the timers of `due` groups that had none.
    pub(super) async fn charge(
        &self,
        conn: &mut Executor<'_>,
        jobs: &[Job],
        due: &[String],
    ) -> SqlResult<()> {
        let mut claims = BTreeMap::<&str, i64>::new();
        for group in jobs.iter().filter_map(|job| job.group.as_deref()) {
            *claims.entry(group).or_default() += 1;
        }
        for (group, claims) in &claims {
            let next = conn.first(NEXT, &values![self.queue, *group]).await?;
            let next = self
                .pace
                .after_opened(next.unwrap_or(i64::MIN), self.now_us, *claims);
            conn.execute(SET_NEXT, &values![self.queue, *group, next])
                .await?;
        }
        for group in due
            .iter()
            .filter(|group| !claims.contains_key(group.as_str()))
        {
            conn.execute(DELETE_TIMER, &values![self.queue, &**group, self.now_us])
                .await?;
        }
        Ok(())
    }
}

/// Removes the grouped jobs from `jobs` and parks them. Returns `false` if there were none.
pub(super) async fn park(conn: &mut Executor<'_>, jobs: &mut Vec<Job>) -> SqlResult<bool> {
    let grouped = Vec::from_iter(
        jobs.extract_if(.., |job| job.group.is_some())
            .map(|job| job.id),
    );
    for id in &grouped {
        conn.execute(PARK, &values![*id]).await?;
    }
    Ok(!grouped.is_empty())
}
