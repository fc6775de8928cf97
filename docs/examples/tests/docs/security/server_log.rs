//! What reaches Postgres's own log.

use std::time::Duration;

use alkstore::worker::Failure;
use alkstore::{QueueDef, StopToken, Store, Tx};
use alkstore_postgres::Postgres;
use alkstore_test_postgres::{Database, PostgresServer, ServerOptions};
use serde_json::{Value, json};

use super::search::contains;
use super::sql_block;

const MAIL: QueueDef<String> = QueueDef::new("mail");
const PHONES: QueueDef<Value> = QueueDef::new("phones");

/// With the collector, the server writes its log to a file that SQL can read.
fn with_log_file() -> ServerOptions {
    ServerOptions::new().setting("logging_collector", "on")
}

/// Repeats a query until it returns true.
async fn wait_until(database: &Database<'_>, query: &str) {
    for _ in 0..600 {
        if database.sql(query) == "t" {
            return;
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    panic!("timed out: {query}");
}

/// Returns the log, once the collector has written everything that was logged before this call.
async fn read_log(database: &Database<'_>) -> String {
    const LOG: &str = "pg_read_file(pg_current_logfile())";
    let end = database.sql("SELECT txid_current()");
    database.sql(&format!(
        "DO $$ BEGIN RAISE LOG 'end of log %.', {end}; END $$"
    ));
    let has_end = format!("SELECT strpos({LOG}, 'end of log ' || '{end}.') > 0");
    wait_until(database, &has_end).await;
    database.sql(&format!("SELECT {LOG}"))
}

#[tokio::test]
async fn the_setting_keeps_payloads_out_of_logged_statements() -> Result<(), Failure> {
    let options = with_log_file().setting("log_statement", "all");
    let Some(server) = PostgresServer::start_or_skip(&options) else {
        return Ok(());
    };
    let database = server.create_database();
    let send = async |payload: &str| {
        let store = Store::<Postgres>::open(&database.url()).await?;
        let mail = store.queue_of(MAIL);
        mail.job(&payload.to_owned()).send().await?;
        store.close().await;
        Ok::<_, Failure>(())
    };

    send("sent-before").await?;
    // `ALTER SYSTEM` can't share a message with another statement.
    for statement in sql_block("log_parameter_max_length").lines() {
        database.sql(statement);
    }
    let is_set = "SELECT current_setting('log_parameter_max_length') = '0'";
    wait_until(&database, is_set).await;
    send("sent-after").await?;

    let log = read_log(&database).await;
    assert!(contains(&log, "sent-before"));
    assert!(!contains(&log, "sent-after"));
    Ok(())
}

#[tokio::test]
async fn a_cancelled_step_does_not_log_its_result() -> Result<(), Failure> {
    let Some(server) = PostgresServer::start_or_skip(&with_log_file()) else {
        return Ok(());
    };
    let database = server.create_database();
    let store = Store::<Postgres>::open(&database.url()).await?;
    let phones = store.queue_of(PHONES);
    for phone in [
        json!(15_550_101),
        json!("15550102"),
        json!({"phone": 15_550_103}),
    ] {
        phones.job(&phone).send().await?;
    }

    let queue = phones.clone();
    let worker = store.worker("test", ());
    let worker = worker.handle(phones.slots(1), async move |run, phone| {
        let (queue, id) = (queue.clone(), run.id);
        let look_up = async move |_: &mut Tx<Postgres>| {
            assert!(queue.cancel(id).await?);
            Ok(phone)
        };
        run.step_tx("look up", look_up).await?;
        Ok(())
    });
    worker.run_until_idle(StopToken::new()).await?;
    store.close().await;

    let log = read_log(&database).await;
    assert_eq!(log.matches("EXECUTE alkstore_step").count(), 3, "{log}");
    assert!(!contains(&log, "15550101"), "{log}");
    assert!(!contains(&log, "15550102"), "{log}");
    assert!(!contains(&log, "15550103"), "{log}");
    Ok(())
}
