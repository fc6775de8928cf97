//! Enqueueing jobs.
//!
//! Every enqueue is a single statement. To send as little as possible, we choose the simplest of
//! [`immediate`], [`one`], [`uniform`] and [`any`], with the narrowest [`Width`] that covers the jobs' options.
//! Fan-ins use [`fan_in`]. See `docs/decisions/postgres-enqueue.md`.
//!
//! A grouped job is inserted parked, together with a check that tells the next claim to examine its
//! group. Unique jobs go through the SQL function `put_keyed`, because it can see the latest
//! commits after waiting for a lock, and a plain statement can't. Only a large batch of new keys doesn't.

use std::collections::HashSet;

use alkstore::engine::{
    Enqueue, KeyedEnqueue, NewFanIn, OnConflict, Results, RunAt, Topic, outlined,
};
use alkstore::{EnqueueOutcome, Enqueued, Result};
use const_format::formatcp;
use sqlx::postgres::PgRow;

use super::row::{Binding, JOINS_AT, NEVER, WAITING, Width};
use super::watermark::count_late;
use crate::notify::{OperationWakes, notify_all, notify_if, notify_one};
use crate::sql::{NOW, get, parameters, saturating_add, set_lock_timeout};
use crate::statement::{Scope, Statement, arguments};
use crate::template::template;
use crate::{Postgres, error};

const ENQUEUEING: &str = "enqueueing";

/// How many ids one `nextval` reserves. Must match the job id sequence's increment.
pub(crate) const IDS_PER_BLOCK: usize = 1000;

/// Beyond this many keys, the SQL function `lock_key` relies on row locks, as [`keyed_in_bulk`] does for new keys.
const MAX_KEY_LOCKS: usize = 32;

/// Durations up to this size, about 34,000 years, can be added without checking for overflow.
const MAX_UNCHECKED_S: i64 = 1 << 40;

/// The columns that an insert computes.
const TIMES: &str = "run_at, created_at, expires_at";

/// Matches new jobs that may sort before a watermark.
const IS_LATE: &str = "run_at < created_at OR expires_at <= created_at";

/// The parameters that every insert has before its copied columns. See [`Width::add`].
const TIME_OPTIONS: &str = "is_relative, run_at, expires";

/// The parameters of an insert that takes one array per option, with all of a job's options.
const JOB_PARAMETERS: &str = formatcp!(
    "clock_offset, wakes, payload, {TIME_OPTIONS}, {}",
    Width::Grouped.copied()
);

const KEYED_PARAMETERS: &str = formatcp!("{JOB_PARAMETERS}, {KEY_OPTIONS}, in_tx");
const KEY_OPTIONS: &str = "key, unique_for_s, policy, longest_s";

/// The insert statements. The arrays are indexed by [`Width`].
#[derive(Debug)]
pub(super) struct Inserts {
    pub(super) immediate: [Statement; 2],
    pub(super) one: [Statement; 3],
    pub(super) uniform: [Statement; 2],
    any: [Statement; 3],
    pub(super) keyed: Statement,
    pub(super) keyed_in_bulk: Statement,
    pub(super) fan_in: Statement,
}

impl Inserts {
    pub(super) fn new(schema: &str, channel: &str) -> Self {
        use Width::{Common, Grouped, Rare};
        Self {
            immediate: [Common, Rare]
                .map(|width| immediate(schema, channel, width.copied()).with_any_planner()),
            one: [
                one(schema, channel, Common.copied()),
                one(schema, channel, Rare.copied()),
                one_grouped(schema, channel),
            ]
            .map(Statement::with_any_planner),
            uniform: [Common, Rare]
                .map(|width| uniform(schema, channel, width.copied()).with_any_planner()),
            any: [Common, Rare, Grouped]
                .map(|width| any(schema, channel, width).with_any_planner()),
            keyed: keyed(schema, channel).with_any_planner(),
            keyed_in_bulk: keyed_in_bulk(schema, channel),
            fan_in: fan_in(schema, channel),
        }
    }
}

