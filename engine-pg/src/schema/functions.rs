//! Assembling the SQL functions in `functions/`, and verifying the installed ones against them.
//!
//! # Changing a function
//!
//! Any change to a function needs a migration, even if it only affects a comment in the body or an
//! SQL fragment that the function shares with the engine. See "Adding a migration" in
//! `docs/decisions/compatibility.md`. Parameters keep their released names, which
//! `CREATE OR REPLACE` can't change.
//!
//! Names in braces are placeholders, filled in by `queue/functions.rs`, `stamp.rs`, `stream.rs`,
//! [`FUNCTIONS`] and [`Schema::text`].
//!
//! # Verification
//!
//! The schema's revision doesn't prove that its functions are right. Their bodies contain the
//! schema's name, so a rename breaks them, and a copy of the tables may not include them. They can
//! also have been edited. We therefore compare the bodies whenever a store is opened. See
//! `docs/decisions/compatibility.md`.

use std::sync::LazyLock;

use alkstore::engine::Topic;
use sqlx::PgConnection;

use super::Schema;
use super::migrations::NEWEST;
use super::reserve::RESERVED_IDS;
use crate::notify::HAS_ROOM;
use crate::queue::watermark::TOOK_LONG;
use crate::sql::{last_value, literal};
use crate::stamp::{self, claim_count};
use crate::statement::{Sql, arguments};
use crate::template::fill;
use crate::wake::{NO_SENDER, encode};
use crate::{queue, statement, stream};

/// The files in the order in which they run. A `GRANT` must come after the functions that it names.
/// `claim_quiet` is defined next to its caller, in `queue/claim/quiet.sql`.
const FILES: &[&str] = &[
    include_str!("functions/triggers_and_revision.sql"),
    include_str!("functions/unique_jobs.sql"),
    include_str!("functions/end_jobs.sql"),
    include_str!("functions/find_jobs.sql"),
    include_str!("functions/groups.sql"),
    include_str!("functions/fan_ins.sql"),
    include_str!("functions/workflows.sql"),
    include_str!("functions/suspension_backfill.sql"),
    include_str!("functions/workflow_control.sql"),
    include_str!("functions/repairs.sql"),
    include_str!("functions/sagas.sql"),
    include_str!("functions/replacements.sql"),
    include_str!("functions/early_signals.sql"),
    include_str!("functions/dead_keys.sql"),
    include_str!("functions/policies.sql"),
    include_str!("functions/gated_acks.sql"),
    include_str!("functions/claim_helpers.sql"),
    include_str!("functions/group_rates.sql"),
    include_str!("functions/gated_claims.sql"),
    include_str!("functions/death_notices.sql"),
    include_str!("functions/sql_producers.sql"),
    include_str!("functions/commands.sql"),
    include_str!("functions/staged_events.sql"),
    include_str!("functions/streams.sql"),
    include_str!("functions/reserved_ids.sql"),
    include_str!("functions/stamps.sql"),
];

const TRIGGERS: &str = include_str!("triggers.sql");
pub(super) const AUTOVACUUM: &str = include_str!("autovacuum.sql");

const CREATE: &str = "CREATE OR REPLACE FUNCTION {schema}.";

/// SQL that creates all functions, triggers and grants. Like a migration, it still contains the
/// placeholders for [`Schema::text`].
pub(super) static FUNCTIONS: LazyLock<String> = LazyLock::new(|| {
    let wake = |topic| literal(&encode(NO_SENDER, topic));
    let mut values = vec![
        ("reserved_ids", RESERVED_IDS.to_string()),
        (
            "last_server",
            "{inner_quote}{schema}.last_server_seq{inner_quote}".into(),
        ),
        ("last_job_id", last_value("{job_ids}")),
        ("revision", NEWEST.to_string()),
        ("claim_count", claim_count("{schema}", "job", "claims")),
        (
            "claim_count_of_row",
            claim_count("{schema}", "id", "claims"),
        ),
        ("statement_tag", statement::TAG.into()),
        ("took_long", TOOK_LONG.into()),
        ("has_room", HAS_ROOM.into()),
        ("queue_wake", wake(Topic::queue(""))),
        ("stream_wake", wake(Topic::stream(""))),
    ];
    values.extend(queue::placeholders());
    values.extend(stamp::placeholders());
    values.extend(stream::placeholders());
    fill(&FILES.join("\n"), &values)
        + &queue::quiet_claim_function()
        + "\n"
        + TRIGGERS
        + "\n"
        + include_str!("draw_triggers.sql")
});

