//! The statements on a job's path, and the unique and fan-in inserts. See [`sql_snapshot`].
#![allow(clippy::unwrap_used, reason = "a panic is how a test fails")]

use super::Statements;
use super::row::Width;
use crate::notify::internal_channel;
use crate::schema_name::Schema;
use crate::sql_snapshot::{Example, check};

const EXAMPLES: &[Example] = &[
    ("queue", "text", "'mail'"),
    ("queues", "text[]", "'{mail}'"),
    ("id", "bigint", "1"),
    ("claims", "bigint", "1"),
    ("ids", "bigint[]", "'{1}'"),
    ("claim_counts", "bigint[]", "'{1}'"),
    ("payload", "bytea", "'1'"),
    ("payloads", "bytea[]", "'{1,2}'"),
    ("is_relative", "boolean", "true"),
    ("run_at", "bigint", "0"),
    ("priority", "bigint", "0"),
    ("purge_quota", "bigint", "0"),
    ("expires", "bigint", "NULL"),
    ("dead_letter_retention_s", "bigint", "NULL"),
    ("max_bytes", "bigint", "NULL"),
    ("free_slots", "bigint", "NULL"),
    ("visibility_timeout_s", "bigint", "300"),
    ("extend", "bigint", "300"),
    ("max_attempts", "bigint", "3"),
    ("backoff_base_s", "bigint", "5"),
    ("worker", "text", "'worker-1'"),
    ("workers", "text[]", "'{worker-1,worker-2}'"),
    ("totals", "bigint[]", "'{2,5}'"),
    ("max_jobs", "bigint", "8"),
    ("max_job_bytes", "bigint", "1000000"),
    ("has_policy", "boolean", "false"),
    ("saw_old_snapshot", "boolean", "false"),
    ("handled", "int", "1"),
    ("starts", "bigint[]", "'{}'"),
    ("levels", "bigint[]", "'{}'"),
    ("delays", "bigint[]", "'{5}'"),
    ("errors", "text[]", "'{timeout}'"),
    ("outputs", "bytea[]", "'{}'"),
];

/// One job, for the inserts that take an array for each option.
const ARRAY_EXAMPLES: &[Example] = &[
    ("member_queue", "text", "'mail'"),
    ("requeued", "bigint", "NULL"),
    ("run_id", "bigint", "NULL"),
    ("in_tx", "boolean", "false"),
    ("payload", "bytea[]", "'{1}'"),
    ("is_relative", "boolean[]", "'{true}'"),
    ("queue", "text[]", "'{mail}'"),
    ("key", "text[]", "'{mail}'"),
    ("policy", "text[]", "'{keep}'"),
    ("headers", "text[]", "'{NULL}'"),
    ("group_key", "text[]", "'{NULL}'"),
    ("run_at", "bigint[]", "'{0}'"),
    ("priority", "bigint[]", "'{0}'"),
    ("unique_for_s", "bigint[]", "'{0}'"),
    ("visibility_timeout_s", "bigint[]", "'{5}'"),
    ("max_attempts", "bigint[]", "'{5}'"),
    ("backoff_base_s", "bigint[]", "'{5}'"),
    ("expires", "bigint[]", "'{NULL}'"),
    ("dead_letter_retention_s", "bigint[]", "'{NULL}'"),
    ("backoff_max_s", "bigint[]", "'{NULL}'"),
    ("place", "bigint[]", "'{NULL}'"),
    ("longest_s", "bigint[]", "'{NULL}'"),
];

fn statements() -> Statements {
    let channel = internal_channel(&Schema::new("alkstore").unwrap());
    Statements::new("alkstore", &channel)
}

#[test]
fn statements_on_a_jobs_path_match_their_snapshots() {
    let Statements {
        inserts,
        claims,
        leases,
        acks,
        ..
    } = statements();
    let common = Width::Common as usize;
    for (name, statement) in [
        ("send", &inserts.immediate[common]),
        ("send_delayed", &inserts.one[common]),
        ("send_batch", &inserts.uniform[common]),
        ("claim_quiet", &claims.from_start.quiet),
        ("claim_fast_path", &claims.from_start.fast_path),
        (
            "claim_fast_path_from_watermarks",
            &claims.from_watermarks.fast_path,
        ),
        ("claim_general", &claims.from_start.general),
        ("claim_gated", &claims.gated),
        ("heartbeat", &leases.extend),
        ("heartbeat_batch", &leases.extend_all),
        ("retry", &leases.settle),
        ("ack_fast_path", &acks.fast),
        ("ack_batch", &acks.fast_batch),
        ("ack_general", &acks.general),
    ] {
        check("queue", name, statement, EXAMPLES);
    }
}

#[test]
fn unique_and_fan_in_inserts_match_their_snapshots() {
    let inserts = statements().inserts;
    check("queue", "insert_unique", &inserts.keyed, ARRAY_EXAMPLES);
    check("queue", "insert_fan_in", &inserts.fan_in, ARRAY_EXAMPLES);
}
