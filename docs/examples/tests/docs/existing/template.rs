//! Creating alkstore's schema can take longer than a test, so each test copies a template database.
//! Drop and recreate the template when your migrations change.
//!
//! With sqlx 0.8, write `&copy` for `AssertSqlSafe(copy)`.

use alkstore::Store;
use alkstore_postgres::Postgres;
use sqlx::{AssertSqlSafe, ConnectOptions, postgres::PgConnectOptions};

/// Run this once, before the tests.
pub(super) async fn create_template(server: &PgConnectOptions) -> anyhow::Result<()> {
    sqlx::raw_sql("CREATE DATABASE app_template").execute(&mut server.connect().await?).await?;
    let url = server.clone().database("app_template").to_url_lossy();
    // Run your own migrations here. Close every connection, or Postgres can't copy the database.
    Store::<Postgres>::open(url.as_str()).await?.close().await;
    Ok(())
}

pub(super) async fn test_store(
    server: &PgConnectOptions,
    name: &str,
) -> anyhow::Result<Store<Postgres>> {
    let copy = format!(r#"CREATE DATABASE "{name}" TEMPLATE app_template"#);
    sqlx::raw_sql(AssertSqlSafe(copy))
        .execute(&mut server.connect().await?)
        .await?;
    Ok(Store::open(server.clone().database(name).to_url_lossy().as_str()).await?)
}
