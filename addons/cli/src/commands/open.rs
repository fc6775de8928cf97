//! Opening databases by URL.

use alkstore::engine::{scheme, without_login};
use alkstore::{BoxedStore, Drivers, Migrate, Store};
use alkstore_postgres::sqlx::postgres::PgConnectOptions;
use alkstore_postgres::{Postgres, PostgresOptions};
use alkstore_sqlite::{__file_of, Sqlite, SqliteOptions};
use tracing::subscriber::NoSubscriber;

use super::arguments::Database;
use crate::Result;

/// Opens an existing database without migrating it.
pub(crate) async fn existing(database: &Database, url: &str) -> Result<BoxedStore> {
    if !is_postgres(url) {
        check_file(url)?;
    }
    open(database, url, Migrate::Check).await
}

pub(crate) async fn open(database: &Database, url: &str, migrate: Migrate) -> Result<BoxedStore> {
    if is_postgres(url) {
        let engine = postgres_options(database)
            .migrate(migrate)
            .open(url)
            .await?;
        return Ok(Store::new(engine).boxed());
    }
    sqlite(url, SqliteOptions::new().migrate(migrate)).await
}

/// Opens a URL that isn't for Postgres.
pub(crate) async fn sqlite(url: &str, options: SqliteOptions) -> Result<BoxedStore> {
    if !is_sqlite(url) {
        // Let `Drivers` reject the URL, because its error lists the supported schemes.
        let drivers = Drivers::new().with::<Sqlite>().with::<Postgres>();
        return Ok(drivers.open(url).await?);
    }
    let engine = options.open(url).await?;
    Ok(Store::new(engine).boxed())
}

pub(crate) fn postgres_options(database: &Database) -> PostgresOptions {
    let options = PostgresOptions::new().pool(4);
    match &database.schema {
        Some(schema) => options.schema(schema),
        None => options,
    }
}

pub(crate) fn is_postgres(url: &str) -> bool {
    scheme(url).to_ascii_lowercase().starts_with("postgres")
}

fn is_sqlite(url: &str) -> bool {
    scheme(url).eq_ignore_ascii_case("sqlite") || scheme(url).is_empty() && !url.trim().is_empty()
}

/// Fails if the SQLite file doesn't exist, since opening it would create an empty one.
fn check_file(url: &str) -> Result<()> {
    // If the URL is invalid, opening it says why.
    let Ok(parsed) = __file_of(url) else {
        return Ok(());
    };
    if parsed.as_ref().is_some_and(|file| file.exists()) {
        return Ok(());
    }
    let Some(file) = parsed else {
        return Err("a new database in memory would be empty: pass an existing file".into());
    };
    let folder = std::env::current_dir().unwrap_or_default();
    let typed = file.strip_prefix(folder).unwrap_or(&file);
    // This may be a mistyped connection string.
    let shown = without_login(&typed.to_string_lossy());
    Err(format!(
        "there is no database at {shown}: pass an existing file, or a URL such as postgres://role:password@host:port/database"
    )
    .into())
}

/// Parses a Postgres URL without repeating the warnings about its parameters.
pub(crate) fn parse_postgres(url: &str) -> Option<PgConnectOptions> {
    let parse = || PostgresOptions::new().schema("alkstore").parse_url(url);
    tracing::subscriber::with_default(NoSubscriber::new(), parse).ok()
}

/// Names a database that has been opened, without its password. A copy only resumes from a source with the same name.
pub(crate) fn address(url: &str, schema: Option<&str>) -> String {
    if let Some(it) = parse_postgres(url) {
        // Behind some poolers, the role selects the database.
        let (role, port) = (it.get_username(), it.get_port());
        let host =
            (it.get_socket()).map_or(it.get_host().into(), |folder| folder.to_string_lossy());
        let database = it.get_database().unwrap_or(role);
        let schema = schema.unwrap_or("alkstore");
        return format!("postgres://{role}@{host}:{port}/{database} (schema {schema})");
    }
    let file = __file_of(url).ok().flatten();
    file.map_or(":memory:".to_owned(), |file| file.display().to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_tells_databases_apart_and_has_no_password() {
        let names = [
            "postgres://app:secret@db/shop",
            "postgres://app:secret@db/staging",
            "postgres://app:secret@db:6432/shop",
            "postgres://app.staging:secret@db/shop",
            "postgres://app:secret@%2Frun%2Fa/shop",
            "postgres://app:secret@%2Frun%2Fb/shop",
            "postgres:///shop?host=/run/c&user=app&password=secret",
        ]
        .map(|url| address(url, None));
        assert_ne!(address("postgres://app@db/shop", Some("other")), names[0]);
        assert_eq!(
            std::collections::HashSet::from(names.clone()).len(),
            names.len()
        );
        assert!(!names.concat().contains("secret"), "{names:?}");
    }
}
