//! Finding the schema that a URL names.
//!
//! The store's schema doesn't follow the search path. Two environments whose URLs differ only in that path
//! would share one store and run each other's jobs, so opening asks for an explicit choice.

use sqlx::postgres::PgConnectOptions;

/// The entries of a search path that Postgres uses anyway.
const USUAL: [&str; 5] = ["", "$user", "public", "pg_catalog", "pg_temp"];

/// Returns the first unusual schema in the search path that `options` sends to the server. Of several, the last counts.
pub(crate) fn in_options(options: &PgConnectOptions) -> Option<String> {
    // Postgres splits the arguments at whitespace that isn't escaped.
    let arguments = options.get_options()?.replace("\\ ", "");
    let path = arguments.split_whitespace().rev().find_map(|argument| {
        let (name, path) = argument.split_once('=')?;
        let name = name
            .strip_prefix("-c")
            .or(name.strip_prefix("--"))
            .unwrap_or(name);
        let is_path = name.replace('-', "_").eq_ignore_ascii_case("search_path");
        is_path.then_some(path)
    });
    in_path(path?)
}

/// Returns the first unusual schema in a comma-separated list.
pub(super) fn in_path(path: &str) -> Option<String> {
    let mut names = path.split(',').map(str::trim).map(|name| {
        // Postgres folds a name to lower case unless it is quoted.
        match name.strip_prefix('"') {
            Some(quoted) => quoted.trim_end_matches('"').to_owned(),
            None => name.to_ascii_lowercase(),
        }
    });
    names.find(|name| !USUAL.contains(&name.as_str()))
}

/// Explains why a connection that names `schema` is refused.
pub(crate) fn refusal(schema: &str) -> String {
    format!(
        "it names the schema {schema:?}, which doesn't apply to alkstore's tables. To use the \
         default store, which all URLs of this database share, call `.schema(\"alkstore\")` on \
         `PostgresOptions`, or pass `--schema alkstore` to the CLI. Any other name selects a separate store, which starts empty"
    )
}
