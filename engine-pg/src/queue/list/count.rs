//! Counting jobs up to a limit, and listing queues and blocked groups.

use alkstore::engine::Scope::AutoCommit;
use alkstore::engine::{JobCounts, PolicyCounts};
use alkstore::{HeldGroup, Result};
use sqlx::postgres::PgRow;

use super::unblocked;
use crate::Postgres;
use crate::queue::check::NO_GROUP;
use crate::queue::policy::{policy, policy_of};
use crate::queue::row::{
    CLAIMED, CLAIMED_FOREVER, DELAYED, IN_ROUND_ROBIN, LEASE_EXPIRED_AT, NOT_PENDING, OPENED,
    PENDING, READY, SAME_QUEUE_HASH, WAITING,
};
use crate::queue::suspensions;
use crate::sql::{NOW, add_duration, get};
use crate::statement::{Statement, arguments};

/// How many priorities to search for the oldest ready job.
const MAX_PRIORITIES: i64 = 100;

#[derive(Debug)]
pub(super) struct Counts {
    jobs: Statement,
    policy_jobs: Statement,
    queues: Statement,
    held: Statement,
}

impl Counts {
    pub(super) fn new(schema: &str) -> Self {
        let held = format!(
            "SELECT *, (
                SELECT count(*) FROM {schema}.jobs WHERE queue = $queue AND group_key = held.group_key AND joins_at IS NOT NULL
            ) AS waiting FROM (
                SELECT group_key, min(id) AS id FROM {schema}.dead_jobs
                WHERE {SAME_QUEUE_HASH} AND queue IS NOT DISTINCT FROM $queue AND group_key IS NOT NULL
                    AND (SELECT hold_on_dead FROM {schema}.policies WHERE queue = $queue)
                GROUP BY group_key ORDER BY group_key LIMIT $limit
            ) AS held ORDER BY group_key"
        );
        Self {
            jobs: count(schema),
            policy_jobs: count_policy_jobs(schema),
            queues: queues(schema),
            held: Statement::reading("listing groups", "limit, queue", held),
        }
    }
}

/// Counts `rows`, less the `moved` rows among them that are reported under another state.
///
/// The result is capped at `$limit`. The scan reads `moved` extra rows so that it can reach that cap.
fn count_without(rows: &str, moved: &str) -> String {
    let limit = add_duration("$limit", moved);
    format!("(SELECT count(*) FROM (SELECT FROM {rows} LIMIT {limit}) AS kind) - {moved}")
}

