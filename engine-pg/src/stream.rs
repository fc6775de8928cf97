//! Event streams and consumer offsets.
//!
//! There are two ways to write an event. A *publish* locks the stream and assigns an offset
//! immediately; see [`publish`]. The public API's *append* takes no lock and gets its offset later;
//! see [`staged`].
//!
//! The `snapshots` folder has the assembled SQL. See `docs/decisions/postgres-offsets.md`.

mod consumer;
mod publish;
mod read;
#[cfg(test)]
mod snapshots;
mod staged;

use alkstore::engine::{After, EventId, MAX_PER_STEP, NewEvent, Results, Streams, TrimStep};
use alkstore::{Result, StreamEvent};

use crate::Postgres;
use crate::queue::MAX_BYTES_PER_CHUNK;
use crate::sql::{count, get, set_lock_timeout};
use crate::stamp::event_survives;
use crate::statement::{Scope, Statement, arguments};
use publish::Publishes;
use read::{Range, Reads};
use staged::{Moved, Staging, may_have_staged};

#[derive(Debug)]
pub(crate) struct Statements {
    publishes: Publishes,
    publishes_after_move: Publishes,
    staging: Staging,
    reads: Reads,
    save: Statement,
    find: Statement,
    find_in_tx: Statement,
    head: Statement,
    trim: Statement,
    consumer: consumer::Statements,
}

impl Statements {
    pub(crate) fn new(schema: &str, channel: &str) -> Self {
        let saved = format!(
            "SELECT \"offset\" FROM {schema}.offsets WHERE stream = $stream AND consumer = $consumer"
        );
        let finding = "reading an offset";
        let find_held = format!("SELECT {schema}.hold_offset($stream, $consumer) AS \"offset\"");
        Self {
            publishes: Publishes::unless_staged(schema, channel),
            publishes_after_move: Publishes::after_move(schema, channel),
            staging: Staging::new(schema, channel),
            reads: Reads::new(schema, &saved),
            save: save(schema),
            find: Statement::reading(finding, "stream, consumer", saved),
            find_in_tx: Statement::new(finding, "stream, consumer", find_held),
            head: head(schema),
            trim: trim(schema),
            consumer: consumer::Statements::new(schema, channel),
        }
    }
}

/// Returns the values of the placeholders in `schema/functions/` for SQL shared with this module.
pub(crate) fn placeholders() -> Vec<(&'static str, String)> {
    let read = read::select("{schema}", "wanted", "after", "max_rows");
    let take = publish::take_offsets("{schema}", "wanted", "events", "guarded");
    vec![("read_events", read), ("take_offsets", take)]
}

/// Selects a column from a stream's row.
///
/// Every publish updates that row, so dead versions pile up while an old snapshot is held.
/// Searching by descending `generation` finds the current version without visiting them all.
fn newest(schema: &str, column: &str, name: &str) -> String {
    format!(
        "SELECT {column} FROM {schema}.streams
         WHERE hashtextextended(name, 0) = hashtextextended({name}::text COLLATE \"C\", 0)
             AND name IS NOT DISTINCT FROM {name}
         ORDER BY generation DESC LIMIT 1"
    )
}

fn head(schema: &str) -> Statement {
    let (head, has_staged) = (
        newest(schema, "head", "$stream"),
        may_have_staged(schema, "$stream"),
    );
    let text = format!("SELECT coalesce(({head}), 0) AS head, {has_staged} AS has_staged");
    Statement::reading("reading a stream's head", "stream", text)
}

fn save(schema: &str) -> Statement {
    let survives = event_survives(schema, "$last_offset", "$last_stamp");
    let lock_timeout = set_lock_timeout();
    let text = format!(
        "INSERT INTO {schema}.offsets AS saved (stream, consumer, \"offset\")
         SELECT $stream::text, $consumer::text, $to::bigint WHERE {lock_timeout} AND {survives}
         ON CONFLICT (stream, consumer) DO UPDATE SET \"offset\" = excluded.\"offset\"
         WHERE saved.\"offset\" < excluded.\"offset\"
         RETURNING true"
    );
    Statement::waiting(
        "saving an offset",
        "stream, consumer, to, last_offset, last_stamp",
        text,
    )
}

/// Deletes one chunk of events from `$stream`, with offsets above `$after` and at most `$up_to`. Returns the count, the
/// last offset and whether more may remain. Consumers' errors can quote an event, so they are deleted with it.
///
/// If `$guarded` is true and the range reaches staged events, it deletes nothing and returns no row, so
/// that the caller can move them first.
fn trim(schema: &str) -> Statement {
    let id = newest(schema, "id", "$stream");
    let head = newest(schema, "head", "$stream");
    let staged = may_have_staged(schema, "$stream");
    let events = format!(
        "{schema}.events WHERE stream = ({id})
             AND \"offset\" > $after"
    );
    let text = format!(
        "WITH guard AS MATERIALIZED (
             SELECT NOT ($guarded AND $up_to > coalesce(({head}), 0) AND {staged}) AS passes
         ),
         sized AS MATERIALIZED (
             SELECT \"offset\", pg_column_size(payload)::bigint AS size FROM {events}
                 AND \"offset\" <= $up_to AND (SELECT passes FROM guard)
             ORDER BY \"offset\" LIMIT {MAX_PER_STEP}
         ),
         summed AS (
             SELECT \"offset\", sum(size) OVER (
                 ORDER BY \"offset\" ROWS UNBOUNDED PRECEDING
             ) - size AS before FROM sized
         ),
         step AS MATERIALIZED (
             SELECT max(\"offset\") AS last, count(*) AS rows FROM summed
             WHERE before < {MAX_BYTES_PER_CHUNK}
         ),
         trimmed AS (
             DELETE FROM {events} AND \"offset\" <= (SELECT last FROM step)
             RETURNING \"offset\"
         ),
         failures AS (
             DELETE FROM {schema}.consumer_failures WHERE ctid = ANY (ARRAY(
                 SELECT ctid FROM {schema}.consumer_failures WHERE stream = $stream AND event <= (SELECT last FROM step) FOR UPDATE SKIP LOCKED
             ))
         )
         SELECT (SELECT count(*) FROM trimmed) AS trimmed, last,
             rows = {MAX_PER_STEP} OR rows < (SELECT count(*) FROM sized) AS more
         FROM step WHERE (SELECT passes FROM guard)"
    );
    Statement::new("trimming a stream", "stream, after, up_to, guarded", text)
}

