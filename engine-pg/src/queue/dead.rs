//! Moves to dead storage.

use super::job::KEPT;
use super::unique::end_key;
use crate::notify::notify_if;
use crate::sql::saturating_add;

/// The subqueries `deleted` and `moved`, which move the jobs of `dying (id, last_error)` to dead
/// storage at `clock.now`. Jobs that do not satisfy `condition` are deleted only, and those without an error
/// are done.
pub(super) fn move_to_dead(schema: &str, condition: &str) -> String {
    let now = "(SELECT now FROM clock)";
    let (purge_at, end_key) = (
        saturating_add(now, "dead_letter_retention_s"),
        end_key(
            schema,
            now,
            "id IN (SELECT id FROM dying WHERE last_error IS NULL)",
        ),
    );
    format!(
        "deleted AS (
             DELETE FROM {schema}.jobs
             WHERE id = ANY (ARRAY(SELECT id FROM dying))
             RETURNING {KEPT}, {end_key}
         ),
         moved AS (
             INSERT INTO {schema}.dead_jobs ({KEPT}, died_at, purge_at, last_error)
             SELECT {KEPT}, {now}, {purge_at}, dying.last_error
             FROM deleted JOIN dying USING (id) WHERE {condition}
         )"
    )
}

/// The columns of a statement with [`move_to_dead`]: `next_run`, as [`end_key`] has it for each job, and
/// the `NOTIFY` for it.
pub(super) fn next_run(channel: &str, wakes: &str) -> String {
    let next_run = "EXISTS (SELECT FROM deleted WHERE next_run)";
    let notify = notify_if(channel, next_run, wakes);
    format!("{next_run} AS next_run, {notify}")
}
