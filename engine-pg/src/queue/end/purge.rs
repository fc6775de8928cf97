//! Sweeping expired jobs, and deleting dead and done jobs.

use std::time::Duration;

use alkstore::engine::{
    EXPIRED, MAX_EXPIRED_PER_CLAIM, MAX_PER_STEP, SweepStep, Topic, log_deaths, outlined,
};
use alkstore::{Job, Result, Swept};
use const_format::formatcp;
use sqlx::postgres::PgRow;

use super::{WAKES, expire, expired};
use crate::Postgres;
use crate::notify::wake_deferred;
use crate::queue::MAX_BYTES_PER_CHUNK;
use crate::queue::check::{NEW_CHECK, NO_GROUP};
use crate::queue::policy::is_paused;
use crate::queue::row::{
    AWAITS_MEMBERS, DEAD, IMMEDIATELY, LEASED_UNTIL, SAME_QUEUE_HASH, WAITING, is_plain_requeue,
    job_with_origin,
};
use crate::queue::wake::waking;
use crate::queue::workflow::saga::{HAS_COMPENSATES_HEADER, OWES_NOTHING};
use crate::sql::{MAX, NOW, READ_NOW, SAME_NOW, count, get};
use crate::statement::{Scope, Statement, arguments};

#[derive(Debug)]
pub(in crate::queue) struct Purges {
    expire_one: Statement,
    until_expiry: Statement,
    expire_batch: Statement,
    sweep: Statement,
    take_dead: Statement,
}

impl Purges {
    pub(in crate::queue) fn new(schema: &str, channel: &str) -> Self {
        Self {
            expire_one: expire_one(schema, channel),
            until_expiry: until_expiry(schema),
            expire_batch: expire_batch(schema, channel),
            sweep: sweep(schema, channel),
            take_dead: take_dead(schema),
        }
    }
}

