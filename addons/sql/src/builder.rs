//! Statements whose text depends on their values.

use std::fmt::{self, Display, Write as _};

use sqlx::{AssertSqlSafe, SqlSafeStr as _};

use crate::postgres::Caching;
use crate::query::{Parameter, Query, QueryAs, Row};
use crate::statement::Statement;

/// SQLite's limit. Postgres allows twice as many, but then a statement would only fail on one database.
const MAX_PARAMETERS: usize = 32_766;

/// Builds a statement with a list, several rows or optional parts, like sqlx's `QueryBuilder`.
///
/// Built statements aren't cached, because each length of a list would take another entry. On
/// Postgres, that costs one more round trip.
///
/// # Very long lists
///
/// You can split a long `IN` list into several statements, but not a `NOT IN` list, nor a query that
/// sorts or counts. For those, bind the list as the text of one JSON array, and choose the subquery
/// with [`Dialect::of`](crate::Dialect::of):
///
/// - On SQLite, `SELECT value FROM json_each($1)`.
/// - On Postgres, `SELECT value::bigint FROM json_array_elements_text($1::json)`. For a list of
///   text, leave out `::bigint`.
///
/// This doesn't work for UUIDs, which SQLite stores as bytes.
///
/// # Errors
///
/// Running the statement fails with [`sqlx::Error::InvalidArgument`] on both databases if:
///
/// - It has more than 32,766 parameters. Split the values with [`chunks`](slice::chunks).
/// - [`push_values`](Self::push_values) got no rows.
/// - The builder has been built before.
///
/// ```
/// # async fn example(store: alkstore::BoxedStore, ids: Vec<i64>) -> sqlx::Result<()> {
/// let mut select = alkstore_sql::QueryBuilder::new("SELECT sku FROM orders WHERE id IN ");
/// let skus: Vec<String> = select.push_list(&ids).build_query_scalar().fetch_all(&store).await?;
/// # Ok(()) }
/// ```
pub struct QueryBuilder {
    statement: Statement,
    postgres: String,
    /// This has `?` in place of `$1`, because SQLite takes quadratic time to look up named parameters.
    sqlite: String,
    parameters: usize,
}

impl QueryBuilder {
    /// Starts a statement with this SQL. Never put users' values into it.
    pub fn new(sql: impl Into<String>) -> Self {
        let mut statement = Statement::new("".into_sql_str());
        statement.caching = Caching::Off;
        let postgres = sql.into().trim_start_matches('\u{feff}').to_owned();
        Self {
            statement,
            sqlite: postgres.clone(),
            postgres,
            parameters: 0,
        }
    }

    /// Appends SQL. Pass users' values to [`push_bind`](Self::push_bind) instead.
    pub fn push(&mut self, sql: impl Display) -> &mut Self {
        let start = self.postgres.len();
        _ = write!(self.postgres, "{sql}");
        self.sqlite += &self.postgres[start..];
        self
    }

