//! Finding the triggers and unique indexes that a rebuild has forgotten to create again.
//!
//! A `UNIQUE` in a table's definition isn't checked, because removing one takes a rebuild.

use sqlx::{SqliteConnection, query_as};

use super::foreign_keys::table_name;
use crate::migrate::Result;
use crate::migrate::script::{Script, Statement};

/// Selects a [`Rule`] for each table, view, trigger and unique index, and for each column.
const SELECT_RULES: &str = r#"SELECT lower(tbl_name), iif(type = 'trigger', type, 'owner'), lower(name), '', ''
    FROM sqlite_schema WHERE type <> 'index'
    UNION ALL SELECT lower(owner.name), 'column', lower(part.name), '', ''
    FROM sqlite_schema AS owner, pragma_table_xinfo(owner.name, 'main') AS part WHERE owner.type = 'table' AND rootpage > 0
    UNION ALL SELECT lower(owner.name), iif(origin = 'c', 'unique index', 'constraint'), lower(rule.name),
        iif(partial OR EXISTS (SELECT 1 FROM pragma_index_info(rule.name, 'main') WHERE name IS NULL),
            (SELECT replace(replace(lower(substr(sql, instr(sql, '('))), ' ', ''), char(10), '') FROM sqlite_schema WHERE type = 'index' AND name = rule.name),
            (SELECT group_concat(lower(name || ' ' || coll)) FROM (SELECT * FROM pragma_index_xinfo(rule.name, 'main') WHERE key ORDER BY name))),
        (SELECT coalesce(group_concat(lower(name), char(10)), '') FROM pragma_index_info(rule.name, 'main'))
    FROM sqlite_schema AS owner, pragma_index_list(owner.name, 'main') AS rule WHERE type = 'table' AND "unique""#;

struct Rule {
    table: String,
    kind: String,
    name: String,
    /// Is the same for two indexes that forbid the same rows.
    definition: String,
    /// One per line.
    columns: String,
}

/// It is empty if the file drops no table or view.
pub(super) struct Rules(Vec<Rule>);

impl Rules {
    pub(super) async fn find(
        connection: &mut SqliteConnection,
        script: &Script<'_>,
    ) -> Result<Self> {
        if !script
            .statements
            .iter()
            .any(|statement| dropped(statement).is_some())
        {
            return Ok(Self(Vec::new()));
        }
        let rule = |(table, kind, name, definition, columns)| Rule {
            table,
            kind,
            name,
            definition,
            columns,
        };
        let rows = query_as(SELECT_RULES).fetch_all(connection).await?;
        Ok(Self(rows.into_iter().map(rule).collect()))
    }

    fn has(&self, table: &str, kind: &str, name: &str) -> bool {
        (self.0.iter()).any(|rule| rule.table == table && rule.kind == kind && rule.name == name)
    }

    /// Returns whether an earlier rule is missing, although what it was about is still there.
    fn lacks(&self, earlier: &Rule, before: &Self) -> bool {
        let Rule {
            table,
            kind,
            name,
            definition,
            columns,
        } = earlier;
        let is_equivalent = |rule: &Rule| rule.table == *table && rule.definition == *definition;
        // A column that is gone may only have been renamed.
        let is_new_column = |rule: &Rule| {
            rule.table == *table
                && rule.kind == "column"
                && !before.has(table, "column", &rule.name)
        };
        (kind == "trigger" || kind == "unique index" && !self.0.iter().any(is_equivalent))
            && !self.has(table, kind, name)
            && self.has(table, "owner", table)
            && (columns
                .lines()
                .all(|column| self.has(table, "column", column))
                || self.0.iter().any(is_new_column))
    }

    pub(super) async fn check_none_lost(
        self,
        connection: &mut SqliteConnection,
        script: &Script<'_>,
    ) -> Result<()> {
        let after = Self::find(connection, script).await?;
        let names = script
            .statements
            .iter()
            .filter_map(|statement| table_name(statement.after("DROP TRIGGER|INDEX IF? EXISTS?")?));
        let names = Vec::from_iter(names);
        for rule @ Rule {
            table, kind, name, ..
        } in &self.0
        {
            if after.lacks(rule, &self) && !names.contains(name) {
                let drop =
                    (script.statements.iter()).find(|it| dropped(it).as_ref() == Some(table));
                return Err(script.place(drop.map(|drop| drop.line)).object(format_args!(
                    "it replaces {table:?} and loses its {kind} {name:?}, so it was rolled back: create that \
                     again at the end, or drop it by name"
                )));
            }
        }
        Ok(())
    }
}

fn dropped(statement: &Statement<'_>) -> Option<String> {
    table_name(statement.after("DROP TABLE|VIEW IF? EXISTS?")?)
}
