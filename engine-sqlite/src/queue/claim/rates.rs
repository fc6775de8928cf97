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

use super::groups::{CHECK, ROUND};
use crate::error::SqlResult;
use crate::executor::{Executor, tuple, values};
use crate::queue::row::{AT_ONCE, HAS_TURN};

const NEXT: &str =
    "SELECT next_claim_us FROM __alkstore_rated_groups WHERE queue = ?1 AND group_key = ?2";
const ROOM: &str = formatcp!(
    "SELECT ({NEXT}), count(*) FROM __alkstore_jobs INDEXED BY __alkstore_jobs_opened
    WHERE queue = ?1 AND group_key = ?2 AND {HAS_TURN}"
);
const SET_NEXT: &str = "INSERT OR REPLACE INTO __alkstore_rated_groups VALUES (?1, ?2, ?3)";
const BRING_FORWARD: &str =
    "UPDATE __alkstore_rated_groups SET next_claim_us = ?2 WHERE queue = ?1 AND next_claim_us > ?2";
const DUE: &str =
    "SELECT group_key FROM __alkstore_rated_groups WHERE queue = ?1 AND next_claim_us <= ?2
    ORDER BY next_claim_us LIMIT +?3";
const FORGET: &str = "DELETE FROM __alkstore_rated_groups WHERE queue = ?1 AND group_key = ?2 AND next_claim_us <= ?3";
pub(in crate::queue) const FORGET_ALL: &str =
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
    pub(super) async fn check_due(&self, x: &mut Executor<'_>, now: i64) -> SqlResult<Vec<String>> {
        x.execute(
            BRING_FORWARD,
            &values![self.queue, self.pace.latest(self.now_us)],
        )
        .await?;
        let first = values![self.queue, self.now_us, 32 * ROUND];
        let due: Vec<String> = x.rows(DUE, &first, |row| row.get(0)).await?;
        for group in &due {
            x.execute(CHECK, &values![self.queue, &**group, AT_ONCE, now])
                .await?;
        }
        Ok(due)
    }

    /// Returns the number of further jobs that a group may open.
    pub(super) async fn room(&self, x: &mut Executor<'_>, group: &str) -> SqlResult<i64> {
        let state = x
            .row(ROOM, &values![self.queue, group], tuple!(0, 1))
            .await?;
        let (next, opened): (Option<i64>, i64) = state.unwrap_or_default();
        Ok(self.pace.allowed(next.unwrap_or(i64::MIN), self.now_us) - opened)
    }

    /// Charges claimed jobs to their groups, and deletes the timers of `due` groups that had none.
    pub(super) async fn charge(
        &self,
        x: &mut Executor<'_>,
        jobs: &[Job],
        due: &[String],
    ) -> SqlResult<()> {
        let mut claims = BTreeMap::<&str, i64>::new();
        for group in jobs.iter().filter_map(|job| job.group.as_deref()) {
            *claims.entry(group).or_default() += 1;
        }
        for (group, claims) in &claims {
            let next = x.first(NEXT, &values![self.queue, *group]).await?;
            let next = self
                .pace
                .after_opened(next.unwrap_or(i64::MIN), self.now_us, *claims);
            x.execute(SET_NEXT, &values![self.queue, *group, next])
                .await?;
        }
        for group in due
            .iter()
            .filter(|group| !claims.contains_key(group.as_str()))
        {
            x.execute(FORGET, &values![self.queue, &**group, self.now_us])
                .await?;
        }
        Ok(())
    }
}

/// Removes the grouped jobs from `jobs` and parks them. Returns `false` if there were none.
pub(super) async fn park(x: &mut Executor<'_>, jobs: &mut Vec<Job>) -> SqlResult<bool> {
    let grouped = Vec::from_iter(
        jobs.extract_if(.., |job| job.group.is_some())
            .map(|job| job.id),
    );
    for id in &grouped {
        x.execute(PARK, &values![*id]).await?;
    }
    Ok(!grouped.is_empty())
}
