//! Turning foreign keys off for the files that need it.
//!
//! Dropping a table first deletes its rows, with their cascades, so a rebuild would delete the table's
//! children. But the keys can only be turned off for a whole transaction, and the file's other statements
//! may rely on them. [Guards](super::guards) stop such a statement.

use std::collections::BTreeSet;

use sqlx::{Executor as _, Result, SqliteConnection, query_scalar};

use crate::migrate::script::{Script, Statement, Transactions, is};

const DROP: &str = "DROP TABLE IF? EXISTS?";

/// Selects the other tables that refer to the table `$2`, in the database `$1` or else the first that has it.
const SELECT_CHILDREN: &str = r#"WITH parent AS (
        SELECT schema FROM pragma_table_list($2) JOIN pragma_database_list AS database ON database.name = schema
        WHERE coalesce(lower(schema) = $1, true) ORDER BY schema <> 'temp', seq LIMIT 1
    )
    SELECT lower(name) FROM pragma_table_list AS child WHERE schema IN parent AND type = 'table' AND lower(name) <> $2
        AND EXISTS (SELECT 1 FROM pragma_foreign_key_list(child.name, child.schema) WHERE lower("table") = $2)"#;

/// Turns the keys off if the file needs that, and returns whether it has. This must run outside a
/// transaction, in which the pragma would do nothing.
pub(super) async fn suspend_if_needed(
    connection: &mut SqliteConnection,
    script: &Script<'_>,
    is_second_try: bool,
) -> Result<bool> {
    let turns_off = |statement| sets_keys(statement) == Some(false);
    let is_needed = if !are_on(connection).await? {
        false
    } else if script.statements.iter().any(turns_off) {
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

/// Returns whether the file turns the keys off between two of its transactions, before it drops a table.
fn has_working_pragma(script: &Script<'_>) -> bool {
    let mut is_in_transaction = script.transactions != Transactions::Own;
    let statements = script.statements.iter();
    statements
        .take_while(|statement| !statement.is("DROP TABLE"))
        .any(|statement| {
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
    let dropped = dropped_tables(script);
    let copies = |statement: &Statement<'_>| {
        statement.is("INSERT|REPLACE|WITH") && follows(statement, "FROM", &dropped)
    };
    match statement {
        Some(statement) => statement.is("DROP TABLE") || is_violation && copies(statement),
        None => is_violation && script.statements.iter().any(copies),
    }
}

/// Returns whether the statement has one of the tables after this keyword.
fn follows(statement: &Statement<'_>, keyword: &str, tables: &[String]) -> bool {
    let words = Vec::from_iter(statement.words());
    let starts = (1..words.len()).filter(|at| is(words[at - 1], keyword));
    let mut names = starts.filter_map(|at| table_name(words[at..].iter().copied()));
    names.any(|name| tables.contains(&name))
}

/// Returns whether the statement drops a table with children although the keys are on, for example
/// because the file has only just created those children.
pub(super) async fn would_cascade(
    connection: &mut SqliteConnection,
    statement: &Statement<'_>,
) -> Result<bool> {
    let Some((database, table)) = statement.after(DROP).and_then(qualified_name) else {
        return Ok(false);
    };
    Ok(are_on(connection).await?
        && !children(connection, database.as_deref(), &table)
            .await?
            .is_empty())
}

pub(super) async fn are_on(connection: &mut SqliteConnection) -> Result<bool> {
    query_scalar("PRAGMA foreign_keys")
        .persistent(false)
        .fetch_one(connection)
        .await
}

/// Judges by the schema from before the file. [`would_cascade`] finds the other cases.
async fn may_drop_parent(connection: &mut SqliteConnection, script: &Script<'_>) -> Result<bool> {
    let dropped = dropped_tables(script);
    // Such a file can't start over and isn't refused, so allow for the parents that it brings about itself.
    if script.is_accepted && script.transactions != Transactions::Ours {
        let drops = script.statements.iter().any(|statement| statement.is(DROP));
        let makes_parent = |statement: &Statement<'_>| {
            statement.is("ATTACH") && drops
                || follows(statement, "REFERENCES", &dropped)
                || statement.is("ALTER TABLE") && follows(statement, "TO", &dropped)
        };
        if script.statements.iter().any(makes_parent) {
            return Ok(true);
        }
    }
    for (position, table) in dropped.iter().enumerate() {
        let is_left = |child: &String| !dropped[..position].contains(child);
        if children(connection, Some("main"), table)
            .await?
            .iter()
            .any(is_left)
        {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns the tables that the file drops, in order, other than its own temporary ones.
fn dropped_tables(script: &Script<'_>) -> Vec<String> {
    let temporary = script.statements.iter().filter_map(|statement| {
        table_name(statement.after("CREATE TEMP|TEMPORARY TABLE IF? NOT? EXISTS?")?)
    });
    let temporary = BTreeSet::from_iter(temporary);
    let dropped = script.statements.iter().filter_map(dropped_table);
    dropped.filter(|table| !temporary.contains(table)).collect()
}

async fn children(
    connection: &mut SqliteConnection,
    database: Option<&str>,
    table: &str,
) -> Result<Vec<String>> {
    query_scalar(SELECT_CHILDREN)
        .bind(database)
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

fn dropped_table(statement: &Statement<'_>) -> Option<String> {
    table_name(statement.after(DROP)?)
}

/// Returns the name that `words` begin with, in lower case, unless it is in another database.
pub(super) fn table_name<'w>(words: impl Iterator<Item = &'w str>) -> Option<String> {
    let (database, table) = qualified_name(words)?;
    database.is_none_or(|name| name == "main").then_some(table)
}

fn qualified_name<'w>(words: impl Iterator<Item = &'w str>) -> Option<(Option<String>, String)> {
    match Vec::from_iter(words.take(3))[..] {
        [database, ".", table] => Some((Some(unquoted(database)), unquoted(table))),
        [table, ..] => Some((None, unquoted(table))),
        [] => None,
    }
}

fn unquoted(word: &str) -> String {
    let name = match word.chars().next() {
        Some(quote @ ('"' | '\'' | '`' | '[')) => {
            let inner = word.get(1..word.len() - 1).unwrap_or_default();
            inner.replace(&format!("{quote}{quote}"), &quote.to_string())
        }
        _ => word.to_owned(),
    };
    name.to_ascii_lowercase()
}
