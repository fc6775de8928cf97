//! Event streams and consumer offsets.
//!
//! An event's primary key, `place`, is `(stream id << 40) + offset`. Each stream is thus one key
//! range and needs no second index. In the SQL, 1099511627775 is the offset mask, 2^40 - 1.

use std::sync::Arc;
use std::time::Instant;

use alkstore::engine::{After, MAX_PER_STEP, NewEvent, Results, Streams, Topic, TrimStep};
use alkstore::{Headers, Result, StreamEvent};

use crate::Sqlite;
use crate::budget::let_others_write_for;
use crate::error::SqlResult;
use crate::executor::{Executor, Row, Value, values};
use crate::offsets::last_offset;
use crate::queue::policy::{Limiter, set_policy};
use crate::scope::Scope;
use crate::write::Statements;

#[cfg(test)]
mod tests;

// The `place` of offset 0 in stream `?1`, just below its first event.
macro_rules! base {
    () => {
        "(SELECT id << 40 FROM __alkstore_streams WHERE name = ?1)"
    };
}

// Declared here so that they can use the macro above.
mod append;
mod trim;

pub(crate) use append::append;

const READING: &str = "reading events";

macro_rules! read_after {
    ($offset:literal) => {
        concat! {
            "SELECT e.place & 1099511627775, e.key, e.payload, e.created_at, e.headers
             FROM __alkstore_events e
             WHERE e.place > ", base!(), " + max(", $offset, ", 0)
                 AND e.place <= ", base!(), " + 1099511627775 ORDER BY e.place LIMIT ?3"
        }
    };
}
const AFTER_OFFSET: &str = read_after!("?2");
const AFTER_SAVED: &str = read_after!(
    "coalesce((SELECT \"offset\" FROM __alkstore_offsets WHERE stream = ?1 AND consumer = ?2), 0)"
);
const SAVE: &str = "INSERT INTO __alkstore_offsets (stream, consumer, \"offset\")
     VALUES (?1, ?2, ?3)
     ON CONFLICT (stream, consumer) DO UPDATE SET \"offset\" = excluded.\"offset\"
     WHERE excluded.\"offset\" > \"offset\"";
const SAVED: &str = "SELECT \"offset\" FROM __alkstore_offsets WHERE stream = ?1 AND consumer = ?2";
const ADVANCE: &str = "UPDATE __alkstore_offsets SET \"offset\" = ?4
     WHERE stream = ?1 AND consumer = ?2 AND \"offset\" = ?3";
/// Advances from offset 0, at which the consumer may have no row.
const ADVANCE_FIRST: &str = "INSERT INTO __alkstore_offsets (stream, consumer, \"offset\")
     VALUES (?1, ?2, ?4)
     ON CONFLICT (stream, consumer) DO UPDATE SET \"offset\" = ?4 WHERE \"offset\" = ?3";
const REWIND: &str = "UPDATE __alkstore_offsets SET \"offset\" = ?3, attempts = 0
     WHERE stream = ?1 AND consumer = ?2 AND \"offset\" > ?3";
const REGISTER: &str =
    "INSERT OR IGNORE INTO __alkstore_offsets (stream, consumer, \"offset\") VALUES (?1, ?2, 0)";
const REGISTER_AT_END: &str = concat! {
    "INSERT OR IGNORE INTO __alkstore_offsets (stream, consumer, \"offset\")
     VALUES (?1, ?2, coalesce((SELECT ", last_offset!(), " FROM __alkstore_streams s WHERE s.name = ?1), 0))"
};
const REGISTER_BY_KEY: &str = "INSERT INTO __alkstore_offsets (stream, consumer, \"offset\", by_key)
     VALUES (?1, ?2, 0, 1) ON CONFLICT (stream, consumer) DO UPDATE SET by_key = 1 WHERE NOT by_key";
const ATTEMPTS: &str = "SELECT attempts FROM __alkstore_offsets
     WHERE stream = ?1 AND consumer = ?2 AND attempts_after = \"offset\"";
const SAVE_ATTEMPTS: &str =
    "INSERT INTO __alkstore_offsets (stream, consumer, \"offset\", attempts, attempts_after)
     VALUES (?1, ?2, 0, ?3, 0)
     ON CONFLICT (stream, consumer) DO UPDATE SET attempts = ?3, attempts_after = \"offset\"";
