//! Leases: heartbeats, progress, retries, releases and lease expiry.
//!
//! A claim is identified by the job's id and claim count (`attempts + released`). A worker's write
//! only takes effect if both match and the lease hasn't expired. See `docs/decisions/claims.md`.
//!
//! Normally the worker *settles* the claim with an outcome. If the lease expires first, the next
//! claim on the queue cleans it up. Either way, the job returns to pending or finishes in [`end`].

use std::iter::zip;
use std::time::Duration;

use alkstore::engine::Scope::AutoCommit;
use alkstore::engine::{
    ClaimId, EXPIRED, LAPSED_AFTER, MAX_ATTEMPTS_EXCEEDED, MAX_EXPIRED_PER_CLAIM,
    MAX_EXPIRED_PER_FULL_CLAIM, MAX_LAPSED_PER_CLAIM, Outcome, Progress, Results, Settlement,
    log_deaths, outlined,
};
use alkstore::{JobError, Result};

use super::end::{End, WAKES, end, expired};
use super::errors;
use super::policy::QueueKind;
use super::row::{
    CLAIMED, IMMEDIATELY, IN_QUEUE, JOB_EXPIRED_AT, LEASE_EXPIRED_AT, NO_PLACE, TO_PENDING,
    WAITING, lease_is_valid,
};
use super::wake::waking;
use super::workflow::suspensions;
use crate::Postgres;
use crate::error::was_blocked;
use crate::execute::single_attempt;
use crate::sql::{
    CLOCK, READ_NOW, SAME_NOW, changed, get, literal, saturating_add, set_lock_timeout,
};
use crate::stamp::claim_count;
use crate::statement::{Arguments, Scope, Statement, arguments};

pub(super) const SETTLING: &str = "ending a claim";
const EXTENDING: &str = "extending a claim";

/// Lock timeout when settling a batch. It is short because one locked job delays all the others.
const SHARED_LOCK_TIMEOUT: Duration = Duration::from_millis(10);

#[derive(Debug)]
pub(super) struct Leases {
    pub(super) extend: Statement,
    pub(super) extend_all: Statement,
    refund: Statement,
    find_count: Statement,
    shorten: Statement,
    progress: Statement,
    pub(super) settle: Statement,
    locked: Statement,
    overdue_plain: Statement,
    overdue_gated: Statement,
}

impl Leases {
    pub(super) fn new(schema: &str, channel: &str) -> Self {
        Self {
            extend: extend(schema).allow_reserved().outliving_pool(),
            extend_all: extend_all(schema).allow_reserved().outliving_pool(),
            find_count: find_count(schema),
            refund: refund(schema).allow_reserved(),
            shorten: shorten(schema, channel),
            progress: progress(schema).outliving_pool(),
            settle: settle(schema, channel).allow_reserved().outliving_pool(),
            locked: locked(schema).allow_reserved().outliving_pool(),
            overdue_plain: overdue(schema, channel, QueueKind::Plain).allow_reserved(),
            overdue_gated: overdue(schema, channel, QueueKind::Gated).allow_reserved(),
        }
    }
}

