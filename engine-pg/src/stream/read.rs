//! Reading events. If a read reaches the end of the stream and finds staged events, it moves them
//! into the stream and continues.

use std::sync::Arc;

use alkstore::engine::{After, Stamp};
use alkstore::{Error, Headers, Result, StreamEvent};
use sqlx::postgres::PgRow;

use super::staged::{Moved, stale_snapshot};
use crate::Postgres;
use crate::sql::{Columns, within_bytes};
use crate::stamp::event_survives;
use crate::statement::{Arguments, Scope, Statement, arguments, reborrow};

const READING: &str = "reading a stream";

/// The offset of a sentinel row that signals staged events. Real offsets start at 1.
const STAGED: i64 = 0;
/// The offset of a sentinel row that says that the event before a page was lost.
const LOST: i64 = -1;

/// The statements that read up to `$limit` events of `$stream`.
#[derive(Debug)]
pub(super) struct Reads {
    pub(super) plain: Variants,
    /// Used only when necessary: the function materializes its rows, which doubles server time.
    by_function: Variants,
    after_saved: Statement,
    after_held: Statement,
}

#[derive(Debug)]
pub(super) struct Variants {
    pub(super) after_offset: Statement,
    pub(super) page: Statement,
}

impl Reads {
    /// Creates the statements. `saved` selects the offset of a consumer.
    pub(super) fn new(schema: &str, saved: &str) -> Self {
        let call = |offset: &str| {
            format!("SELECT * FROM {schema}.read_stamped_events($stream, {offset}, $limit)")
        };
        let plain = |offset: &str| select(schema, "$stream", offset, "$limit");
        let after_offset = "stream, offset, limit";
        let paged = &format!("{after_offset}, bytes, stamp");
        let after_saved = "stream, consumer, limit";
        let reading = |parameters, events| Statement::reading(READING, parameters, events);
        Self {
            plain: Variants {
                after_offset: reading(after_offset, plain("$offset")),
                page: reading(paged, page(schema, &plain("$offset"))),
            },
            by_function: Variants {
                after_offset: reading(after_offset, call("$offset")).with_any_planner(),
                page: reading(paged, page(schema, &call("$offset"))).with_any_planner(),
            },
            after_saved: reading(after_saved, plain(&format!("coalesce(({saved}), 0)"))),
            after_held: Statement::new(
                READING,
                after_saved,
                call(&format!("{schema}.hold_offset($stream, $consumer)")),
            ),
        }
    }
}

/// Selects events from stream `wanted`, followed by a [`STAGED`] sentinel if it has staged events.
/// This is also the body of the SQL function `read_stamped_events`.
pub(super) fn select(schema: &str, wanted: &str, after: &str, max_rows: &str) -> String {
    format!(
        "WITH known AS MATERIALIZED (
        SELECT id, staged_after FROM {schema}.streams
        WHERE hashtextextended(name, 0) = hashtextextended({wanted} COLLATE \"C\", 0) AND name IS NOT DISTINCT FROM {wanted}
        ORDER BY generation DESC LIMIT 1
    )
    (SELECT \"offset\", key, payload, created_at, headers, stamp FROM {schema}.events
    WHERE stream = (SELECT id FROM known) AND \"offset\" > {after} ORDER BY \"offset\" LIMIT {max_rows})
    UNION ALL
    (SELECT 0::bigint, NULL, '', 0::bigint, NULL, NULL FROM {schema}.staged_events
    WHERE stream = {wanted} AND id > coalesce((SELECT staged_after FROM known), 0) ORDER BY id LIMIT 1)"
    )
}

/// Limits `events` to a page of `$bytes` bytes. Headers aren't counted, because their stored form is
/// larger than the size the reader computes, and the page would end earlier than it expects.
///
/// `$stamp` is the stamp of the event before the page.
fn page(schema: &str, events: &str) -> String {
    let survives = event_survives(schema, "$offset", "$stamp");
    let events = &format!(
        "{events} UNION ALL SELECT {LOST}::bigint, NULL, '', 0::bigint, NULL, NULL WHERE NOT {survives}"
    );
    let size = "octet_length(payload) + coalesce(octet_length(key), 0)";
    within_bytes(events, "\"offset\"", size, "$bytes")
}

/// The part of a read that remains to be fetched.
#[derive(Clone, Copy)]
pub(super) struct Range<'a> {
    pub(super) after: After<'a>,
    pub(super) limit: i64,
    /// The remaining byte budget for a page. Only valid with [`After::Offset`].
    pub(super) bytes: Option<i64>,
    /// The stamp of the event at `after`, or 0. Only pages check it.
    pub(super) stamp: i64,
}

