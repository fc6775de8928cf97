//! The `migrate` command.

use alkstore::{Migration, Store};
use alkstore_sqlite::SqliteOptions;
use serde_json::json;

use super::arguments::{Database, Migrate};
use super::terminal::Output;
use super::{SUCCESS, open};
use crate::Result;

const FOR_NEW_DATABASES: &str = "\
-- These migrations upgrade an existing database. For a new one, use `alkstore migrate --print --current`.
-- A database that is built from migrations has no salt, so its step keys can equal another database's.";

pub(crate) async fn migrate(database: &Database, migrate: &Migrate, output: &Output) -> Result<u8> {
    let url = database.url()?;
    if migrate.current {
        let sql = if open::is_postgres(url) {
            open::postgres_options(database).install_sql()?
        } else {
            SqliteOptions::install_sql()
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
            format!("{FOR_NEW_DATABASES}\n\n{}", all.join("\n"))
        })?;
        return Ok(SUCCESS);
    }
    let mode = if migrate.dry_run {
        alkstore::Migrate::Check
    } else {
        alkstore::Migrate::Apply
    };
    if open::is_postgres(url) {
        let mut options = open::postgres_options(database).migrate(mode);
        if let Some(timeout) = migrate.timeout {
            options = options.operation_timeout(timeout);
        }
        let engine = options.open(url).await?;
        // Opening only warns about an unfinished backfill, so that services can start.
        let backfilled = if migrate.dry_run {
            engine.check_backfill().await
        } else {
            engine.finish_backfill().await
        };
        Store::new(engine).boxed().close().await;
        backfilled?;
    } else {
        let mut options = SqliteOptions::new().migrate(mode);
        if let Some(timeout) = migrate.timeout {
            options = options.busy_timeout(timeout);
        }
        open::sqlite(url, options).await?.close().await;
    }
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
