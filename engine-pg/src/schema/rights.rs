//! The right to call functions that run with their owner's rights.
//!
//! The server lets every role call a new function, so the migrations revoke that. A restore without
//! grants brings it back.

use sqlx::PgConnection;

use super::Schema;
use super::functions::{FUNCTIONS, names};

/// Selects the statements that revoke the server's default. `PUBLIC` is first in a list of grants
/// only by that default: an administrator's own grant follows the owner's.
const REVOCATIONS: &str = "SELECT coalesce(string_agg(format('REVOKE ALL ON FUNCTION %I.%I(%s) FROM PUBLIC;',
        nspname, proname, pg_get_function_identity_arguments(pg_proc.oid)), ''), '')
    FROM pg_proc JOIN pg_namespace ON pg_namespace.oid = pronamespace
    WHERE nspname = $1 AND proname = ANY ($2::name[]) AND prosecdef AND pg_has_role(proowner, 'USAGE')
        AND (proacl IS NULL OR proacl[1]::text LIKE '=%')
        -- The application may have functions of the same names.
        AND 'search_path=pg_catalog, pg_temp' = ANY (proconfig) AND strpos(prosrc, $3) > 0";

impl Schema {
    /// Returns the statements that take from `PUBLIC` what only the server's default has granted.
    pub(super) async fn revocations(&self, connection: &mut PgConnection) -> sqlx::Result<String> {
        // A migration leaves the last one if the application depends on it.
        let private = Vec::from_iter(
            names()
                .filter(|name| !is_public(name))
                .chain(["former_enqueue"]),
        );
        let query = sqlx::query_scalar(REVOCATIONS).bind(&self.name);
        let query = query.bind(private).bind(format!("{}.", self.quoted()));
        query.persistent(false).fetch_one(connection).await
    }
}

/// Returns `true` if the library grants the function to every role.
fn is_public(name: &str) -> bool {
    let grants = FUNCTIONS.split("\nGRANT EXECUTE ON FUNCTION").skip(1);
    grants
        .filter_map(|rest| rest.split_once(';')?.0.strip_suffix("TO PUBLIC"))
        .flat_map(|list| list.split(|c: char| !c.is_alphanumeric() && c != '_'))
        .any(|word| word == name)
}