    /// Appends a parameter. If the value can't be encoded, running the statement fails.
    ///
    /// To give it a type, put it in `CAST(… AS type)`. SQLite refuses `::type` after it.
    pub fn push_bind<'t>(&mut self, value: impl Parameter<'t>) -> &mut Self {
        self.statement.bind(value);
        self.parameters += 1;
        _ = write!(self.postgres, "${}", self.parameters);
        self.sqlite.push('?');
        self
    }

    /// Appends a list of parameters in brackets, to follow `IN` or `NOT IN`.
    ///
    /// If the list is empty, `IN` matches no rows, and `NOT IN` matches all of them.
    pub fn push_list<'t, T>(&mut self, values: impl IntoIterator<Item = T>) -> &mut Self
    where
        T: Parameter<'t> + 't,
    {
        let mut list = Separated::new(self.push("("));
        for value in values {
            list.push_bind(value);
        }
        if list.is_empty {
            // Postgres doesn't accept `()`, and needs to know the type even of an empty subquery.
            self.push("SELECT ")
                .push_bind(None::<T>)
                .push(" WHERE FALSE");
        }
        self.push(")")
    }

    /// Appends `VALUES` and a row for each item. If there are no items, running the statement fails.
    ///
    /// ```
    /// # async fn example(store: alkstore::BoxedStore, orders: Vec<(i64, String)>) -> sqlx::Result<()> {
    /// // This also skips the statement if there are no orders.
    /// for chunk in orders.chunks(1000) {
    ///     let mut insert = alkstore_sql::QueryBuilder::new("INSERT INTO orders (id, sku) ");
    ///     insert.push_values(chunk, |mut row, (id, sku)| {
    ///         row.push_bind(id).push_bind(sku);
    ///     });
    ///     insert.build().execute(&store).await?;
    /// }
    /// # Ok(()) }
    /// ```
    pub fn push_values<I: IntoIterator>(
        &mut self,
        items: I,
        mut push_row: impl FnMut(Separated<'_>, I::Item),
    ) -> &mut Self {
        let mut is_empty = true;
        for item in items {
            self.push(if is_empty { " VALUES (" } else { ", (" });
            push_row(Separated::new(self), item);
            self.push(")");
            is_empty = false;
        }
        if is_empty {
            (self.statement).refuse("`push_values` got no rows: skip the statement instead");
        }
        self
    }

    /// Finishes a statement whose rows aren't needed, like [`query`](crate::query()).
    pub fn build(&mut self) -> Query {
        Query(self.take())
    }

    /// Finishes a statement whose rows are decoded as `T`, like [`query_as`](crate::query_as).
    pub fn build_query_as<T: Row>(&mut self) -> QueryAs<T> {
        QueryAs::rows(self.take())
    }

    /// Finishes a statement that returns each row's first column, like [`query_scalar`](crate::query_scalar).
    pub fn build_query_scalar<T>(&mut self) -> QueryAs<T>
    where
        (T,): Row,
    {
        QueryAs::scalars(self.take())
    }

    fn take(&mut self) -> Statement {
        let mut built = std::mem::replace(self, Self::new(""));
        // Otherwise a second `build` would run an empty statement, and succeed.
        (self.statement).refuse("this `QueryBuilder` has already been built: create a new one");
        if built.parameters > MAX_PARAMETERS {
            built.statement.refuse(&format!(
                "the statement has {} parameters, but the limit is {MAX_PARAMETERS}: split the values with `chunks`",
                built.parameters
            ));
        }
        built.statement.sql = AssertSqlSafe(built.postgres).into_sql_str();
        built.statement.sqlite_sql = Some(AssertSqlSafe(built.sqlite).into_sql_str());
        built.statement
    }
}

// The parameters are left out, because they may be personal data.
impl fmt::Debug for QueryBuilder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("QueryBuilder").field(&self.postgres).finish()
    }
}

/// A row of [`QueryBuilder::push_values`], which puts commas between its values.
#[derive(Debug)]
pub struct Separated<'b> {
    builder: &'b mut QueryBuilder,
    is_empty: bool,
}

impl<'b> Separated<'b> {
    fn new(builder: &'b mut QueryBuilder) -> Self {
        Self {
            builder,
            is_empty: true,
        }
    }

    /// Appends SQL as the next value, such as `NULL`. Never put users' values into it.
    pub fn push(&mut self, sql: impl Display) -> &mut Self {
        self.next_value().push(sql);
        self
    }

    /// Appends a parameter as the next value.
    pub fn push_bind<'t>(&mut self, value: impl Parameter<'t>) -> &mut Self {
        self.next_value().push_bind(value);
        self
    }

    /// Appends SQL to the current value, without a comma.
    pub fn push_unseparated(&mut self, sql: impl Display) -> &mut Self {
        self.builder.push(sql);
        self
    }

    /// Appends a parameter to the current value, without a comma.
    ///
    /// ```
    /// let mut insert = alkstore_sql::QueryBuilder::new("INSERT INTO orders (cents) ");
    /// insert.push_values(["250", "990"], |mut row, cents| {
    ///     row.push("CAST(").push_bind_unseparated(cents).push_unseparated(" AS BIGINT)");
    /// });
    /// ```
    pub fn push_bind_unseparated<'t>(&mut self, value: impl Parameter<'t>) -> &mut Self {
        self.builder.push_bind(value);
        self
    }

    fn next_value(&mut self) -> &mut QueryBuilder {
        if !std::mem::take(&mut self.is_empty) {
            self.builder.push(", ");
        }
        self.builder
    }
}