impl Range<'_> {
    fn advance_past(&mut self, event: &StreamEvent) {
        self.after = After::Offset(event.offset);
        self.stamp = event.stamp.0;
        self.limit -= 1;
        if let Some(bytes) = &mut self.bytes {
            *bytes = bytes.saturating_sub_unsigned(event.size() as u64);
        }
    }

    fn is_empty(&self) -> bool {
        self.limit <= 0 || self.bytes.is_some_and(|bytes| bytes <= 0)
    }

    fn arguments(&self, stream: &str) -> Arguments {
        let arguments = arguments![stream];
        let arguments = match self.after {
            After::Offset(offset) => arguments.add("offset", offset),
            After::SavedBy(consumer) => arguments.add("consumer", consumer),
        };
        match self.bytes {
            Some(bytes) => arguments
                .add("limit", self.limit)
                .add("bytes", bytes)
                .add("stamp", self.stamp),
            None => arguments.add("limit", self.limit),
        }
    }
}

impl Postgres {
    pub(super) async fn read_range(
        &self,
        scope: Scope<'_>,
        stream: &str,
        range: Range<'_>,
    ) -> Result<Vec<StreamEvent>> {
        let events = self.read_unless_lost(scope, stream, range).await?;
        events.ok_or_else(|| Error::transient(READING, "a failover lost events during the read"))
    }

    pub(super) async fn read_unless_lost(
        &self,
        mut scope: Scope<'_>,
        stream: &str,
        mut range: Range<'_>,
    ) -> Result<Option<Vec<StreamEvent>>> {
        let inner = self.inner();
        let reads = &inner.statements.stream.reads;
        let forms = if inner.has_application_planner(&scope) {
            &reads.by_function
        } else {
            &reads.plain
        };
        let name = Arc::from(stream);
        let mut events = Vec::new();
        let mut may_move = true;
        loop {
            let statement = match (range.after, &scope) {
                (After::Offset(_), _) if range.bytes.is_some() => &forms.page,
                (After::Offset(_), _) => &forms.after_offset,
                (After::SavedBy(_), Scope::AutoCommit) => &reads.after_saved,
                (After::SavedBy(_), Scope::InTx(_)) => &reads.after_held,
            };
            let rows = inner.run(reborrow(&mut scope), statement, || range.arguments(stream));
            let rows = rows.await?;
            let mut has_staged = false;
            events.reserve(rows.len());
            for row in rows {
                let event = event(&name, &row)?;
                if event.offset == LOST {
                    return Ok(None);
                } else if event.offset == STAGED {
                    has_staged = true;
                } else {
                    range.advance_past(&event);
                    events.push(event);
                }
            }
            if !has_staged || !may_move || range.is_empty() {
                return Ok(Some(events));
            }
            may_move = match self.move_some(reborrow(&mut scope), stream).await? {
                Moved::Some => true,
                Moved::Last => false,
                Moved::Unseen if events.is_empty() => return Err(stale_snapshot(READING)),
                Moved::Unseen => return Ok(Some(events)),
            };
        }
    }
}

fn event(stream: &Arc<str>, row: &PgRow) -> Result<StreamEvent> {
    let mut columns = Columns::new(row);
    let offset = columns.get("offset")?;
    let key = columns.get("key")?;
    let payload = columns.get("payload")?;
    let created_at = columns.get("created_at")?;
    let mut event = StreamEvent::new(Arc::clone(stream), offset, payload, created_at);
    event.key = key;
    event.headers = Headers::decode(columns.get("headers")?);
    event.stamp = Stamp(columns.get::<Option<i64>>("stamp")?.unwrap_or(0));
    Ok(event)
}