/// One bounded step of a sweep of `$queue`. The statement:
///
/// - Moves expired jobs to `dead_jobs`.
/// - Deletes dead and done jobs past their retention, except those that [`is_disposable`] leaves out.
///   It also spares a job whose key is being enqueued, because a rollback would bring back the key's row.
/// - Deletes unique keys whose reservation has run out, except as in `schema/functions/dead_keys.sql`.
/// - Looks among the oldest waiting jobs for follow-ups with no live members, and inserts their
///   checks. There is none if the last member was deleted with plain SQL.
///
/// It returns the `expired` and `purged` counts, and whether there may be `more` to do.
///
/// An expired job with zero retention is deleted outright, because a statement can't see or purge
/// rows that it inserts. Follow-ups and jobs that need a notice are still stored, so that the
/// triggers on `dead_jobs` fire, and the next step purges them.
fn sweep(schema: &str, channel: &str) -> Statement {
    let size = "pg_column_size(payload)::bigint AS size";
    let expired = expired(
        schema,
        &format!("id, expires_at AS at, {size}"),
        "",
        MAX_PER_STEP,
    );
    let [first, first_past, first_done] = ["expired", "past", "done"].map(within_chunk);
    let has_notices =
        format!("EXISTS (SELECT FROM {schema}.death_notices WHERE death_notices.queue = $queue)");
    let is_disposable = is_disposable(schema);
    let is_stored = format!(
        "dead_letter_retention_s IS DISTINCT FROM 0 OR fan_in IS NOT NULL OR NOT {is_disposable} OR {has_notices}"
    );
    let end = expire(schema, &first, &is_stored);
    let wakes = format!("{WAKES} OR EXISTS (SELECT FROM purged WHERE group_key IS NOT NULL)");
    let wakes = format!("{wakes} OR EXISTS (SELECT FROM stranded)");
    let waking = waking(channel, &wakes);
    // Purged rows are identified by `ctid`, which leaves the planner no wrong index to choose.
    let text = format!(
        "WITH {READ_NOW}, expired AS MATERIALIZED ({expired}), {end},
         past AS MATERIALIZED (
             SELECT ctid AS id, purge_at AS at, {size} FROM {schema}.dead_jobs
             WHERE queue = $queue AND purge_at IS NOT NULL AND purge_at <= {SAME_NOW} AND {is_disposable}
                 AND CASE WHEN unique_key IS NOT NULL THEN {schema}.lock_key(queue, unique_key, false) END IS NOT FALSE
             ORDER BY purge_at, dead_jobs.id LIMIT {MAX_PER_STEP} - (SELECT count(*) FROM expired)
             FOR UPDATE SKIP LOCKED
         ),
         first_past AS MATERIALIZED ({first_past}),
         purged AS (
             DELETE FROM {schema}.dead_jobs WHERE ctid = ANY (ARRAY(SELECT id FROM first_past)) RETURNING id, unique_key, group_key
        ), forgotten AS (
            DELETE FROM {schema}.unique_keys WHERE ctid = ANY (ARRAY(
                SELECT found.ctid FROM purged CROSS JOIN LATERAL (
                    SELECT ctid, job, free_at FROM {schema}.unique_keys WHERE queue = $queue AND key = purged.unique_key
                    OFFSET 0 FOR UPDATE SKIP LOCKED
                ) AS found WHERE job = purged.id AND free_at = {IMMEDIATELY}
            ))
        ), done AS MATERIALIZED (
            SELECT ctid AS id, kept_until AS at, coalesce(pg_column_size(output), 0) + {size} FROM {schema}.done_jobs
            WHERE queue = $queue AND kept_until <= {SAME_NOW} ORDER BY kept_until, done_jobs.id
            LIMIT {MAX_PER_STEP} - (SELECT count(*) FROM expired) - (SELECT count(*) FROM past) FOR UPDATE SKIP LOCKED
        ), purged_done AS (
            DELETE FROM {schema}.done_jobs WHERE ctid = ANY (ARRAY({first_done})) RETURNING id
        ),
         free_keys AS MATERIALIZED (
             SELECT ctid, {schema}.remembers_key(job) AND job NOT IN (SELECT id FROM purged) AS stays FROM {schema}.unique_keys
             WHERE {SAME_QUEUE_HASH} AND queue IS NOT DISTINCT FROM $queue AND num_nonnulls(free_at) = 1
                 AND coalesce(free_at, 0) > {IMMEDIATELY} AND coalesce(free_at, 0) <= {SAME_NOW}
             ORDER BY coalesce(free_at, 0) LIMIT {MAX_PER_STEP}
             FOR UPDATE SKIP LOCKED
         ),
         freed AS (
             DELETE FROM {schema}.unique_keys WHERE ctid = ANY (ARRAY(SELECT ctid FROM free_keys WHERE NOT stays))
         ),
         remembered AS (
             UPDATE {schema}.unique_keys SET free_at = {IMMEDIATELY} WHERE ctid = ANY (ARRAY(SELECT ctid FROM free_keys WHERE stays))
         ),
         stranded AS (
             INSERT INTO {schema}.group_checks (queue, group_key, due_at, since, fan_in)
             SELECT queue, {NO_GROUP}, {NEW_CHECK}, {SAME_NOW}, fan_in FROM (
                 SELECT queue, fan_in, claim_expires_at, joins_at FROM {schema}.jobs
                 WHERE {SAME_QUEUE_HASH} AND claim_expires_at >= {WAITING} ORDER BY claim_expires_at, id LIMIT {MAX_PER_STEP}
             ) AS waiting
             WHERE fan_in IS NOT NULL AND {AWAITS_MEMBERS}
                 AND (SELECT true FROM {schema}.jobs WHERE member_of = waiting.fan_in ORDER BY id + 0 DESC LIMIT 1) IS NULL
                 AND NOT EXISTS (SELECT FROM {schema}.group_checks WHERE queue = $queue AND group_key = {NO_GROUP})
             RETURNING fan_in
         )
         SELECT {waking}, (SELECT count(*) FROM ended) AS expired,
             (SELECT count(*) FROM first_past)
                 + (SELECT count(*) FROM ended WHERE NOT ({is_stored}))
                + (SELECT count(*) FROM purged_done) AS purged,
             (SELECT count(*) FROM expired) + (SELECT count(*) FROM past) >= {MAX_PER_STEP}
                 OR (SELECT count(*) FROM ended) < (SELECT count(*) FROM expired)
                 OR (SELECT count(*) FROM first_past) < (SELECT count(*) FROM past)
                 OR (SELECT count(*) FROM free_keys) = {MAX_PER_STEP} OR EXISTS (SELECT FROM done)
                 OR EXISTS (SELECT FROM ended WHERE dead_letter_retention_s = 0 AND ({is_stored})) AS more"
    );
    Statement::new("sweeping", "clock_offset, queue, wakes", text)
}

/// Matches the jobs of `$queue` that retention may delete: all but sagas that owe, compensations and
/// jobs that hold their group. Never null.
fn is_disposable(schema: &str) -> String {
    format!(
        "({OWES_NOTHING} AND ({HAS_COMPENSATES_HEADER} AND $queue NOT LIKE '%:deaths') IS NOT TRUE
            AND (group_key IS NULL OR NOT EXISTS (SELECT FROM {schema}.policies WHERE policies.queue = $queue AND hold_on_dead)))"
    )
}

