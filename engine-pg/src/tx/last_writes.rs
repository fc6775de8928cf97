//! Sending an ack or workflow step in the same message as `COMMIT`, to save a round trip.
//!
//! A multi-statement message can't have bind parameters, so the writes use SQL's `PREPARE` and
//! `EXECUTE` with literal arguments.
//!
//! If the job's claim was lost, the transaction must not commit. Only an error stops the rest of
//! the message, and plain SQL has no `RAISE`. So each statement forces an error by casting [`LOST`]
//! to a boolean, which [`is_claim_lost`] then recognizes.

use std::fmt::{Display, Write as _};
use std::sync::LazyLock;

use alkstore::StepKind;
use alkstore::engine::{ClaimId, NewStep};
use alkstore::testing::Clock;

use super::role;
use crate::mark::retake;
use crate::sql::{NOW, literal};
use crate::stamp::claim_count;
use crate::statement::{Sql, number_parameters};

const LOST: &str = "lost the claim of job ";

/// Precedes each write. It can't be part of the write, because Postgres checks a statement's
/// privileges before running it.
const RESTORE_ROLE: &str = "EXECUTE alkstore_role";

/// A write that sessions prepare.
struct Prepared {
    name: &'static str,
    /// The name and type of each parameter, in order. The two keys of the session's lease mark follow.
    parameters: &'static [(&'static str, &'static str)],
}

const ACK: Prepared = Prepared {
    name: "alkstore_ack",
    parameters: &[
        ("clock_offset", "bigint"),
        ("id", "bigint"),
        ("queue", "text"),
        ("claims", "bigint"),
    ],
};

const STEP: Prepared = Prepared {
    name: "alkstore_step",
    parameters: &[
        ("clock_offset", "bigint"),
        ("id", "bigint"),
        ("queue", "text"),
        ("claims", "bigint"),
        ("number", "bigint"),
        ("name", "text"),
        ("value", "bytea"),
        ("changes_job", "boolean"),
    ],
};

impl Prepared {
    /// Prepares a statement that evaluates `write`, which must be true unless job `$id` has lost its
    /// claim, and then resumes the handler's role. `CASE` guarantees that order. It also takes the
    /// session's lease mark again.
    fn prepare(&self, write: &str) -> String {
        let write_or_fail =
            format!("CASE WHEN {write} THEN 'true' ELSE '{LOST}' || $id END::boolean");
        let text = format!(
            "SELECT WHERE CASE WHEN {} THEN NULL WHEN {write_or_fail} THEN {} END IS NOT NULL",
            retake("$first_key, $second_key"),
            role::RESUME
        );
        let mark = [("first_key", "int"), ("second_key", "int")];
        let (names, types): (Vec<_>, Vec<_>) = self.parameters.iter().copied().chain(mark).unzip();
        let text = number_parameters(&names.join(", "), &text);
        format!("PREPARE {} ({}) AS {text}", self.name, types.join(", "))
    }

    /// Executes the statement. The arguments and `mark` are SQL.
    fn execute(&self, arguments: &[(&str, &dyn Display)], mark: &str) -> String {
        debug_assert_eq!(
            Vec::from_iter(arguments.iter().map(|(name, _)| *name)),
            Vec::from_iter(self.parameters.iter().map(|(name, _)| *name)),
            "the bound names differ from the declared ones"
        );
        let mut sql = format!("{RESTORE_ROLE}; EXECUTE {} (", self.name);
        for (_, value) in arguments {
            write!(sql, "{value}, ").ok();
        }
        sql + mark + "); "
    }
}

/// Returns SQL that prepares the statements in a session.
pub(crate) fn prepare(schema: &str, store_role: &str, clock: &Clock) -> String {
    let restore_role = role::restore(store_role);
    let count = claim_count(schema, "$id", "$claims");
    let ack = ACK.prepare(&format!(
        "{schema}.ack_handled({NOW}, $queue, $id, {count})"
    ));
    let step = STEP.prepare(&format!(
        "({schema}.save_step({NOW}, $queue, $id, {count}, $number, $name, 'step', $value, NULL, NULL, $changes_job)).state IS DISTINCT FROM 'lost'"
    ));
    // Even preparing the writes requires access to the schema.
    let prepare = format!(
        "PREPARE alkstore_role AS {restore_role}{RESTORE_ROLE};
        {ack};
        {step}; "
    );
    crate::clock::text(clock, prepare.into()).to_string()
}

/// Returns a write that acks a job, or raises an error if the claim was lost.
pub(super) fn ack(clock_offset: i64, mark: &str, claim: &ClaimId<'_>) -> LastWrites {
    let sql = ACK.execute(
        &[
            ("clock_offset", &clock_offset),
            ("id", &claim.id),
            ("queue", &literal(claim.queue)),
            ("claims", &claim.claims),
        ],
        mark,
    );
    LastWrites { sql, value: None }
}

/// The writes that a transaction will send with its commit.
#[derive(Default)]
pub(super) struct LastWrites {
    pub(super) sql: String,
    /// A step's value that must be sent first, with [`SEND_VALUE`].
    pub(super) value: Option<Vec<u8>>,
}

/// Passes a bind parameter to the commit's message through a setting. Unlike saving the step
/// directly, this works under any [`role`].
pub(super) static SEND_VALUE: LazyLock<Sql> = LazyLock::new(|| {
    let text = "SELECT set_config('alkstore.step_value', encode($value, 'hex'), true) IS NULL";
    Sql::new("value", text)
});

/// Returns a write that saves an ordinary step, or raises an error if the claim was lost.
///
/// SQL text may be logged, so it only includes a value that is null or a boolean. A number can be
/// a secret, such as a login code.
pub(super) fn step(clock_offset: i64, mark: &str, step: &NewStep<'_>) -> Option<LastWrites> {
    let bytes = step.value.filter(|_| step.kind == StepKind::Step)?;
    let (argument, value) = if matches!(bytes, b"null" | b"true" | b"false") {
        (literal(str::from_utf8(bytes).ok()?), None)
    } else {
        (
            "decode(current_setting('alkstore.step_value'), 'hex')".to_owned(),
            Some(bytes.to_vec()),
        )
    };
    let sql = STEP.execute(
        &[
            ("clock_offset", &clock_offset),
            ("id", &step.claim.id),
            ("queue", &literal(step.claim.queue)),
            ("claims", &step.claim.claims),
            ("number", &step.number),
            ("name", &literal(step.name)),
            ("value", &argument),
            ("changes_job", &step.changes_job),
        ],
        mark,
    );
    Some(LastWrites { sql, value })
}

/// Returns whether a commit failed because one of these statements found its claim lost.
pub(super) fn is_claim_lost(error: &sqlx::Error) -> bool {
    let error = error.as_database_error();
    error.is_some_and(|error| {
        error.code().as_deref() == Some("22P02") && error.message().contains(LOST)
    })
}