impl Postgres {
    pub(super) async fn insert(
        &self,
        scope: Scope<'_>,
        jobs: &[Enqueue<'_>],
    ) -> Result<Results<i64>> {
        let Some(width) = jobs.iter().map(Width::of).max() else {
            return Ok(Results::new());
        };
        let inserts = &self.sql().inserts;
        let offset = self.inner().clock_offset();
        let has_scalar_statement = jobs.len() == 1 || width < Width::Grouped;
        let can_share_options =
            has_scalar_statement && cannot_overflow(&jobs[0], offset) && Enqueue::are_alike(jobs);
        let binding = if can_share_options {
            Binding::Scalars
        } else {
            Binding::Arrays
        };
        let statement = match (binding, jobs) {
            (Binding::Scalars, [job]) if is_immediate(job) => &inserts.immediate[width as usize],
            (Binding::Scalars, [_]) => &inserts.one[width as usize],
            (Binding::Scalars, _) => &inserts.uniform[width as usize],
            (Binding::Arrays, _) => &inserts.any[width as usize],
        };
        let arguments =
            |wakes: &[String]| {
                let wake = wakes.first().map_or("", String::as_str);
                let first =
                    match (binding, jobs) {
                        (Binding::Scalars, [job]) => {
                            arguments![clock_offset = offset, wake, payload = job.payload]
                        }
                        (Binding::Scalars, _) => arguments![clock_offset = offset, wake]
                            .add_column("payloads", jobs, |job| job.payload),
                        (Binding::Arrays, _) => arguments![clock_offset = offset, wakes]
                            .add_column("payload", jobs, |job| job.payload),
                    };
                width.add(first, jobs, binding)
            };
        let (topics, ids_per_row) = match binding {
            Binding::Scalars => (&jobs[..1], IDS_PER_BLOCK),
            Binding::Arrays => (jobs, 1),
        };
        let topics = topics.iter().map(|job| Topic::queue(job.queue));
        let wakes = OperationWakes::new(self.inner(), &scope, topics);
        let rows = wakes.run(scope, &[statement], arguments).await?;
        let mut ids = Results::with_capacity(jobs.len());
        let blocks = jobs.chunks(ids_per_row);
        for (row, block) in rows.iter().zip(blocks) {
            ids.extend((get::<i64>(row, "id")?..=i64::MAX).take(block.len()));
        }
        Ok(ids)
    }

    pub(super) async fn insert_fan_in(
        &self,
        scope: Scope<'_>,
        new: &NewFanIn<'_>,
    ) -> Result<Vec<i64>> {
        let inner = self.inner();
        let jobs = [&[new.follow_up], new.members].concat();
        let arguments = |wakes: &[String]| {
            let first = arguments![inner.arguments(); wakes]
                .add_column("payload", &jobs, |job| job.payload);
            let all = Width::Grouped.add(first, &jobs, Binding::Arrays);
            arguments![all; member_queue = new.member_queue, requeued = new.requeued, run_id = new.run_id]
        };
        let topics = [new.follow_up.queue, new.member_queue].map(Topic::queue);
        let wakes = OperationWakes::new(inner, &scope, topics);
        let insert = [&self.sql().inserts.fan_in];
        let rows = wakes.run(scope, &insert, arguments).await?;
        rows.iter().map(|row| get(row, "id")).collect()
    }

    pub(super) async fn insert_keyed(
        &self,
        scope: Scope<'_>,
        keyed: &[KeyedEnqueue<'_>],
    ) -> Result<Results<Enqueued>> {
        if keyed.is_empty() {
            return Ok(Results::new());
        }
        let inner = self.inner();
        let in_tx = matches!(scope, Scope::InTx(_));
        let jobs: Results<_> = keyed.iter().map(|keyed| keyed.job).collect();
        let arguments = |wakes: &[String]| {
            let first = arguments![inner.arguments(); wakes];
            Width::Grouped
                .add(
                    first.add_column("payload", &jobs, |job| job.payload),
                    &jobs,
                    Binding::Arrays,
                )
                .add_column("key", keyed, |job| job.key)
                .add_column("unique_for_s", keyed, |job| job.unique_for_s)
                .add_column("policy", keyed, |job| conflict_policy(job, in_tx))
                .add_column("longest_s", keyed, |job| job.longest_s)
                .add("in_tx", in_tx)
        };
        let wakes = |scope: &Scope<'_>| {
            let topics = jobs.iter().map(|job| Topic::queue(job.queue));
            OperationWakes::new(inner, scope, topics).if_any("wakes")
        };
        let inserts = &self.sql().inserts;
        if !in_tx && suits_bulk(keyed) {
            let both = [&inserts.keyed_in_bulk, &inserts.keyed];
            match outlined(wakes(&scope).run(Scope::AutoCommit, &both, &arguments)).await {
                Err(error) if error::divided_by_zero(&error) => {}
                rows => return rows?.iter().map(enqueued).collect(),
            }
        }
        let insert = [&inserts.keyed];
        let rows = wakes(&scope).run(scope, &insert, &arguments).await?;
        rows.iter().map(enqueued).collect()
    }
}

/// Returns whether [`keyed_in_bulk`] can insert these jobs, if their keys are new.
fn suits_bulk(keyed: &[KeyedEnqueue<'_>]) -> bool {
    let mut keys = HashSet::new();
    keyed.len() > MAX_KEY_LOCKS
        && keyed.iter().all(|one| {
            let is_plain = one.job.group.is_none() && !one.gives_way;
            is_plain && keys.insert((one.job.queue, one.key))
        })
}

/// Returns the `policy` argument of `put_keyed`, which `schema/functions/unique_jobs.sql` explains.
fn conflict_policy(job: &KeyedEnqueue<'_>, in_tx: bool) -> &'static str {
    let backs_off_if_locked = job.gives_way;
    match job.on_conflict {
        OnConflict::Keep if backs_off_if_locked => "try",
        OnConflict::Keep if in_tx => "hold",
        OnConflict::Keep => "keep",
        OnConflict::Replace => "replace",
        OnConflict::RunAgain => "run_again",
    }
}

fn is_immediate(job: &Enqueue<'_>) -> bool {
    matches!(job.run_at, RunAt::Now) && job.expires.is_none() && job.group.is_none()
}

/// Returns whether the non-saturating additions in [`shared_times`] are safe for this job.
fn cannot_overflow(job: &Enqueue<'_>, offset: i64) -> bool {
    let plain = |seconds: i64| (-MAX_UNCHECKED_S..=MAX_UNCHECKED_S).contains(&seconds);
    let is_far = matches!(job.run_at, RunAt::After(delay) if !plain(delay));
    plain(offset) && !is_far && job.expires.is_none_or(plain)
}

fn enqueued(row: &PgRow) -> Result<Enqueued> {
    let outcome = match get::<String>(row, "outcome")?.as_str() {
        "new" => EnqueueOutcome::New,
        "replaced" => EnqueueOutcome::Replaced,
        "will_run_again" => EnqueueOutcome::WillRunAgain,
        _ => EnqueueOutcome::Kept,
    };
    Ok(Enqueued::new(get(row, "id")?, outcome))
}

fn one_job_parameters(copied: &str) -> String {
    format!("clock_offset, wake, payload, {TIME_OPTIONS}, {copied}")
}

/// Values for [`TIMES`], when all jobs share them.
fn shared_times(now: &str) -> String {
    format!("CASE WHEN $is_relative THEN {now} + $run_at ELSE $run_at END, {now}, {now} + $expires")
}

/// Values for [`TIMES`] and the `copied` columns, when all jobs share them.
fn shared_values(now: &str, copied: &str) -> String {
    format!("{}, {}", shared_times(now), parameters(copied))
}

/// Inserts one job without a delay or an expiry, which is the most frequent enqueue. It ignores the
/// [`TIME_OPTIONS`]. Postgres compiles every expression for each execution, so this costs 4% less than [`one`].
fn immediate(schema: &str, channel: &str, copied: &str) -> Statement {
    let values = parameters(copied);
    let notify = notify_one(channel, "$wake");
    let late = count_late(schema, "false");
    let text = format!(
        "INSERT INTO {schema}.jobs (payload, run_at, created_at, {copied}) VALUES ($payload, {NOW}, {NOW}, {values})
         RETURNING id, {notify}, {late}"
    );
    Statement::new(ENQUEUEING, &one_job_parameters(copied), text)
}

/// Inserts one job.
fn one(schema: &str, channel: &str, copied: &str) -> Statement {
    let values = shared_values(NOW, copied);
    let notify = notify_one(channel, "$wake");
    let late = count_late(schema, IS_LATE);
    let text = format!(
        "INSERT INTO {schema}.jobs (payload, {TIMES}, {copied}) VALUES ($payload, {values}) RETURNING id, {notify}, {late}"
    );
    Statement::new(ENQUEUEING, &one_job_parameters(copied), text)
}

/// Like [`one`], but parks the job in its group and inserts a check.
fn one_grouped(schema: &str, channel: &str) -> Statement {
    let copied = Width::Grouped.copied();
    let values = parameters(copied);
    let times = shared_times(NOW);
    let notify = notify_one(channel, "$wake");
    let late = count_late(schema, IS_LATE);
    let text = format!(
        "WITH inserted AS (
            INSERT INTO {schema}.jobs (payload, {TIMES}, {copied}, claim_expires_at, joins_at)
            SELECT $payload, {TIMES}, {values}, {WAITING}, {JOINS_AT} FROM (SELECT {times} OFFSET 0) AS times ({TIMES})
            RETURNING id, queue, group_key, place, joins_at, {TIMES}
        ), checks AS (
            INSERT INTO {schema}.group_checks (queue, group_key, due_at, since, first_place)
            SELECT queue, group_key, joins_at, greatest(run_at, created_at), coalesce(place, id) FROM inserted
        )
        SELECT id, {notify}, {late} FROM inserted"
    );
    Statement::new(ENQUEUEING, &one_job_parameters(copied), text)
}

/// Inserts jobs that differ only in their `$payloads`. Returns the first id of each block of
/// [`IDS_PER_BLOCK`] jobs.
///
/// One id is drawn for each block, and all other values are sent once. `unnest` in the select list
/// streams the payloads in their order.
fn uniform(schema: &str, channel: &str, copied: &str) -> Statement {
    // The subquery makes the server compute the time once instead of for every row.
    let values = shared_values(&format!("(SELECT {NOW})"), copied);
    let notify = notify_one(channel, "$wake");
    let late = format!("$run_at < CASE WHEN $is_relative THEN 0 ELSE {NOW} END OR $expires <= 0");
    let late = count_late(schema, &late);
    let text = format!(
        "WITH heads AS MATERIALIZED (
             SELECT {schema}.next_job_id() AS id
             FROM generate_series(0, (cardinality($payloads) - 1) / {IDS_PER_BLOCK})
         ),
         inserted AS (
             INSERT INTO {schema}.jobs (id, payload, {TIMES}, {copied}) OVERRIDING SYSTEM VALUE
             SELECT (ARRAY(SELECT id FROM heads))[1 + nth / {IDS_PER_BLOCK}] + nth % {IDS_PER_BLOCK},
                 payload, {values}
             FROM (
                 SELECT unnest($payloads::bytea[]) AS payload,
                     generate_series(0, cardinality($payloads) - 1) AS nth
             ) AS given
         )
         SELECT id, {notify}, {late} FROM heads"
    );
    let parameters = format!("clock_offset, wake, payloads, {TIME_OPTIONS}, {copied}");
    Statement::new(ENQUEUEING, &parameters, text)
}

/// A subquery that unpacks the array arguments into one row per job, adding [`TIMES`] and the job's
/// one-based `ordinal`.
fn given(columns: &str) -> String {
    let run_at = saturating_add("now", "run_at");
    let sent = format!("payload, {TIME_OPTIONS}, {columns}");
    let arrays = parameters(&sent);
    let expires_at = saturating_add("now", "expires");
    format!(
        "(SELECT payload, CASE WHEN is_relative THEN {run_at} ELSE run_at END AS run_at, now AS created_at,
            {expires_at} AS expires_at, {columns}, ordinal
        FROM (SELECT {NOW} AS now OFFSET 0) AS clock, unnest({arrays})
            WITH ORDINALITY AS sent ({sent}, ordinal)) AS given"
    )
}

