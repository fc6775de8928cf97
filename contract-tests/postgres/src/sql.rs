//! Blocking execution of SQL for tests.

use std::fmt;
use std::str::FromStr as _;
use std::thread;

use futures::TryStreamExt as _;
use sqlx::postgres::{PgConnectOptions, PgRow};
use sqlx::{AssertSqlSafe, ConnectOptions as _, Connection as _, Either, Row as _, ValueRef as _};

/// Error of a failed SQL statement.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SqlError(String);

impl fmt::Display for SqlError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for SqlError {}

/// Runs SQL on a new connection and returns a line for each row.
pub(super) fn run(url: &str, text: &str) -> Result<String, SqlError> {
    let run = || {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build();
        let ran = runtime.expect("a runtime starts").block_on(ask(url, text));
        ran.map_err(|error| SqlError(format!("{text}: {error}")))
    };
    // On a new thread, since a thread of a runtime must not block on another runtime.
    thread::scope(|scope| scope.spawn(run).join()).expect("the thread does not panic")
}

async fn ask(url: &str, text: &str) -> sqlx::Result<String> {
    let options = PgConnectOptions::from_str(url)?.disable_statement_logging();
    let mut connection = options.connect().await?;
    let mut lines = Vec::new();
    let mut results = sqlx::raw_sql(AssertSqlSafe(text)).fetch_many(&mut connection);
    while let Some(result) = results.try_next().await? {
        if let Either::Right(row) = result {
            lines.push(line(&row)?);
        }
    }
    drop(results);
    connection.close().await?;
    Ok(lines.join("\n"))
}

/// Joins the columns of a row as text. `NULL` is empty.
fn line(row: &PgRow) -> sqlx::Result<String> {
    let column = |index| {
        let value = row.try_get_raw(index)?;
        let text = if value.is_null() {
            Ok("")
        } else {
            value.as_str()
        };
        text.map(str::to_owned).map_err(sqlx::Error::Decode)
    };
    let columns: Vec<_> = (0..row.len()).map(column).collect::<sqlx::Result<_>>()?;
    Ok(columns.join("|"))
}
