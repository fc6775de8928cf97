//! The sqlx calls behind `Orm`, for each database.

use std::any::Any;

use alkstore::Engine;
use alkstore::engine::Backend;
use sea_orm::sea_query::Values;
use sea_orm::{DbBackend, DbErr, ExecResult, QueryResult, RuntimeErr, Statement};
use sea_query_sqlx::SqlxValues;
use sqlx::query::Query;
use sqlx::{AssertSqlSafe, Database, Executor as _, IntoArguments, Result};

/// An engine that [`Orm`](crate::Orm) accepts. Every [`Engine`] implements this, so `E: Engine` is enough.
pub trait OrmEngine: Engine {}

impl<E: Engine> OrmEngine for E {}

/// A transaction's connection, if its database's feature is on.
pub(crate) enum Connection<'c> {
    #[cfg(feature = "postgres")]
    Postgres(&'c mut sqlx::PgConnection),
    #[cfg(feature = "sqlite")]
    Sqlite(&'c mut sqlx::SqliteConnection),
    Unsupported,
}

// A generic function would need sqlx's higher-ranked `Executor` bound.
macro_rules! on_driver {
    ($connection:expr, |$conn:ident| $call:expr) => {
        match $connection {
            #[cfg(feature = "postgres")]
            Connection::Postgres($conn) => $call,
            #[cfg(feature = "sqlite")]
            Connection::Sqlite($conn) => $call,
            Connection::Unsupported => Err(sqlx::Error::Configuration(UNSUPPORTED.into())),
        }
    };
}

const UNSUPPORTED: &str = "`Orm` can't run queries on this engine: it needs Postgres or SQLite, and alkstore-sea-orm's feature of that name";

impl<'c> Connection<'c> {
    pub(crate) fn of(any: &'c mut (dyn Any + Send)) -> Self {
        // We check first, because even a failed downcast would keep the borrow if we could return its result.
        #[cfg(feature = "postgres")]
        if alkstore_postgres::Postgres::downcast(any).is_some() {
            return alkstore_postgres::Postgres::downcast(any)
                .map_or(Self::Unsupported, Self::Postgres);
        }
        #[cfg(feature = "sqlite")]
        if let Some(conn) = alkstore_sqlite::Sqlite::downcast(any) {
            return Self::Sqlite(conn);
        }
        Self::Unsupported
    }

    pub(crate) fn backend(&self) -> DbBackend {
        match self {
            #[cfg(feature = "postgres")]
            Self::Postgres(_) => DbBackend::Postgres,
            #[cfg(feature = "sqlite")]
            Self::Sqlite(_) => DbBackend::Sqlite,
            // SeaORM needs a back end to build a query, before we can refuse it.
            Self::Unsupported => DbBackend::Postgres,
        }
    }

    pub(crate) async fn execute(self, statement: Statement) -> Result<ExecResult> {
        on_driver!(self, |conn| Ok(conn
            .execute(query(statement))
            .await?
            .into()))
    }

    pub(crate) async fn execute_unprepared(self, sql: &str) -> Result<ExecResult> {
        on_driver!(self, |conn| Ok(conn
            .execute(AssertSqlSafe(sql))
            .await?
            .into()))
    }

    pub(crate) async fn query_one(self, statement: Statement) -> Result<Option<QueryResult>> {
        on_driver!(self, |conn| {
            let row = conn.fetch_optional(query(statement)).await?;
            Ok(row.map(Into::into))
        })
    }

    pub(crate) async fn query_all(self, statement: Statement) -> Result<Vec<QueryResult>> {
        on_driver!(self, |conn| {
            let rows = conn.fetch_all(query(statement)).await?;
            Ok(rows.into_iter().map(Into::into).collect())
        })
    }
}

fn query<D: Database>(statement: Statement) -> Query<'static, D, SqlxValues>
where
    SqlxValues: IntoArguments<D>,
{
    let values = statement.values.unwrap_or(Values(Vec::new()));
    sqlx::query_with(AssertSqlSafe(statement.sql), SqlxValues(values))
}

// `DbErr::sql_err` recognizes constraint violations only in these two variants.
pub(crate) fn exec_error(error: sqlx::Error) -> DbErr {
    DbErr::Exec(RuntimeErr::SqlxError(error.into()))
}

pub(crate) fn query_error(error: sqlx::Error) -> DbErr {
    DbErr::Query(RuntimeErr::SqlxError(error.into()))
}
