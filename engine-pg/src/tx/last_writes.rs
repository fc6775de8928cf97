//! Sending an ack or workflow step in the same message as `COMMIT`, to save a round trip.
//!
//! A multi-statement message can't have bind parameters, so the writes use SQL's `PREPARE` and
//! `EXECUTE` with literal arguments.
//!
//! If the job's claim was lost, the transaction must not commit. Only an error stops the rest of
//! the message, and plain SQL has no `RAISE`. So each statement forces an error by casting [`LOST`]
//! to a boolean, which [`is_claim_lost`] then recognizes.

use alkstore::StepKind;
use alkstore::engine::{ClaimId, NewStep};
use alkstore::testing::Clock;

use super::role;
use crate::mark::retake;
use crate::sql::{NOW, literal};
use crate::stamp::claim_count;

const LOST: &str = "lost the claim of job ";

/// Precedes each write. It can't be part of the write, because Postgres checks a statement's
/// privileges before running it.
const RESTORE_ROLE: &str = "EXECUTE alkstore_role";

/// Returns SQL that prepares the statements in a session.
pub(crate) fn prepare(schema: &str, store_role: &str, clock: &Clock) -> String {
    let restore_role = role::restore(store_role);
    let count = claim_count(schema, "$2", "$4");
    let ack = statement(
        "$5, $6",
        &format!("{schema}.ack_handled({NOW}, $3, $2, {count})"),
    );
    let step = statement(
        "$9, $10",
        &format!(
            "({schema}.save_step({NOW}, $3, $2, {count}, $5, $6, 'step', $7, NULL, NULL, $8)).state IS DISTINCT FROM 'lost'"
        ),
    );
    // Even preparing the writes requires access to the schema.
    let prepare = format!(
        "PREPARE alkstore_role AS {restore_role}{RESTORE_ROLE};
        PREPARE alkstore_ack (bigint, bigint, text, bigint, int, int) AS {ack};
        PREPARE alkstore_step (bigint, bigint, text, bigint, bigint, text, bytea, boolean, int, int) AS {step}; "
    );
    crate::clock::text(clock, prepare.into()).to_string()
}

/// Returns a statement that evaluates `write`, which must be true unless job `$2` has lost its
/// claim, and then resumes the handler's role. `CASE` guarantees that order. It also takes the session's
/// lease mark again, whose keys are the parameters `mark`.
fn statement(mark: &str, write: &str) -> String {
    let write_or_fail = format!("CASE WHEN {write} THEN 'true' ELSE '{LOST}' || $2 END::boolean");
    format!(
        "SELECT WHERE CASE WHEN {} THEN NULL WHEN {write_or_fail} THEN {} END IS NOT NULL",
        retake(mark),
        role::RESUME
    )
}

/// Returns a write that acks a job, or raises an error if the claim was lost.
pub(super) fn ack(clock_offset: i64, mark: &str, claim: &ClaimId<'_>) -> LastWrites {
    let sql = format!(
        "{RESTORE_ROLE}; EXECUTE alkstore_ack ({}, {mark}); ",
        claim_arguments(clock_offset, claim)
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
pub(super) const SEND_VALUE: &str =
    "SELECT set_config('alkstore.step_value', encode($1, 'hex'), true) IS NULL";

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
    let claim = claim_arguments(clock_offset, &step.claim);
    let name = literal(step.name);
    let sql = format!(
        "{RESTORE_ROLE}; EXECUTE alkstore_step ({claim}, {}, {name}, {argument}, {}, {mark}); ",
        step.number, step.changes_job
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

fn claim_arguments(clock_offset: i64, claim: &ClaimId<'_>) -> String {
    let id = claim.id;
    let queue = literal(claim.queue);
    let claims = claim.claims;
    format!("{clock_offset}, {id}, {queue}, {claims}")
}