/// Triggers delete the row when the consumer is rewound or deleted.
const RECORD_FAILURE: &str = "INSERT INTO __alkstore_consumer_failures
         (stream, consumer, after_offset, event, attempts, since, error)
     SELECT ?1, ?2, ?3, ?4, 1, ?6, ?5 FROM __alkstore_offsets
     WHERE stream = ?1 AND consumer = ?2 AND \"offset\" = ?3
     ON CONFLICT (stream, consumer) DO UPDATE SET after_offset = ?3, event = ?4, error = ?5,
         attempts = CASE event WHEN ?4 THEN attempts + 1 ELSE 1 END,
         since = CASE event WHEN ?4 THEN since ELSE ?6 END";

impl Streams for Sqlite {
    async fn append_events(
        &self,
        scope: Scope<'_>,
        events: &[NewEvent<'_>],
    ) -> Result<Results<i64>> {
        if events.is_empty() {
            return Ok(Results::new());
        }
        // One event needs no transaction. At worst, a failure leaves an empty stream behind.
        let statements = Statements::for_items(events.len());
        let append = async |conn: &mut Executor<'_>, now| append(conn, now, events).await;
        self.database()
            .write_in(scope, statements, "publishing", append, |_, wake| {
                append::by_stream(events).for_each(|(stream, _)| wake(Topic::stream(stream)));
            })
            .await
    }

    async fn read_events(
        &self,
        scope: Scope<'_>,
        stream: &str,
        after: After<'_>,
        limit: i64,
    ) -> Result<Vec<StreamEvent>> {
        let read = async |conn: &mut Executor<'_>, _| read(conn, stream, after, limit).await;
        self.database().read_in(scope, READING, read).await
    }

    async fn read_page(
        &self,
        stream: &str,
        offset: i64,
        limit: i64,
        bytes: i64,
    ) -> Result<Vec<StreamEvent>> {
        self.database()
            .read(READING, async |conn, _| {
                let mut remaining = usize::try_from(bytes).unwrap_or(usize::MAX);
                let name = Arc::from(stream);
                conn.rows_while(AFTER_OFFSET, &values![stream, offset, limit], |row| {
                    if remaining == 0 {
                        return Ok(None);
                    }
                    let event = event(&name, row)?;
                    remaining = remaining.saturating_sub(event.size());
                    Ok(Some(event))
                })
                .await
            })
            .await
    }

    async fn save_offset(
        &self,
        scope: Scope<'_>,
        stream: &str,
        consumer: &str,
        offset: i64,
    ) -> Result<bool> {
        // A consumer without a saved offset is at 0 already.
        if offset < 1 {
            return Ok(false);
        }
        let save = async |conn: &mut Executor<'_>, _| {
            conn.update(SAVE, &values![stream, consumer, offset]).await
        };
        self.database()
            .write_in(scope, Statements::One, "saving an offset", save, |_, _| {})
            .await
    }

    async fn find_offset(&self, scope: Scope<'_>, stream: &str, consumer: &str) -> Result<i64> {
        let find =
            async |conn: &mut Executor<'_>, _| conn.first(SAVED, &values![stream, consumer]).await;
        let saved = self.database().read_in(scope, "reading an offset", find);
        Ok(saved.await?.unwrap_or(0))
    }

