//! Statements for workers' stream consumers.

use super::newest;
use crate::queue::waking;
use crate::sql::{NOW, set_lock_timeout};
use crate::stamp::event_survives;
use crate::statement::Statement;

const SAVING: &str = "saving an offset";
const ADVANCE_PARAMETERS: &str = "stream, consumer, from, to, last_offset, last_stamp";

#[derive(Debug)]
pub(super) struct Statements {
    pub(super) advance: Statement,
    pub(super) advance_first: Statement,
    pub(super) rewind: Statement,
    pub(super) register: Statement,
    pub(super) register_at_end: Statement,
    pub(super) register_by_key: Statement,
    pub(super) find_attempts: Statement,
    pub(super) save_attempts: Statement,
    pub(super) record_failure: Statement,
}

impl Statements {
    pub(super) fn new(schema: &str, channel: &str) -> Self {
        let attempts = format!("SELECT {schema}.find_attempts($stream, $consumer) AS attempts");
        Self {
            advance: advance(schema).with_any_planner(),
            advance_first: advance_first(schema).with_any_planner(),
            rewind: rewind(schema),
            register: register(schema),
            register_at_end: register_at_end(schema),
            register_by_key: register_by_key(schema, channel),
            find_attempts: Statement::reading("reading attempts", "stream, consumer", attempts)
                .with_any_planner(),
            save_attempts: save_attempts(schema).outliving_pool(),
            record_failure: record_failure(schema),
        }
    }
}

/// Sets the offset to `$to` if it is still `$from`, unless the event with offset `$last_offset` and stamp `$last_stamp` was lost.
fn advance(schema: &str) -> Statement {
    let survives = event_survives(schema, "$last_offset", "$last_stamp");
    let text = update(
        schema,
        &format!("= $from AND {survives}"),
        "\"offset\" = $to",
    );
    Statement::waiting(SAVING, ADVANCE_PARAMETERS, text)
}

/// Advances from offset 0, at which the consumer may have no row.
fn advance_first(schema: &str) -> Statement {
    let survives = event_survives(schema, "$last_offset", "$last_stamp");
    let lock_timeout = set_lock_timeout();
    let text = format!(
        "INSERT INTO {schema}.offsets AS saved (stream, consumer, \"offset\")
         SELECT $stream::text, $consumer::text, $to::bigint WHERE {lock_timeout} AND {survives}
         ON CONFLICT (stream, consumer) DO UPDATE SET \"offset\" = $to WHERE saved.\"offset\" = $from
         RETURNING true"
    );
    Statement::waiting(SAVING, ADVANCE_PARAMETERS, text)
}

/// Moves the offset back to `$offset`. Also registers the consumer, which would otherwise disappear from
/// listings at offset 0, and deletes its failure, which would otherwise reappear during the replay.
fn rewind(schema: &str) -> Statement {
    let rewind = update(
        schema,
        "> $offset",
        "\"offset\" = $offset, registered = true, attempts = 0",
    );
    let text = format!(
        "WITH rewound AS ({rewind}) SELECT {schema}.forget_failure($stream, $consumer) FROM rewound"
    );
    Statement::waiting("rewinding a consumer", "stream, consumer, offset", text)
}

/// Locks a consumer's row and updates it if its offset satisfies `comparison`. This is an upsert
/// because `ON CONFLICT` always uses the index, whereas an `UPDATE` might be planned as a scan.
fn update(schema: &str, comparison: &str, changes: &str) -> String {
    let lock_timeout = set_lock_timeout();
    format!(
        "INSERT INTO {schema}.offsets (stream, consumer, \"offset\")
         SELECT $stream::text, $consumer::text, 0 WHERE CASE WHEN {lock_timeout} THEN {schema}.hold_offset($stream, $consumer) {comparison} END
         ON CONFLICT (stream, consumer) DO UPDATE SET {changes}
         RETURNING true"
    )
}

