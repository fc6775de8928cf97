//! The health of workers that make no claims.

use alkstore::StopToken;
use rstest::rstest;

use crate::support::{database, eventually, open};

#[rstest]
#[tokio::test]
async fn a_worker_without_queues_reports_a_read_only_database(
    #[values(true, false)] has_consumer: bool,
) {
    let database = database();
    let store = open(&database).await;
    let events = store.stream("s").unwrap().typed::<i64>();
    let worker = match has_consumer {
        true => store
            .worker("w", ())
            .handle_tx(events.consumer("c"), async |_, _, _| Ok(())),
        false => store.worker("w", ()).schedules(),
    };
    let health = worker.health();
    let stop = StopToken::new();
    let running = tokio::spawn(worker.run(stop.clone()));
    eventually(async || health.check().await.is_ok()).await;

    let set_read_only = |value: &str| {
        let name = database.name();
        let alter = format!("ALTER DATABASE {name} SET default_transaction_read_only = {value}");
        database.server().sql("postgres", &alter);
        database.terminate("true");
    };
    set_read_only("on");
    let says_why =
        |problem: String| problem.contains("cannot write") && problem.contains("read-only");
    eventually(async || {
        health
            .check()
            .await
            .is_err_and(|problem| says_why(problem.to_string()))
    })
    .await;

    set_read_only("off");
    eventually(async || health.check().await.is_ok()).await;
    stop.cancel();
    running.await.unwrap().unwrap();
}
