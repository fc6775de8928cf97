//! Finding the foreign keys that a SQLite migration has broken while they weren't enforced.
//!
//! A database may have broken references already. Those must not block every later migration, so we
//! compare the counts before and after the file.

use std::collections::{BTreeMap, BTreeSet};

use sqlx::{Result, SqliteConnection, query_as, query_scalar};

const SELECT_CHILDREN: &str = "SELECT name FROM sqlite_schema
    WHERE type = 'table' AND EXISTS (SELECT 1 FROM pragma_foreign_key_list(name))";

/// Counts the broken references from the table `$1` to each parent. A missing parent counts even if
/// the table is empty, because no row could be inserted there.
const COUNT_BROKEN: &str = r#"SELECT lower(parent), count(*) FROM (
        SELECT parent FROM pragma_foreign_key_check($1)
        UNION ALL SELECT "table" FROM pragma_foreign_key_list($1)
        WHERE "table" COLLATE NOCASE NOT IN (SELECT name FROM sqlite_schema)
    ) GROUP BY 1"#;

#[derive(Default)]
pub(super) struct BrokenReferences {
    /// By child and parent table.
    counts: BTreeMap<(String, String), i64>,
    /// Tables that SQLite can't check, because they refer to columns that are missing or not unique.
    mismatched: BTreeSet<String>,
}

impl BrokenReferences {
    pub(super) async fn find(connection: &mut SqliteConnection) -> Result<Self> {
        let mut broken = Self::default();
        let children: Vec<String> = query_scalar(SELECT_CHILDREN)
            .fetch_all(&mut *connection)
            .await?;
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
        Ok(broken)
    }

    /// Names two tables between which more references are broken than `before`, if any.
    pub(super) fn added_since(&self, before: &Self) -> Option<String> {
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
