//! Restricting who can call the `SECURITY DEFINER` functions.
//!
//! Postgres grants `EXECUTE` on new functions to `PUBLIC`, so the migrations revoke it. Restoring a
//! dump without privileges brings that default back, and we revoke it again when the owner opens
//! the store.

use std::sync::LazyLock;

use sqlx::PgConnection;

use super::Schema;
use super::functions::{FUNCTIONS, names};
use crate::statement::{Sql, arguments};

/// Generates `REVOKE` statements for functions that still have the default grant.
///
/// The default puts `PUBLIC` first in the ACL. An administrator's deliberate grant to `PUBLIC`
/// comes after the owner's entry, and is left alone.
const REVOCATIONS: &str = "SELECT coalesce(string_agg(format('REVOKE ALL ON FUNCTION %I.%I(%s) FROM PUBLIC;',
        nspname, proname, pg_get_function_identity_arguments(pg_proc.oid)), ''), '')
    FROM pg_proc JOIN pg_namespace ON pg_namespace.oid = pronamespace
    WHERE nspname = $schema AND proname = ANY ($names::name[]) AND prosecdef AND pg_has_role(proowner, 'USAGE')
        AND (proacl IS NULL OR proacl[1]::text LIKE '=%')
        -- The application may have functions of the same names.
        AND 'search_path=pg_catalog, pg_temp' = ANY (proconfig) AND (strpos(prosrc, $prefix) > 0
            -- The functions that only a migrated schema has still name the old schema after a rename.
            OR proname = 'former_enqueue' AND pronargs = 17
            OR prorettype = 'trigger'::regtype AND prosrc ~ '[.](latest_migration|group_checks)')";

impl Schema {
    /// Returns SQL that revokes the default `PUBLIC` grant from our private functions.
    pub(super) async fn revocations(&self, connection: &mut PgConnection) -> sqlx::Result<String> {
        let prefix = format!("{}.", self.quoted());
        let query = Sql::new("schema, names, prefix", REVOCATIONS).query_scalar(arguments![
            schema = &self.name,
            names = &*PRIVATE,
            prefix
        ])?;
        query.persistent(false).fetch_one(connection).await
    }
}

/// The functions that the library doesn't grant to every role.
static PRIVATE: LazyLock<Vec<&str>> = LazyLock::new(|| {
    let grants = FUNCTIONS.split("\nGRANT EXECUTE ON FUNCTION").skip(1);
    let public: Vec<_> = grants
        .filter_map(|rest| rest.split_once(';')?.0.strip_suffix("TO PUBLIC"))
        .flat_map(|list| list.split(|c: char| !c.is_alphanumeric() && c != '_'))
        .collect();
    names()
        .filter(|name| !public.contains(name))
        // A migration keeps this function if the application's objects depend on it.
        .chain(["former_enqueue"])
        // Only migrated schemas have these trigger functions.
        .chain(["raise_for_groups", "raise_version"])
        .collect()
});
