//! The statements on an event's path. See [`sql_snapshot`](crate::sql_snapshot).
#![allow(clippy::unwrap_used, reason = "a panic is how a test fails")]

use super::publish::Publishes;
use super::read::Reads;
use crate::notify::internal_channel;
use crate::schema_name::Schema;
use crate::sql_snapshot::{Example, check};

const EXAMPLES: &[Example] = &[
    ("stream", "text", "'orders'"),
    ("keys", "text[]", "'{customer-1,NULL}'"),
    ("payloads", "bytea[]", "'{1,2}'"),
    ("offset", "bigint", "0"),
    ("stamp", "bigint", "0"),
    ("limit", "bigint", "100"),
    ("bytes", "bigint", "1000000"),
];

#[test]
fn publish_statements_match_their_snapshots() {
    let channel = internal_channel(&Schema::new("alkstore").unwrap());
    let publishes = Publishes::unless_staged("alkstore", &channel).plain;
    check("stream", "publish_to_new", &publishes.new, EXAMPLES);
    check("stream", "publish", &publishes.known, EXAMPLES);
}

#[test]
fn read_statements_match_their_snapshots() {
    let reads = Reads::new("alkstore", "").plain;
    check("stream", "read", &reads.after_offset, EXAMPLES);
    check("stream", "read_page", &reads.page, EXAMPLES);
}
