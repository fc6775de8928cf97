//! Storing queue policies, and enforcing concurrency and rate limits. See
//! `docs/decisions/groups.md`.

use std::time::Duration;

use alkstore::engine::{POLICY_REREAD, Pace, Topic};
use alkstore::{Policy, Rate};
use const_format::formatcp;

use super::claim::{groups, rates};
use super::row::{CLAIMED, IS_OPENED};
use crate::error::SqlResult;
use crate::executor::{Executor, Row, values};
use crate::topics::mark_changed;

/// Whether queue `?1` has a policy, group checks or opened jobs, and so needs a gated claim.
pub(super) const IS_GATED: &str = formatcp!(
    "EXISTS (SELECT 1 FROM __alkstore_policies WHERE queue = ?1)
        OR EXISTS (SELECT 1 FROM __alkstore_group_checks WHERE queue = ?1)
        OR EXISTS (SELECT 1 FROM __alkstore_jobs WHERE queue = ?1 AND {IS_OPENED})"
);

/// Whether queue `?1` is paused.
pub(super) const IS_PAUSED: &str =
    "EXISTS (SELECT 1 FROM __alkstore_paused_queues WHERE queue = ?1)";

/// Selects whether a claimed job may still start. It may not if the queue is paused, or has a limit
/// or rate that the claim wasn't checked against. `?2` says whether it was checked.
pub(crate) const MAY_START: &str = formatcp!(
    "SELECT NOT {IS_PAUSED} AND (?2 OR NOT EXISTS (
        SELECT 1 FROM __alkstore_policies WHERE queue = ?1 AND coalesce(claim_limit, rate, group_rate) IS NOT NULL))"
);

/// Whether a policy's `free_group_on_retry` applies. A by-key consumer overrides it by setting `hold_on_dead`.
pub(super) const FREES_GROUP_ON_RETRY: &str = "(free_group_on_retry AND NOT hold_on_dead)";

const READ: &str = formatcp!("SELECT keep_done_s, claim_limit, rate, period_ms, burst, group_limit, hold_on_dead, next_claim_us,
        group_rate, group_period_ms, resume_priority, free_group_on_wait, {FREES_GROUP_ON_RETRY}
    FROM __alkstore_policies WHERE queue = ?1");
const WRITE: &str = "INSERT OR REPLACE INTO __alkstore_policies
    (queue, keep_done_s, claim_limit, rate, period_ms, burst, group_limit, hold_on_dead, next_claim_us, group_rate, group_period_ms,
        resume_priority, free_group_on_wait, free_group_on_retry)
    VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)";
const DELETE: &str = "DELETE FROM __alkstore_policies WHERE queue = ?1";
const SET_NEXT_CLAIM: &str = "UPDATE __alkstore_policies SET next_claim_us = ?2 WHERE queue = ?1";
pub(super) const SHIFT_RATE: &str =
    "UPDATE __alkstore_policies SET next_claim_us = next_claim_us - ?2 WHERE queue = ?1";

/// Counts claimed jobs, including those whose expired leases haven't been recovered yet.
const CLAIMS: &str = formatcp!(
    "SELECT count(*) FROM __alkstore_jobs
    WHERE queue = ?1 AND {CLAIMED}"
);

/// A queue's policy and the state of its rate limiter.
#[derive(Debug, Default)]
pub(crate) struct Limiter {
    pub(crate) policy: Policy,
    next_claim_us: i64,
}

