//! A common interface to rusqlite and sqlx connections.
//!
//! Operations in the application's transaction must use its sqlx connection, which sends each
//! statement to another thread. The rest use rusqlite on the calling thread, which is several times
//! faster. Each operation is written once, as an async closure over an [`Executor`].
//!
//! Such a closure must await nothing but its statements. On rusqlite those never return `Pending`,
//! so [`run_sync`] can run the whole operation in one poll. See `docs/decisions/sqlite.md`.

use std::future::{Future, poll_fn};
use std::pin::pin;
use std::task::{Context, Poll, Waker};

use alkstore::engine::{Outlined, outlined};
use rusqlite::RowIndex;
use rusqlite::types::{FromSql, ToSql, ToSqlOutput, ValueRef};
use sqlx::SqliteConnection;
use sqlx::sqlite::{SqliteArguments, SqliteRow};
use sqlx::{Arguments as _, ColumnIndex, Decode, Executor as _, Row as _, Sqlite, Type};

use crate::error::{SqlError, SqlResult};
use crate::spin::spinning;

/// A value that is bound to a statement.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Value<'a> {
    Null,
    Int(i64),
    Text(&'a str),
    Blob(&'a [u8]),
}

impl From<i64> for Value<'_> {
    fn from(number: i64) -> Self {
        Self::Int(number)
    }
}

impl<'a> From<&'a str> for Value<'a> {
    fn from(text: &'a str) -> Self {
        Self::Text(text)
    }
}

impl<'a> From<&'a [u8]> for Value<'a> {
    fn from(bytes: &'a [u8]) -> Self {
        Self::Blob(bytes)
    }
}

impl<'a, T: Into<Value<'a>>> From<Option<T>> for Value<'a> {
    fn from(value: Option<T>) -> Self {
        value.map_or(Self::Null, Into::into)
    }
}

impl ToSql for Value<'_> {
    fn to_sql(&self) -> rusqlite::Result<ToSqlOutput<'_>> {
        Ok(ToSqlOutput::Borrowed(match self {
            Self::Null => ValueRef::Null,
            Self::Int(number) => ValueRef::Integer(*number),
            Self::Text(text) => ValueRef::Text(text.as_bytes()),
            Self::Blob(bytes) => ValueRef::Blob(bytes),
        }))
    }
}

/// Builds the array of a statement's [`Value`]s.
macro_rules! values {
    ($($value:expr),* $(,)?) => {
        [$($crate::executor::Value::from($value)),*]
    };
}
pub(crate) use values;

/// Builds a closure that reads the columns at the given positions into a tuple.
macro_rules! tuple {
    ($($column:literal),*) => { |row: &$crate::executor::Row<'_>| Ok(($(row.get($column)?),*)) };
}
pub(crate) use tuple;

/// The effect of a statement that returns no rows.
#[derive(Debug, Clone, Copy)]
pub(crate) struct QueryResult {
    /// The number of rows changed, excluding changes made by triggers.
    pub(crate) changes: u64,
    /// Row id of the last insert on this connection.
    pub(crate) last_id: i64,
}

/// A row of either driver.
#[derive(Clone, Copy)]
pub(crate) enum Row<'a> {
    Sync(&'a rusqlite::Row<'a>),
    Async(&'a SqliteRow),
}

impl Row<'_> {
    /// Returns the column's value if it is text.
    pub(crate) fn text(&self, column: usize) -> Option<&str> {
        match self {
            Self::Sync(row) => row.get_ref(column).ok()?.as_str().ok(),
            Self::Async(row) => row.try_get(column).ok()?,
        }
    }

    /// Reads a column, by its name or its position.
    #[inline]
    pub(crate) fn get<T>(&self, column: impl RowIndex + ColumnIndex<SqliteRow>) -> SqlResult<T>
    where
        T: FromSql + for<'r> Decode<'r, Sqlite> + Type<Sqlite>,
    {
        match self {
            Self::Sync(row) => Ok(row.get(column)?),
            Self::Async(row) => Ok(row.try_get(column)?),
        }
    }
}

