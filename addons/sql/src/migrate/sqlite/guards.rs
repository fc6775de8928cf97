//! Stopping a statement that takes a row from its children while foreign keys are off.
//!
//! The check for broken references comes too late for that, because the file may have given the key to
//! another row. So temporary triggers watch the statements that the file expects to run with the keys on.

use sqlx::migrate::MigrateError;
use sqlx::{AssertSqlSafe, Executor as _, SqliteConnection, query_as};

use super::foreign_keys::{are_on, sets_keys};
use crate::migrate::error::Place;
use crate::migrate::script::{Statement, is};

/// Selects the parent, event and condition of each trigger. A replacement deletes rows without firing triggers,
/// so we watch new rows if the statement (`$1`) or the table asks for one. With a second key, any of them may collide.
const SELECT_GUARDS: &str = r#"WITH tables AS MATERIALIZED (
        SELECT schema, name, format('"%w"."%w"', schema, name) AS quoted FROM pragma_table_list WHERE type = 'table'
    ), part AS (
        SELECT parent.schema, parent.name, parent.quoted AS parent, child.quoted AS child, id, on_delete, "from",
            (SELECT name FROM pragma_table_info(parent.name, parent.schema)
                WHERE coalesce(name = "to" COLLATE NOCASE, pk = seq + 1)) AS referenced
        FROM tables AS child, pragma_foreign_key_list(child.name, child.schema)
            JOIN tables AS parent ON parent.schema = child.schema AND parent.name = "table" COLLATE NOCASE
    ), key AS (
        SELECT name, parent, child,
            on_delete <> 'NO ACTION' AND ($1 OR name IN (SELECT name FROM sqlite_schema WHERE sql LIKE '%CONFLICT REPLACE%')) AS replaces,
            EXISTS (SELECT 1 FROM pragma_index_list(part.name, part.schema) WHERE "unique" AND origin <> 'pk') AS has_other_key,
            format('EXISTS (SELECT 1 FROM %s AS child WHERE (%%s) = (%s))', replace(child, '%', '%%'),
                replace(group_concat(format('child."%w"', "from")), '%', '%%')) AS has_children,
            group_concat(format('parent."%w"', referenced)) AS stored,
            group_concat(format('old."%w"', referenced)) AS before,
            group_concat(format('new."%w"', referenced)) AS after
        FROM part GROUP BY child, id HAVING count(referenced) = count(*)
    ), replacement AS (
        SELECT *, format('EXISTS (SELECT 1 FROM %s AS parent WHERE (%s) = (%s)) AND %s', parent, stored, after, format(has_children, after)) AS hits,
            format('(%s) IS NOT (%s)', before, after) AS rekeys
        FROM key
    )
    SELECT name, parent, 'DELETE', format(has_children, before) FROM key
    UNION SELECT name, parent, 'UPDATE', rekeys || ' AND ' || format(has_children, before) FROM replacement
    UNION SELECT name, parent, event, CASE
        WHEN has_other_key THEN format('EXISTS (SELECT 1 FROM %s) AND EXISTS (SELECT 1 FROM %s)', parent, child)
        WHEN event = 'UPDATE' THEN rekeys || ' AND ' || hits ELSE hits END
    FROM replacement, (SELECT 'INSERT' AS event UNION SELECT 'UPDATE') WHERE replaces"#;

/// Ends the message of our triggers, after the table's name.
const HAS_CHILDREN: &str =
    " has rows with children that this statement may delete, replace or rekey";

pub(super) struct Guards {
    expects_keys: bool,
    /// Whether the current triggers are for replacements, if they are for any kind of change.
    replaces: Option<bool>,
    triggers: usize,
}

impl Guards {
    pub(super) fn new(expects_keys: bool) -> Self {
        Self {
            expects_keys,
            replaces: None,
            triggers: 0,
        }
    }

    /// Call this before each statement. The triggers only exist between changes of the schema, which they would obstruct.
    pub(super) async fn prepare_for(
        &mut self,
        connection: &mut SqliteConnection,
        statement: &Statement<'_>,
    ) -> sqlx::Result<()> {
        self.expects_keys = sets_keys(statement).unwrap_or(self.expects_keys);
        let is_guarded = self.expects_keys && statement.is("INSERT|UPDATE|DELETE|REPLACE|WITH");
        let replaces = is_guarded.then(|| replaces_rows(statement));
        if replaces == self.replaces {
            return Ok(());
        }
        self.replaces = replaces;
        for number in 0..std::mem::take(&mut self.triggers) {
            let drop = format!("DROP TRIGGER temp.__alkstore_guard_{number}");
            connection.execute(AssertSqlSafe(drop)).await?;
        }
        match replaces {
            Some(replaces) if !are_on(connection).await? => {
                self.install(connection, replaces).await
            }
            _ => Ok(()),
        }
    }

    async fn install(
        &mut self,
        connection: &mut SqliteConnection,
        replaces: bool,
    ) -> sqlx::Result<()> {
        let guards = query_as::<_, (String, String, String, String)>(SELECT_GUARDS).bind(replaces);
        for (name, table, event, condition) in guards.fetch_all(&mut *connection).await? {
            let message = format!("{name:?}{HAS_CHILDREN}").replace('\'', "''");
            let create = format!(
                "CREATE TEMP TRIGGER __alkstore_guard_{} BEFORE {event} ON {table} WHEN {condition}
                 BEGIN SELECT RAISE(ABORT, '{message}'); END",
                self.triggers
            );
            connection.execute(AssertSqlSafe(create)).await?;
            self.triggers += 1;
        }
        Ok(())
    }
}

/// Tells the keyword `REPLACE` from the function.
fn replaces_rows(statement: &Statement<'_>) -> bool {
    let mut pairs = statement.words().zip(statement.words().skip(1));
    pairs.any(|(word, next)| is(word, "REPLACE") && next != "(")
}

/// Converts a statement's error, which may come from one of our triggers.
pub(super) fn explain(place: Place<'_>, error: sqlx::Error) -> MigrateError {
    match error
        .as_database_error()
        .filter(|error| error.message().ends_with(HAS_CHILDREN))
    {
        Some(error) => place.object(format_args!(
            "{}, but foreign keys are off for the sake of another statement: split the file",
            error.message()
        )),
        None => place.fail(error),
    }
}
