//! Publishing events.
//!
//! Readers resume after the last offset they saw, so events must become visible in offset order. A
//! sequence can't guarantee that. Instead, a publish increments `head` in the stream's row and
//! holds the row lock until commit, which makes offsets gapless and ordered by commit.
//!
//! Staged events that committed earlier must get their offsets first. The first attempt is
//! therefore *guarded*: it does nothing if there are any. We then move them and publish again
//! without the guard.
//!
//! See `docs/decisions/postgres-offsets.md`.

use std::collections::BTreeSet;

use alkstore::Result;
use alkstore::engine::{NewEvent, Results, Topic};

use crate::Postgres;
use crate::notify::{OperationWakes, notify_all, notify_one};
use crate::sql::{CLOCK, get, set_lock_timeout};
use crate::statement::{Scope, Statement, arguments, reborrow};
use crate::stream::staged::may_have_staged;

const PUBLISHING: &str = "publishing";

/// The statements that publish events.
#[derive(Debug)]
pub(super) struct Publishes {
    /// Faster variants for events without headers.
    pub(super) plain: Variants,
    /// Variants that take the headers as `$headers`.
    with_headers: Variants,
}

impl Publishes {
    /// Creates statements that do nothing and return no row if a stream has staged events.
    pub(super) fn unless_staged(schema: &str, channel: &str) -> Self {
        Self::new(schema, channel, true)
    }

    /// Creates statements that ignore staged events. Any that remain after the move committed
    /// concurrently with this publish, so they may come after it.
    pub(super) fn after_move(schema: &str, channel: &str) -> Self {
        Self::new(schema, channel, false)
    }

    fn new(schema: &str, channel: &str, guarded: bool) -> Self {
        Self {
            plain: Variants::new(schema, channel, false, guarded),
            with_headers: Variants::new(schema, channel, true, guarded),
        }
    }
}

#[derive(Debug)]
pub(super) struct Variants {
    /// For one existing stream.
    pub(super) known: Statement,
    /// Like `known`, for when the engine's planner settings aren't in effect.
    known_by_function: Statement,
    /// Like `known`, for when an old snapshot is keeping dead versions of the stream's row.
    known_by_newest: Statement,
    /// For one stream that may not exist yet.
    pub(super) new: Statement,
    /// For a batch that spans several streams.
    any: Statement,
}

impl Variants {
    fn new(schema: &str, channel: &str, headers: bool, guarded: bool) -> Self {
        let unless = |staged: String| {
            if guarded {
                format!("NOT {staged}")
            } else {
                "true".to_owned()
            }
        };
        let call = |by_newest| publish_by_function(schema, channel, headers, guarded, by_newest);
        let staged = may_have_staged(schema, "wanted");
        let any = format!("EXISTS (SELECT FROM unnest($streams::text[]) AS wanted WHERE {staged})");
        Self {
            known: publish_to_existing(schema, channel, headers, guarded),
            known_by_function: call(false),
            known_by_newest: call(true),
            new: publish_to_new(
                schema,
                channel,
                headers,
                &unless(may_have_staged(schema, "$stream")),
            ),
            any: publish(schema, channel, headers, &unless(any)),
        }
    }
}

/// Declares a statement's `own` parameters, followed by the headers if it takes them.
fn with_headers(own: &str, headers: bool) -> String {
    if headers {
        format!("{own}, headers")
    } else {
        own.to_owned()
    }
}

/// Computes the `generation` column, which increases every 256 events. See [`super::newest`].
fn generation(head: &str) -> String {
    format!("({head}) >> 8")
}

/// Reserves `events` offsets in stream `wanted`. If `guarded`, does nothing when the stream has
/// staged events. The SQL function `take_offsets` embeds this too.
pub(super) fn take_offsets(schema: &str, wanted: &str, events: &str, guarded: &str) -> String {
    format!(
        "UPDATE {schema}.streams SET head = head + {events}, generation = (head + {events}) >> 8
        WHERE name = {wanted} AND (NOT {guarded} OR (
            SELECT id FROM {schema}.staged_events WHERE stream = {wanted} AND id > staged_after ORDER BY id LIMIT 1
        ) IS NULL)"
    )
}

