//! Rewording the library's errors and warnings, whose advice is meant for Rust programmers.

/// Parts of the library's messages, and what the CLI says instead.
const REPLACEMENTS: [(&str, &str); 11] = [
    (", and `Migrate::Check` does not apply migrations", ""),
    (
        "run the SQL from `migrations()`, or open the database once with `Migrate::Apply`",
        "run `alkstore migrate` on the same database and schema, or use the CLI of the release that last migrated it",
    ),
    ("`operation_timeout` or `alkstore", "`alkstore"),
    ("`PostgresOptions::schema`", "`--schema`"),
    (
        "call `.schema(\"alkstore\")` on `PostgresOptions`",
        "pass `--schema alkstore`",
    ),
    ("set `PostgresOptions::pool`", CLI_IGNORES_IT),
    ("set `PostgresOptions::acquire_timeout`", CLI_IGNORES_IT),
    ("set a `listener_url` that", "pass a `--url` that"),
    ("set `SqliteOptions::single_host`, or use", "use"),
    (", or poll with `listen(false)`", ""),
    (
        "open the store again to create it",
        "create it with `alkstore migrate`",
    ),
];

const CLI_IGNORES_IT: &str = "remove it unless another client needs it";

/// Replaces a message's references to the library's API with the CLI's commands and flags.
#[must_use]
pub fn reword(message: &str) -> String {
    if message.contains("the database is migrated up to version 0,")
        && let Some((context, _)) = message.split_once("the schema is not up to date")
    {
        return format!(
            "{context}found no store to read: check the URL and the schema, or create a store with `alkstore migrate`"
        );
    }
    let replace = |message: String, (library, cli): &(&str, &str)| message.replace(library, cli);
    REPLACEMENTS.iter().fold(message.to_owned(), replace)
}
