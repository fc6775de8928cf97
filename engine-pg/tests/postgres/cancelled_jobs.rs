//! Cancels whose wake overtakes an answer of the server.

use std::time::Duration;

use alkstore::{StopToken, Store};
use alkstore_contract_tests::postgres_server::{PostgresServer, Proxy, ServerOptions};
use alkstore_postgres::PostgresOptions;
use tokio::time::{sleep, timeout};

use crate::support::{eventually, open, queue};

#[rstest::rstest]
#[tokio::test(flavor = "multi_thread")]
async fn a_worker_notices_a_cancel_during(#[values("claim", "heartbeat")] call: &str) {
    let Some(server) = PostgresServer::start_or_skip(&ServerOptions::new()) else {
        return;
    };
    let (database, proxy) = (server.create_database(), Proxy::to(server.address()));
    let (port, name) = (proxy.port(), database.name());
    let url = format!("postgres://postgres@127.0.0.1:{port}/{name}?sslmode=disable");
    let options = PostgresOptions::new().listener_url(&database.url());
    let (near, far) = (open(&database).await, options.open(&url).await.unwrap());
    let far = Store::new(far);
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
        started.cancelled().await;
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