impl Postgres {
    pub(super) async fn extend(
        &self,
        claims: &[ClaimId<'_>],
        extend: i64,
    ) -> Result<Results<bool>> {
        let inner = self.inner();
        let leases = &self.sql().leases;
        match claims {
            [] => Ok(Results::new()),
            [one] => {
                let arguments = || arguments![inner.arguments(); id = one.id, queue = one.queue, claims = one.claims, extend];
                Ok([inner
                    .returns_row(AutoCommit, &leases.extend, arguments)
                    .await?]
                .into())
            }
            _ => {
                let extended = self.try_extend(claims, extend).await?;
                Ok(extended.iter().map(|holds| holds.unwrap_or(true)).collect())
            }
        }
    }

    pub(super) async fn try_extend(
        &self,
        claims: &[ClaimId<'_>],
        extend: i64,
    ) -> Result<Results<Option<bool>>> {
        let inner = self.inner();
        let extend_all = &self.sql().leases.extend_all;
        let arguments =
            || add_claims(inner.arguments(), claims, |claim| claim).add("extend", extend);
        let extended = inner.read(AutoCommit, extend_all, arguments, |row| {
            get(row, "extended")
        });
        extended.await.map(Results::from_vec)
    }

    pub(super) async fn read_claim_count(
        &self,
        scope: Scope<'_>,
        claim: &ClaimId<'_>,
    ) -> Result<Option<i64>> {
        let find = &self.sql().leases.find_count;
        let rows = self
            .inner()
            .run(scope, find, || {
                arguments![id = claim.id, claims = claim.claims]
            })
            .await?;
        rows.first().map_or(Ok(None), |row| get(row, "count"))
    }

    pub(super) async fn refund(&self, claim: &ClaimId<'_>) -> Result<bool> {
        let inner = self.inner();
        let arguments = || arguments![inner.arguments(); id = claim.id, queue = claim.queue, claims = claim.claims];
        inner
            .returns_row(AutoCommit, &self.sql().leases.refund, arguments)
            .await
    }

    /// Settles claims without letting a locked job block the rest. Returns `None` for each claim
    /// that had to be skipped.
    ///
    /// Locks are rare, so we try the whole batch first and only look for them if that is blocked.
    pub(super) async fn try_settle(
        &self,
        ends: &[Settlement<'_>],
    ) -> Result<Results<Option<bool>>> {
        let attempt = async |ends: &[Settlement<'_>]| match single_attempt(
            SHARED_LOCK_TIMEOUT,
            self.settle(AutoCommit, ends),
        )
        .await
        {
            Err(error) if was_blocked(&error) => Ok(None),
            applied => applied.map(Some),
        };
        if let Some(applied) = attempt(ends).await? {
            return Ok(applied.into_iter().map(Some).collect());
        }
        let inner = self.inner();
        let locked = &self.sql().leases.locked;
        let arguments = || Arguments::default().add_column("ids", ends, |end| end.claim.id);
        let is_locked = changed(&inner.run(AutoCommit, locked, arguments).await?, ends.len())?;
        let unlocked = Vec::from_iter(
            zip(ends, &is_locked)
                .filter(|(_, is_locked)| !**is_locked)
                .map(|(end, _)| *end),
        );
        let mut applied = outlined(attempt(&unlocked))
            .await?
            .unwrap_or_default()
            .into_iter();
        Ok(is_locked
            .iter()
            .map(|is_locked| if *is_locked { None } else { applied.next() })
            .collect())
    }

    pub(crate) async fn shorten(&self, queue: &str) -> Result<()> {
        let shorten = &self.sql().leases.shorten;
        let arguments = || arguments![self.inner().arguments(); queue];
        self.run_waking(AutoCommit, shorten, &[queue], arguments)
            .await
            .map(drop)
    }

    pub(super) async fn store_progress(&self, reports: &[Progress<'_>]) -> Result<Results<bool>> {
        let inner = self.inner();
        let progress = &self.sql().leases.progress;
        let arguments = || {
            add_claims(inner.arguments(), reports, |report| &report.claim).add_column(
                "values",
                reports,
                |report| report.value,
            )
        };
        let rows = inner.run(AutoCommit, progress, arguments).await?;
        changed(&rows, reports.len())
    }

    pub(super) async fn settle(
        &self,
        scope: Scope<'_>,
        ends: &[Settlement<'_>],
    ) -> Result<Results<bool>> {
        if ends.iter().all(|end| end.outcome == Outcome::Done) {
            return self.ack(scope, ends).await;
        }
        let arguments = || {
            add_claims(self.inner().arguments(), ends, |end| &end.claim)
                .add_column("delays", ends, |end| match end.outcome {
                    Outcome::Retry { delay, .. } | Outcome::Release { delay } => Some(delay),
                    Outcome::Done | Outcome::Dead { .. } => None,
                })
                .add_column("errors", ends, |end| match end.outcome {
                    Outcome::Retry { error, .. } | Outcome::Dead { error } => Some(error),
                    Outcome::Done | Outcome::Release { .. } => None,
                })
        };
        let woken = ends
            .iter()
            .filter(|end| end.stays_live() || end.has_effects);
        let queues: Results<_> = woken.map(|end| end.claim.queue).collect();
        let rows = self.run_waking(scope, &self.sql().leases.settle, &queues, arguments);
        let rows = rows.await?;
        let died = ends
            .iter()
            .filter(|end| matches!(end.outcome, Outcome::Dead { .. }));
        died.for_each(|end| self.wake_notices(end.claim.queue));
        changed(&rows, ends.len())
    }

    /// Runs [`overdue`], and logs the jobs that have died.
    pub(super) async fn clean_up_expired(&self, queue: &str, kind: QueueKind) -> Result<()> {
        let overdue = match kind {
            QueueKind::Plain => &self.sql().leases.overdue_plain,
            QueueKind::Gated => &self.sql().leases.overdue_gated,
        };
        let arguments = || arguments![self.inner().arguments(); queue];
        let died = self
            .run_waking(AutoCommit, overdue, &[queue], arguments)
            .await?;
        if !died.is_empty() {
            self.wake_notices(queue);
        }
        let death = |row| Ok((get(row, "id")?, get(row, "attempts")?, get(row, "error")?));
        log_deaths(queue, &died.iter().map(death).collect::<Result<Vec<_>>>()?);
        Ok(())
    }
}

/// Binds the claims as three arrays: job ids, queues and claim counts.
pub(super) fn add_claims<'t, I>(
    arguments: Arguments,
    items: &'t [I],
    claim: impl Fn(&'t I) -> &'t ClaimId<'t>,
) -> Arguments {
    arguments
        .add_column("ids", items, |item| claim(item).id)
        .add_column("queues", items, |item| claim(item).queue)
        .add_column("claim_counts", items, |item| claim(item).claims)
}

/// Unpacks the arrays from [`add_claims`] into one row per claim.
const CLAIMS: &str = "unnest($ids, $queues, $claim_counts) WITH ORDINALITY AS given (job, of_queue, claims, ordinal)";

/// The CTEs that [`held`] and [`ORDINAL`] require. Claims are looked up in a `jsonb` map, because
/// the planner might run a join by comparing every job with every claim.
pub(super) fn given(schema: &str) -> String {
    let count = claim_count(schema, "job", "claims");
    format!(
    "{READ_NOW}, given AS MATERIALIZED (
        SELECT jsonb_object_agg(concat_ws(' ', job, {count}, of_queue), ordinal ORDER BY ordinal DESC) AS ordinals
        FROM {CLAIMS}
    )"
)
}

/// The one-based position where a job's current claim first appears in the arguments, or null.
pub(super) const ORDINAL: &str =
    "((SELECT ordinals FROM given) -> concat_ws(' ', id, attempts + released, queue))::bigint";

/// Matches jobs whose current claim is among the arguments and whose lease hasn't expired.
pub(super) fn held() -> String {
    format!(
        "id = ANY ($ids) AND {ORDINAL} IS NOT NULL AND {}",
        lease_is_valid(SAME_NOW)
    )
}

/// Sets one lease to expire in `$extend` seconds. The clock is read after waiting for the row lock.
fn extend(schema: &str) -> Statement {
    let holds = lease_is_valid("clock.now");
    let deadline = saturating_add("clock.now", "$extend");
    let lock_timeout = set_lock_timeout();
    let count = claim_count(schema, "$id", "$claims");
    let claim = format!("id = $id AND queue = $queue AND attempts + released = {count}");
    let text = format!(
        "WITH held AS MATERIALIZED (
             SELECT id FROM {schema}.jobs WHERE {claim} AND {lock_timeout} FOR NO KEY UPDATE
         ),
         clock AS MATERIALIZED (SELECT {CLOCK} AS now FROM held)
         UPDATE {schema}.jobs SET claim_expires_at = {deadline}
         FROM clock WHERE {claim} AND {holds}
         RETURNING id"
    );
    Statement::waiting(EXTENDING, "clock_offset, id, queue, claims, extend", text)
}

/// Sets the given claims' leases to expire in `$extend` seconds. For each claim, returns true if it was
/// extended, false if it was lost, and null if it is valid but the job is locked.
///
/// Waiting for a locked job could let the other leases in the batch expire, so it is left for the
/// next heartbeat. Nobody else can claim it while it is locked.
fn extend_all(schema: &str) -> Statement {
    let count = claim_count(schema, "job", "claims");
    let held = held();
    let holds = lease_is_valid(SAME_NOW);
    let deadline = saturating_add(SAME_NOW, "$extend");
    let given = given(schema);
    let text = format!(
        "WITH {given}, extended AS (
            UPDATE {schema}.jobs SET claim_expires_at = {deadline}
            WHERE id = ANY (ARRAY(SELECT id FROM {schema}.jobs WHERE {held} FOR NO KEY UPDATE SKIP LOCKED))
            RETURNING id
        )
        SELECT (SELECT queue = of_queue AND attempts + released = {count} AND {holds} FROM {schema}.jobs WHERE id = job) IS TRUE
            AND nullif((SELECT jsonb_object_agg(id, 0) FROM extended) ? job::text IS TRUE, false) AS extended
        FROM {CLAIMS} ORDER BY ordinal"
    );
    Statement::new(
        EXTENDING,
        "clock_offset, ids, queues, claim_counts, extend",
        text,
    )
}

/// Refunds the attempt of one claim, which stays valid because its claim count is unchanged.
fn refund(schema: &str) -> Statement {
    let count = claim_count(schema, "$id", "$claims");
    let holds = lease_is_valid(SAME_NOW);
    let text = format!(
        "WITH {READ_NOW} UPDATE {schema}.jobs SET attempts = attempts - 1, released = released + 1
        WHERE id = $id AND queue = $queue AND attempts + released = {count} AND {holds} RETURNING id"
    );
    Statement::new(
        "refunding an attempt",
        "clock_offset, id, queue, claims",
        text,
    )
}

fn find_count(schema: &str) -> Statement {
    let count = claim_count(schema, "$id", "$claims");
    let text = format!("SELECT nullif({count}, -1) AS count");
    Statement::reading("checking a claim", "id, claims", text).with_any_planner()
}

/// Returns the positions in `$ids` of the jobs that another transaction has locked.
fn locked(schema: &str) -> Statement {
    let job = format!("SELECT true FROM {schema}.jobs WHERE id = job");
    let text = format!(
        "SELECT ordinal FROM unnest($ids::bigint[]) WITH ORDINALITY AS given (job, ordinal)
        WHERE ({job} FOR UPDATE SKIP LOCKED) IS NULL AND ({job})"
    );
    Statement::new(SETTLING, "ids", text)
}

/// Repairs leases in `$queue` after the clock moves backwards. A lease that starts in the future
/// and hasn't been extended is restarted from now. Sends `$wakes` if any changed.
fn shorten(schema: &str, channel: &str) -> Statement {
    let waking = waking(channel, "true");
    let text = format!(
        "WITH clock AS MATERIALIZED (SELECT {CLOCK} AS now), shortened AS (
            UPDATE {schema}.jobs SET claim_expires_at = {SAME_NOW} + visibility_timeout_s WHERE id = ANY (ARRAY(
                SELECT id FROM {schema}.jobs WHERE {IN_QUEUE} AND {CLAIMED} AND claim_expires_at > {SAME_NOW}
                    AND claimed_at > {SAME_NOW} AND claim_expires_at::numeric - visibility_timeout_s = claimed_at
                FOR NO KEY UPDATE SKIP LOCKED
            )) RETURNING id
        )
        SELECT {waking} FROM shortened LIMIT 1"
    );
    Statement::new("sweeping", "clock_offset, queue, wakes", text)
}

/// Stores progress, skipping locked jobs. Returns the positions of the skipped claims.
fn progress(schema: &str) -> Statement {
    let held = held();
    let given = given(schema);
    let text = format!(
        "WITH {given}, saved AS (
            UPDATE {schema}.jobs SET progress = $values[{ORDINAL}]
            WHERE id = ANY (ARRAY(SELECT id FROM {schema}.jobs WHERE {held} FOR NO KEY UPDATE SKIP LOCKED)) RETURNING id
        )
        SELECT {ORDINAL} AS ordinal FROM {schema}.jobs WHERE {held} AND id NOT IN (SELECT id FROM saved)"
    );
    Statement::new(
        "saving progress",
        "clock_offset, ids, queues, claim_counts, values",
        text,
    )
}

