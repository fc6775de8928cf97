//! Storing queue policies, and the SQL that claims use to detect policies, groups and pauses.
//!
//! The SQL function `claim_bounded` enforces the limits. See `docs/decisions/groups.md`.

use std::collections::HashMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use alkstore::engine::{Pace, locked};
use alkstore::{Policy, Rate, Result};
use sqlx::postgres::PgRow;

use super::row::{CLAIMED, CLAIMED_FOREVER, OPENED, SAME_QUEUE_HASH, WAITING};
use super::wake::waking;
use super::watermark::{JobIndex, Origin, Scans};
use crate::Postgres;
use crate::queue::check::NO_GROUP;
use crate::sql::{NOW, get, set_lock_timeout};
use crate::statement::{Scope, Statement, arguments};

/// [`KnownQueues`] is cleared beyond this size, so that short-lived queues can't leak memory.
const MAX_QUEUES: usize = 10_000;

/// How often a queue's acks also purge done jobs. Purges are spaced out because each one has to
/// step over all the rows deleted since the last vacuum.
const PURGE_INTERVAL: Duration = Duration::from_millis(200);
/// The purge interval while an old snapshot stops vacuum from removing those rows.
const OLD_SNAPSHOT_PURGE_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Debug)]
pub(super) struct Policies {
    set: Statement,
    read: Statement,
    pub(super) shift_rate: Statement,
}

impl Policies {
    pub(super) fn new(schema: &str, channel: &str) -> Self {
        let waking = waking(channel, "true");
        let lock_timeout = set_lock_timeout();
        let set = format!(
            "SELECT {schema}.set_workflow_policy($queue, $resume_priority, $free_group_on_wait), {schema}.set_retry_policy($queue, $free_group_on_retry),
                {schema}.set_queue_policy({NOW}, ROW($queue, $keep_done_s, $limit, $rate, $period_ms, $burst, $group_limit, $hold_on_dead, $interval_us, $credit_us, $tolerance_us, 0)),
                {schema}.set_group_rate({NOW}, ROW($queue, $group_rate, $group_period_ms, $group_interval_us, $group_tolerance_us)), {waking}
            WHERE {lock_timeout}"
        );
        let parameters = "clock_offset, queue, keep_done_s, limit, rate, period_ms, burst, group_limit, hold_on_dead,
            interval_us, credit_us, tolerance_us, group_rate, group_period_ms, group_interval_us, group_tolerance_us,
            resume_priority, free_group_on_wait, free_group_on_retry, wakes";
        Self {
            set: Statement::waiting("setting a policy", parameters, set),
            shift_rate: Statement::new(
                "adjusting a rate limit", "queue, by_us",
                format!(
                    "WITH groups AS (
                        UPDATE {schema}.rated_groups SET next_claim_us = next_claim_us - $by_us, charged_until_us = charged_until_us - $by_us
                        WHERE queue = $queue
                    ),
                    marked AS (
                        UPDATE {schema}.bookmarks SET next_claim_us = next_claim_us - $by_us, rated_from = rated_from - $by_us
                        WHERE queue = $queue AND group_key = {NO_GROUP}
                    )
                    UPDATE {schema}.policies SET next_claim_us = next_claim_us - $by_us WHERE queue = $queue"
                ),
            ),
            read: Statement::reading(
                "reading a policy", "queue",
                policy_of(schema, "$queue"),
            ),
        }
    }
}

/// Selects a queue's policy from its three tables, as [`policy`] expects. `OFFSET 0` keeps a
/// caller's join from reading all policies.
pub(super) fn policy_of(schema: &str, queue: &str) -> String {
    format!(
        "SELECT policies.*, claims AS group_rate, group_rates.period_ms AS group_period_ms, resume_priority, free_group_on_wait,
            free_group_on_retry AND NOT hold_on_dead AS free_group_on_retry
        FROM {schema}.policies LEFT JOIN {schema}.group_rates ON group_rates.queue = {queue}
            LEFT JOIN {schema}.workflow_policies ON workflow_policies.queue = {queue}
        WHERE policies.queue = {queue} OFFSET 0"
    )
}

/// A condition that is true if `$queue` is paused.
pub(super) fn is_paused(schema: &str) -> String {
    format!("EXISTS (SELECT FROM {schema}.paused_queues WHERE queue = $queue)")
}

/// True if `$queue` has opened jobs, or checks for groups, fan-ins or workflows.
pub(super) fn has_groups(scans: Scans<'_>) -> String {
    let checks = match scans.origin {
        Origin::Beginning => format!(
            "SELECT FROM {}.group_checks WHERE queue = $queue",
            scans.schema
        ),
        _ => scans.checks("", SAME_QUEUE_HASH, "NULL", "1"),
    };
    let opened = scans.first(JobIndex::Opened, "", "true", "1");
    format!("EXISTS ({checks}) OR EXISTS ({opened})")
}

/// Selects `$queue`'s bookmark, which tracks its limit and rates while an old snapshot is held.
pub(super) fn bookmark(schema: &str) -> String {
    format!(
        "SELECT * FROM {schema}.bookmarks WHERE queue = $queue AND group_key = {NO_GROUP} ORDER BY number DESC LIMIT 1"
    )
}

