//! Running a statement on Postgres, where sqlx's statement cache can cause a wrong result.
//!
//! sqlx finds a prepared statement by its text alone. If that text was first used with an integer,
//! Postgres reads a later float's bytes as an integer too. So we end the text with a comment that
//! identifies the parameters' types.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use sqlx::postgres::{PgArguments, PgDatabaseError, PgTypeInfo};
use sqlx::{AssertSqlSafe, Error, PgConnection, Result, SqlStr, TypeInfo as _};

use crate::statement::{Reply, Want};

/// Whether a connection keeps a statement after preparing it.
pub(crate) enum Caching {
    /// Holds a hash of the parameters' types on Postgres.
    On(DefaultHasher),
    Off,
}

impl Default for Caching {
    fn default() -> Self {
        Self::On(DefaultHasher::new())
    }
}

impl Caching {
    pub(crate) fn is_on(&self) -> bool {
        matches!(self, Self::On(_))
    }

    pub(crate) fn add_type(&mut self, kind: &PgTypeInfo) {
        if let Self::On(types) = self {
            // A custom type may be known only by its name, or only by its OID.
            (kind.name(), kind.oid()).hash(types);
        }
    }
}

pub(crate) async fn run(
    connection: &mut PgConnection,
    sql: &SqlStr,
    arguments: PgArguments,
    caching: &Caching,
    want: Want,
) -> Result<Reply> {
    let sql = match caching {
        Caching::On(types) => format!("{}\n-- {:x}", sql.as_str(), types.finish()),
        // sqlx would still use a cached statement with the same text.
        Caching::Off => format!("{}\n-- uncached", sql.as_str()),
    };
    let query = sqlx::query_with(AssertSqlSafe(sql), arguments).persistent(caching.is_on());
    let mut reply = Reply::default();
    match want {
        Want::Count => reply.affected = query.execute(connection).await?.rows_affected(),
        Want::FirstRow => (reply.postgres).extend(query.fetch_optional(connection).await?),
        Want::AllRows => reply.postgres = query.fetch_all(connection).await?,
    }
    Ok(reply)
}

/// Returns whether a migration has changed a cached statement's columns, or the server has forgotten the statement.
pub(crate) fn is_stale(error: &Error) -> bool {
    let database = error.as_database_error();
    let postgres = database.and_then(|error| error.try_downcast_ref::<PgDatabaseError>());
    postgres.is_some_and(|error| match error.code() {
        "0A000" => error.routine() == Some("RevalidateCachedQuery"),
        code => code == "26000",
    })
}
