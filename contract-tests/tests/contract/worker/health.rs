//! A worker's health during outages.

use alkstore::MINUTE;
use alkstore::worker::Unhealthy;

use super::*;

#[tokio::test(start_paused = true)]
async fn health_follows_an_outage() {
    for outage in [
        Connectivity::Failing { transient: true },
        Connectivity::Silent,
    ] {
        let database = Database::on_tokio_time();
        let store = process(&database);
        let jobs = queue(&store, "work");
        jobs.job(&0).delay(MINUTE / 2).send().await.unwrap();
        let worker = store
            .worker("w", ())
            .handle(jobs.slots(1), async |_, _| Ok(Done));
        let health = worker.health();
        let (_stop, run) = start(worker);
        sleep(SECOND).await;
        assert_eq!(health.check().await, Ok(()));

        database.set_connectivity(outage);
        assert!(matches!(health.check().await, Err(Unhealthy::Database(_))));
        database.set_connectivity(Connectivity::Up);
        assert_eq!(health.check().await, Ok(()));

        // The job becomes due while a transaction blocks claims, but not pings.
        let tx = store.begin_tx().await.unwrap();
        sleep(MINUTE).await;
        let found = health.check().await;
        assert!(
            matches!(&found, Err(Unhealthy::Claims { queue, .. }) if queue == "work"),
            "{found:?}"
        );
        tx.rollback().await.unwrap();
        sleep(MINUTE).await;
        assert_eq!(health.check().await, Ok(()));

        run.abort();
        run.await.unwrap_err();
        assert_eq!(health.check().await, Err(Unhealthy::Stopped));
    }
}

#[tokio::test(start_paused = true)]
async fn a_worker_that_fails_to_start_is_stopped() {
    let store = process(&Database::on_tokio_time());
    let worker = store.worker("w", ()).sweep(Duration::ZERO);
    let health = worker.health();
    worker.run(StopToken::new()).await.unwrap_err();
    assert_eq!(health.check().await, Err(Unhealthy::Stopped));
}