/// Settles claims. Each outcome is encoded as a delay in `$delays` and an error in `$errors`:
///
/// | | error | no error |
/// |---|---|---|
/// | delay | retry | release, refunding the attempt |
/// | no delay | dead | done |
///
/// Returns the positions of the settled claims. A duplicate claim only counts the first time.
fn settle(schema: &str, channel: &str) -> Statement {
    let held = held();
    let lock_timeout = set_lock_timeout();
    let delay = &format!("$delays[{ORDINAL}]");
    let error = &format!("$errors[{ORDINAL}]");
    let which = "WHERE id = ANY (ARRAY(SELECT id FROM settled WHERE NOT stays_live))";
    let end = end(schema, which, End::DoneOrDead { error });
    let errors = errors::append("error", SAME_NOW);
    let resumed = suspensions::delete(schema, "freed");
    let run_at = saturating_add(SAME_NOW, "delay");
    let waking = waking(
        channel,
        &format!("(SELECT count(*) > 0 FROM settled WHERE stays_live) OR {WAKES}"),
    );
    // Rows are locked in id order so that two batches can't deadlock.
    //
    // A release with zero delay keeps `run_at`, and so the job's place in the queue. A delayed
    // release caps `created_at` at now. Otherwise, if the clock had moved backwards, the job could
    // have `run_at <= created_at` and count as immediately ready.
    //
    // A snooze differs from a backoff only in that it was claimed after the last error. If both were
    // in the same second, we round `claimed_at` up.
    //
    // Under `free_group_on_retry`, the job is parked as a delayed member of its group.
    let given = given(schema);
    let text = format!(
        "WITH {given}, settled AS MATERIALIZED (
            SELECT id, {ORDINAL} AS ordinal, {delay} IS NOT NULL AS stays_live FROM {schema}.jobs WHERE {held} AND {lock_timeout}
            ORDER BY id FOR UPDATE
        ), {end}, freed AS (
            UPDATE {schema}.jobs SET worker_id = NULL,
                (last_error, attempts, released, run_at, created_at, claimed_at, errors, claim_expires_at, joins_at) = (
                SELECT coalesce(error, last_error), attempts - (error IS NULL)::int, released + (error IS NULL)::int,
                    CASE WHEN error IS NULL AND delay = 0 THEN run_at ELSE {run_at} END,
                    CASE WHEN error IS NULL AND delay > 0 OR parks THEN least(created_at, {SAME_NOW}) ELSE created_at END,
                    claimed_at + ((error IS NULL AND delay > 0 AND attempts > 1 AND errors -> -1 -> 'at' = to_jsonb(claimed_at)) IS TRUE)::int,
                    CASE WHEN error IS NULL THEN errors ELSE {errors} END,
                    CASE WHEN parks THEN {WAITING} END, CASE WHEN parks THEN {run_at} END
                FROM (
                    SELECT {delay} AS delay, {error} AS error,
                        CASE WHEN group_key IS NOT NULL AND {delay} > 0 THEN {schema}.frees_group_on_retry(queue) END AS parks OFFSET 0
                ) AS outcome
            )
            WHERE id = ANY (ARRAY(SELECT id FROM settled WHERE stays_live)) RETURNING run_id, queue, group_key, joins_at
        ), resumed AS ({resumed}), freed_groups AS (
            INSERT INTO {schema}.group_checks (queue, group_key, due_at, since, first_place)
            SELECT queue, group_key, {IMMEDIATELY}, {SAME_NOW}, {NO_PLACE} FROM freed WHERE joins_at IS NOT NULL
        )
        SELECT ordinal, {waking} FROM settled"
    );
    Statement::waiting(
        SETTLING,
        "clock_offset, ids, queues, claim_counts, delays, errors, wakes",
        text,
    )
}

