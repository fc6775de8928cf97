//! Finding the foreign keys that a SQLite migration has broken while they weren't enforced.
//!
//! A database may have broken references already. Those must not block every later migration, so we
//! compare the counts before and after the file.

use std::collections::{BTreeMap, BTreeSet};

use sqlx::{Result, SqliteConnection, query_as};

use super::foreign_keys::table_name;
use crate::migrate::script::{Script, Statement, Syntax, is};

const SELECT_REFERENCES: &str = r#"SELECT DISTINCT lower(name), lower("table")
    FROM sqlite_schema, pragma_foreign_key_list(name, 'main') WHERE type = 'table'"#;

/// The words before the name of a table that a statement changes.
const BEFORE_TABLE: [&[&str]; 11] = [
    &["TABLE"],
    &["EXISTS"],
    &["RENAME", "TO"],
    &["INTO"],
    &["UPDATE"],
    &["OR", "ABORT"],
    &["OR", "FAIL"],
    &["OR", "IGNORE"],
    &["OR", "REPLACE"],
    &["OR", "ROLLBACK"],
    &["DELETE", "FROM"],
];

/// Counts the broken references from the table `$1` to each parent. A missing parent counts even if
/// the table is empty, because no row could be inserted there.
const COUNT_BROKEN: &str = r#"SELECT lower(parent), count(*) FROM (
        SELECT parent FROM pragma_foreign_key_check($1)
        UNION ALL SELECT "table" FROM pragma_foreign_key_list($1)
        WHERE "table" COLLATE NOCASE NOT IN (SELECT name FROM sqlite_schema)
    ) GROUP BY 1"#;

#[derive(Default)]
pub(super) struct BrokenReferences {
    /// The tables that the file changes, also through triggers.
    changed: BTreeSet<String>,
    /// By child and parent table.
    counts: BTreeMap<(String, String), i64>,
    /// Tables that SQLite can't check, because they refer to columns that are missing or not unique.
    mismatched: BTreeSet<String>,
}

impl BrokenReferences {
    /// Checks the tables that the file changes, and their children. Other tables may have millions of rows.
    pub(super) async fn find(
        connection: &mut SqliteConnection,
        script: &Script<'_>,
    ) -> Result<Self> {
        let mut changed = changed_tables(&script.statements);
        let triggers = "SELECT lower(tbl_name), sql FROM sqlite_schema WHERE type = 'trigger'";
        let mut triggers: Vec<(String, String)> =
            query_as(triggers).fetch_all(&mut *connection).await?;
        while let Some(fired) = triggers
            .iter()
            .position(|(table, _)| changed.contains(table))
        {
            let (_, sql) = triggers.swap_remove(fired);
            changed.extend(changed_tables(&Syntax::Sqlite.statements(&sql)));
        }
        Self::count(connection, changed).await
    }

    async fn count(connection: &mut SqliteConnection, changed: BTreeSet<String>) -> Result<Self> {
        let mut broken = Self::default();
        let references: Vec<(String, String)> = query_as(SELECT_REFERENCES)
            .fetch_all(&mut *connection)
            .await?;
        let is_concerned = |(child, parent): &(String, String)| {
            changed.contains(child) || changed.contains(parent)
        };
        let children = BTreeSet::from_iter(
            references
                .into_iter()
                .filter(is_concerned)
                .map(|(child, _)| child),
        );
        for child in children {
            let count = query_as::<_, (String, i64)>(COUNT_BROKEN).bind(&child);
            match count.fetch_all(&mut *connection).await {
                Ok(counts) => {
                    for (parent, count) in counts {
                        broken.counts.insert((child.clone(), parent), count);
                    }
                }
                Err(error) if error.to_string().contains("foreign key mismatch") => {
                    broken.mismatched.insert(child);
                }
                Err(error) => return Err(error),
            }
        }
        Ok(Self { changed, ..broken })
    }

    pub(super) async fn check_none_added(
        self,
        connection: &mut SqliteConnection,
        script: &Script<'_>,
    ) -> crate::migrate::Result<()> {
        match Self::count(connection, self.changed.clone()).await?.added_since(&self) {
            None => Ok(()),
            Some(broken) => Err(script.place(None).object(format_args!(
                "it would break references {broken}, so it was rolled back. To rebuild a table, create the new one, copy \
                 all rows, drop the old one, and only then rename. If a `DELETE` relies on `ON DELETE`, which is off in \
                 this file, split the file"
            ))),
        }
    }

    /// Names two tables between which more references are broken than `before`, if any.
    fn added_since(&self, before: &Self) -> Option<String> {
        if let Some(child) = self.mismatched.difference(&before.mismatched).next() {
            return Some(format!(
                "from {child:?} to columns that are now missing or not unique"
            ));
        }
        let ((child, parent), _) = self.counts.iter().find(|(tables, count)| {
            !before.mismatched.contains(&tables.0)
                && *count > before.counts.get(tables).unwrap_or(&0)
        })?;
        Some(format!("from {child:?} to {parent:?}"))
    }
}

/// May return other names too, which only costs a check.
fn changed_tables(statements: &[Statement<'_>]) -> BTreeSet<String> {
    let mut tables = BTreeSet::new();
    for statement in statements {
        let words = Vec::from_iter(statement.words());
        for at in 0..words.len() {
            let ends_with = |keywords: &&[&str]| {
                keywords.len() <= at
                    && std::iter::zip(&words[at - keywords.len()..at], *keywords)
                        .all(|(word, keyword)| is(word, keyword))
            };
            if BEFORE_TABLE.iter().any(ends_with) {
                tables.extend(table_name(words[at..].iter().copied()));
            }
        }
    }
    tables
}
