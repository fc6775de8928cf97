//! Turning foreign keys off for the files that need it.
//!
//! Dropping a table first deletes its rows, with their cascades, so a rebuild would delete the table's
//! children. But the keys can only be turned off for a whole transaction, and the file's other statements
//! may rely on them. [Guards](super::guards) stop such a statement.

use std::collections::BTreeSet;

use sqlx::{Executor as _, Result, SqliteConnection, query_scalar};

use crate::migrate::script::{Script, Statement, Transactions, is};

/// Selects the other tables that refer to the table `$1`.
const SELECT_CHILDREN: &str = r#"SELECT lower(name) FROM sqlite_schema WHERE type = 'table' AND lower(name) <> $1
    AND EXISTS (SELECT 1 FROM pragma_foreign_key_list(name, 'main') WHERE lower("table") = $1)"#;

/// Turns the keys off if the file needs that, and returns whether it has. This must run outside a
/// transaction, in which the pragma would do nothing.
pub(super) async fn suspend_if_needed(
    connection: &mut SqliteConnection,
    script: &Script<'_>,
    is_second_try: bool,
) -> Result<bool> {
    let is_needed = if !are_on(connection).await? {
        false
    } else if script
        .statements
        .iter()
        .any(|statement| sets_keys(statement) == Some(false))
    {
        script.transactions == Transactions::Ours
            || script.is_accepted && !has_working_pragma(script)
    } else {
        is_second_try || may_drop_parent(connection, script).await?
    };
    if is_needed {
        connection.execute("PRAGMA foreign_keys = OFF").await?;
    }
    Ok(is_needed)
}

/// Returns whether the file turns the keys off between two of its transactions.
fn has_working_pragma(script: &Script<'_>) -> bool {
    let mut is_in_transaction = script.transactions != Transactions::Own;
    script.statements.iter().any(|statement| {
        is_in_transaction =
            statement.is("BEGIN") || is_in_transaction && !statement.is("COMMIT|END");
        !is_in_transaction && sets_keys(statement) == Some(false)
    })
}

/// Returns whether the keys may have caused this error of a rebuild. Copying a row that was already
/// broken fails, and so can dropping a table that refers to itself.
pub(super) fn may_have_caused(
    script: &Script<'_>,
    statement: Option<&Statement<'_>>,
    error: &sqlx::Error,
) -> bool {
    let is_violation = error
        .as_database_error()
        .is_some_and(|error| error.is_foreign_key_violation());
    statement.and_then(dropped_table).is_some()
        || is_violation && !dropped_tables(script).is_empty()
}

/// Returns whether the statement drops a table with children although the keys are on, for example
/// because the file has only just created those children.
pub(super) async fn would_cascade(
    connection: &mut SqliteConnection,
    statement: &Statement<'_>,
) -> Result<bool> {
    let Some(table) = dropped_table(statement) else {
        return Ok(false);
    };
    let is_temporary =
        query_scalar("SELECT EXISTS (SELECT 1 FROM sqlite_temp_schema WHERE lower(name) = $1)");
    if !statement.is("DROP TABLE IF? EXISTS? main .")
        && is_temporary
            .bind(&table)
            .fetch_one(&mut *connection)
            .await?
    {
        return Ok(false);
    }
    Ok(are_on(connection).await? && !children(connection, &table).await?.is_empty())
}

async fn are_on(connection: &mut SqliteConnection) -> Result<bool> {
    query_scalar("PRAGMA foreign_keys")
        .persistent(false)
        .fetch_one(connection)
        .await
}

/// Judges by the schema from before the file. [`would_cascade`] finds the other cases.
async fn may_drop_parent(connection: &mut SqliteConnection, script: &Script<'_>) -> Result<bool> {
    let has = |pattern| {
        script
            .statements
            .iter()
            .any(|statement| statement.is(pattern))
    };
    // We only look for children in the main database.
    let is_attached =
        query_scalar("SELECT EXISTS (SELECT 1 FROM pragma_database_list WHERE seq > 1)");
    if has("DROP TABLE") && (has("ATTACH") || is_attached.fetch_one(&mut *connection).await?) {
        return Ok(true);
    }
    let dropped = dropped_tables(script);
    // Such a file can't start over, and mustn't be refused.
    if script.is_accepted && script.transactions != Transactions::Ours && !dropped.is_empty() {
        let mut words = script.statements.iter().flat_map(Statement::words);
        if words.any(|word| is(word, "REFERENCES")) {
            return Ok(true);
        }
    }
    for (position, table) in dropped.iter().enumerate() {
        let is_left = |child: &String| !dropped[..position].contains(child);
        if children(connection, table).await?.iter().any(is_left) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns the tables that the file drops, in order, other than its own temporary ones.
pub(super) fn dropped_tables(script: &Script<'_>) -> Vec<String> {
    let temporary = script.statements.iter().filter_map(|statement| {
        table_name(statement.after("CREATE TEMP|TEMPORARY TABLE IF? NOT? EXISTS?")?)
    });
    let temporary = BTreeSet::from_iter(temporary);
    let dropped = script.statements.iter().filter_map(dropped_table);
    dropped.filter(|table| !temporary.contains(table)).collect()
}

async fn children(connection: &mut SqliteConnection, table: &str) -> Result<Vec<String>> {
    query_scalar(SELECT_CHILDREN)
        .bind(table)
        .fetch_all(connection)
        .await
}

/// Returns the value that a `PRAGMA foreign_keys` sets.
pub(super) fn sets_keys(statement: &Statement<'_>) -> Option<bool> {
    let value = statement
        .after("PRAGMA main? .? foreign_keys =|(")?
        .next()?;
    Some(!["0", "off", "no", "false"].contains(&&*unquoted(value)))
}

pub(super) fn dropped_table(statement: &Statement<'_>) -> Option<String> {
    table_name(statement.after("DROP TABLE IF? EXISTS?")?)
}

/// Returns the name that `words` begin with, in lower case, unless it is in another database.
pub(super) fn table_name<'w>(words: impl Iterator<Item = &'w str>) -> Option<String> {
    match Vec::from_iter(words.take(3))[..] {
        [database, ".", table] => (unquoted(database) == "main").then(|| unquoted(table)),
        [table, ..] => Some(unquoted(table)),
        [] => None,
    }
}

pub(super) fn unquoted(word: &str) -> String {
    let name = match word.chars().next() {
        Some(quote @ ('"' | '\'' | '`' | '[')) => {
            let inner = word.get(1..word.len() - 1).unwrap_or_default();
            inner.replace(&format!("{quote}{quote}"), &quote.to_string())
        }
        _ => word.to_owned(),
    };
    name.to_ascii_lowercase()
}
