//! Appending events to streams.

use std::sync::LazyLock;

use alkstore::engine::{NewEvent, Results};

use crate::error::{SqlError, SqlResult};
use crate::executor::{CHUNKS, Executor, Value, chunk, chunked, values};
use crate::offsets::{LAST_OFFSET, last_offset};

/// The highest offset, and the mask that extracts an offset from an event's `place`.
pub(super) const MAX_OFFSET: i64 = (1 << 40) - 1;

const NO_OFFSETS: &str = "the stream has no offsets left";

/// Statements that append events to a stream.
pub(super) struct Appends {
    /// Number of columns that are bound for each event.
    bound: usize,
    /// Appends one event. If the stream doesn't exist or is beyond a limit, the event gets the
    /// invalid `place` 0 and `OR IGNORE` skips it. Checking afterwards would be too late, because a
    /// single publish has no transaction to roll back.
    pub(super) first: &'static str,
    /// Appends the remaining events. All rows share the starting `place` (`?1`) and time (`?2`).
    more: LazyLock<[String; CHUNKS.len()]>,
}

macro_rules! appends {
    ($bound:literal, $columns:literal, $first:literal) => {
        Appends {
            bound: $bound,
            first: concat! {
                "INSERT OR IGNORE INTO __alkstore_events (place, created_at, ", $columns, ")
                 VALUES (coalesce((SELECT (s.id << 40) + nullif(min(", last_offset!(), " + 1, 1099511627775), 1099511627775)
                                   FROM __alkstore_streams s WHERE s.name = ?1 AND s.id < 1 << 23), 0), ?2, ", $first, ")"
            },
            more: LazyLock::new(|| {
                let head = concat! {
                    "INSERT INTO __alkstore_events (place, created_at, ", $columns, ") VALUES "
                };
                let row = |row: usize| {
                    let values = (0..$bound).map(|column| format!(", ?{}", $bound * row + column + 3));
                    format!("(?1 + {row}, ?2{})", values.collect::<String>())
                };
                chunked(head, row, "")
            }),
        }
    };
}

pub(super) static PLAIN: Appends = appends!(2, "key, payload", "?3, ?4");
/// Used instead of [`PLAIN`] if any event has headers.
static WITH_HEADERS: Appends = appends!(3, "key, payload, headers", "?3, ?4, ?5");
const CREATE: &str = "INSERT INTO __alkstore_streams (name) VALUES (?1) ON CONFLICT DO NOTHING";

/// Appends events and returns their offsets.
pub(crate) async fn append(
    conn: &mut Executor<'_>,
    now: i64,
    events: &[NewEvent<'_>],
) -> SqlResult<Results<i64>> {
    let mut offsets = Results::with_capacity(events.len());
    for (_, same_stream) in by_stream(events) {
        let Some((first, mut rest)) = same_stream.split_first() else {
            continue;
        };
        let appends = if same_stream.iter().all(|event| event.headers.is_none()) {
            &PLAIN
        } else {
            &WITH_HEADERS
        };
        let mut place = append_first(conn, now, appends, first).await?;
        offsets.push(place & MAX_OFFSET);
        if MAX_OFFSET - (place & MAX_OFFSET) <= i64::try_from(rest.len()).unwrap_or(i64::MAX) {
            return Err(SqlError::new(NO_OFFSETS));
        }
        while !rest.is_empty() {
            let (sql, size) = chunk(&appends.more, rest.len());
            let (events, later) = rest.split_at(size);
            let mut values = values![place + 1, now].to_vec();
            for event in events {
                values.extend_from_slice(&columns(event)[..appends.bound]);
                place += 1;
                offsets.push(place & MAX_OFFSET);
            }
            conn.execute(sql, &values).await?;
            rest = later;
        }
    }
    Ok(offsets)
}

/// Appends one event, creates its stream if needed, and returns the event's place.
async fn append_first(
    conn: &mut Executor<'_>,
    now: i64,
    appends: &Appends,
    event: &NewEvent<'_>,
) -> SqlResult<i64> {
    let [key, payload, headers] = columns(event);
    let values = [event.stream.into(), now.into(), key, payload, headers];
    let values = &values[..appends.bound + 2];
    let mut appended = conn.execute(appends.first, values).await?;
    if appended.changes == 0 {
        conn.execute(CREATE, &values![event.stream]).await?;
        appended = conn.execute(appends.first, values).await?;
    }
    if appended.changes == 0 {
        let last = conn.first(LAST_OFFSET, &values[..1]).await?;
        return Err(SqlError::new(if last >= Some(MAX_OFFSET - 1) {
            NO_OFFSETS
        } else {
            "the database has no room for another stream"
        }));
    }
    Ok(appended.last_id)
}

/// Returns an event's parameters. [`PLAIN`] binds only the first two.
fn columns<'a>(event: &NewEvent<'a>) -> [Value<'a>; 3] {
    values![event.key, event.payload, event.headers]
}

/// Groups consecutive events that belong to the same stream.
pub(super) fn by_stream<'s, 'e>(
    events: &'s [NewEvent<'e>],
) -> impl Iterator<Item = (&'e str, &'s [NewEvent<'e>])> {
    let by_stream = events.chunk_by(|one, next| one.stream == next.stream);
    by_stream.map(|same_stream| (same_stream[0].stream, same_stream))
}