/// Counts the jobs in each of `$queues`, stopping at `$limit` per category.
///
/// Queues whose hashes collide are counted together. Comparing names too would make the planner
/// read all the jobs.
fn count(schema: &str) -> Statement {
    let same_hash = "hashtextextended(queue, 0) = hash";
    let up_to =
        |from: String| format!("(SELECT count(*) FROM (SELECT FROM {from} LIMIT $limit) AS kind)");
    let jobs =
        |condition: String| up_to(format!("{schema}.jobs WHERE {same_hash} AND {condition}"));
    let ready = jobs(READY.into());
    let due = jobs(format!("{DELAYED} AND run_at <= now"));
    let delayed = count_without(
        &format!("{schema}.jobs WHERE {same_hash} AND {DELAYED} AND run_at > now"),
        "resumed.jobs",
    );
    let resumed = unblocked::workflows(schema, "given.queue", PENDING);
    let lapsed = jobs(format!("{LEASE_EXPIRED_AT} now"));
    let processing = jobs(format!("claim_expires_at >= now AND {CLAIMED}"));
    let endless = jobs(CLAIMED_FOREVER.into());
    let dead = up_to(format!("{schema}.dead_jobs WHERE queue = given.queue"));
    let first = |condition: &str| {
        format!(
            "SELECT priority, run_at FROM {schema}.jobs WHERE {same_hash} AND {READY}
             {condition} ORDER BY priority DESC, run_at, id LIMIT 1"
        )
    };
    let top = first("");
    let below = first("AND priority < tops.priority");
    let text = format!(
        "SELECT {ready} + {due} + expiring.ready + resumed.jobs AS ready,
             greatest({delayed} + expiring.delayed, 0) AS delayed,
             least({processing} + {endless}, $limit) AS processing, {lapsed} AS lapsed, {dead} AS dead,
             now, least(now, expiring.oldest, resumed.oldest, (
                 SELECT run_at FROM {schema}.jobs
                 WHERE {same_hash} AND {DELAYED} AND run_at <= now
                 ORDER BY run_at, priority, id LIMIT 1
             ), (
                 WITH RECURSIVE tops AS (
                     ({top})
                     UNION ALL
                     SELECT next.* FROM tops CROSS JOIN LATERAL ({below}) AS next
                 )
                 SELECT min(run_at) FROM (SELECT run_at FROM tops LIMIT {MAX_PRIORITIES}) AS first
             )) AS oldest,
             (SELECT true FROM {schema}.paused_queues WHERE queue = given.queue) IS NOT NULL AS is_paused
         FROM unnest($queues::text[]) WITH ORDINALITY AS given (queue, ordinal)
         CROSS JOIN LATERAL (
             SELECT hashtextextended(given.queue COLLATE \"C\", 0) AS hash, {NOW} AS now
         ) AS clock
         CROSS JOIN LATERAL (
             SELECT count(*) FILTER (WHERE run_at <= now OR run_at <= created_at) AS ready,
                 count(*) FILTER (WHERE run_at > now AND run_at > created_at) AS delayed,
                 min(run_at) FILTER (WHERE run_at <= now) AS oldest
             FROM (
                 SELECT run_at, created_at, claim_expires_at FROM {schema}.jobs
                 WHERE {same_hash} AND expires_at IS NOT NULL AND expires_at > now LIMIT $limit
             ) AS first WHERE {PENDING}
         ) AS expiring
         CROSS JOIN LATERAL (
             SELECT count(*) FILTER (WHERE run_at > now) AS jobs, min(ready_at) AS oldest FROM ({resumed}) AS workflows WHERE $limit > 0
         ) AS resumed
         ORDER BY ordinal"
    );
    Statement::reading("counting jobs", "clock_offset, queues, limit", text)
}

/// Selects the policies of `$queues`, and counts each kind of job up to `$limit`.
fn count_policy_jobs(schema: &str) -> Statement {
    let same_hash = "hashtextextended(queue, 0) = hashtextextended(name COLLATE \"C\", 0)";
    let up_to = |from: String| {
        format!("(SELECT count(*) FROM (SELECT FROM {schema}.{from} LIMIT $limit) AS kind)")
    };
    let parked = format!("jobs WHERE {same_hash} AND claim_expires_at =");
    let opened = up_to(format!("{parked} {OPENED}"));
    let waiting = count_without(&format!("{schema}.{parked} {WAITING}"), "due.jobs");
    let follow_ups = unblocked::follow_ups(schema, "name");
    let done = up_to(format!(
        "done_jobs WHERE queue = name AND kept_until > {NOW} AND is_cancelled IS NOT TRUE"
    ));
    let cancelled = up_to(format!(
        "done_jobs WHERE {same_hash} AND kept_until > {NOW} AND is_cancelled ORDER BY kept_until, id"
    ));
    let rejoining = unblocked::workflows(
        schema,
        "given.name",
        &format!("claim_expires_at = {WAITING}"),
    );
    let suspended = suspensions::count(schema, "given.name", "$limit");
    let policy = policy_of(schema, "name");
    let text = format!(
        "SELECT policies.*, least({opened} + due.jobs, $limit) AS opened, {waiting} AS waiting,
            {done} AS done, {cancelled} AS cancelled, {suspended} AS suspended, {NOW} AS now,
            least(due.ready_at, CASE WHEN group_limit IS NOT NULL THEN (SELECT min(ready_at) FROM ({rejoining}) AS workflows) END) AS ready_at,
            (SELECT opened_at FROM {schema}.jobs WHERE queue = name AND {IN_ROUND_ROBIN}
            ORDER BY priority DESC, turn LIMIT 1),
            (SELECT since FROM {schema}.group_checks WHERE {same_hash} AND due_at <= {NOW} AND group_key <> {NO_GROUP} ORDER BY due_at, id LIMIT 1)
        FROM unnest($queues::text[]) WITH ORDINALITY AS given (name, ordinal) LEFT JOIN LATERAL ({policy}) AS policies ON true
        CROSS JOIN LATERAL (
            SELECT count(*) FILTER (WHERE is_pending) AS jobs, min(ready_at) AS ready_at FROM ({follow_ups}) AS follow_ups
        ) AS due
        ORDER BY ordinal"
    );
    Statement::reading("counting jobs", "clock_offset, queues, limit", text)
}

/// Lists up to `$limit` queues that have jobs or a policy, or are paused. The recursive CTEs skip
/// through each index from one queue's hash or name to the next, instead of reading every job.
fn queues(schema: &str) -> Statement {
    let hash = "hashtextextended(queue, 0)";
    let walk = |name: &str, condition: &str| {
        let next = |after: &str| {
            format!(
                "SELECT {hash} AS hash, queue FROM {schema}.jobs WHERE {condition} {after}
                 ORDER BY {hash} LIMIT 1"
            )
        };
        let first = next("");
        let later = next(&format!("AND {hash} > {name}.hash"));
        format!(
            "{name} AS (
                 ({first})
                 UNION ALL
                 SELECT next.* FROM {name} CROSS JOIN LATERAL ({later}) AS next
             )"
        )
    };
    let ready = walk("ready", READY);
    let delayed = walk("delayed", DELAYED);
    let expiring = walk("expiring", "expires_at IS NOT NULL");
    let claimed = walk("claimed", NOT_PENDING);
    let next_dead = |after: &str| {
        format!("SELECT queue FROM {schema}.dead_jobs {after} ORDER BY queue, id LIMIT 1")
    };
    let first_dead = next_dead("");
    let later_dead = next_dead("WHERE queue > dead.queue");
    let text = format!(
        "WITH RECURSIVE {ready}, {delayed}, {expiring}, {claimed},
         dead AS (
             ({first_dead})
             UNION ALL
             SELECT next.* FROM dead CROSS JOIN LATERAL ({later_dead}) AS next
        ), done AS (
            (SELECT queue FROM {schema}.done_jobs ORDER BY queue LIMIT 1)
            UNION ALL
            SELECT (SELECT queue FROM {schema}.done_jobs WHERE queue > done.queue ORDER BY queue LIMIT 1) FROM done WHERE queue IS NOT NULL
        )
         SELECT queue FROM (
             (SELECT queue FROM ready LIMIT $limit)
             UNION (SELECT queue FROM delayed LIMIT $limit)
             UNION (SELECT queue FROM expiring LIMIT $limit)
             UNION (SELECT queue FROM claimed LIMIT $limit)
             UNION (SELECT queue FROM done WHERE queue IS NOT NULL LIMIT $limit)
            UNION (SELECT queue FROM {schema}.policies LIMIT $limit)
            UNION (SELECT queue FROM dead LIMIT $limit)
             UNION (SELECT queue FROM {schema}.paused_queues LIMIT $limit)
         ) AS names LIMIT $limit"
    );
    Statement::reading("listing queues", "limit", text)
}

