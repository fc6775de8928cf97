//! Runs the reference's SQL that switches payloads to lz4.

use alkstore::worker::Failure;
use alkstore::{DAY, Policy, QueueDef, Store, StreamDef};
use alkstore_postgres::Postgres;
use alkstore_test_postgres::{PostgresServer, skip};
use sqlx::{Connection as _, Executor as _, PgConnection};

const PAGE: &str = include_str!("../../../reference/limits.md");
const CHECK_SUPPORT: &str = "SET default_toast_compression = lz4";

const IMPORTS: QueueDef<String> = QueueDef::new("imports");
const CHANGES: StreamDef<String> = StreamDef::new("changes");

#[tokio::test]
async fn large_values_use_lz4_after_the_switch() -> Result<(), Failure> {
    let database = PostgresServer::shared().create_database();
    assert!(PAGE.contains(CHECK_SUPPORT));
    if let Err(error) = database.try_sql(CHECK_SUPPORT) {
        assert!(error.to_string().contains("invalid value"), "{error}");
        skip("it needs a server built with lz4");
        return Ok(());
    }
    // Some servers already use lz4 by default.
    let name = database.name();
    database.sql(&format!(
        "ALTER DATABASE {name} SET default_toast_compression = pglz"
    ));
    let compression = |table: &str, column: &str| {
        database.sql(&format!(
            "SELECT string_agg(pg_column_compression({column}), ' ' ORDER BY pg_column_compression({column})) FROM alkstore.{table}"
        ))
    };
    // Too large for the row, even after compression.
    let document = String::from_iter((0..5000).map(|line| format!("order line {line}, ")));

    let store = Store::<Postgres>::open(&database.url()).await?;
    let imports = store.queue_of(IMPORTS);
    imports.set_policy(Policy::default().keep_done(DAY)).await?;
    let old = imports.job(&document).send().await?;

    let (_, sql) = PAGE.split_once("```sql\n").expect("the page has SQL");
    let (sql, _) = sql.split_once("```").expect("the block ends");
    let mut connection = PgConnection::connect(&database.url()).await?;
    // Like psql, this gives each statement its own transaction.
    for statement in sql.lines() {
        connection.execute(statement).await?;
    }

    let new = imports.job(&document).send().await?;
    assert_eq!(compression("jobs", "payload"), "lz4 pglz");

    let changes = store.stream_of(CHANGES);
    changes.event(&document).send().await?;
    let mut tx = store.begin_tx().await?;
    changes.event(&document).send_tx(&mut tx).await?;
    let staged =
        sqlx::query_scalar("SELECT pg_column_compression(payload) FROM alkstore.staged_events");
    let staged: String = staged.fetch_one(tx.connection()).await?;
    assert_eq!(staged, "lz4");
    tx.commit().await?;
    let events = store.stream_of(CHANGES).read_since(0, 10).await?;
    assert_eq!(compression("events", "payload"), "lz4 lz4");
    for event in events {
        assert_eq!(event.payload_as::<String>()?, document);
    }

    let worker = store
        .worker("test", ())
        .handle(imports.slots(1), async |run, payload| {
            // The second attempt can only get the document from the stored step.
            let is_first = run.attempts == 1;
            let value = if is_first { payload } else { String::new() };
            let saved: String = run.step("save", async || Ok(value)).await?;
            if is_first {
                return Err(Failure::retry_after(DAY, "try again"));
            }
            run.output(&saved)?;
            Ok(())
        });
    assert_eq!(worker.drain_now().await?.failures.len(), 2);
    assert_eq!(compression("steps", "value"), "lz4 lz4");

    imports.run_now(old).await?;
    imports.run_now(new).await?;
    assert_eq!(worker.drain_now().await?.done, 2);
    assert_eq!(compression("done_jobs", "output"), "lz4 lz4");
    // A copy keeps its compression, so the page needn't alter this column.
    assert_eq!(compression("done_jobs", "payload"), "lz4 pglz");
    for id in [old, new] {
        let job = imports.get_job(id).await?.expect("a kept job");
        assert_eq!(job.payload_as::<String>()?, document);
        assert_eq!(job.output_as::<String>()?.as_ref(), Some(&document));
    }
    store.close().await;

    // A restarted process accepts the altered schema.
    Store::<Postgres>::open(&database.url())
        .await?
        .close()
        .await;
    Ok(())
}