/// A connection that runs the statements of an operation.
pub(crate) enum Executor<'c> {
    /// Runs statements on the caller's thread.
    Sync(&'c mut rusqlite::Connection),
    /// Runs statements on the connection's thread and waits for them.
    Async(&'c mut SqliteConnection),
}

impl Executor<'_> {
    /// Runs a statement that returns no rows.
    pub(crate) async fn execute(
        &mut self,
        sql: &'static str,
        values: &[Value<'_>],
    ) -> SqlResult<QueryResult> {
        match self {
            Self::Sync(connection) => {
                let values = rusqlite::params_from_iter(values);
                let changes = connection.prepare_cached(sql)?.execute(values)?;
                Ok(QueryResult {
                    changes: changes as u64,
                    last_id: connection.last_insert_rowid(),
                })
            }
            Self::Async(connection) => outlined(execute_async(connection, sql, values)).await,
        }
    }

    /// Runs a statement that returns no rows. Returns `true` if it changed any.
    pub(crate) async fn update(
        &mut self,
        sql: &'static str,
        values: &[Value<'_>],
    ) -> SqlResult<bool> {
        Ok(self.execute(sql, values).await?.changes > 0)
    }

    /// Runs a statement to its end and reads every row.
    pub(crate) async fn rows<T>(
        &mut self,
        sql: &'static str,
        values: &[Value<'_>],
        read: impl Fn(&Row<'_>) -> SqlResult<T>,
    ) -> SqlResult<Vec<T>> {
        self.rows_while(sql, values, |row| read(row).map(Some))
            .await
    }

    /// Runs a statement that has at most one row.
    pub(crate) async fn row<T>(
        &mut self,
        sql: &'static str,
        values: &[Value<'_>],
        read: impl Fn(&Row<'_>) -> SqlResult<T>,
    ) -> SqlResult<Option<T>> {
        Ok(self.rows(sql, values, read).await?.pop())
    }

    /// Runs a statement to its end and reads the first column of the first row.
    pub(crate) async fn first<T>(
        &mut self,
        sql: &'static str,
        values: &[Value<'_>],
    ) -> SqlResult<Option<T>>
    where
        T: FromSql + for<'r> Decode<'r, Sqlite> + Type<Sqlite>,
    {
        let rows = self.rows(sql, values, |row| row.get(0)).await?;
        Ok(rows.into_iter().next())
    }

    /// Reads rows until `read` returns `None`. rusqlite doesn't run the rest of the statement, so
    /// only stop early on read-only statements.
    pub(crate) async fn rows_while<T>(
        &mut self,
        sql: &'static str,
        values: &[Value<'_>],
        mut read: impl FnMut(&Row<'_>) -> SqlResult<Option<T>>,
    ) -> SqlResult<Vec<T>> {
        match self {
            Self::Sync(connection) => {
                let mut statement = connection.prepare_cached(sql)?;
                let mut rows = statement.query(rusqlite::params_from_iter(values))?;
                let mut all = Vec::new();
                while let Some(row) = rows.next()?
                    && let Some(row) = read(&Row::Sync(row))?
                {
                    if all.len() == all.capacity() {
                        // Start at one, because most reads return one row and jobs are large. Then
                        // quadruple, so that long results are copied less often than with doubling.
                        all.reserve_exact((3 * all.len()).max(1));
                    }
                    all.push(row);
                }
                Ok(all)
            }
            Self::Async(connection) => {
                let rows = outlined(fetch_async(connection, sql, values)).await?;
                let mut all = Vec::with_capacity(rows.len());
                for row in &rows {
                    let Some(row) = read(&Row::Async(row))? else {
                        break;
                    };
                    all.push(row);
                }
                Ok(all)
            }
        }
    }
}

async fn execute_async(
    connection: &mut SqliteConnection,
    sql: &'static str,
    values: &[Value<'_>],
) -> SqlResult<QueryResult> {
    let query = sqlx::query_with(sql, arguments(sql, values)?);
    let result = spinning(connection.execute(query)).await?;
    Ok(QueryResult {
        changes: result.rows_affected(),
        last_id: result.last_insert_rowid(),
    })
}

async fn fetch_async(
    connection: &mut SqliteConnection,
    sql: &'static str,
    values: &[Value<'_>],
) -> SqlResult<Vec<SqliteRow>> {
    // Don't use `fetch_one` or `fetch_optional`. They return before the statement finishes, so they
    // report success even if its commit then fails.
    let query = sqlx::query_with(sql, arguments(sql, values)?);
    Ok(spinning(connection.fetch_all(query)).await?)
}

/// Adds a byte budget to a reader for [`Executor::rows_while`]. The entry that exhausts the budget
/// is the last one returned.
pub(crate) fn within_bytes<T>(
    mut bytes: i64,
    read: impl Fn(&Row<'_>) -> SqlResult<T>,
    size: impl Fn(&T) -> usize,
) -> impl FnMut(&Row<'_>) -> SqlResult<Option<T>> {
    move |row| {
        if bytes <= 0 {
            return Ok(None);
        }
        let entry = read(row)?;
        bytes = bytes.saturating_sub_unsigned(size(&entry) as u64);
        Ok(Some(entry))
    }
}

fn arguments(sql: &str, values: &[Value<'_>]) -> SqlResult<SqliteArguments> {
    // Unlike SQLite, sqlx numbers `?` independently of `?1`, so a statement must not mix the two.
    let is_numbered = |rest: &str| rest.starts_with(|next: char| next.is_ascii_digit());
    debug_assert!(!sql.contains("?1") || sql.split('?').skip(1).all(is_numbered));
    let mut arguments = SqliteArguments::default();
    for value in values {
        match value {
            Value::Null => arguments.add(None::<i64>),
            Value::Int(number) => arguments.add(*number),
            Value::Text(text) => arguments.add(*text),
            Value::Blob(bytes) => arguments.add(*bytes),
        }
        .map_err(sqlx::Error::Encode)?;
    }
    Ok(arguments)
}

/// Runs an operation on a rusqlite connection in a single poll. Fails if it returns `Pending`.
pub(crate) fn run_sync<T>(operation: impl Future<Output = SqlResult<T>>) -> SqlResult<T> {
    // Transactions poll the same operations through `Outlined`, so both share one copy of the code.
    match pin!(Outlined::new(operation)).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(result) => result,
        Poll::Pending => Err(SqlError::new("a synchronous operation had to wait")),
    }
}

/// Runs several statements in one round trip to the connection's thread, stopping at the first
/// error. They share numbered parameters. Returns `true` if the last statement changed any rows.
pub(crate) async fn update_with_script(
    connection: &mut SqliteConnection,
    sql: &'static str,
    values: &[Value<'_>],
) -> SqlResult<bool> {
    let mut results = connection.execute_many(sqlx::query_with(sql, arguments(sql, values)?));
    let mut changes = 0;
    while let Some(result) = poll_fn(|cx| results.as_mut().poll_next(cx)).await {
        changes = result?.rows_affected();
    }
    Ok(changes > 0)
}

/// Runs `operation` atomically in a savepoint. After a failure the caller's transaction is still
/// usable, unless SQLite itself rolled it back.
pub(crate) async fn in_savepoint<T>(
    connection: &mut SqliteConnection,
    now: i64,
    operation: impl AsyncFnOnce(&mut Executor<'_>, i64) -> SqlResult<T>,
) -> SqlResult<T> {
    let mut conn = Executor::Async(connection);
    conn.execute("SAVEPOINT __alkstore", &[]).await?;
    let result = operation(&mut conn, now).await;
    // If SQLite has rolled back the whole transaction, the savepoint is gone and this fails.
    let rolled_back = match &result {
        Ok(_) => true,
        Err(_) => conn.execute("ROLLBACK TO __alkstore", &[]).await.is_ok(),
    };
    let released = conn.execute("RELEASE __alkstore", &[]).await;
    match result {
        Ok(value) => released.map(|_| value),
        Err(mut failure) => {
            failure.rolled_back_tx = !rolled_back;
            Err(failure)
        }
    }
}

/// The row counts for which multi-row statements are built, largest first. Up to eight rows need
/// one statement and larger batches only a few, yet all variants fit in the statement cache.
pub(crate) const CHUNKS: [usize; 11] = [64, 32, 16, 8, 7, 6, 5, 4, 3, 2, 1];

/// Builds one statement for each of [`CHUNKS`]: `head`, then `row` for each row, then `tail`.
pub(crate) fn chunked(
    head: &str,
    row: impl Fn(usize) -> String,
    tail: &str,
) -> [String; CHUNKS.len()] {
    CHUNKS.map(|rows| {
        let rows: Vec<_> = (0..rows).map(&row).collect();
        format!("{head}{}{tail}", rows.join(", "))
    })
}

/// Returns the statement for the largest chunk of at most `rows` rows, and the size of that chunk.
pub(crate) fn chunk(
    statements: &'static [String; CHUNKS.len()],
    rows: usize,
) -> (&'static str, usize) {
    let fits = CHUNKS.iter().position(|chunk| *chunk <= rows);
    let fits = fits.unwrap_or(CHUNKS.len() - 1);
    (&statements[fits], CHUNKS[fits])
}
