//! Call `reset_alkstore(m.get_connection()).await?` at the start of a loco application's first migration.
//!
//! Without it, alkstore's schema survives a reset on Postgres, so one test's jobs leak into the next.
//! On SQLite, its views and triggers survive without their tables, and a migration that drops or
//! renames a column then fails.
//!
//! `dangerously_truncate` only empties the tables that you list, so it keeps jobs. On SQLite,
//! `db seed --dump` also writes files for alkstore's tables, which you can delete.

use sea_orm::{DbBackend, Statement};

async fn reset_alkstore(db: &impl ConnectionTrait) -> Result<(), DbErr> {
    if db.get_database_backend() == DbBackend::Postgres {
        let schema = "DROP SCHEMA IF EXISTS alkstore CASCADE";
        return db.execute_unprepared(schema).await.map(drop);
    }
    let drops = "SELECT 'DROP ' || type || ' ' || name FROM sqlite_master
        WHERE type IN ('table', 'view') AND name GLOB '*alkstore_*'";
    let drops = Statement::from_string(DbBackend::Sqlite, drops);
    for row in db.query_all_raw(drops).await? {
        let statement: String = row.try_get_by_index(0)?;
        db.execute_unprepared(&statement).await?;
    }
    Ok(())
}
