//! Unique jobs, and the end of their keys.
//!
//! The functions of `schema/key_functions.sql` decide, since the right answer needs the latest
//! commits after each wait.

use alkstore::engine::{OnConflict, Results, Topic, UniqueJob};
use alkstore::{EnqueueOutcome, Enqueued, Result};
use sqlx::postgres::PgRow;

use super::insert::{ENQUEUEING, run_at};
use crate::Postgres;
use crate::notify::{OperationWakes, notify_if};
use crate::sql::{NOW, get, saturating_add, set_lock_timeout};
use crate::statement::{Arguments, Scope, Statement};

/// The column `next_run` of a deleted job: `true` if another job with its key has become live, or anything else
/// may wait for its end.
///
/// Each statement that deletes live jobs for good returns it. The server evaluates it for every row,
/// even if nothing reads it.
pub(super) fn end_key(schema: &str, now: &str, is_done: &str) -> String {
    let gated = end_gated(schema, now, "jobs.queue", is_done);
    format!(
        "greatest({gated},
            CASE WHEN unique_key IS NOT NULL THEN {schema}.end_key({now}, queue, unique_key, id) END
        ) AS next_run"
    )
}

/// The part of [`end_key`] for groups and policies. Every ack has it, because a policy may be newer than the claim.
pub(super) fn end_gated(schema: &str, now: &str, queue: &str, is_done: &str) -> String {
    format!(
        "CASE WHEN group_key IS NOT NULL OR (SELECT true FROM {schema}.policies WHERE policies.queue = {queue})
        THEN {schema}.end_gated({now}, jobs, {is_done}) END"
    )
}

/// Deletes the jobs that satisfy a condition, and ends their keys. Returns the columns `id` and
/// `next_run` of each job.
pub(super) fn delete_unique(
    schema: &str,
    channel: &str,
    condition: &str,
    wakes: &str,
    is_done: bool,
) -> String {
    let end_key = end_key(schema, &format!("(SELECT {NOW})"), &is_done.to_string());
    let notify = notify_if(channel, "EXISTS (SELECT FROM ended WHERE next_run)", wakes);
    format!(
        "WITH ended AS (
             DELETE FROM {schema}.jobs WHERE {condition} RETURNING id, {end_key}
         )
         SELECT id, next_run, {notify} FROM ended"
    )
}

/// Selects the live job of the key `$2` in the queue `$1`.
pub(super) fn find_unique(schema: &str) -> Statement {
    let text = format!(
        "SELECT job FROM {schema}.unique_keys WHERE queue = $1 AND key = $2 AND free_at IS NULL"
    );
    Statement::reading("reading a unique key", text)
}

/// Inserts jobs with keys; `$2` to `$18` are arrays with one value for each.
pub(super) fn insert_unique(schema: &str, channel: &str) -> Statement {
    let run_at = saturating_add("now", "run_at");
    let expires_at = saturating_add("now", "expires");
    let changed = "EXISTS (SELECT FROM inserted WHERE (result).wakes)";
    let notify = notify_if(channel, changed, "$19::text[]");
    let wait = set_lock_timeout(20);
    // All batches lock their keys in one order, so that they do not deadlock. Grouped jobs must get their ids in
    // the given order instead: a deadlock of two such batches ends with a lock timeout, and is retried.
    let text = format!(
        "WITH given AS MATERIALIZED (
             SELECT * FROM unnest(
                 $2::text[], $3::text[], $4::text[], $5::bigint[], $6::bytea[], $7::bool[],
                 $8::bigint[], $9::bigint[], $10::bigint[], $11::bigint[], $12::bigint[],
                 $13::bigint[], $14::bigint[], $15::bigint[], $16::text[], $17::text[], $18::bigint[]
             ) WITH ORDINALITY AS given (
                 policy, queue, key, unique_for, payload, is_relative,
                 run_at, priority, expires, visibility, attempts,
                 backoff, retention, backoff_max, headers, group_key, place, ordinal
             ) CROSS JOIN (SELECT {NOW} AS now) AS clock
             WHERE {wait}
             ORDER BY CASE WHEN group_key IS NOT NULL THEN ordinal END, queue COLLATE \"C\", key COLLATE \"C\", ordinal
         ),
         inserted AS MATERIALIZED (
             SELECT ordinal, {schema}.insert_keyed(
                 now, policy, queue, key, unique_for, payload,
                 CASE WHEN is_relative THEN {run_at} ELSE run_at END, priority, {expires_at},
                 visibility, attempts, backoff, retention, backoff_max, headers, group_key, place
            ) AS result FROM given
         )
         SELECT (result).id, (result).outcome, (result).wakes, {notify}
         FROM inserted ORDER BY ordinal"
    );
    Statement::waiting(ENQUEUEING, text)
}

