//! SQL that refuses claims and events which a failover has lost. See `docs/decisions/lost-commits.md`.
//!
//! A server can't lose its own commits while it runs. So each check first compares the given stamp
//! with this server's, which is a constant in the plan, and only reads a row if they differ.

use alkstore::engine::Stamp;

/// Masks for the fields of a packed claim. Core's `engine/stamp.rs` defines and explains the layout.
const STAMP_MASK: i64 = (1 << Stamp::BITS) - 1;
const STEP_MASK: i64 = (1 << Stamp::STEP_BITS) - 1;

/// Larger counts are looked up in the job's row. This leaves 32 bits in which another server's stamp can differ.
const SMALL_COUNT: i64 = 1 << 16;

/// Returns the values of the layout's placeholders in `schema/functions/stamps.sql`.
pub(crate) fn placeholders() -> Vec<(&'static str, String)> {
    vec![
        ("stamp_bits", Stamp::BITS.to_string()),
        ("highest_stamp_bit", (Stamp::BITS - 1).to_string()),
        ("stamp_mask", STAMP_MASK.to_string()),
        ("step_mask", STEP_MASK.to_string()),
    ]
}

/// Converts a `ClaimId`'s `claims` to a value for comparing with `attempts + released`. A lost claim gives -1.
///
/// This needs no lock, because a row's stamp only changes together with its count.
pub(crate) fn claim_count(schema: &str, job: &str, claims: &str) -> String {
    let own_count = own_count(schema, claims);
    format!(
        "CASE WHEN {own_count} < {SMALL_COUNT} THEN {own_count} ELSE {schema}.find_claim_count({job}, {claims}) END"
    )
}

/// Like [`claim_count`] for job `$id` and claim `$claims`. Also gives -1 if the worker must check the job's children again.
/// `applies` is an SQL condition that selects the writes which depend on that check.
pub(crate) fn claim_count_after_children(schema: &str, applies: &str) -> String {
    let own_count = own_count(schema, "$claims");
    format!(
        "CASE WHEN {own_count} < {SMALL_COUNT} THEN {own_count} WHEN $claims < 0 AND {applies} AND {schema}.may_misjudge_children($id) THEN -1
            ELSE {schema}.find_claim_count($id, $claims) END"
    )
}

/// A condition that is only true if this server made the claim.
pub(crate) fn is_own_claim(schema: &str, claims: &str) -> String {
    format!("{} < {SMALL_COUNT}", own_count(schema, claims))
}

fn own_count(schema: &str, claims: &str) -> String {
    format!("(({claims} & {STAMP_MASK}) # {schema}.server_stamp())")
}

/// Applies [`claim_count`] to two arrays.
pub(crate) fn claim_counts(schema: &str, jobs: &str, claims: &str) -> String {
    let count = claim_count(schema, "job", "claims");
    format!(
        "ARRAY(SELECT {count} FROM (SELECT unnest({jobs}::bigint[]) AS job, unnest({claims}::bigint[]) AS claims) AS stamped)"
    )
}

/// A condition that is false if this event of `$stream` was lost. A stamp of 0 isn't checked.
pub(crate) fn event_survives(schema: &str, offset: &str, stamp: &str) -> String {
    format!(
        "({stamp} IN (0, {schema}.server_stamp()) OR {schema}.event_survives($stream, {offset}, {stamp}))"
    )
}
