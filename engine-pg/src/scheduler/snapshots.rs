//! The statements that store a schedule. See [`sql_snapshot`](crate::sql_snapshot).
#![allow(clippy::unwrap_used, reason = "a panic is how a test fails")]

use super::Statements;
use crate::notify::internal_channel;
use crate::schema_name::Schema;
use crate::sql_snapshot::{Example, check};

const EXAMPLES: &[Example] = &[
    ("name", "text", "'mail'"),
    ("queue", "text", "'mail'"),
    ("spec", "text", "'@every 60s'"),
    ("zone", "text", "NULL"),
    ("catch_up", "text", "NULL"),
    ("payload", "bytea", "'1'"),
    ("replace", "boolean", "false"),
    ("is_paused", "boolean", "false"),
    ("skips_while_live", "boolean", "false"),
    ("interval_s", "bigint", "60"),
    ("visibility_timeout_s", "bigint", "60"),
    ("next_at", "bigint", "3"),
    ("priority", "bigint", "3"),
    ("max_attempts", "bigint", "3"),
    ("backoff_base_s", "bigint", "3"),
    ("masked_interval_s", "bigint", "NULL"),
    ("masked_next_at", "bigint", "NULL"),
    ("fired_at", "bigint", "NULL"),
    ("planned_at", "bigint", "NULL"),
    ("expires", "bigint", "NULL"),
    ("dead_letter_retention_s", "bigint", "NULL"),
    ("backoff_max_s", "bigint", "NULL"),
];

#[test]
fn schedule_inserts_match_their_snapshots() {
    let channel = internal_channel(&Schema::new("alkstore").unwrap());
    let statements = Statements::new("alkstore", &channel);
    check("scheduler", "upsert_schedule", &statements.upsert, EXAMPLES);
    check("scheduler", "put_schedule", &statements.put, EXAMPLES);
}
