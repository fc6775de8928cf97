//! Finding the triggers and unique indexes that a rebuild has forgotten to create again.

use sqlx::{SqliteConnection, query_as};

use super::foreign_keys::dropped_table;
use crate::migrate::Result;
use crate::migrate::script::Script;

/// Selects the table, kind and name of each rule. A `UNIQUE` in a table's definition has no name of its own.
const SELECT_RULES: &str = r#"SELECT lower(tbl_name), 'trigger', name FROM sqlite_schema WHERE type = 'trigger'
    UNION ALL SELECT lower(owner.name), 'unique index', CASE origin WHEN 'c' THEN rule.name ELSE '' END
    FROM sqlite_schema AS owner, pragma_index_list(owner.name, 'main') AS rule WHERE type = 'table' AND "unique"
    UNION ALL SELECT lower(name), 'table', name FROM sqlite_schema WHERE type = 'table'"#;

/// It is empty if the file drops no table.
pub(super) struct Rules(Vec<(String, String, String)>);

impl Rules {
    pub(super) async fn find(
        connection: &mut SqliteConnection,
        script: &Script<'_>,
    ) -> Result<Self> {
        if !script
            .statements
            .iter()
            .any(|statement| dropped_table(statement).is_some())
        {
            return Ok(Self(Vec::new()));
        }
        Ok(Self(query_as(SELECT_RULES).fetch_all(connection).await?))
    }

    fn count(&self, table: &str, kind: &str) -> usize {
        self.0
            .iter()
            .filter(|rule| rule.0 == table && rule.1 == kind)
            .count()
    }

    /// A table that has as many rules of a kind as before has probably replaced the missing one.
    pub(super) async fn check_none_lost(
        self,
        connection: &mut SqliteConnection,
        script: &Script<'_>,
    ) -> Result<()> {
        let after = Self::find(connection, script).await?;
        let is_named = |name: &str| script.text().to_lowercase().contains(&name.to_lowercase());
        for (table, kind, name) in &self.0 {
            if !after.0.iter().any(|rule| rule.2 == *name)
                && after.count(table, "table") > 0
                && after.count(table, kind) < self.count(table, kind)
                && !is_named(name)
            {
                let drop =
                    (script.statements.iter()).find(|it| dropped_table(it).as_ref() == Some(table));
                return Err(script.place(drop.map(|drop| drop.line)).object(format_args!(
                    "it replaces the table {table:?} and loses its {kind} {name:?}, so it was rolled back: create \
                     that again at the end, or drop it by name"
                )));
            }
        }
        Ok(())
    }
}
