//! Reading all of a store's rows, without knowing its schema.

use std::collections::BTreeMap;

use alkstore::BoxedStore;
use alkstore::testing::Clock;
use alkstore_postgres::sqlx::{self, AssertSqlSafe, Connection, PgConnection};
use alkstore_sqlite::sqlx::SqliteConnection;

use crate::Result;
use crate::databases::{PostgresDatabase, SqliteDatabase};

/// Each table's rows as text. SQLite's table names are given without their prefix.
pub(super) type Tables = BTreeMap<String, Vec<String>>;

pub(super) enum Backend {
    Sqlite,
    Postgres,
}

pub(super) enum Database {
    Sqlite(SqliteDatabase),
    Postgres(PostgresDatabase),
}

impl Database {
    pub(super) async fn open(backend: Backend, clock: &Clock) -> Result<(Self, BoxedStore)> {
        Ok(match backend {
            Backend::Sqlite => {
                let database = SqliteDatabase::with_tables("SELECT 1").await?;
                let store = database.reset(clock).await?.boxed();
                (Self::Sqlite(database), store)
            }
            Backend::Postgres => {
                let database = PostgresDatabase::with_tables("SELECT 1").await?;
                let store = database.reset(clock).await?.boxed();
                (Self::Postgres(database), store)
            }
        })
    }

    pub(super) async fn tables(&self) -> Result<Tables> {
        match self {
            Self::Sqlite(database) => read_sqlite(&database.url()).await,
            Self::Postgres(database) => read_postgres(&database.url()).await,
        }
    }

    /// Returns the rows that have `marker` in any column, sorted.
    pub(super) async fn search(&self, marker: &str) -> Result<Tables> {
        let mut tables = self.tables().await?;
        tables.retain(|_, rows| {
            rows.retain(|row| row.contains(marker));
            rows.sort();
            !rows.is_empty()
        });
        Ok(tables)
    }
}

async fn read_sqlite(path: &str) -> Result<Tables> {
    const CATALOG: &str = r#"
        SELECT t.name, group_concat(format('coalesce("%w", '''')', c.name), ' || '','' || ')
        FROM sqlite_schema AS t, pragma_table_xinfo(t.name) AS c WHERE t.type = 'table' GROUP BY t.name"#;
    let mut conn = SqliteConnection::connect(path).await?;
    let catalog: Vec<(String, String)> = sqlx::query_as(CATALOG).fetch_all(&mut conn).await?;
    let mut tables = Tables::new();
    for (table, columns) in catalog {
        let select = AssertSqlSafe(format!("SELECT CAST({columns} AS BLOB) FROM {table}"));
        let rows: Vec<Vec<u8>> = sqlx::query_scalar(select).fetch_all(&mut conn).await?;
        let rows = rows.iter().map(|row| String::from_utf8_lossy(row).into());
        tables.insert(table.replace("__alkstore_", ""), rows.collect());
    }
    conn.close().await?;
    Ok(tables)
}

async fn read_postgres(url: &str) -> Result<Tables> {
    const CATALOG: &str = "SELECT tablename::text FROM pg_tables WHERE schemaname = 'alkstore'";
    let mut conn = PgConnection::connect(url).await?;
    // The default is hexadecimal, which would hide a marker in a payload.
    sqlx::query("SET bytea_output = escape")
        .execute(&mut conn)
        .await?;
    let catalog: Vec<String> = sqlx::query_scalar(CATALOG).fetch_all(&mut conn).await?;
    let mut tables = Tables::new();
    for table in catalog {
        let select = AssertSqlSafe(format!("SELECT whole::text FROM alkstore.{table} AS whole"));
        tables.insert(
            table,
            sqlx::query_scalar(select).fetch_all(&mut conn).await?,
        );
    }
    conn.close().await?;
    Ok(tables)
}
