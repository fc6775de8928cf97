//! Queries that run directly on a connection, without the executor's tag, timeouts and retries.

use std::sync::Arc;

use sqlx::postgres::{PgArguments, PgRow};
use sqlx::query::{Query, QueryAs, QueryScalar};
use sqlx::{AssertSqlSafe, FromRow, Postgres};

use super::{Arguments, Declared, number_parameters};

/// SQL with named parameters, which are declared and checked like a [`Statement`](super::Statement)'s.
pub(crate) struct Sql {
    pub(crate) text: Arc<str>,
    parameters: Declared,
}

impl Sql {
    pub(crate) fn new(parameters: &str, text: &str) -> Self {
        Self {
            text: number_parameters(parameters, text).into(),
            parameters: Declared::new(parameters),
        }
    }

    pub(crate) fn query(
        &self,
        arguments: Arguments,
    ) -> sqlx::Result<Query<'static, Postgres, PgArguments>> {
        let values = arguments.finish(&self.parameters, &self.text)?;
        Ok(sqlx::query_with(self.safe_text(), values))
    }

    pub(crate) fn query_as<T>(
        &self,
        arguments: Arguments,
    ) -> sqlx::Result<QueryAs<'static, Postgres, T, PgArguments>>
    where
        T: for<'r> FromRow<'r, PgRow>,
    {
        let values = arguments.finish(&self.parameters, &self.text)?;
        Ok(sqlx::query_as_with(self.safe_text(), values))
    }

    pub(crate) fn query_scalar<T>(
        &self,
        arguments: Arguments,
    ) -> sqlx::Result<QueryScalar<'static, Postgres, T, PgArguments>>
    where
        (T,): for<'r> FromRow<'r, PgRow>,
    {
        let values = arguments.finish(&self.parameters, &self.text)?;
        Ok(sqlx::query_scalar_with(self.safe_text(), values))
    }

    fn safe_text(&self) -> AssertSqlSafe<Arc<str>> {
        AssertSqlSafe(Arc::clone(&self.text))
    }
}
