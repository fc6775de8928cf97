//! Sending a statement through either driver.
//!
//! Nothing that talks to a driver is generic, so applications don't compile it again.

use futures::future::BoxFuture;
use sqlx::postgres::{PgArguments, PgRow};
use sqlx::sqlite::{SqliteArguments, SqliteRow};
use sqlx::{
    Arguments, AssertSqlSafe, Encode, Error, Postgres, Result, SqlSafeStr as _, SqlStr, Type,
};

use crate::driver::Connection;
use crate::postgres::{self, Caching};
use crate::query::Parameter;
use crate::sqlite;

/// A statement's text, with its parameters encoded for both drivers. An encoding error only matters
/// on that driver.
pub(crate) struct Statement {
    pub(crate) sql: SqlStr,
    /// SQLite's text, if it differs.
    pub(crate) sqlite_sql: Option<SqlStr>,
    pub(crate) caching: Caching,
    sqlite: Result<SqliteArguments>,
    postgres: Result<PgArguments>,
}

/// What the caller wants back.
#[derive(Clone, Copy)]
pub(crate) enum Want {
    Count,
    FirstRow,
    AllRows,
}

/// A statement's result. Only the driver that ran it has rows.
#[derive(Default)]
pub(crate) struct Reply {
    pub(crate) affected: u64,
    pub(crate) sqlite: Vec<SqliteRow>,
    pub(crate) postgres: Vec<PgRow>,
}

/// A statement, and the function that turns its reply into the caller's result.
#[allow(unreachable_pub, reason = "a hidden method of `Executor` takes it")]
pub struct Call<T> {
    pub(crate) statement: Statement,
    pub(crate) want: Want,
    pub(crate) finish: Box<dyn FnOnce(Reply) -> Result<T> + Send>,
}

impl<T> Call<T> {
    pub(crate) fn sql(&self) -> &str {
        self.statement.sql.as_str()
    }

    pub(crate) async fn run_on(self, connection: Connection<'_>) -> Result<T> {
        (self.finish)(self.statement.send(connection, self.want).await?)
    }
}

impl Statement {
    pub(crate) fn new(sql: SqlStr) -> Self {
        // Editors on Windows may put a byte order mark at the start of a file, and Postgres refuses it.
        let sql = match sql.as_str().strip_prefix('\u{feff}') {
            Some(rest) => AssertSqlSafe(rest).into_sql_str(),
            None => sql,
        };
        Self {
            sql,
            sqlite_sql: None,
            caching: Caching::default(),
            sqlite: Ok(SqliteArguments::default()),
            postgres: Ok(PgArguments::default()),
        }
    }

    /// Makes the statement fail on both databases.
    pub(crate) fn refuse(&mut self, reason: &str) {
        self.sqlite = Err(Error::InvalidArgument(reason.to_owned()));
        self.postgres = Err(Error::InvalidArgument(reason.to_owned()));
    }

    /// Returns a copy for Postgres that bypasses the connections' caches.
    pub(crate) fn uncached_for_postgres(&self) -> Option<Self> {
        Some(Self {
            postgres: Ok(self.postgres.as_ref().ok()?.clone()),
            caching: Caching::Off,
            ..Self::new(self.sql.clone())
        })
    }

    /// We don't know the driver yet. Encoding for both now means that a query borrows nothing, as in sqlx.
    pub(crate) fn bind<'t, T: Parameter<'t>>(&mut self, value: T) {
        let produced = <T as Encode<'t, Postgres>>::produces(&value);
        let kind = produced.unwrap_or_else(<T as Type<Postgres>>::type_info);
        self.caching.add_type(&kind);
        if let Ok(all) = &mut self.sqlite
            && let Err(error) = sqlite::values::add(all, &value, &kind)
        {
            self.sqlite = Err(Error::Encode(error));
        }
        if let Ok(all) = &mut self.postgres
            && let Err(error) = Arguments::add(all, &value)
        {
            self.postgres = Err(Error::Encode(error));
        }
    }

    pub(crate) fn send(
        self,
        connection: Connection<'_>,
        want: Want,
    ) -> BoxFuture<'_, Result<Reply>> {
        Box::pin(async move {
            match connection {
                Connection::Sqlite(connection) => {
                    let sql = self.sqlite_sql.unwrap_or(self.sql);
                    sqlite::run(connection, sql, self.sqlite?, self.caching.is_on(), want).await
                }
                Connection::Postgres(connection) => {
                    postgres::run(connection, &self.sql, self.postgres?, &self.caching, want).await
                }
            }
        })
    }
}
