//! Stopping a statement that relies on an `ON DELETE` or `ON UPDATE` action while foreign keys are off.
//!
//! Temporary triggers do that, except where the file itself has turned the keys off.

use sqlx::migrate::MigrateError;
use sqlx::{AssertSqlSafe, Executor as _, SqliteConnection, query_as};

use super::foreign_keys::{dropped_tables, sets_keys, table_name};
use crate::migrate::Result;
use crate::migrate::error::Place;
use crate::migrate::script::{Script, Statement};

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

/// The table, event and condition of each trigger that exists now.
#[derive(Default)]
pub(super) struct Guards(Vec<(String, String, String)>);

impl Guards {
    pub(super) async fn install(
        connection: &mut SqliteConnection,
        script: &Script<'_>,
    ) -> Result<Self> {
        let dropped = dropped_tables(script);
        let mut actions: Vec<(String, String, String)> =
            query_as(SELECT_ACTIONS).fetch_all(&mut *connection).await?;
        actions.retain(|(parent, ..)| !dropped.contains(parent));
        for (number, (parent, event, condition)) in actions.iter().enumerate() {
            let table = format!("\"{}\"", parent.replace('"', "\"\""));
            let message = format!("{table}{SKIPS_ACTION}").replace('\'', "''");
            let create = format!(
                "CREATE TEMP TRIGGER __alkstore_action_{number} BEFORE {event} ON main.{table} WHEN {condition}
                 BEGIN SELECT RAISE(ABORT, '{message}'); END"
            );
            connection.execute(AssertSqlSafe(create)).await?;
        }
        Ok(Self(actions))
    }

    /// Call this before each statement.
    pub(super) async fn prepare_for(
        &mut self,
        connection: &mut SqliteConnection,
        script: &Script<'_>,
        statement: &Statement<'_>,
    ) -> Result<()> {
        if let Some(are_on) = sets_keys(statement) {
            for number in 0..std::mem::take(&mut self.0).len() {
                let drop = format!("DROP TRIGGER IF EXISTS temp.__alkstore_action_{number}");
                connection.execute(AssertSqlSafe(drop)).await?;
            }
            if are_on {
                *self = Self::install(connection, script).await?;
            }
        }
        // A replacement deletes rows without firing triggers.
        let replaced = statement
            .after("INSERT|UPDATE? OR? REPLACE INTO?")
            .and_then(table_name);
        match replaced.filter(|table| {
            self.0
                .iter()
                .any(|(parent, event, _)| parent == table && event == "DELETE")
        }) {
            Some(table) => Err(refusal(
                script.place(statement.line),
                &format!("{table:?} has rows that this statement may replace"),
            )),
            None => Ok(()),
        }
    }
}

/// Converts a statement's error, which may come from one of our triggers.
pub(super) fn explain(place: Place<'_>, error: sqlx::Error) -> MigrateError {
    match error
        .as_database_error()
        .filter(|error| error.message().ends_with(SKIPS_ACTION))
    {
        Some(error) => refusal(place, error.message()),
        None => place.fail(error),
    }
}

fn refusal(place: Place<'_>, change: &str) -> MigrateError {
    place.object(format_args!(
        "{change}, but its `ON DELETE` and `ON UPDATE` actions are off for the sake of another statement: split the file"
    ))
}