/// Selects the earliest ids from `rows (id, at, size)` until they reach [`MAX_BYTES_PER_CHUNK`].
fn within_chunk(rows: &str) -> String {
    format!(
        "SELECT id FROM (
             SELECT id, sum(size) OVER (ORDER BY at, id ROWS UNBOUNDED PRECEDING) - size AS before
             FROM {rows}
         ) AS summed WHERE before < {MAX_BYTES_PER_CHUNK}"
    )
}

/// Deletes up to `limit` done jobs past their retention, as part of an ack. Does nothing above
/// `READ COMMITTED`, where choosing the same rows as another transaction would fail the ack.
pub(in crate::queue) fn purge_done(schema: &str, queue: &str, now: &str, limit: &str) -> String {
    format!(
        "DELETE FROM {schema}.done_jobs WHERE ctid = ANY (ARRAY(
                SELECT ctid FROM {schema}.done_jobs WHERE queue = {queue} AND kept_until <= {now}
                    AND current_setting('transaction_isolation') = 'read committed'
                ORDER BY kept_until, id LIMIT {limit} FOR UPDATE SKIP LOCKED
            ))"
    )
}

/// Deletes and returns the dead jobs `$ids` in `$queue`, freeing any unique keys they still
/// reserve. If `$locks_keys_first` is true, it takes the keys' advisory locks first.
///
/// `signalled` gives the workflow id of a job that has signals. The job's own `run_id` may still be
/// null if no claim has processed the signal's check yet.
fn take_dead(schema: &str) -> Statement {
    // Only the primary keys may match, or a plan made for small tables reads the whole queue's rows.
    let given = "id = ANY ($ids) AND queue IS NOT DISTINCT FROM $queue";
    let is_plain_requeue = is_plain_requeue(schema);
    let text = format!(
        "WITH turns AS MATERIALIZED (
             SELECT count({schema}.lock_key($queue, unique_key, true)) FROM (
                 SELECT unique_key FROM {schema}.dead_jobs
                 WHERE $locks_keys_first AND {given} AND unique_key IS NOT NULL ORDER BY 1
             ) AS keys
         ), taken AS (
             DELETE FROM {schema}.dead_jobs WHERE {given} AND (SELECT count FROM turns) >= 0 RETURNING *
         ),
         freed AS (
             DELETE FROM {schema}.unique_keys WHERE ctid = ANY (ARRAY(
                 SELECT found.ctid FROM taken CROSS JOIN LATERAL (
                     SELECT ctid, job, free_at FROM {schema}.unique_keys WHERE queue = $queue AND key = taken.unique_key OFFSET 0
                 ) AS found WHERE job = taken.id AND free_at IS NOT NULL
             ))
         )
         SELECT {DEAD}, {is_plain_requeue},
             (SELECT run_id FROM {schema}.signals WHERE run_id = taken.id LIMIT 1) AS signalled FROM taken ORDER BY id"
    );
    Statement::new("deleting dead jobs", "queue, ids, locks_keys_first", text)
}

/// Moves job `$id` in `$queue` to `dead_jobs` if it has expired and isn't locked.
fn expire_one(schema: &str, channel: &str) -> Statement {
    let end = expire(schema, &expired(schema, "id", "AND id = $id", 1), "true");
    let waking = waking(channel, WAKES);
    Statement::new(
        "marking an expired job as dead",
        "clock_offset, queue, id, wakes",
        format!("WITH {READ_NOW}, {end} SELECT attempts, {waking} FROM ended"),
    )
}

const NOT_LEASED: &str = formatcp!("({LEASED_UNTIL} >= {NOW}) IS NOT TRUE");

/// Selects `at`, the next time to clear some of the `expiring` jobs, if any.
///
/// A leased job is left to its worker, whose handler may still succeed. In case that worker has
/// crashed, we also watch the leases of the jobs that expire before the first unleased one.
pub(in crate::queue) fn next_expiry(expiring: &str) -> String {
    format!(
        "WITH unleased AS MATERIALIZED (
            SELECT expires_at FROM {expiring} AND {NOT_LEASED} ORDER BY expires_at, id LIMIT 1
        )
        SELECT min(at) AS at FROM (
            TABLE unleased
            UNION ALL
            (SELECT greatest(expires_at, {LEASED_UNTIL}::numeric + 1)
            FROM {expiring} AND expires_at < coalesce((TABLE unleased), {MAX}) ORDER BY expires_at, id)
        ) AS first (at) HAVING count(*) > 0"
    )
}

