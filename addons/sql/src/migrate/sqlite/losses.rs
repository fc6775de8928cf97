//! Finding the triggers and unique indexes that a rebuild has forgotten to create again.
//!
//! A `UNIQUE` in a table's definition isn't checked, because removing one takes a rebuild.

use sqlx::{SqliteConnection, query_as};

use super::foreign_keys::{table_name, unquoted};
use crate::migrate::Result;
use crate::migrate::script::{Script, Statement};

/// Selects a [`Rule`] for each table, view, trigger and unique index.
const SELECT_RULES: &str = r#"SELECT lower(tbl_name), iif(type = 'trigger', type, 'owner'), name, NULL FROM sqlite_schema
    WHERE type <> 'index'
    UNION ALL SELECT lower(owner.name), iif(origin = 'c', 'unique index', origin), rule.name,
        (SELECT group_concat(lower(name)) FROM pragma_index_info(rule.name))
    FROM sqlite_schema AS owner, pragma_index_list(owner.name, 'main') AS rule WHERE type = 'table' AND "unique""#;

/// The table or view, the kind, the name and an index's columns.
type Rule = (String, String, String, Option<String>);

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
        Ok(Self(query_as(SELECT_RULES).fetch_all(connection).await?))
    }

    fn count(&self, table: &str, kinds: &[&str]) -> usize {
        let matches = |rule: &&Rule| rule.0 == table && kinds.contains(&&*rule.1);
        self.0.iter().filter(matches).count()
    }

    /// Returns whether the table has a unique index on the same columns, or as many as `before`, not counting its key.
    fn has_replaced(&self, (table, _, _, columns): &Rule, before: &Self) -> bool {
        let count = |rules: &Self| rules.count(table, &["unique index", "u"]);
        count(self) >= count(before)
            || columns.is_some()
                && self
                    .0
                    .iter()
                    .any(|rule| rule.0 == *table && rule.3 == *columns)
    }

    pub(super) async fn check_none_lost(
        self,
        connection: &mut SqliteConnection,
        script: &Script<'_>,
    ) -> Result<()> {
        let after = Self::find(connection, script).await?;
        let is_named = |name: &str| {
            let mut words = script.statements.iter().flat_map(Statement::words);
            words.any(|word| unquoted(word).eq_ignore_ascii_case(name))
        };
        for rule @ (table, kind, name, _) in &self.0 {
            if (kind == "trigger" || kind == "unique index" && !after.has_replaced(rule, &self))
                && !after.0.iter().any(|rule| rule.2 == *name)
                && after.count(table, &["owner"]) > 0
                && !is_named(name)
            {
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
