//! Tests on Postgres.

use std::collections::BTreeMap;
use std::marker::PhantomData;
use std::sync::Mutex;

use alkstore::engine::locked;
use alkstore::testing::Clock;
use alkstore_postgres::{Postgres, PostgresOptions};
use alkstore_test_postgres::{Database, PostgresServer};

use crate::engine::{BoxError, TestEngine};
use crate::runner::Locale;

impl TestEngine for Postgres {
    type Engine = Self;
    type Database = Database<'static>;

    async fn create_database() -> Result<(Self::Database, String), BoxError> {
        create_database("")
    }

    async fn open(_: &Self::Database, url: &str, clock: &Clock) -> alkstore::Result<Self> {
        let engine = PostgresOptions::new().clock(clock).open(url).await?;
        // Open the pool's first connection now. If the server is full, the test runner retries
        // `open`, whereas the same error in the test's body would fail the test.
        alkstore::Store::new(engine.clone()).ping().await?;
        Ok(engine)
    }
}

/// Postgres, with databases in an ICU locale.
#[derive(Debug)]
pub struct PostgresWith<L>(PhantomData<L>);

impl<L: Locale> TestEngine for PostgresWith<L> {
    type Engine = Postgres;
    type Database = Database<'static>;

    async fn create_database() -> Result<(Self::Database, String), BoxError> {
        let (server, locale) = (PostgresServer::shared(), L::NAME);
        // `CREATE DATABASE` accepts a misspelt locale, and then uses ICU's root locale.
        let is_available = format!(
            "SELECT current_setting('server_version_num')::int >= 150000
                AND EXISTS (SELECT FROM pg_collation WHERE lower(collname) = lower('{locale}-x-icu'))"
        );
        if server.try_sql("postgres", &is_available)? != "t" {
            let advice = "check its name, and use Postgres 15 or later, built with ICU";
            return Err(
                format!("the server has no ICU locale `{locale}` for databases: {advice}").into(),
            );
        }
        create_database(&format!(
            "ENCODING 'UTF8' LOCALE_PROVIDER icu ICU_LOCALE '{locale}'"
        ))
    }

    async fn open(
        database: &Self::Database,
        url: &str,
        clock: &Clock,
    ) -> alkstore::Result<Postgres> {
        <Postgres as TestEngine>::open(database, url, clock).await
    }
}

/// Creates a database with these options of `CREATE DATABASE`, and returns it with its URL.
fn create_database(options: &str) -> Result<(Database<'static>, String), BoxError> {
    // Copying the schema is several times faster than creating it. A copy has its template's
    // locale, so there is a template for each set of options.
    static TEMPLATES: Mutex<BTreeMap<String, &Database<'static>>> = Mutex::new(BTreeMap::new());
    let server = PostgresServer::shared();
    let database = if server.is_own() {
        let schema = PostgresOptions::new().install_sql()?;
        let template = *locked(&TEMPLATES)
            .entry(options.to_owned())
            .or_insert_with(|| {
                let template = server.create_database_with(options);
                template.sql(&schema);
                Box::leak(Box::new(template))
            });
        template.duplicate()
    } else {
        // A static is never dropped, so a template would stay on this server for good.
        server.create_database_with(options)
    };
    let url = database.url();
    Ok((database, url))
}
