//! Policies, and the claims of gated queues: those with a limit, a rate, a group limit or grouped jobs.
//!
//! The functions of `schema/policy_functions.sql` and `schema/group_functions.sql` decide.

use std::collections::HashMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use alkstore::engine::{Pace, Topic, locked};
use alkstore::{Job, Policy, Rate, Result};
use sqlx::postgres::PgRow;

use super::job::{AT_ONCE, JOINS_AT, KEPT, LIVE, OPENED, WAITING, job};
use super::watermark::Scans;
use super::{NEAR_QUEUE, candidates};
use crate::Postgres;
use crate::notify::{OperationWakes, notify_all};
use crate::sql::{NOW, get, set_lock_timeout};
use crate::statement::{Arguments, Scope, Statement};

/// Maximum number of queues that are remembered.
const MAX_QUEUES: usize = 10_000;

/// Time between two acks of a queue that delete done jobs. Their scan passes the rows deleted since the last vacuum.
const PURGE_INTERVAL: Duration = Duration::from_millis(200);

/// Steps that `claim_gated` returns instead of jobs.
const NOT_GATED: i32 = 1;
const OVERDUE: i32 = 2;

#[derive(Debug)]
pub(super) struct Policies {
    set: Statement,
    read: Statement,
    claim: Statement,
}

impl Policies {
    pub(super) fn new(schema: &str, channel: &str) -> Self {
        let (notify, wait) = (notify_all(channel, "$13::text[]"), set_lock_timeout(14));
        let set = format!(
            "SELECT {schema}.set_queue_policy({NOW}, ROW($2, $3, $4, $5, $6, $7, $8, $9, $10, $11, $12, 0)), {notify}
            WHERE {wait}"
        );
        let claim = format!(
            "SELECT {LIVE}, step, has_policy, is_limited
            FROM (SELECT (job).*, step, has_policy, is_limited FROM {schema}.claim_gated($1, $2, $3, $4, $5)) AS claimed"
        );
        Self {
            set: Statement::waiting("setting a policy", set),
            read: Statement::reading(
                "reading a policy",
                format!("SELECT * FROM {schema}.policies WHERE queue = $1"),
            ),
            claim: Statement::new("claiming", claim).upkeep(),
        }
    }
}

/// Fills in the parts that the functions of the schema share with the engine's statements. They become part of a
/// migration, so a change to one needs a new revision.
pub(crate) fn complete_functions(sql: &str) -> String {
    let schema = "{schema}";
    let scans = Scans {
        schema,
        starts: None,
    };
    let parts = [
        ("{waiting}", WAITING.to_string()),
        ("{opened}", OPENED.to_string()),
        (
            "{is_unclaimed}",
            format!("coalesce(claim_expires_at IN ({OPENED}, {WAITING}), true)"),
        ),
        ("{at_once}", AT_ONCE.into()),
        ("{joins_at}", JOINS_AT.into()),
        ("{kept}", KEPT.into()),
        ("{near_queue}", NEAR_QUEUE.into()),
        ("{claims}", claims(schema)),
        ("{has_groups}", has_groups(schema)),
        ("{has_others}", candidates::has_others(scans)),
        ("{candidates}", candidates::candidates(scans, "reach")),
        ("{ready}", candidates::ready(schema)),
        ("{is_ready}", candidates::is_ready()),
    ];
    parts
        .iter()
        .fold(sql.to_owned(), |sql, (name, part)| sql.replace(name, part))
}

/// A condition that the queue `$2` has opened jobs or checks of groups.
pub(super) fn has_groups(schema: &str) -> String {
    format!(
        "EXISTS (SELECT FROM {schema}.group_checks WHERE queue = $2)
        OR EXISTS (SELECT FROM {schema}.jobs WHERE queue = $2 AND turn IS NOT NULL)"
    )
}

/// The number of claims of the queue `$2`. A lapsed one counts until it is ended, since its heartbeat may be about
/// to commit.
pub(super) fn claims(schema: &str) -> String {
    let claims =
        format!("SELECT count(*) FROM {schema}.jobs WHERE {NEAR_QUEUE} AND claim_expires_at");
    format!("(({claims} < {OPENED}) + ({claims} > {WAITING}))")
}

/// Reads the columns of a policy, which are null without one.
pub(super) fn policy(row: &PgRow) -> Result<Policy> {
    let mut policy = Policy::default();
    policy.keep_done_s = get(row, "keep_done_s")?;
    policy.limit = get(row, "claim_limit")?;
    let rate = Option::zip(get(row, "rate")?, get(row, "period_ms")?);
    policy.rate = rate.map(|(claims, period_ms)| Rate::new(claims, period_ms));
    policy.burst = get(row, "burst")?;
    policy.group_limit = get(row, "group_limit")?;
    policy.hold_on_dead = get::<Option<bool>>(row, "hold_on_dead")? == Some(true);
    Ok(policy)
}

