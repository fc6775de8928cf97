//! A store with more activity than `Store::activity` reads.

use std::io::{Read as _, Seek as _};
use std::sync::Arc;

use alkstore::Result;
use alkstore_sqlite::sqlx::{self, Connection as _, SqliteConnection};
use rstest::rstest;
use tracing_subscriber::util::SubscriberInitExt as _;

use crate::support::Target;

/// Adds `count` rows for up to 1000 queues, recorded about `age_s` seconds ago.
async fn insert(target: &Target, table: &str, count: i64, age_s: i64) {
    let at = jiff::Timestamp::now().as_second() - age_s;
    let (columns, worker) = match table {
        "worker_activity" => ("recorded_at, worker", ", 'w' || i"),
        _ => ("minute_at", ""),
    };
    let statement = |prefix: &str| {
        format!(
            "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < {count})
             INSERT INTO {prefix}{table} (queue, done, retried, dead, {columns})
             SELECT 'q' || (i % 1000) || '-{age_s}', 1, 0, 0, {at} - i / 1000{worker} FROM n"
        )
    };
    match target {
        Target::Postgres(database) => {
            database.sql(&statement("alkstore."));
        }
        Target::Sqlite(_) => {
            let connection = SqliteConnection::connect(&target.url()).await;
            let mut connection = connection.expect("a connection");
            let insert = sqlx::raw_sql(sqlx::AssertSqlSafe(statement("__alkstore_")));
            insert.execute(&mut connection).await.expect("the rows");
        }
    }
}

#[rstest]
#[case::sqlite_minutes(Target::sqlite(), "queue_activity")]
#[case::postgres_workers(Target::postgres(), "worker_activity")]
#[tokio::test]
async fn omitted_activity_is_logged_once(
    #[case] target: Target,
    #[case] table: &str,
) -> Result<()> {
    let store = target.open().await;
    let file = Arc::new(tempfile::tempfile().expect("a file"));
    let logger = tracing_subscriber::fmt().with_writer(Arc::clone(&file));
    let _logging = logger.finish().set_default();
    let warnings = || {
        let (mut file, mut text) = (&*file, String::new());
        file.rewind().expect("a file");
        file.read_to_string(&mut text).expect("the log");
        text.matches("activity is incomplete").count()
    };

    // All the recent rows fit. The one that doesn't is too old to be reported anyway.
    insert(&target, table, 60_000, 0).await;
    insert(&target, table, 1, 200_000).await;
    store.activity().await?;
    assert_eq!(warnings(), 0);

    insert(&target, table, 1, 600).await;
    store.activity().await?;
    store.clone().activity().await?;
    assert_eq!(warnings(), 1);
    Ok(())
}