impl Postgres {
    pub(crate) async fn count(&self, queues: &[&str], limit: i64) -> Result<Vec<JobCounts>> {
        let inner = self.inner();
        let count = &self.sql().lists.counts.jobs;
        let arguments = || arguments![inner.arguments(); queues, limit];
        let read = |row: &PgRow| counts(row, limit);
        inner.read(AutoCommit, count, arguments, read).await
    }

    pub(crate) async fn count_under_policies(
        &self,
        queues: &[&str],
        limit: i64,
    ) -> Result<Vec<PolicyCounts>> {
        let inner = self.inner();
        let count = &self.sql().lists.counts.policy_jobs;
        let arguments = || arguments![inner.arguments(); queues, limit];
        let read = |row: &PgRow| {
            let mut counts = PolicyCounts::default();
            let now = get::<i64>(row, "now")?;
            counts.policy = policy(row)?;
            counts.opened = get(row, "opened")?;
            counts.waiting = get(row, "waiting")?;
            counts.done = get(row, "done")?;
            counts.cancelled = get(row, "cancelled")?;
            counts.suspended = get(row, "suspended")?;
            let unchecked = get::<Option<i64>>(row, "since")?.filter(|_| counts.waiting > 0);
            let since = [get(row, "opened_at")?, get(row, "ready_at")?, unchecked]
                .into_iter()
                .flatten()
                .min();
            counts.unclaimed_s = since.map(|since| now.saturating_sub(since).max(0));
            Ok(counts)
        };
        inner.read(AutoCommit, count, arguments, read).await
    }

    pub(crate) async fn queue_names(&self, limit: i64) -> Result<Vec<String>> {
        let inner = self.inner();
        let queues = &self.sql().lists.counts.queues;
        let arguments = || arguments![limit];
        let read = |row: &PgRow| get(row, "queue");
        inner.read(AutoCommit, queues, arguments, read).await
    }

    pub(crate) async fn read_held_groups(&self, queue: &str, limit: i64) -> Result<Vec<HeldGroup>> {
        let held = &self.sql().lists.counts.held;
        let arguments = || arguments![limit, queue];
        let read = |row: &PgRow| {
            let group = get(row, "group_key")?;
            let dead_job = get(row, "id")?;
            Ok(HeldGroup::new(group, dead_job, get(row, "waiting")?))
        };
        self.inner().read(AutoCommit, held, arguments, read).await
    }
}

fn counts(row: &PgRow, limit: i64) -> Result<JobCounts> {
    let ready = get::<i64>(row, "ready")?.min(limit);
    let now: i64 = get(row, "now")?;
    let oldest_s = now.saturating_sub(get(row, "oldest")?);
    Ok(JobCounts {
        ready,
        delayed: get::<i64>(row, "delayed")?.min(limit),
        processing: get(row, "processing")?,
        lapsed: get(row, "lapsed")?,
        dead: get(row, "dead")?,
        oldest_ready_s: (ready > 0).then_some(oldest_s),
        is_paused: get(row, "is_paused")?,
    })
}
