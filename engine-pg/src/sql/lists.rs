//! Building SQL from comma-separated lists of columns.

/// Splits a comma-separated list of columns.
pub(crate) fn names(columns: &str) -> impl Iterator<Item = &str> {
    columns.split(',').map(str::trim)
}

/// Returns `$column` for each column.
pub(crate) fn parameters(columns: &str) -> String {
    Vec::from_iter(names(columns).map(|name| format!("${name}"))).join(", ")
}

/// Returns `column = excluded.column` for each column, for use in an upsert.
pub(crate) fn replacing(columns: &str) -> String {
    let assignments = names(columns).map(|name| format!("{name} = excluded.{name}"));
    Vec::from_iter(assignments).join(", ")
}