/// A CTE that inserts group checks for the `inserted` jobs that match `has_joined`.
fn checks(schema: &str, has_joined: &str) -> String {
    format!(
        "checks AS (
            INSERT INTO {schema}.group_checks (queue, group_key, due_at, since, first_place)
            SELECT queue, group_key, joins_at, greatest(run_at, created_at), min(coalesce(place, id)) FROM inserted
            WHERE {has_joined} GROUP BY 1, 2, 3, 4 ORDER BY 5
        )"
    )
}

/// Inserts jobs with differing options. Parks grouped jobs as the SQL function `insert_run` does.
fn any(schema: &str, channel: &str, width: Width) -> Statement {
    let copied = width.copied();
    let given = given(copied);
    let notify = notify_all(channel, "$wakes");
    let late = count_late(schema, IS_LATE);
    let (parking, parked, checks) = match width {
        Width::Common | Width::Rare => Default::default(),
        Width::Grouped => (
            ", claim_expires_at, joins_at",
            format!(
                ", CASE WHEN group_key IS NOT NULL THEN {WAITING} END, CASE WHEN group_key IS NOT NULL THEN {JOINS_AT} END"
            ),
            format!(", {}", checks(schema, "group_key IS NOT NULL")),
        ),
    };
    // The sort makes the ids follow the order of the jobs.
    let text = format!(
        "WITH inserted AS (
            INSERT INTO {schema}.jobs (payload, {TIMES}, {copied}{parking})
            SELECT payload, {TIMES}, {copied}{parked} FROM {given} ORDER BY ordinal
            RETURNING id, queue, group_key, place, joins_at, {TIMES}
        ){checks}
        SELECT id, {notify}, {late} FROM inserted ORDER BY id"
    );
    let parameters = format!("clock_offset, wakes, payload, {TIME_OPTIONS}, {copied}");
    Statement::new(ENQUEUEING, &parameters, text)
}

