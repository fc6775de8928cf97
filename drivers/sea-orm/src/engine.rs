//! The sqlx calls behind `Orm`, for each engine.

use alkstore::Engine;
use sea_orm::sea_query::Values;
use sea_orm::{DbBackend, DbErr, ExecResult, QueryResult, RuntimeErr, Statement};
use sea_query_sqlx::SqlxValues;
use sqlx::query::Query;
use sqlx::{AssertSqlSafe, Database, Executor as _, IntoArguments, Result};

/// An engine that [`Orm`](crate::Orm) supports: `Postgres` or `Sqlite`, with the matching feature.
///
/// This trait is sealed.
pub trait OrmEngine: Driver {}

/// Not exported, which seals [`OrmEngine`].
pub trait Driver: Engine {
    const BACKEND: DbBackend;

    fn execute(
        conn: &mut Self::Conn,
        statement: Statement,
    ) -> impl Future<Output = Result<ExecResult>> + Send;

    fn execute_unprepared(
        conn: &mut Self::Conn,
        sql: &str,
    ) -> impl Future<Output = Result<ExecResult>> + Send;

    fn query_one(
        conn: &mut Self::Conn,
        statement: Statement,
    ) -> impl Future<Output = Result<Option<QueryResult>>> + Send;

    fn query_all(
        conn: &mut Self::Conn,
        statement: Statement,
    ) -> impl Future<Output = Result<Vec<QueryResult>>> + Send;
}

// A generic implementation would need sqlx's higher-ranked `Executor` bound, which every generic
// caller would then have to repeat.
macro_rules! impl_engine {
    ($engine:ty, $database:ident) => {
        impl OrmEngine for $engine {}

        impl Driver for $engine {
            const BACKEND: DbBackend = DbBackend::$database;

            async fn execute(conn: &mut Self::Conn, statement: Statement) -> Result<ExecResult> {
                Ok(conn.execute(query(statement)).await?.into())
            }

            async fn execute_unprepared(conn: &mut Self::Conn, sql: &str) -> Result<ExecResult> {
                Ok(conn.execute(AssertSqlSafe(sql)).await?.into())
            }

            async fn query_one(
                conn: &mut Self::Conn,
                statement: Statement,
            ) -> Result<Option<QueryResult>> {
                Ok(conn.fetch_optional(query(statement)).await?.map(Into::into))
            }

            async fn query_all(
                conn: &mut Self::Conn,
                statement: Statement,
            ) -> Result<Vec<QueryResult>> {
                let rows = conn.fetch_all(query(statement)).await?;
                Ok(rows.into_iter().map(Into::into).collect())
            }
        }
    };
}

#[cfg(feature = "postgres")]
impl_engine!(alkstore_postgres::Postgres, Postgres);
#[cfg(feature = "sqlite")]
impl_engine!(alkstore_sqlite::Sqlite, Sqlite);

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