/// Cleans up expired leases in `$queue`, oldest first, and returns the jobs that died.
///
/// It also moves expired jobs to `dead_jobs` if there are only a few, or if the queue is gated,
/// where they could block other jobs. Locked jobs are skipped, since another operation is changing
/// them.
fn overdue(schema: &str, channel: &str, kind: QueueKind) -> Statement {
    let is_gated = kind == QueueKind::Gated;
    let limit = if is_gated {
        MAX_EXPIRED_PER_CLAIM
    } else {
        MAX_EXPIRED_PER_FULL_CLAIM + 1
    };
    let others = "AND id <> ALL (ARRAY(SELECT id FROM lapsed))";
    let expired = expired(schema, "id", others, limit);
    let error = &format!(
        "CASE WHEN {JOB_EXPIRED_AT} {SAME_NOW} THEN '{EXPIRED}' ELSE '{MAX_ATTEMPTS_EXCEEDED}' END"
    );
    let which = "WHERE id = ANY (ARRAY(SELECT id FROM dying))";
    let is_stored = "true";
    let with_expired_lease = errors::append(&literal(JobError::LEASE_EXPIRED), SAME_NOW);
    let errors = &format!("CASE error WHEN '{EXPIRED}' THEN errors ELSE {with_expired_lease} END");
    let resumed = suspensions::delete(schema, "freed");
    let end = end(
        schema,
        which,
        End::Dead {
            error,
            errors,
            is_stored,
        },
    );
    let waking = waking(channel, WAKES);
    let text = format!(
        "WITH {READ_NOW}, lapsed AS MATERIALIZED (
            SELECT id, {JOB_EXPIRED_AT} {SAME_NOW} OR attempts >= max_attempts AS dies
            FROM {schema}.jobs WHERE {IN_QUEUE} AND {LEASE_EXPIRED_AT} {SAME_NOW}
            ORDER BY claim_expires_at, id LIMIT {MAX_LAPSED_PER_CLAIM} FOR UPDATE SKIP LOCKED
        ), expired AS MATERIALIZED ({expired}), dying AS (
            SELECT id FROM expired WHERE {is_gated} OR (SELECT count(*) FROM expired) < {limit}
            UNION ALL SELECT id FROM lapsed WHERE dies
        ), {end}, freed AS (
            -- Naming run_at fires the trigger that counts late jobs.
            UPDATE {schema}.jobs SET {TO_PENDING}, run_at = run_at, errors = {with_expired_lease},
                last_error = CASE WHEN starts_with(last_error, '{LAPSED_AFTER}') THEN last_error
                    ELSE '{LAPSED_AFTER}' || last_error END
            WHERE id = ANY (ARRAY(SELECT id FROM lapsed WHERE NOT dies)) RETURNING run_id
        ), resumed AS ({resumed})
        SELECT {waking}, id, attempts, error FROM ended"
    );
    Statement::new("sweeping", "clock_offset, queue, wakes", text)
}
