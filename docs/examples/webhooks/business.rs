//! The service's own tables, and the SQL that uses them. It runs on the connection of either
//! driver.

use std::any::Any;

use alkstore::{BoxedStore, SECOND};
use sqlx::{PgConnection, Row, SqliteConnection};

use crate::BoxError;

/// Tables of the service: deliveries, and the effects of jobs, events, messages, scheduled jobs and
/// lock owners.
const TABLES: [&str; 6] = [
    "CREATE TABLE IF NOT EXISTS deliveries (
         id TEXT PRIMARY KEY, event TEXT NOT NULL, repository TEXT NOT NULL, job BIGINT)",
    "CREATE TABLE IF NOT EXISTS handled (delivery TEXT PRIMARY KEY, attempt BIGINT NOT NULL)",
    "CREATE TABLE IF NOT EXISTS seen (position BIGINT PRIMARY KEY, delivery TEXT NOT NULL)",
    "CREATE TABLE IF NOT EXISTS sent (delivery TEXT PRIMARY KEY)",
    "CREATE TABLE IF NOT EXISTS fired (job BIGINT PRIMARY KEY)",
    "CREATE TABLE IF NOT EXISTS guarded (token BIGINT NOT NULL)",
];

/// The connection of a boxed store.
type Connection = dyn Any + Send;

/// A parameter of a statement.
#[derive(Clone, Copy)]
pub(crate) enum Value<'v> {
    Text(&'v str),
    Int(i64),
}

/// Runs a statement with its parameters on the driver of `$connection`.
macro_rules! on_driver {
    ($connection:expr, $sql:expr, $values:expr, $run:ident) => {{
        let connection: &mut Connection = $connection;
        if let Some(sqlite) = connection.downcast_mut::<SqliteConnection>() {
            on_driver!(@ sqlite, $sql, $values, $run)
        } else if let Some(postgres) = connection.downcast_mut::<PgConnection>() {
            on_driver!(@ postgres, $sql, $values, $run)
        } else {
            Err(sqlx::Error::Configuration("the driver of the store is not supported".into()))
        }
    }};
    (@ $driver:ident, $sql:expr, $values:expr, $run:ident) => {{
        let mut query = sqlx::query($sql);
        for value in $values {
            query = match *value {
                Value::Text(text) => query.bind(text),
                Value::Int(number) => query.bind(number),
            };
        }
        $run!(query, $driver)
    }};
}

macro_rules! affected {
    ($query:ident, $driver:ident) => {
        $query
            .execute($driver)
            .await
            .map(|done| done.rows_affected())
    };
}

macro_rules! numbers_and_texts {
    ($query:ident, $driver:ident) => {
        $query.fetch_all($driver).await.and_then(|rows| {
            rows.iter()
                .map(|row| Ok((row.try_get(0)?, row.try_get(1)?)))
                .collect()
        })
    };
}

