//! File size and schema statistics for `Stats::facts`.

use std::collections::BTreeMap;

use alkstore::Result;

use crate::database::Database;
use crate::error::SqlResult;
use crate::executor::{Executor, Row};
use crate::library::{NOOP_CHECKPOINT, has_noop_checkpoint};

pub(super) const PAGES: &str = "PRAGMA page_count";
const PAGE_SIZE: &str = "PRAGMA page_size";
const FREE_PAGES: &str = "PRAGMA freelist_count";
const VERSION: &str = "SELECT value FROM __alkstore_meta WHERE key = 'schema_version'";
const REVISION: &str = "SELECT value FROM __alkstore_meta WHERE key = 'schema_revision'";

impl Database {
    /// Returns the facts that the crate's documentation lists.
    pub(super) async fn facts(&self) -> Result<BTreeMap<&'static str, i64>> {
        let read = async |conn: &mut Executor<'_>, _| facts(conn).await;
        let mut facts = self.read("reading database statistics", read).await?;
        facts.insert("wal_bytes", self.location.identity.wal_bytes());
        Ok(facts)
    }
}

async fn facts(conn: &mut Executor<'_>) -> SqlResult<BTreeMap<&'static str, i64>> {
    let pages = conn.first::<i64>(PAGES, &[]).await?.unwrap_or(0);
    let page_size = conn.first::<i64>(PAGE_SIZE, &[]).await?.unwrap_or(0);
    let free = conn.first::<i64>(FREE_PAGES, &[]).await?.unwrap_or(0);
    let mut facts = BTreeMap::from([
        ("database_bytes", pages.saturating_mul(page_size)),
        ("free_bytes", free.saturating_mul(page_size)),
        (
            "schema_version",
            conn.first(VERSION, &[]).await?.unwrap_or(0),
        ),
        (
            "schema_revision",
            conn.first(REVISION, &[]).await?.unwrap_or(0),
        ),
    ]);
    if has_noop_checkpoint() {
        // Both numbers are -1 if there is no WAL, as in an in-memory database.
        let read = |row: &Row<'_>| Ok((row.get::<i64>(1)?, row.get::<i64>(2)?));
        let log = conn.rows(NOOP_CHECKPOINT, &[], read).await?.pop();
        let (length, copied) = log.unwrap_or_default();
        facts.insert("wal_pages_to_copy", length.saturating_sub(copied).max(0));
    }
    Ok(facts)
}
