//! The query builders.

use std::fmt;

use futures::future::BoxFuture;
use sqlx::postgres::PgRow;
use sqlx::sqlite::SqliteRow;
use sqlx::{Encode, Error, FromRow, Postgres, Result, SqlSafeStr, Sqlite, Type};

use crate::executor::Executor;
use crate::statement::{Call, Reply, Statement, Want};

/// A value that both of sqlx's drivers can encode. It is implemented for every such type.
// With `for<'t>` instead of `'t`, an `Option<&str>` would have to be `'static`.
#[diagnostic::on_unimplemented(
    message = "`{Self}` can't be bound on both SQLite and Postgres",
    label = "at least one of the drivers can't encode this type",
    note = "decimals, arrays and unsigned integers don't work on both; use `i64`, or `sqlx::types::Json`",
    note = "UUIDs, times and JSON need sqlx's features `uuid`, `chrono` or `time`, and `json`"
)]
pub trait Parameter<'t>:
    Encode<'t, Sqlite> + Type<Sqlite> + Encode<'t, Postgres> + Type<Postgres>
{
}

#[diagnostic::do_not_recommend]
impl<'t, T> Parameter<'t> for T where
    T: Encode<'t, Sqlite> + Type<Sqlite> + Encode<'t, Postgres> + Type<Postgres>
{
}

/// A row that both of sqlx's drivers can decode, such as a tuple or a struct with
/// `#[derive(sqlx::FromRow)]`. It is implemented for every such type.
#[diagnostic::on_unimplemented(
    message = "`{Self}` can't be read from a row on both SQLite and Postgres",
    label = "at least one of the drivers can't decode this type",
    note = "use a tuple or `#[derive(sqlx::FromRow)]`, or `query_scalar` for a single column",
    note = "decimals, arrays and unsigned integers don't work on both; use `i64`, or `sqlx::types::Json`",
    note = "UUIDs, times and JSON need sqlx's features `uuid`, `chrono` or `time`, and `json`"
)]
pub trait Row:
    for<'r> FromRow<'r, SqliteRow> + for<'r> FromRow<'r, PgRow> + Send + 'static
{
}

#[diagnostic::do_not_recommend]
impl<T> Row for T where
    T: for<'r> FromRow<'r, SqliteRow> + for<'r> FromRow<'r, PgRow> + Send + 'static
{
}

/// Creates a statement whose rows aren't needed.
///
/// `sql` is a `&'static str`. Wrap any other text in [`sqlx::AssertSqlSafe`], and pass users' values
/// to [`bind`](Query::bind) instead of formatting them into it.
///
/// ```
/// # async fn example(store: alkstore::BoxedStore) -> sqlx::Result<()> {
/// let delete = alkstore_sql::query("DELETE FROM orders WHERE sku = $1").bind("tea");
/// println!("deleted {} orders", delete.execute(&store).await?);
/// # Ok(()) }
/// ```
pub fn query(sql: impl SqlSafeStr) -> Query {
    Query(Statement::new(sql.into_sql_str()))
}

/// Creates a statement whose rows are decoded as `T`.
///
/// ```
/// # async fn example(store: alkstore::BoxedStore) -> sqlx::Result<()> {
/// let select = alkstore_sql::query_as::<(i64, String)>("SELECT id, sku FROM orders");
/// for (id, sku) in select.fetch_all(&store).await? {
///     println!("order {id} is for {sku}");
/// }
/// # Ok(()) }
/// ```
pub fn query_as<T: Row>(sql: impl SqlSafeStr) -> QueryAs<T> {
    QueryAs::rows(Statement::new(sql.into_sql_str()))
}

/// Creates a statement that returns the first column of each row.
///
/// ```
/// # async fn example(store: alkstore::BoxedStore) -> sqlx::Result<()> {
/// let count = alkstore_sql::query_scalar::<i64>("SELECT count(*) FROM orders");
/// println!("{} orders", count.fetch_one(&store).await?);
/// # Ok(()) }
/// ```
pub fn query_scalar<T>(sql: impl SqlSafeStr) -> QueryAs<T>
where
    (T,): Row,
{
    QueryAs::scalars(Statement::new(sql.into_sql_str()))
}

/// A statement from [`query`].
#[must_use = "a query does nothing until you execute it"]
pub struct Query(pub(crate) Statement);