    async fn advance_offset(
        &self,
        scope: Scope<'_>,
        stream: &str,
        consumer: &str,
        from: i64,
        to: i64,
    ) -> Result<bool> {
        let sql = if from == 0 { ADVANCE_FIRST } else { ADVANCE };
        let save = async |conn: &mut Executor<'_>, _| {
            conn.update(sql, &values![stream, consumer, from, to]).await
        };
        self.database()
            .write_in(scope, Statements::One, "saving an offset", save, |_, _| {})
            .await
    }

    fn advances_offsets_atomically(&self) -> bool {
        // The write doesn't use the pool, so it wouldn't notice that the application has closed it.
        !self.pool().is_closed()
    }

    async fn rewind_offset(
        &self,
        scope: Scope<'_>,
        stream: &str,
        consumer: &str,
        offset: i64,
    ) -> Result<bool> {
        let rewind = async |conn: &mut Executor<'_>, _| {
            conn.update(REWIND, &values![stream, consumer, offset])
                .await
        };
        self.database()
            .write_in(
                scope,
                Statements::One,
                "rewinding a consumer",
                rewind,
                |_, _| {},
            )
            .await
    }

    async fn register_consumer(&self, stream: &str, consumer: &str) -> Result<()> {
        let register = async |conn: &mut Executor<'_>, _| {
            conn.update(REGISTER, &values![stream, consumer]).await
        };
        let registered = self.database().write("registering a consumer", register);
        registered.await.map(drop)
    }

    async fn register_consumer_at_end(&self, stream: &str, consumer: &str) -> Result<()> {
        let register = async |conn: &mut Executor<'_>, _| {
            conn.update(REGISTER_AT_END, &values![stream, consumer])
                .await
        };
        let registered = self.database().write("registering a consumer", register);
        registered.await.map(drop)
    }

    async fn register_consumer_by_key(&self, stream: &str, consumer: &str) -> Result<()> {
        let register = async |conn: &mut Executor<'_>, _| {
            conn.execute(REGISTER_BY_KEY, &values![stream, consumer])
                .await?;
            let stored = Limiter::read(conn, consumer).await?.policy;
            let ordered = stored.group_limit(1).hold_on_dead();
            if ordered != stored {
                set_policy(conn, consumer, ordered).await?;
            }
            Ok(ordered != stored)
        };
        let registered = self.database().write_and_wake(
            "registering a consumer",
            register,
            |has_changed, wake| {
                if *has_changed {
                    wake(Topic::queue(consumer));
                }
            },
        );
        registered.await.map(drop)
    }

    async fn find_attempts(
        &self,
        scope: Scope<'_>,
        stream: &str,
        consumer: &str,
    ) -> Result<Option<i64>> {
        let find = async |conn: &mut Executor<'_>, _| {
            conn.first(ATTEMPTS, &values![stream, consumer]).await
        };
        let found = self.database().read_in(scope, "reading attempts", find);
        Ok(Some(found.await?.unwrap_or(0)))
    }

    async fn save_attempts(
        &self,
        scope: Scope<'_>,
        stream: &str,
        consumer: &str,
        attempts: i64,
    ) -> Result<()> {
        let save = async |conn: &mut Executor<'_>, _| {
            conn.update(SAVE_ATTEMPTS, &values![stream, consumer, attempts])
                .await
        };
        self.database()
            .write_in(scope, Statements::One, "saving attempts", save, |_, _| {})
            .await
            .map(drop)
    }

    async fn record_consumer_failure(
        &self,
        stream: &str,
        consumer: &str,
        after: i64,
        event: i64,
        error: &str,
    ) -> Result<()> {
        let record = async |conn: &mut Executor<'_>, now: i64| {
            let values = values![stream, consumer, after, event, error, now];
            conn.update(RECORD_FAILURE, &values).await
        };
        let recorded = self.database().write("storing a consumer's error", record);
        recorded.await.map(drop)
    }

    async fn trim_events(&self, stream: &str, after: i64, up_to: i64) -> Result<TrimStep> {
        let database = self.database();
        let (share, lock) = (&database.trim_time, &database.writer_lock);
        let called = Instant::now();
        let trim = async |conn: &mut Executor<'_>, _| {
            let waited = called.elapsed();
            let budget = share.start_slice(MAX_PER_STEP, lock.total_held());
            let step = trim::trim(conn, stream, after, up_to, budget).await?;
            Ok((step, waited))
        };
        let (step, waited) = database.write("trimming", trim).await?;
        share.end_slice(step.next.is_some(), lock.total_held());
        if step.next.is_some() {
            // Shorten the pause by the time that we waited, because others could write then.
            let slice_time = called.elapsed().saturating_sub(waited);
            let_others_write_for(slice_time.saturating_sub(waited)).await;
        }
        Ok(step)
    }
}

async fn read(
    conn: &mut Executor<'_>,
    stream: &str,
    after: After<'_>,
    limit: i64,
) -> SqlResult<Vec<StreamEvent>> {
    let (sql, after) = match after {
        After::Offset(offset) => (AFTER_OFFSET, Value::Int(offset)),
        After::SavedBy(consumer) => (AFTER_SAVED, Value::Text(consumer)),
    };
    let values = [Value::Text(stream), after, Value::Int(limit)];
    let name = Arc::from(stream);
    conn.rows(sql, &values, |row| event(&name, row)).await
}

/// Reads an event from the columns of `read_after!`.
#[inline]
fn event(stream: &Arc<str>, row: &Row<'_>) -> SqlResult<StreamEvent> {
    let stream = Arc::clone(stream);
    let mut event = StreamEvent::new(stream, row.get(0)?, row.get(2)?, row.get(3)?);
    event.key = row.get(1)?;
    let headers: Option<String> = row.get(4)?;
    event.headers = Headers::decode(headers.as_deref());
    Ok(event)
}