/// Selects the seconds until [`next_expiry`] in `$queue`, unless the queue is paused.
fn until_expiry(schema: &str) -> Statement {
    let is_paused = is_paused(schema);
    let next = next_expiry(&format!(
        "{schema}.jobs WHERE {SAME_QUEUE_HASH} AND expires_at IS NOT NULL"
    ));
    let text = format!(
        "SELECT least(greatest(at - {NOW}, 0), {MAX})::bigint AS seconds FROM ({next}) AS next WHERE NOT {is_paused}"
    );
    Statement::reading(
        "reading the time of the next expiry",
        "clock_offset, queue",
        text,
    )
    .allow_reserved()
}

/// Moves a bounded number of expired jobs of `$queue` to `dead_jobs`, except leased ones.
fn expire_batch(schema: &str, channel: &str) -> Statement {
    let expired = expired(
        schema,
        "id",
        formatcp!("AND {NOT_LEASED}"),
        MAX_EXPIRED_PER_CLAIM,
    );
    let end = expire(schema, &expired, "true");
    let waking = waking(channel, WAKES);
    let text = format!("WITH {READ_NOW}, {end} SELECT id, attempts, {waking} FROM ended");
    Statement::new(
        "marking expired jobs as dead",
        "clock_offset, queue, wakes",
        text,
    )
    .allow_reserved()
}

impl Postgres {
    pub(crate) async fn expire_batch(&self, queue: &str) -> Result<Option<Duration>> {
        let purges = &self.sql().purges;
        let arguments = || arguments![self.inner().arguments(); queue];
        let seconds = |row: &PgRow| count(row, "seconds").map(Duration::from_secs);
        let read = self
            .inner()
            .read(Scope::AutoCommit, &purges.until_expiry, arguments, seconds);
        let next = read.await?.pop();
        if next != Some(Duration::ZERO) {
            return Ok(next);
        }

        let died = self
            .run_waking(Scope::AutoCommit, &purges.expire_batch, &[queue], arguments)
            .await?;
        if died.is_empty() {
            // Another transaction has the expired jobs locked.
            return Ok(Some(alkstore::SECOND));
        }
        self.wake_notices(queue);
        let death = |row| Ok((get(row, "id")?, get(row, "attempts")?, EXPIRED.to_owned()));
        log_deaths(queue, &died.iter().map(death).collect::<Result<Vec<_>>>()?);
        Ok(next)
    }

    pub(crate) async fn expire(&self, queue: &str, id: i64) -> Result<()> {
        let arguments = || arguments![self.inner().arguments(); queue, id];
        let expire = &self.sql().purges.expire_one;
        for row in self
            .run_waking(Scope::AutoCommit, expire, &[queue], arguments)
            .await?
        {
            self.wake_notices(queue);
            log_deaths(queue, &[(id, get(&row, "attempts")?, EXPIRED.to_owned())]);
        }
        Ok(())
    }

    pub(crate) async fn sweep(&self, queue: &str) -> Result<SweepStep> {
        let sweep = &self.sql().purges.sweep;
        let arguments = || arguments![self.inner().arguments(); queue];
        let rows = self
            .run_waking(Scope::AutoCommit, sweep, &[queue], arguments)
            .await?;
        self.wake_notices(queue);
        let Some(row) = rows.first() else {
            return Ok(SweepStep::default());
        };
        let more: bool = get(row, "more")?;
        if !more {
            outlined(self.clear_leftovers(queue)).await?;
        }
        Ok(SweepStep {
            swept: Swept::new(count(row, "expired")?, count(row, "purged")?),
            more,
        })
    }

    pub(crate) async fn delete_dead(
        &self,
        scope: Scope<'_>,
        queue: &str,
        ids: &[i64],
    ) -> Result<Vec<Job>> {
        let inner = self.inner();
        let take = &self.sql().purges.take_dead;
        // In a transaction this is part of a requeue, whose enqueue will wake the queue.
        let is_purge = matches!(scope, Scope::AutoCommit);
        let locks_keys_first = !is_purge;
        let read = |row: &PgRow| {
            let mut job = job_with_origin(row)?;
            if job.run_id.is_none() {
                job.run_id = get(row, "signalled")?;
                job.is_plain_requeue = job.run_id.is_some();
            }
            Ok(job)
        };
        let jobs = inner
            .read(
                scope,
                take,
                || arguments![queue, ids, locks_keys_first],
                read,
            )
            .await?;
        if is_purge && jobs.iter().any(|job| job.group.is_some()) {
            wake_deferred(inner, Topic::queue(queue));
        }
        Ok(jobs)
    }
}