/// Publishes events with `$keys` and `$payloads` to `$stream`, and returns the last offset. If
/// the stream doesn't exist, it returns no row and the caller tries [`publish_to_new`].
fn publish_to_existing(schema: &str, channel: &str, headers: bool, guarded: bool) -> Statement {
    let take = take_offsets(
        schema,
        "$stream",
        "cardinality($payloads::bytea[])",
        &guarded.to_string(),
    );
    let head = format!("{take} AND {} RETURNING id, head", set_lock_timeout());
    insert_events(schema, channel, &head, headers)
}

/// Like [`publish_to_existing`], but calls the SQL function `take_offsets`.
fn publish_by_function(
    schema: &str,
    channel: &str,
    headers: bool,
    guarded: bool,
    by_newest: bool,
) -> Statement {
    let events = format!(
        "CASE WHEN {} THEN cardinality($payloads::bytea[]) END",
        set_lock_timeout()
    );
    let head =
        format!("SELECT * FROM {schema}.take_offsets($stream, {events}, {guarded}, {by_newest})");
    insert_events(schema, channel, &head, headers)
}

/// Like [`publish_to_existing`], but creates the stream if necessary. This uses up a stream id even
/// if the stream exists.
fn publish_to_new(schema: &str, channel: &str, headers: bool, guard: &str) -> Statement {
    let lock_timeout = set_lock_timeout();
    let generation = generation("known.head + excluded.head");
    let head = format!(
        "INSERT INTO {schema}.streams AS known (name, head)
         SELECT $stream::text, cardinality($payloads) WHERE {lock_timeout} AND {guard}
         ON CONFLICT (name) DO UPDATE
         SET head = known.head + excluded.head, generation = {generation}
         RETURNING id, head"
    );
    insert_events(schema, channel, &head, headers)
}