impl Streams for Postgres {
    /// Implements the public `publish`. The public `append` uses `stage_event`.
    async fn append_events(
        &self,
        scope: Scope<'_>,
        events: &[NewEvent<'_>],
    ) -> Result<Results<i64>> {
        self.publish(scope, events).await
    }

    async fn stage_event(&self, scope: Scope<'_>, event: &NewEvent<'_>) -> Result<()> {
        self.stage(scope, event).await
    }

    async fn publish_staged(&self, stream: &str) -> Result<()> {
        self.move_all(Scope::AutoCommit, stream).await
    }

    async fn head_without_staged(&self, stream: &str) -> Result<Option<i64>> {
        let inner = self.inner();
        let read = async || {
            let arguments = || arguments![stream];
            let head = |row: &_| Ok((get(row, "head")?, get(row, "has_staged")?));
            let rows = inner.read(
                Scope::AutoCommit,
                &inner.statements.stream.head,
                arguments,
                head,
            );
            rows.await.map(|mut rows| rows.pop().unwrap_or_default())
        };
        // The first head may be from before another session's move, which `has_staged` already sees.
        let (_, has_staged) = read().await?;
        while has_staged && self.move_some(Scope::AutoCommit, stream).await? == Moved::Some {}
        Ok(Some(read().await?.0))
    }

    async fn read_events(
        &self,
        scope: Scope<'_>,
        stream: &str,
        after: After<'_>,
        limit: i64,
    ) -> Result<Vec<StreamEvent>> {
        let range = Range {
            after,
            limit,
            bytes: None,
            stamp: 0,
        };
        self.read_range(scope, stream, range).await
    }

    async fn read_page(
        &self,
        stream: &str,
        offset: i64,
        limit: i64,
        bytes: i64,
    ) -> Result<Vec<StreamEvent>> {
        let range = Range {
            after: After::Offset(offset),
            limit,
            bytes: Some(bytes),
            stamp: 0,
        };
        self.read_range(Scope::AutoCommit, stream, range).await
    }

    async fn save_offset(
        &self,
        scope: Scope<'_>,
        stream: &str,
        consumer: &str,
        offset: i64,
    ) -> Result<bool> {
        self.move_offset(scope, stream, consumer, None, offset, EventId::default())
            .await
    }

    async fn read_page_after(
        &self,
        stream: &str,
        last: EventId,
        limit: i64,
        bytes: i64,
    ) -> Result<Option<Vec<StreamEvent>>> {
        let range = Range {
            after: After::Offset(last.offset),
            limit,
            bytes: Some(bytes),
            stamp: last.stamp,
        };
        self.read_unless_lost(Scope::AutoCommit, stream, range)
            .await
    }

    async fn move_offset(
        &self,
        scope: Scope<'_>,
        stream: &str,
        consumer: &str,
        from: Option<i64>,
        to: i64,
        last: EventId,
    ) -> Result<bool> {
        let inner = self.inner();
        let statements = &inner.statements.stream;
        let statement = match from {
            None if to < 1 => return inner.check_open().map(|()| false),
            None => &statements.save,
            Some(0) => &statements.consumer.advance_first,
            Some(_) => &statements.consumer.advance,
        };
        let arguments = || match from {
            None => arguments![
                stream,
                consumer,
                to,
                last_offset = last.offset,
                last_stamp = last.stamp
            ],
            Some(from) => arguments![
                stream,
                consumer,
                from,
                to,
                last_offset = last.offset,
                last_stamp = last.stamp
            ],
        };
        inner.returns_row(scope, statement, arguments).await
    }

    async fn find_offset(&self, scope: Scope<'_>, stream: &str, consumer: &str) -> Result<i64> {
        let inner = self.inner();
        let statements = &inner.statements.stream;
        let statement = match scope {
            Scope::AutoCommit => &statements.find,
            Scope::InTx(_) => &statements.find_in_tx,
        };
        let arguments = || arguments![stream, consumer];
        let rows = inner.run(scope, statement, arguments).await?;
        rows.first().map_or(Ok(0), |row| get(row, "offset"))
    }

    async fn advance_offset(
        &self,
        scope: Scope<'_>,
        stream: &str,
        consumer: &str,
        from: i64,
        to: i64,
    ) -> Result<bool> {
        self.move_offset(scope, stream, consumer, Some(from), to, EventId::default())
            .await
    }

    fn advances_offsets_atomically(&self) -> bool {
        !self.inner().pool.is_closed_by_application()
    }

    async fn rewind_offset(
        &self,
        scope: Scope<'_>,
        stream: &str,
        consumer: &str,
        offset: i64,
    ) -> Result<bool> {
        let inner = self.inner();
        let statements = &inner.statements.stream.consumer;
        let arguments = || arguments![stream, consumer, offset];
        inner
            .returns_row(scope, &statements.rewind, arguments)
            .await
    }

    async fn register_consumer(&self, stream: &str, consumer: &str) -> Result<()> {
        let inner = self.inner();
        let statements = &inner.statements.stream.consumer;
        let arguments = || arguments![stream, consumer];
        let registered = inner.run(Scope::AutoCommit, &statements.register, arguments);
        registered.await.map(drop)
    }

    async fn register_consumer_at_end(&self, stream: &str, consumer: &str) -> Result<()> {
        self.move_unless_locked(stream).await?;
        let inner = self.inner();
        let statements = &inner.statements.stream.consumer;
        let arguments = || arguments![stream, consumer];
        let registered = inner.run(Scope::AutoCommit, &statements.register_at_end, arguments);
        registered.await.map(drop)
    }

    async fn register_consumer_by_key(&self, stream: &str, consumer: &str) -> Result<()> {
        let inner = self.inner();
        let statements = &inner.statements.stream.consumer;
        let arguments = || arguments![inner.arguments(); stream, consumer];
        let register = &statements.register_by_key;
        self.run_waking(Scope::AutoCommit, register, &[consumer], arguments)
            .await
            .map(drop)
    }

    async fn find_attempts(
        &self,
        scope: Scope<'_>,
        stream: &str,
        consumer: &str,
    ) -> Result<Option<i64>> {
        let inner = self.inner();
        let statements = &inner.statements.stream.consumer;
        let arguments = || arguments![stream, consumer];
        let rows = inner
            .run(scope, &statements.find_attempts, arguments)
            .await?;
        rows.first().map_or(Ok(Some(0)), |row| get(row, "attempts"))
    }

    async fn save_attempts(
        &self,
        scope: Scope<'_>,
        stream: &str,
        consumer: &str,
        attempts: i64,
    ) -> Result<()> {
        let inner = self.inner();
        let statements = &inner.statements.stream.consumer;
        let arguments = || arguments![stream, consumer, attempts];
        let saved = inner.run(scope, &statements.save_attempts, arguments);
        saved.await.map(drop)
    }

    async fn record_consumer_failure(
        &self,
        stream: &str,
        consumer: &str,
        after: i64,
        event: i64,
        error: &str,
    ) -> Result<()> {
        let inner = self.inner();
        let statements = &inner.statements.stream.consumer;
        let arguments = || arguments![inner.arguments(); stream, consumer, after, event, error];
        let recorded = inner.run(Scope::AutoCommit, &statements.record_failure, arguments);
        recorded.await.map(drop)
    }

    async fn trim_events(&self, stream: &str, after: i64, up_to: i64) -> Result<TrimStep> {
        let inner = self.inner();
        let trim = &inner.statements.stream.trim;
        let arguments = || arguments![stream, after, up_to];
        let step = |guarded: bool| {
            inner.run(Scope::AutoCommit, trim, move || {
                arguments().add("guarded", guarded)
            })
        };
        // The first chunk returns no row if staged events must get their offsets first.
        let mut rows = step(after == 0).await?;
        if rows.is_empty() {
            while self.move_some(Scope::AutoCommit, stream).await? == Moved::Some {}
            rows = step(false).await?;
        }
        let Some(row) = rows.first() else {
            return Ok(TrimStep::default());
        };
        let last: Option<i64> = get(row, "last")?;
        let more: bool = get(row, "more")?;
        Ok(TrimStep {
            trimmed: count(row, "trimmed")?,
            next: last.filter(|_| more),
        })
    }
}