/// Adds the arguments of [`insert_unique`] up to the wakes.
fn add_columns(arguments: Arguments, jobs: &[UniqueJob<'_>], in_tx: bool) -> Arguments {
    let policy = |job: &UniqueJob<'_>| match job.on_conflict {
        OnConflict::Keep if in_tx => "hold",
        OnConflict::Keep => "keep",
        OnConflict::Replace => "replace",
        OnConflict::RunAgain => "run_again",
    };
    arguments
        .add_column(jobs, policy)
        .add_column(jobs, |job| job.job.queue)
        .add_column(jobs, |job| job.key)
        .add_column(jobs, |job| job.unique_for_s)
        .add_column(jobs, |job| job.job.payload)
        .add_column(jobs, |job| run_at(&job.job).0)
        .add_column(jobs, |job| run_at(&job.job).1)
        .add_column(jobs, |job| job.job.priority)
        .add_column(jobs, |job| job.job.expires)
        .add_column(jobs, |job| job.job.settings.visibility_timeout_s)
        .add_column(jobs, |job| job.job.settings.max_attempts)
        .add_column(jobs, |job| job.job.settings.backoff_base_s)
        .add_column(jobs, |job| job.job.settings.dead_letter_retention_s)
        .add_column(jobs, |job| job.job.settings.backoff_max_s)
        .add_column(jobs, |job| job.job.group_and_headers().1)
        .add_column(jobs, |job| Some(job.job.group_and_headers().0?.name))
        .add_column(jobs, |job| job.job.group_and_headers().0?.place)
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

impl Postgres {
    pub(super) async fn enqueue_unique(
        &self,
        scope: Scope<'_>,
        jobs: &[UniqueJob<'_>],
    ) -> Result<Results<Enqueued>> {
        if jobs.is_empty() {
            return Ok(Results::new());
        }
        let (inner, statements) = (self.inner(), &self.inner().statements.queue);
        let in_tx = matches!(scope, Scope::InTx(_));
        let topics = jobs.iter().map(|job| Topic::queue(job.job.queue));
        let wakes = OperationWakes::new(inner, &scope, topics).if_any("wakes");
        let arguments = |wakes: &[String]| add_columns(inner.arguments(), jobs, in_tx).add(wakes);
        let insert = [&statements.insert_unique];
        let rows = wakes.run(scope, &insert, arguments).await?;
        rows.iter().map(enqueued).collect()
    }

    /// Runs a statement that ends jobs of a queue and has the column `next_run`. Its last argument, the
    /// wakes for the next run of a key, is added here.
    pub(super) async fn end_jobs(
        &self,
        scope: Scope<'_>,
        statement: &Statement,
        queue: &str,
        arguments: impl Fn() -> Arguments + Send + Sync,
    ) -> Result<Vec<PgRow>> {
        let wakes = OperationWakes::new(self.inner(), &scope, [Topic::queue(queue)]);
        let arguments = |wakes: &[String]| arguments().add(wakes);
        let wakes = wakes.if_any("next_run");
        wakes.run(scope, &[statement], arguments).await
    }
}