impl Limiter {
    pub(crate) async fn read(conn: &mut Executor<'_>, queue: &str) -> SqlResult<Self> {
        let read = |row: &Row<'_>| {
            let mut policy = Policy::default();
            policy.keep_done_s = row.get(0)?;
            policy.limit = row.get(1)?;
            let rate = Option::zip(row.get(2)?, row.get(3)?);
            policy.rate = rate.map(|(claims, period_ms)| Rate::new(claims, period_ms));
            policy.burst = row.get(4)?;
            policy.group_limit = row.get(5)?;
            policy.hold_on_dead = row.get(6)?;
            let rate = Option::zip(row.get(8)?, row.get(9)?);
            policy.group_rate = rate.map(|(claims, period_ms)| Rate::new(claims, period_ms));
            policy.resume_priority = row.get(10)?;
            policy.free_group_on_wait = row.get(11)?;
            policy.free_group_on_retry = row.get(12)?;
            Ok(Self {
                policy,
                next_claim_us: row.get(7)?,
            })
        };
        let limiter = conn.row(READ, &values![queue], read).await?;
        Ok(limiter.unwrap_or_default())
    }

    /// Returns the number of claims that the limit and the rate allow now.
    pub(super) async fn allowed(
        &self,
        conn: &mut Executor<'_>,
        queue: &str,
        now_us: i64,
    ) -> SqlResult<i64> {
        let by_rate = Pace::of(&self.policy)
            .map_or(i64::MAX, |pace| pace.allowed(self.next_claim_us, now_us));
        Ok(self.capacity(conn, queue).await?.min(by_rate))
    }

    /// Counts claims against the rate.
    pub(super) async fn charge(
        &self,
        conn: &mut Executor<'_>,
        queue: &str,
        now_us: i64,
        claims: usize,
    ) -> SqlResult<()> {
        if let Some(pace) = Pace::of(&self.policy) {
            let next = pace.after(
                self.next_claim_us,
                now_us,
                i64::try_from(claims).unwrap_or(i64::MAX),
            );
            if claims > 0 || next < self.next_claim_us {
                conn.execute(SET_NEXT_CLAIM, &values![queue, next]).await?;
            }
        }
        Ok(())
    }

    /// Returns how long the policy makes a worker wait before claiming, unless it is woken first.
    pub(super) async fn claim_delay(
        &self,
        conn: &mut Executor<'_>,
        queue: &str,
        now_us: i64,
    ) -> SqlResult<Duration> {
        let next =
            Pace::of(&self.policy).map_or(now_us, |pace| pace.after(self.next_claim_us, now_us, 0));
        let by_rate =
            Duration::from_micros(u64::try_from(next.saturating_sub(now_us)).unwrap_or(0));
        Ok(match self.capacity(conn, queue).await? {
            0 => by_rate.max(POLICY_REREAD),
            _ => by_rate,
        })
    }

    async fn capacity(&self, conn: &mut Executor<'_>, queue: &str) -> SqlResult<i64> {
        let Some(limit) = self.policy.limit else {
            return Ok(i64::MAX);
        };
        let claims: Option<i64> = conn.first(CLAIMS, &values![queue]).await?;
        Ok((limit - claims.unwrap_or(0)).max(0))
    }
}

pub(crate) async fn set_policy(
    conn: &mut Executor<'_>,
    queue: &str,
    policy: Policy,
) -> SqlResult<()> {
    let old = Limiter::read(conn, queue).await?;
    if policy.is_empty() {
        conn.execute(DELETE, &values![queue]).await?;
    } else {
        let (rate, period_ms) = policy
            .rate
            .map(|rate| (rate.claims, rate.period_ms))
            .unzip();
        let row = values![
            queue,
            policy.keep_done_s,
            policy.limit,
            rate,
            period_ms,
            policy.burst,
            policy.group_limit,
            i64::from(policy.hold_on_dead),
            old.next_claim_us,
            policy.group_rate.map(|rate| rate.claims),
            policy.group_rate.map(|rate| rate.period_ms),
            policy.resume_priority,
            i64::from(policy.free_group_on_wait),
            i64::from(policy.free_group_on_retry)
        ];
        conn.execute(WRITE, &row).await?;
    }
    // Read the policy back, because triggers add ordering rules for a `by_key` consumer's queue.
    let policy = Limiter::read(conn, queue).await?.policy;
    if policy.group_rate.is_none() {
        conn.execute(rates::DELETE_ALL_TIMERS, &values![queue])
            .await?;
    }
    let group_settings =
        |policy: Policy| (policy.group_limit, policy.hold_on_dead, policy.group_rate);
    if group_settings(policy) != group_settings(old.policy) {
        groups::check_all(conn, queue).await?;
    }
    mark_changed(conn, Topic::queue(queue)).await
}
