//! Turning foreign keys off for the files that need it.
//!
//! Dropping a table first deletes its rows, with their cascades, so a rebuild would delete the table's
//! children. But the keys can only be turned off for a whole transaction, and the file's other statements
//! may rely on them. Temporary triggers stop such a statement.

use std::collections::BTreeSet;

use sqlx::migrate::MigrateError;
use sqlx::{AssertSqlSafe, Executor as _, Result, SqliteConnection, query_as, query_scalar};

use crate::migrate::error::Place;
use crate::migrate::script::{Script, Statement, Transactions};

/// Selects the other tables that refer to the table `$1`.
const SELECT_CHILDREN: &str = r#"SELECT lower(name) FROM sqlite_schema WHERE type = 'table' AND lower(name) <> $1
    AND EXISTS (SELECT 1 FROM pragma_foreign_key_list(name, 'main') WHERE lower("table") = $1)"#;

/// Selects each parent that has an action, and the event and condition of a trigger for the changes that need it.
const SELECT_ACTIONS: &str = r#"WITH key AS (
        SELECT parent.name, on_delete, on_update,
            coalesce("to", (SELECT name FROM pragma_table_info(parent.name) WHERE pk = seq + 1)) AS referenced
        FROM sqlite_schema AS child, pragma_foreign_key_list(child.name, 'main')
            JOIN sqlite_schema AS parent ON parent.name = "table" COLLATE NOCASE
        WHERE child.type = 'table' AND parent.type = 'table'
    )
    SELECT lower(name), 'DELETE', 'true' FROM key WHERE on_delete NOT IN ('NO ACTION', 'RESTRICT')
    UNION SELECT lower(name), 'UPDATE', format('old."%w" IS NOT new."%w"', referenced, referenced) FROM key
    WHERE on_update NOT IN ('NO ACTION', 'RESTRICT') AND referenced IN (SELECT name FROM pragma_table_info(key.name))"#;

/// Ends the message of our triggers, after the table's name.
const SKIPS_ACTION: &str = " has rows that this statement deletes or rekeys";

/// Turns the keys off if the file needs that, and returns whether it has. This must run outside a
/// transaction, in which the pragma would do nothing.
pub(super) async fn suspend_if_needed(
    connection: &mut SqliteConnection,
    script: &Script<'_>,
    has_children: bool,
) -> Result<bool> {
    let dropped = Vec::from_iter(script.statements.iter().filter_map(dropped_table));
    let has_pragma = script.statements.iter().any(turns_keys_off);
    let is_needed = if !are_on(connection).await? {
        false
    } else if script.is_accepted && !dropped.is_empty() {
        true
    } else if has_pragma {
        script.transactions != Transactions::Own
    } else if has_children || drops_parent(connection, script, &dropped).await? {
        guard_actions(connection, &dropped).await?;
        true
    } else {
        false
    };
    if is_needed {
        connection.execute("PRAGMA foreign_keys = OFF").await?;
    }
    Ok(is_needed)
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

/// Converts a statement's error, which may come from one of our triggers.
pub(super) fn explain(place: Place<'_>, error: sqlx::Error) -> MigrateError {
    match error.as_database_error().filter(|error| error.message().ends_with(SKIPS_ACTION)) {
        Some(error) => place.object(format_args!(
            "{}, but its `ON DELETE` and `ON UPDATE` actions are off while another table is rebuilt: split the file",
            error.message()
        )),
        None => place.fail(error),
    }
}

/// Judges by the schema from before the file. [`would_cascade`] finds the other cases.
async fn drops_parent(
    connection: &mut SqliteConnection,
    script: &Script<'_>,
    dropped: &[String],
) -> Result<bool> {
    let temporary = script.statements.iter().filter_map(|statement| {
        table_name(statement.after("CREATE TEMP|TEMPORARY TABLE IF? NOT? EXISTS?")?)
    });
    let temporary = BTreeSet::from_iter(temporary);
    for (position, table) in dropped.iter().enumerate() {
        let is_left = |child: &String| !dropped[..position].contains(child);
        if !temporary.contains(table) && children(connection, table).await?.iter().any(is_left) {
            return Ok(true);
        }
    }
    Ok(false)
}

async fn children(connection: &mut SqliteConnection, table: &str) -> Result<Vec<String>> {
    query_scalar(SELECT_CHILDREN)
        .bind(table)
        .fetch_all(connection)
        .await
}

async fn guard_actions(connection: &mut SqliteConnection, dropped: &[String]) -> Result<()> {
    let actions = query_as::<_, (String, String, String)>(SELECT_ACTIONS);
    for (number, (parent, event, condition)) in actions
        .fetch_all(&mut *connection)
        .await?
        .iter()
        .enumerate()
    {
        if dropped.contains(parent) {
            continue;
        }
        let table = format!("\"{}\"", parent.replace('"', "\"\""));
        let message = format!("{table}{SKIPS_ACTION}").replace('\'', "''");
        let create = format!(
            "CREATE TEMP TRIGGER __alkstore_action_{number} BEFORE {event} ON main.{table} WHEN {condition}
             BEGIN SELECT RAISE(ABORT, '{message}'); END"
        );
        connection.execute(AssertSqlSafe(create)).await?;
    }
    Ok(())
}

fn turns_keys_off(statement: &Statement<'_>) -> bool {
    let value = statement
        .after("PRAGMA main? .? foreign_keys =|(")
        .and_then(|mut rest| rest.next());
    value.is_some_and(|value| ["0", "off", "no", "false"].contains(&&*unquoted(value)))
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
