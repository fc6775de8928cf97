//! Finding or creating the history table.
//!
//! sqlx looks for it in the first schema of the search path, and starts a new history if it isn't there. That
//! is right for a new tenant, but repeats every file if only the path has changed. So we refuse to guess.

use sqlx::migrate::Migrate as _;
use sqlx::{AssertSqlSafe, Executor as _, PgConnection, query_as, query_scalar};

use crate::migrate::Result;
use crate::migrate::plan::{Folder, History};

/// Selects the qualified name under which sqlx would create the table `$1`, whether that exists, and another
/// table that `$1` may mean.
const SELECT_TABLE: &str = "SELECT own, to_regclass(own) IS NOT NULL, (
        SELECT format('%I.%I', schema, name[1]) FROM unnest(current_schemas(false) || 'public'::name) AS schema
        WHERE cardinality(name) = 1 AND EXISTS (
            SELECT FROM pg_tables WHERE schemaname = schema AND tablename = name[1]) LIMIT 1)
    FROM parse_ident($1) AS name,
        LATERAL (SELECT CASE WHEN cardinality(name) = 1 THEN concat(quote_ident(current_schema()) || '.', $1) ELSE $1 END) AS qualified (own)";

/// Selects SQL that closes the table `$1` to the roles that Supabase grants every new table to.
const SELECT_REVOKE: &str = "SELECT coalesce(string_agg(format('REVOKE ALL ON %s FROM %I;', $1, rolname), ''), '')
    FROM pg_roles WHERE rolname IN ('anon', 'authenticated', 'service_role') AND rolname <> current_user";

/// Returns the table's qualified name and its rows, or `None` if something has to be created first.
pub(super) async fn find(
    connection: &mut PgConnection,
    folder: Folder<'_>,
) -> Result<Option<(String, History)>> {
    // A schema that is yet to be created can change which one is first on the path.
    for schema in Vec::from_iter(folder.schemas()) {
        let is_missing = query_scalar("SELECT to_regnamespace($1) IS NULL").bind(schema);
        if is_missing.fetch_one(&mut *connection).await? {
            return Ok(None);
        }
    }
    let (table, exists) = locate(connection, folder.table()).await?;
    if !exists {
        return Ok(None);
    }
    let history = History::read(connection, &table).await?;
    Ok(Some((table, history)))
}

/// Like [`find`], but creates what is missing. The caller must hold the lock.
pub(super) async fn create(
    connection: &mut PgConnection,
    folder: Folder<'_>,
) -> Result<(String, History)> {
    folder.create_schemas(connection).await?;
    let (table, exists) = locate(connection, folder.table()).await?;
    if !exists {
        connection.ensure_migrations_table(&table).await?;
        let revoke = query_scalar(SELECT_REVOKE).bind(&table);
        let revoke: String = revoke.fetch_one(&mut *connection).await?;
        connection.execute(AssertSqlSafe(revoke)).await?;
    }
    let history = History::read(connection, &table).await?;
    Ok((table, history))
}

/// Returns the table's qualified name, and whether it exists.
async fn locate(connection: &mut PgConnection, table: &str) -> sqlx::Result<(String, bool)> {
    let select = query_as::<_, (String, bool, Option<String>)>(SELECT_TABLE).bind(table);
    match select.fetch_one(connection).await? {
        (own, false, Some(other)) => Err(sqlx::Error::Configuration(
            format!(
                "the history of migrations isn't in the first schema of the search path, but there is one in another \
                 schema. To go on with that one, call `dangerous_set_table_name({other:?})` on the `Migrator`. To \
                 apply every file again, as for a new tenant, call `dangerous_set_table_name({own:?})`"
            )
            .into(),
        )),
        (own, exists, _) => Ok((own, exists)),
    }
}
