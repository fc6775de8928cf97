//! Costs and limits of streams.

use rusqlite::StatementStatus;

use super::append::{MAX_OFFSET, PLAIN};
use super::trim::TRIM;
use super::*;
use crate::executor::run_sync;
use crate::location::{Location, Role};
use crate::schema;

const EVENTS: i64 = 20_000;

fn database() -> rusqlite::Connection {
    let location = Location::parse(":memory:").expect("a location");
    let mut connection = location.connect(Role::Writer).expect("it opens");
    schema::migrate(&mut connection, None).expect("the schema");
    connection
}

fn new_event(stream: &str) -> NewEvent<'_> {
    NewEvent {
        stream,
        key: None,
        payload: b"1",
        headers: None,
    }
}

#[test]
fn a_publish_and_a_read_cost_the_same_beside_other_events() {
    let connection = &mut database();
    for stream in ["before", "here", "behind"] {
        let events = vec![new_event(stream); usize::try_from(EVENTS).expect("few")];
        run_sync(append(&mut Executor::Sync(connection), 0, &events)).expect("appended");
    }
    connection.execute_batch("ANALYZE").expect("analyzed");
    let conn = &mut Executor::Sync(connection);
    let offsets = run_sync(append(conn, 0, &[new_event("here")])).expect("appended");
    assert_eq!(offsets[..], [EVENTS + 1]);
    for after in [After::Offset(EVENTS / 2), After::SavedBy("nobody")] {
        let read = run_sync(read(conn, "here", after, 10)).expect("read");
        assert_eq!(read.len(), 10);
    }
    for sql in [PLAIN.first, AFTER_OFFSET, AFTER_SAVED] {
        let statement = connection.prepare_cached(sql).expect("it is cached");
        let steps = statement.get_status(StatementStatus::VmStep);
        let scanned = statement.get_status(StatementStatus::FullscanStep);
        assert!(
            steps < 600 && scanned == 0,
            "{steps} steps, {scanned} scanned: {sql}"
        );
    }
}

#[test]
fn offsets_of_any_size_stay_within_their_stream() {
    let connection = &mut database();
    let conn = &mut Executor::Sync(connection);
    for stream in ["before", "here", "behind"] {
        run_sync(append(conn, 0, &[new_event(stream)])).expect("appended");
    }
    for (offset, found) in [
        (i64::MIN, 1),
        (-1, 1),
        (0, 1),
        (1, 0),
        (MAX_OFFSET, 0),
        (i64::MAX, 0),
    ] {
        let read = run_sync(read(conn, "here", After::Offset(offset), i64::MAX)).expect("read");
        assert_eq!(read.len(), found, "after {offset}");
    }
    for (up_to, count) in [(i64::MIN, 0), (0, 0), (i64::MAX, 1)] {
        let values = values!["here", up_to];
        let trimmed = run_sync(conn.execute(TRIM, &values)).expect("trimmed");
        assert_eq!(trimmed.changes, count, "up to {up_to}");
    }
    let left = run_sync(read(conn, "behind", After::Offset(0), 9)).expect("read");
    assert_eq!(left.len(), 1);
}

#[test]
fn a_publish_fails_without_offsets_left() {
    let connection = &mut database();
    run_sync(append(
        &mut Executor::Sync(connection),
        0,
        &[new_event("old")],
    ))
    .expect("appended");
    let near = format!("UPDATE __alkstore_streams SET head = {}", MAX_OFFSET - 2);
    connection.execute_batch(&near).expect("far on");
    let conn = &mut Executor::Sync(connection);
    let last = run_sync(append(conn, 0, &[new_event("old")])).expect("one is left");
    assert_eq!(last[..], [MAX_OFFSET - 1]);
    // A single publish has no transaction that would undo its insert.
    for _ in 0..3 {
        let failure = run_sync(append(conn, 0, &[new_event("old")])).expect_err("none is left");
        assert!(format!("{failure:?}").contains("no offsets left"));
        let stored = run_sync(conn.first("SELECT count(*) FROM __alkstore_events", &[]));
        assert_eq!(stored.expect("counted"), Some(2));
    }
}

#[test]
fn a_publish_fails_without_room_for_another_stream() {
    let connection = &mut database();
    let full = "INSERT INTO __alkstore_streams (id, name) VALUES ((1 << 23) - 1, 'last')";
    connection.execute_batch(full).expect("many");
    let conn = &mut Executor::Sync(connection);
    for offset in 1..=2 {
        let offsets = run_sync(append(conn, 0, &[new_event("last")])).expect("appended");
        assert_eq!(offsets[..], [offset]);
    }
    run_sync(append(conn, 0, &[new_event("one more")])).expect_err("too many");
}
