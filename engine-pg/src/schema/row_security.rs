//! Detecting row-level security on our tables.
//!
//! Some linters ask for it on every table. It then hides all jobs from a role that doesn't own the
//! tables, and no statement fails, so a worker looks healthy while it runs nothing.

use alkstore::{Error, Result};
use sqlx::{AssertSqlSafe, Executor as _, PgConnection, Row as _};

use super::Schema;
use crate::error::failed;
use crate::sql::literal;

/// Returns a query that counts our tables on which row-level security applies to the current role.
pub(crate) fn count_affected_tables(schema_name: &str) -> String {
    format!("SELECT count(*) FROM {}", affected_tables(schema_name))
}

fn affected_tables(schema_name: &str) -> String {
    format!(
        "pg_class JOIN pg_namespace ON pg_namespace.oid = relnamespace
         WHERE nspname = {} AND relname IN ({}) AND relrowsecurity AND row_security_active(pg_class.oid)",
        literal(schema_name),
        super::table_names()
    )
}

impl Schema {
    /// Fails if a table hides all its rows, because no policy lets this role read any. With such a policy
    /// we only warn, since it may allow everything.
    pub(crate) async fn check_row_security(&self, connection: &mut PgConnection) -> Result<()> {
        let fail = |error| failed("checking row-level security", error);
        // Role 0 is `PUBLIC`.
        let text = format!(
            "SELECT count(*), string_agg(relname, ', ' ORDER BY relname) FILTER (WHERE NOT EXISTS (
                 SELECT FROM pg_policy, unnest(polroles) AS role
                 WHERE polrelid = pg_class.oid AND polpermissive AND polcmd IN ('*', 'r')
                     AND CASE role WHEN 0 THEN true ELSE pg_has_role(role, 'USAGE') END
             )) FROM {}",
            affected_tables(&self.name)
        );
        let row = connection
            .fetch_one(AssertSqlSafe(text))
            .await
            .map_err(fail)?;
        if let Some(hidden) = row.try_get::<Option<String>, _>(1).map_err(fail)? {
            return Err(Error::database(
                "row-level security hides alkstore's rows from this role",
                format!("disable it on these tables of {}: {hidden}", self.quoted()),
            ));
        }
        let tables: i64 = row.try_get(0).map_err(fail)?;
        if tables > 0 {
            tracing::warn!(
                schema = self.name,
                tables,
                "row-level security on alkstore's tables can hide jobs and events from this role: \
                 disable it on these tables"
            );
        }
        Ok(())
    }
}