/// Registers a consumer. If it is already registered, this doesn't wait for its row lock.
fn register(schema: &str) -> Statement {
    let lock_timeout = set_lock_timeout();
    let text = format!(
        "INSERT INTO {schema}.offsets (stream, consumer, \"offset\", registered)
         SELECT $stream::text, $consumer::text, 0, true WHERE {lock_timeout} AND NOT EXISTS (
             SELECT FROM {schema}.offsets WHERE stream = $stream AND consumer = $consumer AND registered
         )
         ON CONFLICT (stream, consumer) DO UPDATE SET registered = true"
    );
    Statement::waiting("registering a consumer", "stream, consumer", text)
}

/// Registers a new consumer at the stream's last offset.
///
/// An unregistered row at offset 0 was only created to be locked, so its consumer is still new. The
/// check is repeated on the locked row, because another instance may have just registered it.
fn register_at_end(schema: &str) -> Statement {
    let lock_timeout = set_lock_timeout();
    let head = newest(schema, "head", "$stream");
    let text = format!(
        "INSERT INTO {schema}.offsets AS saved (stream, consumer, \"offset\", registered)
         SELECT $stream::text, $consumer::text, coalesce(({head}), 0), true WHERE {lock_timeout} AND NOT EXISTS (
             SELECT FROM {schema}.offsets
             WHERE stream = $stream AND consumer = $consumer AND (registered OR \"offset\" > 0)
         )
         ON CONFLICT (stream, consumer) DO UPDATE SET \"offset\" = excluded.\"offset\", registered = true
         WHERE NOT saved.registered AND saved.\"offset\" = 0"
    );
    Statement::waiting("registering a consumer", "stream, consumer", text)
}

/// Registers `$consumer` as a `by_key` consumer of `$stream`, and wakes its queue if anything changed.
fn register_by_key(schema: &str, channel: &str) -> Statement {
    let waking = waking(channel, "has_changed");
    let lock_timeout = set_lock_timeout();
    let text = format!(
        "WITH registered AS MATERIALIZED (SELECT {schema}.register_by_key({NOW}, $stream, $consumer) AS has_changed WHERE {lock_timeout})
         SELECT {waking} FROM registered"
    );
    Statement::waiting(
        "registering a consumer",
        "clock_offset, stream, consumer, wakes",
        text,
    )
}

fn save_attempts(schema: &str) -> Statement {
    let lock_timeout = set_lock_timeout();
    let text = format!(
        "INSERT INTO {schema}.offsets AS saved
             (stream, consumer, \"offset\", registered, attempts, attempts_after)
         SELECT $stream::text, $consumer::text, 0, true, $attempts::bigint, 0 WHERE {lock_timeout}
         ON CONFLICT (stream, consumer) DO UPDATE
         SET registered = true, attempts = $attempts, attempts_after = saved.\"offset\""
    );
    Statement::waiting("saving attempts", "stream, consumer, attempts", text)
}

/// Counts a failure of `$event` with `$error`, if `$consumer` of `$stream` is at offset `$after`.
///
/// `FOR KEY SHARE` doesn't conflict with the lock of another instance's handler. It does conflict
/// with a concurrent deletion of the consumer, after which we must not leave a row behind.
fn record_failure(schema: &str) -> Statement {
    let lock_timeout = set_lock_timeout();
    let text = format!(
        "INSERT INTO {schema}.consumer_failures AS known
             (stream, consumer, after_offset, event, attempts, since, error)
         SELECT stream, consumer, \"offset\", $event::bigint, 1, {NOW}, $error::text FROM {schema}.offsets
         WHERE stream = $stream AND consumer = $consumer AND \"offset\" = $after AND {lock_timeout}
         FOR KEY SHARE SKIP LOCKED
         ON CONFLICT (stream, consumer) DO UPDATE
         SET after_offset = excluded.after_offset, event = excluded.event, error = excluded.error,
             attempts = CASE known.event WHEN excluded.event THEN known.attempts + 1 ELSE 1 END,
             since = CASE known.event WHEN excluded.event THEN known.since ELSE excluded.since END"
    );
    Statement::waiting(
        "storing a consumer's error",
        "clock_offset, stream, consumer, after, event, error",
        text,
    )
}