/// An array of the claimed job ids in `$queue`. If the bookmark's list `known` isn't null, only
/// those ids are examined.
///
/// An expired lease counts until it is cleaned up, because a heartbeat may be about to commit.
pub(super) fn claims(schema: &str, known: &str) -> String {
    let ids = format!("SELECT id FROM {schema}.jobs WHERE");
    format!(
        "CASE WHEN {known} IS NULL
            THEN ARRAY({ids} {SAME_QUEUE_HASH} AND {CLAIMED} UNION ALL {ids} {SAME_QUEUE_HASH} AND {CLAIMED_FOREVER})
            ELSE ARRAY({ids} id = ANY ({known}) AND coalesce(claim_expires_at, {WAITING}) NOT IN ({OPENED}, {WAITING})) END"
    )
}

/// Decodes a policy. The columns are all null if the queue has none.
pub(super) fn policy(row: &PgRow) -> Result<Policy> {
    let mut policy = Policy::default();
    policy.keep_done_s = get(row, "keep_done_s")?;
    policy.limit = get(row, "claim_limit")?;
    let rate = Option::zip(get(row, "rate")?, get(row, "period_ms")?);
    policy.rate = rate.map(|(claims, period_ms)| Rate::new(claims, period_ms));
    policy.burst = get(row, "burst")?;
    policy.group_limit = get(row, "group_limit")?;
    policy.hold_on_dead = get::<Option<bool>>(row, "hold_on_dead")? == Some(true);
    let rate = Option::zip(get(row, "group_rate")?, get(row, "group_period_ms")?);
    policy.group_rate = rate.map(|(claims, period_ms)| Rate::new(claims, period_ms));
    policy.resume_priority = get(row, "resume_priority")?;
    policy.free_group_on_wait = get::<Option<bool>>(row, "free_group_on_wait")? == Some(true);
    policy.free_group_on_retry = get::<Option<bool>>(row, "free_group_on_retry")? == Some(true);
    Ok(policy)
}

/// Which statements can claim from a queue. See [`super::claim`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum QueueKind {
    /// Claims run concurrently.
    Plain,
    /// Claims are serialized, because the queue has a limit, a rate, groups or checks.
    Gated,
}

/// Queues where this process has seen a policy or groups, or has sent a signal.
///
/// This is a hint for which statement to try first. Stale entries are harmless, because each
/// statement checks the queue's real state.
#[derive(Debug, Default)]
pub(crate) struct KnownQueues(Mutex<HashMap<String, Known>>);

#[derive(Debug, Default)]
struct Known {
    is_gated: bool,
    /// When an ack last purged done jobs.
    purged_at: Option<Instant>,
    /// Acks since that purge.
    acks: i64,
}

impl KnownQueues {
    pub(super) fn note(&self, queue: &str, kind: QueueKind) {
        let mut queues = locked(&self.0);
        if queues.len() > MAX_QUEUES {
            queues.clear();
        }
        queues.entry(queue.to_owned()).or_default().is_gated = kind == QueueKind::Gated;
    }

    pub(super) fn is_gated(&self, queue: &str) -> bool {
        locked(&self.0)
            .get(queue)
            .is_some_and(|known| known.is_gated)
    }
}

impl Postgres {
    /// Records acks and returns how many done jobs they may purge, or 0 if no purge is due. The
    /// quota is twice the acks since the last purge, so that purging outpaces new done jobs.
    pub(super) fn purge_quota(&self, queue: &str, acks: usize) -> i64 {
        let interval = if self.saw_old_snapshot(queue) {
            OLD_SNAPSHOT_PURGE_INTERVAL
        } else {
            PURGE_INTERVAL
        };
        let mut queues = locked(&self.inner().features.known_queues.0);
        let Some(known) = queues.get_mut(queue) else {
            return 0;
        };
        known.acks = known.acks.saturating_add_unsigned(acks as u64);
        if known.purged_at.is_some_and(|at| at.elapsed() < interval) {
            return 0;
        }
        known.purged_at = Some(Instant::now());
        2 * std::mem::take(&mut known.acks)
    }

    pub(crate) async fn store_policy(
        &self,
        scope: Scope<'_>,
        queue: &str,
        policy: Policy,
    ) -> Result<()> {
        let inner = self.inner();
        let pace = Pace::of(&policy);
        let rate = policy.group_rate;
        let groups = Pace::of_groups(&policy);
        let arguments = || {
            arguments![inner.arguments();
                queue, keep_done_s = policy.keep_done_s, limit = policy.limit,
                rate = policy.rate.map(|rate| rate.claims),
                period_ms = policy.rate.map(|rate| rate.period_ms), burst = policy.burst,
                group_limit = policy.group_limit, hold_on_dead = policy.hold_on_dead,
                interval_us = pace.or(groups).map(|pace| pace.interval_us),
                credit_us = pace.map(|pace| pace.credit_us),
                tolerance_us = pace.map(|pace| pace.tolerance_us),
                group_rate = rate.map(|rate| rate.claims),
                group_period_ms = rate.map(|rate| rate.period_ms),
                group_interval_us = groups.map(|pace| pace.interval_us),
                group_tolerance_us = groups.map(|pace| pace.tolerance_us),
                resume_priority = policy.resume_priority,
                free_group_on_wait = policy.free_group_on_wait,
                free_group_on_retry = policy.free_group_on_retry]
        };
        let set = &self.sql().policies.set;
        self.run_waking(scope, set, &[queue], arguments).await?;
        Ok(())
    }

    pub(super) async fn stored_policy(&self, queue: &str) -> Result<Policy> {
        let inner = self.inner();
        let read = &self.sql().policies.read;
        let stored = inner.read(Scope::AutoCommit, read, || arguments![queue], policy);
        Ok(stored.await?.pop().unwrap_or_default())
    }
}
