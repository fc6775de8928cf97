//! The `migrate` command.

use alkstore::Migration;
use alkstore_sqlite::SqliteOptions;
use serde_json::json;

use super::arguments::{Database, Migrate};
use super::terminal::Output;
use super::{SUCCESS, open};
use crate::Result;

pub(crate) async fn migrate(database: &Database, migrate: &Migrate, output: &Output) -> Result<u8> {
    let url = database.url()?;
    if migrate.current {
        let sql = if open::is_postgres(url) {
            open::postgres_options(database).install_sql()?
        } else {
            // New SQLite databases run every migration.
            Vec::from_iter(SqliteOptions::migrations().iter().map(text)).join("\n")
        };
        output.print(&json!({ "sql": sql }), || sql.clone())?;
        return Ok(SUCCESS);
    }
    if migrate.print {
        let migrations = if open::is_postgres(url) {
            open::postgres_options(database).migrations()?
        } else {
            SqliteOptions::migrations()
        };
        let json = |one: &Migration| json!({ "version": one.version, "additive": one.is_additive, "sql": one.sql });
        let all: Vec<_> = migrations.iter().map(json).collect();
        output.print(&all, || {
            let all: Vec<_> = migrations.iter().map(text).collect();
            all.join("\n")
        })?;
        return Ok(SUCCESS);
    }
    let mode = if migrate.dry_run {
        alkstore::Migrate::Check
    } else {
        alkstore::Migrate::Apply
    };
    open::open(database, url, mode).await?.close().await;
    let answer = json!({ "up_to_date": true });
    output.print(&answer, || "the schema is up to date".to_owned())?;
    Ok(SUCCESS)
}

fn text(migration: &Migration) -> String {
    let note = if migration.is_additive {
        "-- An additive revision: earlier releases still open the database.\n"
    } else {
        ""
    };
    format!("-- version {}\n{note}{}", migration.version, migration.sql)
}
