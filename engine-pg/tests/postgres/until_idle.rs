//! `Worker::run_until_idle` while the server refuses connections.

use alkstore::{MINUTE, StopToken};
use futures::future::join_all;
use tokio::time::timeout;

use crate::support::{database, open, queue};

#[tokio::test]
async fn every_kind_of_worker_reports_an_outage() {
    let database = database();
    let store = open(&database).await;
    let jobs = queue(&store, "jobs").typed::<i64>();
    let events = store.stream("s").unwrap().typed::<i64>();
    let worker = || store.worker("w", ());
    let workers = [
        worker().handle(jobs.slots(1), async |_, _| Ok(())),
        worker().handle(events.consumer("plain"), async |_, _| Ok(())),
        worker().handle_tx(events.consumer("in_tx"), async |_, _, _| Ok(())),
        worker().schedules(),
    ];

    let alter = format!("ALTER DATABASE {} ALLOW_CONNECTIONS false", database.name());
    database.server().sql("postgres", &alter);
    let terminate = format!(
        "SELECT pg_terminate_backend(pid, 10000) FROM pg_stat_activity WHERE datname = '{}'",
        database.name()
    );
    database.server().sql("postgres", &terminate);
    let runs = join_all(workers.map(|worker| worker.run_until_idle(StopToken::new())));
    let results = timeout(3 * MINUTE, runs).await.unwrap();
    assert!(results.iter().all(Result::is_err), "{results:?}");
}
