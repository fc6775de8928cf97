//! Runs the scaling guide's sharded example on two Postgres servers.

#[rustfmt::skip] // Formatted for the page.
#[allow(clippy::print_stdout, reason = "stands in for the handler's work")]
mod shards;

use alkstore::{MINUTE, SECOND, StopToken, Store};
use alkstore_contract_tests::postgres_server::{PostgresServer, ServerOptions, Stop};
use alkstore_postgres::Postgres;
use tokio::time::{sleep, timeout};

const DATABASE: &str = "postgres";

/// Sends a job, and waits for a worker to complete it.
async fn assert_runs_a_job(server: &PostgresServer) {
    let store = Store::<Postgres>::open(&server.url(DATABASE)).await;
    let store = store.expect("a store");
    let receipts = store.queue_of(shards::RECEIPTS);
    let id = receipts.job(&1).send().await.expect("a job");
    let completed = async {
        while receipts.get_job(id).await.expect("a lookup").is_some() {
            sleep(SECOND / 50).await;
        }
    };
    timeout(MINUTE, completed).await.expect("the job runs");
    store.close().await;
}

#[tokio::test]
async fn an_outage_of_one_shard_does_not_stop_the_other() {
    let Some(first) = PostgresServer::start_or_skip(&ServerOptions::new()) else {
        return;
    };
    let second = PostgresServer::start(&ServerOptions::new());
    let urls = [first.url(DATABASE), second.url(DATABASE)];
    let stop = StopToken::new();

    first.stop(Stop::Fast);
    // This is why the example retries.
    let refused = timeout(MINUTE, Store::<Postgres>::open(&urls[0])).await;
    assert!(matches!(refused, Ok(Err(_))), "{refused:?}");
    let outages = async {
        assert_runs_a_job(&second).await;
        first.restart();
        assert_runs_a_job(&first).await;

        second.stop(Stop::Immediate);
        assert_runs_a_job(&first).await;
        second.restart();
        assert_runs_a_job(&second).await;
        stop.cancel();
    };
    tokio::join!(shards::run_shards(&urls, &stop), outages);
}