fn insert_events(schema: &str, channel: &str, head: &str, headers: bool) -> Statement {
    let notify = notify_one(channel, "$wake");
    let (column, values) = if headers {
        (", headers", ", unnest($headers::text[]) AS headers")
    } else {
        ("", "")
    };
    let text = format!(
        "WITH locked AS MATERIALIZED ({head}),
         -- Read after the lock, so that times follow the order of offsets.
         clock AS MATERIALIZED (SELECT {CLOCK} AS now FROM locked),
         appended AS (
             INSERT INTO {schema}.events (stream, \"offset\", key, payload, stamp, created_at{column})
             SELECT (SELECT id FROM locked), (SELECT head FROM locked) - remaining, key, payload,
                 {schema}.server_stamp(), (SELECT now FROM clock){column}
             FROM (
                 SELECT unnest($keys::text[]) AS key, unnest($payloads::bytea[]) AS payload,
                     generate_series(cardinality($payloads) - 1, 0, -1) AS remaining{values}
             ) AS given
             WHERE EXISTS (SELECT FROM locked)
         )
         SELECT head, {notify} FROM locked"
    );
    let parameters = with_headers("clock_offset, stream, keys, payloads, wake", headers);
    Statement::waiting(PUBLISHING, &parameters, text)
}

/// Publishes events with `$keys` and `$payloads` to the streams in `$streams`, and returns their
/// offsets. Streams are locked in name order, so that two batches can't deadlock.
fn publish(schema: &str, channel: &str, headers: bool, guard: &str) -> Statement {
    let notify = notify_all(channel, "$wakes::text[]");
    let lock_timeout = set_lock_timeout();
    let generation = generation("known.head + excluded.head");
    let (column, values) = if headers {
        (", headers", ", $headers::text[]")
    } else {
        ("", "")
    };
    let text = format!(
        "WITH given AS MATERIALIZED (
             SELECT *, row_number() OVER (PARTITION BY stream ORDER BY ordinal) AS nth,
                 count(*) OVER (PARTITION BY stream) AS size
             FROM unnest($streams::text[], $keys::text[], $payloads::bytea[]{values})
                 WITH ORDINALITY AS given (stream, key, payload{column}, ordinal)
         ),
         heads AS (
             -- Each row draws an id of its own: a known id can conflict before the name does, which
             -- fails the statement if another session updates the stream at the same time.
             INSERT INTO {schema}.streams AS known (name, head)
             SELECT stream, size
             FROM (
                 SELECT stream, count(*) AS size FROM given WHERE {lock_timeout} AND {guard}
                 GROUP BY stream ORDER BY stream COLLATE \"C\"
             ) AS sizes
             ON CONFLICT (name) DO UPDATE
             SET head = known.head + excluded.head, generation = {generation}
             RETURNING id, name, head
         ),
         -- Read after the locks, so that times follow the order of offsets.
         clock AS MATERIALIZED (SELECT {CLOCK} AS now FROM (SELECT count(*) FROM heads) AS locked),
         numbered AS MATERIALIZED (
             SELECT ordinal, id, key, payload{column}, head - size + nth AS \"offset\"
             FROM heads JOIN given ON given.stream = name
         ),
         appended AS (
             INSERT INTO {schema}.events (stream, \"offset\", key, payload, stamp, created_at{column})
             SELECT id, \"offset\", key, payload, {schema}.server_stamp(), now{column} FROM numbered CROSS JOIN clock
         )
         SELECT \"offset\", {notify} FROM numbered ORDER BY ordinal"
    );
    let parameters = with_headers("clock_offset, streams, keys, payloads, wakes", headers);
    Statement::waiting(PUBLISHING, &parameters, text)
}

impl Postgres {
    pub(crate) async fn publish(
        &self,
        mut scope: Scope<'_>,
        events: &[NewEvent<'_>],
    ) -> Result<Results<i64>> {
        let statements = &self.inner().statements.stream;
        let offsets = self
            .publish_with(&statements.publishes, reborrow(&mut scope), events)
            .await?;
        if offsets.len() == events.len() {
            return Ok(offsets);
        }
        for stream in BTreeSet::from_iter(events.iter().map(|event| event.stream)) {
            self.move_before_publish(reborrow(&mut scope), stream)
                .await?;
        }
        self.publish_with(&statements.publishes_after_move, scope, events)
            .await
    }

    /// Returns the events' offsets, or an empty list if staged events must be moved first.
    async fn publish_with(
        &self,
        publishes: &Publishes,
        mut scope: Scope<'_>,
        events: &[NewEvent<'_>],
    ) -> Result<Results<i64>> {
        let Some(NewEvent { stream, .. }) = events.first() else {
            return Ok(Results::new());
        };
        let inner = self.inner();
        let one_stream = events.iter().all(|event| event.stream == *stream);
        let topics = if one_stream { &events[..1] } else { events };
        let topics = topics.iter().map(|event| Topic::stream(event.stream));
        let wakes = OperationWakes::new(inner, &scope, topics);
        let has_headers = events.iter().any(|event| event.headers.is_some());
        let publishes = if has_headers {
            &publishes.with_headers
        } else {
            &publishes.plain
        };
        let arguments = |wakes: &[String]| {
            let arguments = if one_stream {
                arguments![inner.arguments(); stream = *stream]
            } else {
                inner
                    .arguments()
                    .add_column("streams", events, |event| event.stream)
            };
            let arguments = arguments.add_column("keys", events, |event| event.key);
            let arguments = arguments.add_column("payloads", events, |event| event.payload);
            let arguments = if one_stream {
                arguments.add("wake", wakes.first().map_or("", String::as_str))
            } else {
                arguments.add("wakes", wakes)
            };
            if has_headers {
                arguments.add_column("headers", events, |event| event.headers)
            } else {
                arguments
            }
        };
        if !one_stream {
            let rows = wakes.run(scope, &[&publishes.any], arguments).await?;
            return rows.iter().map(|row| get(row, "offset")).collect();
        }
        let known = if inner.has_old_snapshot(reborrow(&mut scope)).await {
            &publishes.known_by_newest
        } else if matches!(scope, Scope::InTx(_)) {
            &publishes.known_by_function
        } else {
            &publishes.known
        };
        let known_or_new = [known, &publishes.new];
        let rows = wakes.run(scope, &known_or_new, arguments).await?;
        let Some(row) = rows.first() else {
            return Ok(Results::new());
        };
        let head: i64 = get(row, "head")?;
        let before = head - i64::try_from(events.len()).unwrap_or(i64::MAX);
        Ok((before + 1..=head).collect())
    }
}
