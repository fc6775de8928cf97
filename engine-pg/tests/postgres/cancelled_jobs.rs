//! Cancels whose wake overtakes an answer of the server.

use std::time::Duration;

use alkstore::{HOUR, QueueOpts, SECOND, StopToken, Store};
use alkstore_contract_tests::postgres_server::{Database, PostgresServer, Proxy, ServerOptions};
use alkstore_postgres::{Postgres, PostgresOptions};
use tokio::time::{Instant, sleep, timeout};

use crate::support::{eventually, open, queue};

/// Opens a store whose calls pass the proxy, and whose wakes do not.
async fn open_far(database: &Database<'_>, proxy: &Proxy) -> Store<Postgres> {
    let (port, name) = (proxy.port(), database.name());
    let url = format!("postgres://postgres@127.0.0.1:{port}/{name}?sslmode=disable");
    let options = PostgresOptions::new().listener_url(&database.url());
    Store::new(options.open(&url).await.unwrap())
}

#[rstest::rstest]
#[tokio::test(flavor = "multi_thread")]
async fn a_worker_notices_a_cancel_during(#[values("claim", "heartbeat")] call: &str) {
    let Some(server) = PostgresServer::start_or_skip(&ServerOptions::new()) else {
        return;
    };
    let (database, proxy) = (server.create_database(), Proxy::to(server.address()));
    let (near, far) = (open(&database).await, open_far(&database, &proxy).await);
    let work = queue(&near, "work").typed::<u8>();
    let slots = queue(&far, "work").typed::<u8>().slots(1);
    let [stop, started] = [(); 2].map(|()| StopToken::new());
    let worker = far.worker("w", started.clone());
    let worker = worker.handle(slots.no_prefetch(), async |attempt, number| {
        if number == 1 {
            attempt.state.cancel();
            attempt.cancel.cancelled().await;
        }
        Ok(())
    });
    let running = tokio::spawn(worker.run(stop.clone()));
    // The only slot runs another job once the cancelled one has left it.
    let run_another = async || {
        let id = work.job(&0).send().await.unwrap();
        while work.get_job(id).await.unwrap().is_some() {
            sleep(Duration::from_millis(20)).await;
        }
    };
    run_another().await;

    proxy.set_delay(Duration::from_millis(300));
    let id = work.job(&1).send().await.unwrap();
    let select = |column| {
        database.sql(&format!(
            "SELECT {column} FROM alkstore.jobs WHERE id = {id}"
        ))
    };
    eventually(async || select("attempts") == "1").await;
    if call == "heartbeat" {
        timeout(15 * SECOND, started.cancelled()).await.unwrap();
        let version = select("xmin");
        let other = work.job(&0).send().await.unwrap();
        assert!(work.cancel_running(other).await.unwrap());
        eventually(async || select("xmin") != version).await;
    }
    assert!(work.cancel_running(id).await.unwrap());
    sleep(Duration::from_millis(300)).await;
    proxy.set_delay(Duration::ZERO);
    let limit = Duration::from_secs(15);
    timeout(limit, run_another()).await.unwrap();
    stop.cancel();
    running.await.unwrap().unwrap();
}

/// A heartbeat extends the claims of one lease, and each cancel makes another heartbeat due.
#[rstest::rstest]
#[tokio::test(flavor = "multi_thread")]
async fn cancels_without_a_pause_cost_no_lease(#[values([4, 300], [300, 4])] leases: [u32; 2]) {
    let Some(server) = PostgresServer::start_or_skip(&ServerOptions::new()) else {
        return;
    };
    let (database, proxy) = (server.create_database(), Proxy::to(server.address()));
    let (near, far) = (open(&database).await, open_far(&database, &proxy).await);
    for lease in leases {
        let options = QueueOpts::default().lease(lease * SECOND);
        let work = near.queue("work", options).unwrap().typed::<u8>();
        work.job(&0).send().await.unwrap();
    }
    let [stop, may_end] = [(); 2].map(|()| StopToken::new());
    let slots = queue(&far, "work").typed::<u8>().slots(2).no_prefetch();
    let worker = far.worker("w", may_end.clone());
    let worker = worker.handle(slots, async |attempt, _| {
        attempt.state.cancelled().await;
        Ok(())
    });
    let running = tokio::spawn(worker.run(stop.clone()));
    let attempts = "SELECT sum(attempts) FROM alkstore.jobs";
    eventually(async || database.sql(attempts) == "2").await;

    proxy.set_delay(Duration::from_millis(100));
    let (work, until) = (
        queue(&near, "work").typed::<u8>(),
        Instant::now() + 7 * SECOND,
    );
    while Instant::now() < until {
        let id = work.job(&0).delay(HOUR).send().await.unwrap();
        assert!(work.cancel_running(id).await.unwrap());
        sleep(Duration::from_millis(20)).await;
    }
    proxy.set_delay(Duration::ZERO);
    stop.cancel();
    may_end.cancel();
    let summary = running.await.unwrap().unwrap();
    assert_eq!((summary.done, summary.lost), (2, 0));
}