/// The queues in which claims of this process have met a policy or groups. They choose the statement that is tried
/// first, and each statement checks for itself.
#[derive(Debug, Default)]
pub(crate) struct KnownQueues(Mutex<HashMap<String, Known>>);

#[derive(Debug, Default)]
struct Known {
    is_gated: bool,
    /// Last deletion of done jobs, and the number of acks since.
    purged: Option<Instant>,
    acks: i64,
}

impl KnownQueues {
    pub(super) fn note(&self, queue: &str, is_gated: bool) {
        let mut queues = locked(&self.0);
        if queues.len() > MAX_QUEUES {
            queues.clear();
        }
        queues.entry(queue.to_owned()).or_default().is_gated = is_gated;
    }

    pub(super) fn contains(&self, queue: &str) -> bool {
        locked(&self.0).contains_key(queue)
    }

    pub(super) fn is_gated(&self, queue: &str) -> bool {
        locked(&self.0)
            .get(queue)
            .is_some_and(|known| known.is_gated)
    }

    /// Counts acks, and returns the number of done jobs that they may delete: more than were added.
    pub(super) fn purge_quota(&self, queue: &str, acks: usize) -> i64 {
        let mut queues = locked(&self.0);
        let Some(known) = queues.get_mut(queue) else {
            return 0;
        };
        known.acks = known.acks.saturating_add_unsigned(acks as u64);
        if known.purged.is_some_and(|at| at.elapsed() < PURGE_INTERVAL) {
            return 0;
        }
        known.purged = Some(Instant::now());
        2 * std::mem::take(&mut known.acks)
    }
}

impl Postgres {
    pub(crate) async fn store_policy(
        &self,
        scope: Scope<'_>,
        queue: &str,
        policy: Policy,
    ) -> Result<()> {
        let (inner, pace) = (self.inner(), Pace::of(&policy));
        let arguments = |wakes: &[String]| {
            inner
                .arguments()
                .add(queue)
                .add(policy.keep_done_s)
                .add(policy.limit)
                .add(policy.rate.map(|rate| rate.claims))
                .add(policy.rate.map(|rate| rate.period_ms))
                .add(policy.burst)
                .add(policy.group_limit)
                .add(policy.hold_on_dead)
                .add(pace.map(|pace| pace.interval_us))
                .add(pace.map(|pace| pace.credit_us))
                .add(pace.map(|pace| pace.tolerance_us))
                .add(wakes)
        };
        let wakes = OperationWakes::new(inner, &scope, [Topic::queue(queue)]);
        wakes
            .run(scope, &[&inner.statements.queue.policies.set], arguments)
            .await
            .map(drop)
    }

    pub(super) async fn stored_policy(&self, queue: &str) -> Result<Policy> {
        let (inner, read) = (self.inner(), &self.inner().statements.queue.policies.read);
        let rows = inner
            .run(Scope::AutoCommit, read, || Arguments::default().add(queue))
            .await?;
        rows.first().map_or(Ok(Policy::default()), policy)
    }

    /// Claims jobs of a gated queue. Returns `None` if it is no longer gated, unless `is_certain`.
    pub(super) async fn claim_gated(
        &self,
        queue: &str,
        workers: &[&str],
        totals: &[i64],
        is_certain: bool,
    ) -> Result<Option<Vec<Job>>> {
        let (inner, statements) = (self.inner(), &self.inner().statements.queue);
        let read = |row| {
            let mut job = job(row)?;
            (job.has_policy, job.is_limited) = (get(row, "has_policy")?, get(row, "is_limited")?);
            Ok(job)
        };
        let mut done = if is_certain { NOT_GATED } else { 0 };
        let rows = loop {
            let arguments = || {
                inner
                    .arguments()
                    .add(queue)
                    .add(workers)
                    .add(totals)
                    .add(done)
            };
            let rows = inner
                .run(Scope::AutoCommit, &statements.policies.claim, arguments)
                .await?;
            done = rows.first().map_or(Ok(0), |row| get(row, "step"))?;
            match done {
                NOT_GATED => {
                    inner.known_queues.note(queue, false);
                    return Ok(None);
                }
                OVERDUE => self.end_overdue(&statements.end_overdue, queue).await?,
                _ => break rows,
            }
        };
        rows.iter().map(read).collect::<Result<_>>().map(Some)
    }
}
