//! The migrations that upgrade an existing schema.
//!
//! A released migration's output never changes, because migration tools verify checksums. Only
//! an unreleased one may therefore refer to the current functions and triggers. Before a release,
//! `.ci/freeze-migrations` replaces those references with the definitions.
//!
//! The *revision* of a schema is its last migration. Its *version* is the last migration that a
//! release must know to open it. A migration sets the version to the previous release's revision,
//! which allows a rolling deploy and its rollback. A new schema's version equals its revision.

use std::ops::RangeInclusive;

use alkstore::Migration;

use super::Schema;
use super::functions::with_definitions;

/// The migrations, numbered from 1. They are SQL with placeholders for [`Schema::text`] and, until
/// they are released, for [`with_definitions`].
pub(super) const MIGRATIONS: &[&str] = &[
    include_str!("../../migrations/01_tables.sql"),
    include_str!("../../migrations/02_unique_jobs.sql"),
    include_str!("../../migrations/03_paused_queues.sql"),
    include_str!("../../migrations/04_late_jobs.sql"),
    include_str!("../../migrations/05_consumers.sql"),
    include_str!("../../migrations/06_schedule_backoff.sql"),
    include_str!("../../migrations/07_lock_leases.sql"),
    include_str!("../../migrations/08_staged_events.sql"),
    include_str!("../../migrations/09_reserved_ids.sql"),
    include_str!("../../migrations/10_policies.sql"),
    include_str!("../../migrations/11_cron.sql"),
    include_str!("../../migrations/12_sql_producers.sql"),
    include_str!("../../migrations/13_activity.sql"),
    include_str!("../../migrations/14_consumer_order.sql"),
    include_str!("../../migrations/15_streams_in_transactions.sql"),
    include_str!("../../migrations/16_dead_progress.sql"),
    include_str!("../../migrations/17_key_notes.sql"),
    include_str!("../../migrations/18_schedule_rules.sql"),
    include_str!("../../migrations/19_death_notices.sql"),
    include_str!("../../migrations/20_fan_ins_and_group_rates.sql"),
    include_str!("../../migrations/21_runs.sql"),
    include_str!("../../migrations/22_bookmarks.sql"),
    include_str!("../../migrations/23_free_slots.sql"),
    include_str!("../../migrations/24_append_trigger.sql"),
    include_str!("../../migrations/25_workflow_control.sql"),
    include_str!("../../migrations/26_sagas.sql"),
    include_str!("../../migrations/27_consumer_failures.sql"),
    include_str!("../../migrations/28_long_retries.sql"),
    include_str!("../../migrations/29_claim_stamps.sql"),
    include_str!("../../migrations/30_lock_tokens.sql"),
    include_str!("../../migrations/31_event_stamps.sql"),
    include_str!("../../migrations/32_table_settings.sql"),
    include_str!("../../migrations/33_fixed_version.sql"),
];

/// The migrations that leave the version alone. The CLI prints a comment above each of them, so
/// changing this range would change the checksums that users' tools hold.
const ADDITIVE: RangeInclusive<i64> = 5..=32;

/// Returns the revisions at which an upgrade from `start` commits on its way, for the reason given at the top of
/// the migration after each. Migrations up to 22 lock the tables of jobs, streams and locks together anyway.
pub(super) fn intermediate_commits(start: i64) -> impl Iterator<Item = i64> {
    [22..23, 22..28, 22..29, 22..30, 1..31]
        .into_iter()
        .filter(move |starts| starts.contains(&start))
        .map(|starts| starts.end)
}

/// Revision that this crate needs, and the greatest version that it opens.
#[allow(clippy::cast_possible_wrap, reason = "the list is short")]
pub(crate) const NEWEST: i64 = MIGRATIONS.len() as i64;

/// Returns the migrations that a schema at `revision` lacks.
pub(super) fn after(revision: i64) -> impl Iterator<Item = String> {
    let applied = usize::try_from(revision).unwrap_or(0);
    MIGRATIONS
        .iter()
        .copied()
        .skip(applied)
        .map(with_definitions)
}

impl Schema {
    pub(crate) fn migrations(&self) -> Vec<Migration> {
        let migration = |(number, sql): (_, String)| {
            if ADDITIVE.contains(&number) {
                Migration::additive(number, self.text(&sql))
            } else {
                Migration::new(number, self.text(&sql))
            }
        };
        (1..).zip(after(0)).map(migration).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The version in development, and the number of migrations that were released before it. After
    /// the next version bump, the test checks every migration until someone updates this constant.
    const IN_DEVELOPMENT: (&str, usize) = ("0.2.0", 32);

    #[test]
    fn released_migrations_do_not_refer_to_current_definitions() {
        let released = match IN_DEVELOPMENT {
            (env!("CARGO_PKG_VERSION"), count) => &MIGRATIONS[..count],
            _ => MIGRATIONS,
        };
        for (number, sql) in (1..).zip(released) {
            assert!(
                with_definitions(sql) == *sql,
                "migration {number} refers to a definition that may change: run \
                 .ci/freeze-migrations if it is released, or else update IN_DEVELOPMENT"
            );
        }
    }

    #[test]
    fn migrations_only_refer_to_functions_that_exist() {
        for (number, sql) in (1..).zip(after(0)) {
            let unknown = sql.lines().find(|line| line.contains("{function "));
            assert_eq!(unknown, None, "in migration {number}");
        }
    }
}
