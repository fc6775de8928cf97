//! Writes in the message of a commit, which saves their round trip.
//!
//! Such a message has no parameters, so the statements are prepared in SQL. Only an error keeps the rest of it from committing, and
//! plain SQL cannot raise one: for a lost claim, each casts a text to a number.

use alkstore::StepKind;
use alkstore::engine::{ClaimId, NewStep};
use alkstore::testing::Clock;

use crate::sql::{NOW, literal};

const LOST: &str = "lost the claim of job ";

/// Returns SQL that prepares the statements in a session.
pub(crate) fn prepare(schema: &str, clock: &Clock) -> String {
    let prepare = format!(
        "PREPARE alkstore_ack (bigint, bigint, text, bigint) AS
        SELECT ('{LOST}' || $2 + has_ended::int)::int
        FROM {schema}.end_job({NOW}, $3, $2, 'done', $4, gives_way => true) WHERE NOT has_ended;
        PREPARE alkstore_step (bigint, bigint, text, bigint, bigint, text, bytea, boolean) AS
        SELECT ('{LOST}' || coalesce(until, $2))::int
        FROM {schema}.save_step({NOW}, $3, $2, $4, $5, $6, 'step', $7, NULL, NULL, $8) WHERE state = 'lost'; "
    );
    crate::clock::text(clock, prepare.into()).to_string()
}

/// Returns SQL that acks a claim or fails.
pub(super) fn ack(clock_offset: i64, claim: &ClaimId<'_>) -> String {
    format!("EXECUTE alkstore_ack ({}); ", of_claim(clock_offset, claim))
}

/// Returns SQL that stores a step or fails, if its value is null, a boolean or a number. The text of a statement may be
/// logged, so any other value must be a parameter.
pub(super) fn step(clock_offset: i64, step: &NewStep<'_>) -> Option<String> {
    let is_plain = |byte: &u8| byte.is_ascii_alphanumeric() || b"+-.".contains(byte);
    let value = step.value.filter(|value| value.iter().all(is_plain))?;
    let (value, name) = (str::from_utf8(value).ok()?, literal(step.name));
    let (claim, number, changes_job) = (
        of_claim(clock_offset, &step.claim),
        step.number,
        step.changes_job,
    );
    (step.kind == StepKind::Step).then(|| {
        format!("EXECUTE alkstore_step ({claim}, {number}, {name}, '{value}', {changes_job}); ")
    })
}

/// Returns `true` if one of these statements has failed a commit, because its claim does not hold.
pub(super) fn is_claim_lost(error: &sqlx::Error) -> bool {
    let error = error.as_database_error();
    error.is_some_and(|error| {
        error.code().as_deref() == Some("22P02") && error.message().contains(LOST)
    })
}

fn of_claim(clock_offset: i64, claim: &ClaimId<'_>) -> String {
    let (id, queue, claims) = (claim.id, literal(claim.queue), claim.claims);
    format!("{clock_offset}, {id}, {queue}, {claims}")
}
