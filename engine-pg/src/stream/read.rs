//! Reads of events. A read that reaches the end of its stream continues with the staged events.

use std::sync::Arc;

use alkstore::engine::After;
use alkstore::{Headers, Result, StreamEvent};
use sqlx::postgres::PgRow;

use super::staged::{Moved, stale_snapshot};
use crate::Postgres;
use crate::sql::{Columns, within_bytes};
use crate::statement::{Arguments, Scope, Statement, reborrow};

const READING: &str = "reading a stream";

/// Offset of a row that is no event, and says that the stream has staged events.
const STAGED: i64 = 0;

/// The statements that read up to `$3` events of the stream `$1`.
#[derive(Debug)]
pub(super) struct Reads {
    after_offset: Statement,
    after_saved: Statement,
    after_held: Statement,
    page: Statement,
}

impl Reads {
    /// Creates the statements. `saved` selects the offset of a consumer.
    pub(super) fn new(schema: &str, saved: &str) -> Self {
        let after = |offset: &str| format!("SELECT * FROM {schema}.read_events($1, {offset}, $3)");
        let reading = |events| Statement::reading(READING, events);
        Self {
            after_offset: reading(after("$2")),
            after_saved: reading(after(&format!("coalesce(({saved}), 0)"))),
            after_held: Statement::new(READING, after(&format!("{schema}.hold_offset($1, $2)"))),
            page: reading(page(&after("$2"))),
        }
    }
}

/// The first of `events`, up to `$4` bytes. Headers do not count: they are stored with more bytes than their size, so a
/// page would end before the reader expects it.
fn page(events: &str) -> String {
    let size = "octet_length(payload) + coalesce(octet_length(key), 0)";
    within_bytes(events, "\"offset\"", size, "$4")
}

/// The rest of a read.
#[derive(Clone, Copy)]
pub(super) struct Range<'a> {
    pub(super) after: After<'a>,
    pub(super) limit: i64,
    /// Size of a page, which starts after an offset.
    pub(super) bytes: Option<i64>,
}

impl Range<'_> {
    fn pass(&mut self, event: &StreamEvent) {
        self.after = After::Offset(event.offset);
        self.limit -= 1;
        if let Some(bytes) = &mut self.bytes {
            *bytes = bytes.saturating_sub_unsigned(event.size() as u64);
        }
    }

    fn is_empty(&self) -> bool {
        self.limit <= 0 || self.bytes.is_some_and(|bytes| bytes <= 0)
    }

    fn arguments(&self, stream: &str) -> Arguments {
        let arguments = Arguments::default().add(stream);
        let arguments = match self.after {
            After::Offset(offset) => arguments.add(offset),
            After::SavedBy(consumer) => arguments.add(consumer),
        };
        match self.bytes {
            Some(bytes) => arguments.add(self.limit).add(bytes),
            None => arguments.add(self.limit),
        }
    }
}

impl Postgres {
    pub(super) async fn read_range(
        &self,
        mut scope: Scope<'_>,
        stream: &str,
        mut range: Range<'_>,
    ) -> Result<Vec<StreamEvent>> {
        let (inner, reads) = (self.inner(), &self.inner().statements.stream.reads);
        let (name, mut events, mut may_move) = (Arc::from(stream), Vec::new(), true);
        loop {
            let statement = match (range.after, &scope) {
                (After::Offset(_), _) if range.bytes.is_some() => &reads.page,
                (After::Offset(_), _) => &reads.after_offset,
                (After::SavedBy(_), Scope::AutoCommit) => &reads.after_saved,
                (After::SavedBy(_), Scope::InTx(_)) => &reads.after_held,
            };
            let rows = inner.run(reborrow(&mut scope), statement, || range.arguments(stream));
            let (rows, mut has_staged) = (rows.await?, false);
            events.reserve(rows.len());
            for row in rows {
                let event = event(&name, &row)?;
                if event.offset == STAGED {
                    has_staged = true;
                } else {
                    range.pass(&event);
                    events.push(event);
                }
            }
            if !has_staged || !may_move || range.is_empty() {
                return Ok(events);
            }
            may_move = match self.move_some(reborrow(&mut scope), stream).await? {
                Moved::Some => true,
                Moved::Last => false,
                Moved::Unseen if events.is_empty() => return Err(stale_snapshot(READING)),
                Moved::Unseen => return Ok(events),
            };
        }
    }
}

fn event(stream: &Arc<str>, row: &PgRow) -> Result<StreamEvent> {
    let mut columns = Columns::new(row);
    let (offset, key) = (columns.get("offset")?, columns.get("key")?);
    let (payload, created_at) = (columns.get("payload")?, columns.get("created_at")?);
    let mut event = StreamEvent::new(Arc::clone(stream), offset, payload, created_at);
    event.key = key;
    event.headers = Headers::decode(columns.get("headers")?);
    Ok(event)
}