/// Inserts a fan-in. The first job is the follow-up and the rest are its members.
fn fan_in(schema: &str, channel: &str) -> Statement {
    let copied = Width::Grouped.copied();
    let text = template!(
        "insert/fan_in.sql",
        schema = schema,
        given = given(copied),
        times = TIMES,
        copied = copied,
        waiting = WAITING,
        never = NEVER,
        joins_at = JOINS_AT,
        checks_cte = checks(schema, &format!("joins_at < {NEVER}")),
        notify = notify_all(channel, "$wakes"),
        count_late = count_late(schema, IS_LATE),
    );
    let parameters = format!("{JOB_PARAMETERS}, member_queue, requeued, run_id");
    Statement::new(ENQUEUEING, &parameters, text)
}

/// Calls the SQL function for a row of [`given`].
fn put_keyed(schema: &str) -> String {
    format!(
        "{schema}.put_keyed(ROW(
                priority, run_at, max_attempts, created_at, expires_at, visibility_timeout_s, backoff_base_s, backoff_max_s,
                dead_letter_retention_s, queue, key, headers, payload, group_key, place
            ), policy, unique_for_s, $in_tx, true, longest_s)"
    )
}

/// Inserts unique jobs by calling `put_keyed` for each.
fn keyed(schema: &str, channel: &str) -> Statement {
    let columns = format!("{}, {KEY_OPTIONS}", Width::Grouped.copied());
    let given = given(&columns);
    let put = put_keyed(schema);
    let lock_timeout = set_lock_timeout();
    // `EXISTS` would stop at the first job, and the wake would then raise the lock timeout for the others.
    let changed = "(SELECT bool_or((result).wakes) FROM inserted)";
    let notify = notify_if(channel, changed, "$wakes");
    // Lock keys in sorted order so that batches can't deadlock. Grouped jobs are the exception,
    // because their ids must follow the caller's order. If two such batches deadlock, one hits the
    // lock timeout and is retried.
    let text = format!(
        "WITH sorted AS MATERIALIZED (
            SELECT * FROM {given} WHERE {lock_timeout}
            ORDER BY CASE WHEN group_key IS NOT NULL THEN ordinal END, queue COLLATE \"C\", key COLLATE \"C\", ordinal
        ), inserted AS MATERIALIZED (
            SELECT ordinal, {put} AS result FROM sorted
        )
        SELECT (result).id, (result).outcome, (result).wakes, {notify} FROM inserted ORDER BY ordinal"
    );
    Statement::waiting(ENQUEUEING, KEYED_PARAMETERS, text)
}

/// Like [`keyed`], for a batch whose keys are all new.
fn keyed_in_bulk(schema: &str, channel: &str) -> Statement {
    let copied = Width::Grouped.copied();
    let text = template!(
        "insert/keyed_in_bulk.sql",
        schema = schema,
        given = given(&format!("{copied}, {KEY_OPTIONS}")),
        lock_timeout = set_lock_timeout(),
        times = TIMES,
        copied = copied,
        notify = notify_all(channel, "$wakes"),
        count_late = count_late(schema, IS_LATE),
    );
    Statement::waiting(ENQUEUEING, KEYED_PARAMETERS, text)
}
