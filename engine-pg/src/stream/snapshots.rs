//! The statements on an event's path. See [`sql_snapshot`](crate::sql_snapshot).
#![allow(clippy::unwrap_used, reason = "a panic is how a test fails")]

use super::publish::Publishes;
use super::read::Reads;
use crate::notify::internal_channel;
use crate::schema_name::Schema;
use crate::sql_snapshot::{CLOCK_OFFSET, LOCK_TIMEOUT, Parameter, WAKE, check, parameter};

const STREAM: Parameter = parameter("stream", "text", "'orders'");

#[test]
fn publish_statements_match_their_snapshots() {
    let channel = internal_channel(&Schema::new("alkstore").unwrap());
    let publishes = Publishes::unless_staged("alkstore", &channel).plain;
    let mut parameters = [
        CLOCK_OFFSET,
        STREAM,
        parameter("keys", "text[]", "'{customer-1,NULL}'"),
        parameter("payloads", "bytea[]", "'{1,2}'"),
        WAKE,
        LOCK_TIMEOUT,
    ];
    check("stream", "publish_to_new", &publishes.new, &parameters);
    parameters[1] = parameter("stream, which must already exist", "text", "'orders'");
    check("stream", "publish", &publishes.known, &parameters);
}

#[test]
fn read_statements_match_their_snapshots() {
    let reads = Reads::new("alkstore", "").plain;
    let mut parameters = vec![
        STREAM,
        parameter("offset before the first event", "bigint", "0"),
        parameter("maximum number of events", "bigint", "100"),
    ];
    check("stream", "read", &reads.after_offset, &parameters);
    parameters.extend([
        parameter("byte budget", "bigint", "1000000"),
        parameter("stamp of the event at that offset, or 0", "bigint", "0"),
    ]);
    check("stream", "read_page", &reads.page, &parameters);
}