/// Executes a statement and returns the number of affected rows.
async fn execute(
    connection: &mut Connection,
    sql: &'static str,
    values: &[Value<'_>],
) -> Result<u64, sqlx::Error> {
    on_driver!(connection, sql, values, affected)
}

/// Reads rows that have a number and a text.
async fn rows(store: &BoxedStore, sql: &'static str) -> Result<Vec<(i64, String)>, BoxError> {
    let mut tx = store.begin_tx().await?;
    let none: &[Value<'_>] = &[];
    let rows: Result<_, sqlx::Error> = on_driver!(tx.connection(), sql, none, numbers_and_texts);
    tx.rollback().await?;
    Ok(rows?)
}

/// Creates the tables, under a lock: on Postgres, concurrent `CREATE TABLE IF NOT EXISTS` can fail.
pub(crate) async fn create_tables(store: &BoxedStore) -> Result<(), BoxError> {
    let create = async |_: &_| {
        let mut tx = store.begin_tx().await?;
        for table in TABLES {
            execute(tx.connection(), table, &[]).await?;
        }
        Ok::<_, BoxError>(tx.commit().await?)
    };
    while store
        .run_locked("create tables", 10 * SECOND, create)
        .await?
        .is_none()
    {
        tokio::time::sleep(SECOND / 50).await;
    }
    Ok(())
}

/// Inserts a delivery. Returns `false` if it exists.
pub(crate) async fn insert_delivery(
    connection: &mut Connection,
    id: &str,
    event: &str,
    repository: &str,
) -> Result<bool, BoxError> {
    let sql = "INSERT INTO deliveries (id, event, repository) VALUES ($1, $2, $3)";
    let values = [Value::Text(id), Value::Text(event), Value::Text(repository)];
    match execute(connection, sql, &values).await {
        Ok(_) => Ok(true),
        Err(sqlx::Error::Database(error)) if error.is_unique_violation() => Ok(false),
        Err(error) => Err(error.into()),
    }
}

/// Saves the id of the job of a delivery.
pub(crate) async fn set_job(
    connection: &mut Connection,
    id: &str,
    job: i64,
) -> Result<(), BoxError> {
    let sql = "UPDATE deliveries SET job = $1 WHERE id = $2";
    execute(connection, sql, &[Value::Int(job), Value::Text(id)]).await?;
    Ok(())
}

/// Inserts the effect of a job. A second effect would violate the primary key.
pub(crate) async fn insert_handled(
    connection: &mut Connection,
    delivery: &str,
    attempt: i64,
) -> Result<(), BoxError> {
    let sql = "INSERT INTO handled VALUES ($1, $2)";
    execute(
        connection,
        sql,
        &[Value::Text(delivery), Value::Int(attempt)],
    )
    .await?;
    Ok(())
}

/// Inserts the effect of an event. A second effect would violate the primary key.
pub(crate) async fn insert_seen(
    connection: &mut Connection,
    offset: i64,
    delivery: &str,
) -> Result<(), BoxError> {
    let sql = "INSERT INTO seen VALUES ($1, $2)";
    execute(
        connection,
        sql,
        &[Value::Int(offset), Value::Text(delivery)],
    )
    .await?;
    Ok(())
}

/// Inserts the effect of an outbox message, which may be delivered more than once.
pub(crate) async fn insert_sent(
    connection: &mut Connection,
    delivery: &str,
) -> Result<(), BoxError> {
    let sql = "INSERT INTO sent VALUES ($1) ON CONFLICT DO NOTHING";
    execute(connection, sql, &[Value::Text(delivery)]).await?;
    Ok(())
}

/// Inserts the effect of a scheduled job.
pub(crate) async fn insert_fired(connection: &mut Connection, job: i64) -> Result<(), BoxError> {
    execute(
        connection,
        "INSERT INTO fired VALUES ($1)",
        &[Value::Int(job)],
    )
    .await?;
    Ok(())
}

/// Records a lock owner's write. Fails if a write with a newer fencing token already exists.
pub(crate) async fn insert_guarded(
    connection: &mut Connection,
    token: i64,
) -> Result<(), BoxError> {
    let sql = "INSERT INTO guarded (token) SELECT CAST($1 AS BIGINT)
               WHERE $1 >= (SELECT coalesce(max(token), 0) FROM guarded)";
    match execute(connection, sql, &[Value::Int(token)]).await? {
        0 => Err("the fencing token is older than that of a previous write".into()),
        _ => Ok(()),
    }
}

/// Returns each delivery's job id, and whether the job has written its row in `handled`.
pub(crate) async fn jobs(store: &BoxedStore) -> Result<Vec<(i64, bool)>, BoxError> {
    let sql = "SELECT job, CASE WHEN id IN (SELECT delivery FROM handled) THEN 'yes' ELSE 'no' END
               FROM deliveries";
    Ok(rows(store, sql)
        .await?
        .into_iter()
        .map(|(job, is_handled)| (job, is_handled == "yes"))
        .collect())
}

/// Returns the counts of the report, with their names.
pub(crate) async fn counts(store: &BoxedStore) -> Result<Vec<(i64, String)>, BoxError> {
    let sql = "
        SELECT count(*), 'deliveries' FROM deliveries
        UNION ALL SELECT count(*), 'seen' FROM seen
        UNION ALL SELECT count(*), 'sent' FROM sent
        UNION ALL SELECT count(*), 'fired' FROM fired
        UNION ALL SELECT count(*), 'guarded' FROM guarded
        UNION ALL SELECT count(*), 'missing' FROM deliveries
            WHERE id NOT IN (SELECT delivery FROM seen) OR id NOT IN (SELECT delivery FROM sent)
        UNION ALL SELECT count(*), 'unexpected' FROM (
            SELECT delivery FROM handled UNION ALL SELECT delivery FROM seen
            UNION ALL SELECT delivery FROM sent) AS effects
            WHERE delivery NOT IN (SELECT id FROM deliveries)";
    rows(store, sql).await
}
