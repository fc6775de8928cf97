//! Running a statement on SQLite, where sqlx alone can return a wrong result.
//!
//! sqlx records a statement's columns when it prepares it. If a migration then changes what a `*`
//! stands for, SQLite returns the new columns under the old names. With more columns than before,
//! sqlx's thread panics: the rows end without an error, and the connection can hang. So we prepare
//! such a statement afresh each time, against the current schema.
//!
//! A connection only notices another's schema change when it runs a statement. One that can't be
//! prepared against the old schema would therefore fail every time, so we reload the schema and retry it.

use alkstore_sqlite::Sqlite;
use sqlx::pool::PoolConnection;
use sqlx::sqlite::SqliteArguments;
use sqlx::{
    Arguments as _, Connection as _, Error, Executor as _, Result, SqlStr, SqliteConnection,
};

use self::interrupt::Interrupt;
use crate::driver::Connection;
use crate::error::StoreError;
use crate::sqlite_text::{has_wildcard, is_several, only_reads, parameters};
use crate::statement::{Call, Reply, Want};

pub(crate) mod interrupt;
pub(crate) mod values;

/// This pragma checks every attached database for changes, even though the table doesn't exist.
pub(crate) const RELOAD_SCHEMA: &str = "PRAGMA table_info(__alkstore_no_table)";

/// Changes nothing, but waits for the write lock.
const TAKE_WRITE_LOCK: &str = "DELETE FROM __alkstore_last_job WHERE 0";

const SQLITE_ERROR: i32 = 1;
const SQLITE_BUSY: i32 = 5;

/// A pooled connection whose statement is interrupted if we drop it early.
struct Reader {
    connection: PoolConnection<sqlx::Sqlite>,
    interrupt: Option<Interrupt>,
}

impl Drop for Reader {
    fn drop(&mut self) {
        // The progress handler stays triggered, so the connection must not return to the pool.
        if self.interrupt.is_some() {
            self.connection.close_on_drop();
        }
    }
}

/// Runs a statement that only reads, without taking the write lock.
pub(crate) async fn read<T>(engine: &Sqlite, call: Call<T>) -> Result<T> {
    let mut reader = Reader {
        connection: engine.pool().acquire().await?,
        interrupt: None,
    };
    if engine.__owns_pool() {
        reader.interrupt = Some(Interrupt::on_drop(&mut reader.connection).await?);
    }
    let result = if has_wildcard(call.sql()) {
        // The snapshot keeps the schema the same between reloading it and running the statement.
        let mut snapshot = reader.connection.begin().await?;
        call.run_on(Connection::Sqlite(&mut snapshot)).await
    } else {
        call.run_on(Connection::Sqlite(&mut reader.connection))
            .await
    };
    if let Some(interrupt) = reader.interrupt.take() {
        interrupt.disarm();
    }
    drop(reader);
    // We may have seen a commit that a power failure could still undo.
    engine.__until_durable().await.map_err(StoreError::new)?;
    result
}

pub(crate) async fn run(
    connection: &mut SqliteConnection,
    sql: SqlStr,
    arguments: SqliteArguments,
    is_cached: bool,
    want: Want,
) -> Result<Reply> {
    let text = sql.as_str();
    check(text, arguments.len())?;
    let (has_wildcard, is_several) = (has_wildcard(text), is_several(text));
    let query =
        |arguments| sqlx::query_with(sql.clone(), arguments).persistent(is_cached && !has_wildcard);
    // Several statements can't be retried, because the first ones may have taken effect.
    if !has_wildcard && !is_several {
        match fetch(connection, query(arguments.clone()), want, false).await {
            Err(error)
                if has_code(&error, SQLITE_ERROR)
                    && connection.prepare(sql.clone()).await.is_err() => {}
            result => return result,
        }
    }
    reload_schema(connection, text).await?;
    fetch(connection, query(arguments), want, is_several).await
}

async fn fetch(
    connection: &mut SqliteConnection,
    query: sqlx::query::Query<'_, sqlx::Sqlite, SqliteArguments>,
    want: Want,
    is_several: bool,
) -> Result<Reply> {
    let mut reply = Reply::default();
    match want {
        Want::Count => reply.affected = query.execute(connection).await?.rows_affected(),
        // `fetch_optional` stops at the first row, and would skip the statements after it.
        Want::FirstRow if is_several => {
            (reply.sqlite).extend(query.fetch_all(connection).await?.into_iter().next());
        }
        Want::FirstRow => reply.sqlite.extend(query.fetch_optional(connection).await?),
        Want::AllRows => reply.sqlite = query.fetch_all(connection).await?,
    }
    Ok(reply)
}

async fn reload_schema(connection: &mut SqliteConnection, next_sql: &str) -> Result<()> {
    // Reloading is a read, and a deferred transaction that has read fails instead of waiting for the write lock.
    if !only_reads(next_sql)
        && let Err(error) = sqlx::query(TAKE_WRITE_LOCK).execute(&mut *connection).await
        // A joined transaction may be on a database without our tables.
        && is_busy(&error)
    {
        return Err(error);
    }
    sqlx::query(RELOAD_SCHEMA).execute(connection).await?;
    Ok(())
}

/// Refuses what sqlx would get wrong. It takes a missing value for `NULL`, crashes its thread at `$0`, and
/// after a NUL tries the rest of the text for ever.
fn check(sql: &str, values: usize) -> Result<()> {
    let reason = match parameters(sql).find(|number| !(1..=values).contains(number)) {
        _ if sql.contains('\0') => "the SQL text contains a NUL character".to_owned(),
        Some(0) => "there is no parameter $0: the first one is $1".to_owned(),
        Some(number) => format!(
            "the statement requires {number} parameters, but got {values}: call `bind` for each"
        ),
        None => return Ok(()),
    };
    Err(Error::InvalidArgument(reason))
}

pub(crate) fn is_busy(error: &Error) -> bool {
    has_code(error, SQLITE_BUSY)
}

fn has_code(error: &Error, primary_code: i32) -> bool {
    let code = error.as_database_error().and_then(|error| error.code());
    code.is_some_and(|code| {
        code.parse()
            .is_ok_and(|code: i32| code & 0xff == primary_code)
    })
}