// These methods return boxed futures. A future whose type named the engine's transaction couldn't
// be proved `Send` inside a generic handler.
impl Query {
    /// Sets the next parameter, starting with `$1`. If the value can't be encoded, running the
    /// statement fails.
    pub fn bind<'t>(mut self, value: impl Parameter<'t>) -> Self {
        self.0.bind(value);
        self
    }

    /// Runs the statement, and returns the number of rows that it has inserted, updated or deleted.
    /// For other statements, the number differs between the databases.
    ///
    /// # Errors
    ///
    /// sqlx's error if the statement fails. See [`Executor`] for the other errors, and for cancel safety.
    pub fn execute<'c>(self, on: impl Executor<'c>) -> BoxFuture<'c, Result<u64>> {
        on.run(Call {
            statement: self.0,
            want: Want::Count,
            finish: Box::new(|reply| Ok(reply.affected)),
        })
    }
}

/// A statement from [`query_as`] or [`query_scalar`], whose rows become values of type `T`.
#[must_use = "a query does nothing until you fetch its rows"]
pub struct QueryAs<T> {
    statement: Statement,
    decode: fn(Reply) -> Result<Vec<T>>,
}

impl<T> QueryAs<T> {
    pub(crate) fn rows(statement: Statement) -> Self
    where
        T: Row,
    {
        Self { statement, decode }
    }

    pub(crate) fn scalars(statement: Statement) -> Self
    where
        (T,): Row,
    {
        let decode = |reply| {
            let rows = decode::<(T,)>(reply)?;
            Ok(rows.into_iter().map(|(value,)| value).collect())
        };
        Self { statement, decode }
    }

    /// Sets the next parameter, starting with `$1`. If the value can't be encoded, running the
    /// statement fails.
    pub fn bind<'t>(mut self, value: impl Parameter<'t>) -> Self {
        self.statement.bind(value);
        self
    }
}

impl<T: Send + 'static> QueryAs<T> {
    /// Runs the statement, and returns all its rows.
    ///
    /// # Errors
    ///
    /// sqlx's error if the statement fails or a row can't be decoded. See [`Executor`] for the
    /// other errors, and for cancel safety.
    pub fn fetch_all<'c>(self, on: impl Executor<'c>) -> BoxFuture<'c, Result<Vec<T>>> {
        on.run(self.call(Want::AllRows, Ok))
    }

    /// Runs the statement, and returns its first row, if it has one.
    ///
    /// # Errors
    ///
    /// sqlx's error if the statement fails or a row can't be decoded. See [`Executor`] for the
    /// other errors, and for cancel safety.
    pub fn fetch_optional<'c>(self, on: impl Executor<'c>) -> BoxFuture<'c, Result<Option<T>>> {
        on.run(self.call(Want::FirstRow, |mut rows| Ok(rows.pop())))
    }

    /// Runs the statement, and returns its first row.
    ///
    /// # Errors
    ///
    /// [`sqlx::Error::RowNotFound`] if there is none, or
    /// sqlx's error if the statement fails or a row can't be decoded. See [`Executor`] for the
    /// other errors, and for cancel safety.
    pub fn fetch_one<'c>(self, on: impl Executor<'c>) -> BoxFuture<'c, Result<T>> {
        on.run(self.call(Want::FirstRow, |mut rows| {
            rows.pop().ok_or(Error::RowNotFound)
        }))
    }

    fn call<R: 'static>(self, want: Want, choose: fn(Vec<T>) -> Result<R>) -> Call<R> {
        let Self { statement, decode } = self;
        let finish = Box::new(move |reply| choose(decode(reply)?));
        Call {
            statement,
            want,
            finish,
        }
    }
}

fn decode<T: Row>(reply: Reply) -> Result<Vec<T>> {
    let sqlite = reply
        .sqlite
        .iter()
        .map(<T as FromRow<'_, SqliteRow>>::from_row);
    let postgres = reply
        .postgres
        .iter()
        .map(<T as FromRow<'_, PgRow>>::from_row);
    sqlite.chain(postgres).collect()
}

// The parameters are left out, because they may be personal data.
impl fmt::Debug for Query {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Query").field(&self.0.sql.as_str()).finish()
    }
}

impl<T> fmt::Debug for QueryAs<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("QueryAs")
            .field(&self.statement.sql.as_str())
            .finish()
    }
}