/// A function in [`FUNCTIONS`].
struct Definition {
    name: &'static str,
    /// Everything from the name to the start of the body.
    head: &'static str,
    body: &'static str,
}

impl Definition {
    fn statement(&self) -> String {
        [CREATE, self.head, "{quote}", self.body, "{quote};"].concat()
    }
}

fn definitions() -> impl Iterator<Item = &'static Definition> {
    // Parsed once, because test suites open a store for each test, in unoptimized builds.
    static DEFINITIONS: LazyLock<Vec<Definition>> = LazyLock::new(|| {
        let parse = |function: &'static str| {
            let (head, rest) = function.split_once("{quote}")?;
            let (body, _) = rest.split_once("{quote}")?;
            let (name, _) = head.split_once('(')?;
            Some(Definition { name, head, body })
        };
        FUNCTIONS.split(CREATE).skip(1).filter_map(parse).collect()
    });
    DEFINITIONS.iter()
}

/// Returns the names of all functions.
pub(super) fn names() -> impl Iterator<Item = &'static str> {
    definitions().map(|function| function.name)
}

/// Replaces each `{function name}` in an unreleased migration with that function's definition,
/// and `{autovacuum}` and `{triggers}` with those files.
pub(super) fn with_definitions(migration: &str) -> String {
    let functions = migration.split("{function ").skip(1).filter_map(|rest| {
        let (name, _) = rest.split_once('}')?;
        let function = definitions().find(|function| function.name == name)?;
        Some((format!("function {name}"), function.statement()))
    });
    let files = [("autovacuum", AUTOVACUUM), ("triggers", TRIGGERS)];
    let files = files.map(|(name, sql)| (name.to_owned(), sql.to_owned()));
    fill(migration, &Vec::from_iter(functions.chain(files)))
}

/// How the installed functions differ from this release's.
#[derive(Debug, Default)]
pub(super) struct Functions {
    /// Functions that don't exist, or that still use the schema's previous name.
    pub(super) missing: Vec<&'static str>,
    /// SQL that replaces the functions whose bodies differ, without touching tables or grants.
    pub(super) replacements: String,
}

impl Schema {
    pub(super) async fn compare_functions(
        &self,
        connection: &mut PgConnection,
    ) -> sqlx::Result<Functions> {
        let names = Vec::from_iter(names());
        let bodies = Vec::from_iter(definitions().map(|function| self.text(function.body)));
        // The application may have overloads with the same names, so any matching body is enough.
        let text = "SELECT (
                SELECT bool_or(prosrc = body) FROM pg_proc
                WHERE pronamespace = (SELECT oid FROM pg_namespace WHERE nspname = $schema) AND proname = name::name
                    AND (strpos(prosrc, $prefix) > 0 OR strpos(body, $prefix) = 0)
            ) FROM unnest($names, $bodies) WITH ORDINALITY AS given (name, body, ordinal) ORDER BY ordinal";
        let prefix = format!(" {}.", self.quoted());
        let query = Sql::new("names, bodies, schema, prefix", text).query_scalar(arguments![
            names,
            bodies,
            schema = &self.name,
            prefix
        ])?;
        let are_same: Vec<Option<bool>> = query.persistent(false).fetch_all(connection).await?;
        let mut functions = Functions::default();
        for (function, is_same) in definitions().zip(are_same) {
            match is_same {
                None => functions.missing.push(function.name),
                Some(false) => functions.replacements += &(function.statement() + "\n"),
                Some(true) => {}
            }
        }
        Ok(functions)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_migration_can_refer_to_any_function() {
        assert_eq!(names().count(), FUNCTIONS.matches(CREATE).count());
        for name in names() {
            let expanded = with_definitions(&format!("{{function {name}}}\nSELECT 1;\n"));
            let statement = expanded
                .strip_suffix("\nSELECT 1;\n")
                .expect("the next line is kept");
            assert!(
                statement.starts_with(&format!("{CREATE}{name}(")),
                "{statement}"
            );
            assert!(statement.ends_with("{quote};"), "{statement}");
            assert!(FUNCTIONS.contains(statement), "{statement}");
        }
    }

    #[test]
    fn a_migration_can_refer_to_the_triggers() {
        assert_eq!(
            with_definitions("{triggers}\nSELECT 1;\n"),
            format!("{TRIGGERS}\nSELECT 1;\n")
        );
    }
}
