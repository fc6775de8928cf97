//! Loss and recovery of the listening session.

use std::time::{Duration, Instant};

use alkstore::{LISTENER_RECONNECTED, Store, WakeReceiver};
use alkstore_contract_tests::postgres_server::{Mode, PostgresServer, Proxy, ServerOptions, Stop};
use alkstore_postgres::{Postgres, PostgresOptions};

use crate::support::{
    assert_each_faster_than, assert_faster_than, database, enqueue, eventually, open,
    open_migrated, open_with, queue, soon,
};

/// Returns options whose re-read interval cannot hide a lost wake.
fn wakes_only() -> PostgresOptions {
    PostgresOptions::new()
        .reread_interval(Duration::from_secs(100_000))
        .probe_interval(Duration::from_millis(200))
}

/// A condition on listening sessions, by their last statement.
const LISTENERS: &str = "query LIKE 'LISTEN%' OR query LIKE 'SELECT 1%'";

async fn heard_reconnect(wakes: &mut WakeReceiver) {
    while soon(wakes.recv()).await.unwrap().channel() != LISTENER_RECONNECTED {}
}

#[tokio::test]
async fn one_session_listens_to_all_topics() {
    let database = database();
    let store = open_with(&database, PostgresOptions::new().pool(3)).await;
    let mut receivers = Vec::new();
    for n in 0..300 {
        let name = format!("name {n}");
        receivers.push(store.listen(&name).await.unwrap());
        receivers.push(queue(&store, &name).listen().await.unwrap());
        receivers.push(store.stream(&name).unwrap().listen().await.unwrap());
    }
    let sessions = "SELECT count(*) FROM pg_stat_activity
         WHERE datname = current_database() AND application_name = 'alkstore'";
    assert!(database.sql(sessions).parse::<u32>().unwrap() <= 1 + 1);
    store.notify("name 7", &1).await.unwrap();
    assert_eq!(
        soon(receivers[7 * 3].recv()).await.unwrap().channel(),
        "name 7"
    );
    assert_eq!(receivers[8 * 3].try_recv().unwrap(), None);
    store.close().await;
    eventually(async || database.sql(sessions) == "0").await;
}

/// Each gets the reconnect wake, and later wakes arrive.
#[tokio::test]
async fn receivers_survive_a_terminated_session() {
    let database = database();
    let store = open_with(&database, wakes_only()).await;
    let other = open(&database).await;
    let mut channel = store.listen("channel").await.unwrap();
    let mut events = store
        .stream("stream")
        .unwrap()
        .subscribe("c")
        .await
        .unwrap();
    for round in 0..3 {
        assert_eq!(database.terminate(LISTENERS), 1);
        // No session listens at this moment.
        other
            .stream("stream")
            .unwrap()
            .publish(&round)
            .await
            .unwrap();
        heard_reconnect(&mut channel).await;
        let event = soon(events.recv()).await.unwrap().unwrap();
        assert_eq!(event.payload_as::<i32>().unwrap(), round);
        other.notify("channel", &1).await.unwrap();
        assert_eq!(soon(channel.recv()).await.unwrap().channel(), "channel");
    }
}

/// No event is lost.
#[tokio::test]
async fn receivers_survive_the_loss_of_all_connections() {
    let database = database();
    let store = open_with(&database, wakes_only()).await;
    let mut events = store
        .stream("stream")
        .unwrap()
        .subscribe("c")
        .await
        .unwrap();
    let stream = store.stream("stream").unwrap();
    for round in 1..=5 {
        stream.publish(&round).await.unwrap();
        database.terminate("true");
        // An operation whose connection was lost fails with a transient error.
        let mut offset = None;
        eventually(async || {
            offset = stream.publish(&-round).await.ok();
            offset.is_some()
        })
        .await;
        let mut last = 0;
        while last < offset.unwrap() {
            match soon(events.recv()).await.unwrap() {
                Ok(event) => {
                    assert_eq!(event.offset, events.offset());
                    last = event.offset;
                }
                Err(error) => assert!(error.is_transient(), "{error}"),
            }
        }
    }
    let all = stream.read_since(0, 100).await.unwrap();
    assert!(all.len() >= 10);
}

#[tokio::test]
async fn the_store_recovers_within_two_seconds_of_a_restart() {
    let Some(server) = PostgresServer::start_or_skip(&ServerOptions::new()) else {
        return;
    };
    assert_each_faster_than(Duration::from_secs(2), async || {
        let mut times = Vec::new();
        let database = server.create_database();
        let store = open_with(&database, wakes_only()).await;
        let mut wakes = store.listen("channel").await.unwrap();
        let mut events = store
            .stream("stream")
            .unwrap()
            .subscribe("c")
            .await
            .unwrap();
        for (round, how) in (1..).zip([Stop::Fast, Stop::Immediate, Stop::Kill]) {
            server.stop(how);
            let error = store
                .stream("stream")
                .unwrap()
                .publish(&0)
                .await
                .unwrap_err();
            assert!(error.is_transient(), "{error}");
            server.restart();
            let back = Instant::now();
            heard_reconnect(&mut wakes).await;
            let reconnect_time = back.elapsed();
            store
                .stream("stream")
                .unwrap()
                .publish(&round)
                .await
                .unwrap();
            let event = loop {
                match soon(events.recv()).await.unwrap() {
                    Ok(event) => break event,
                    Err(error) => assert!(error.is_transient(), "{error}"),
                }
            };
            assert_eq!(event.payload_as::<i64>().unwrap(), round);
            let started = Instant::now();
            soon(store.with_tx(async |tx| tx.notify_tx("channel", &1).await))
                .await
                .unwrap();
            let transaction_time = started.elapsed();
            assert_eq!(soon(wakes.recv()).await.unwrap().channel(), "channel");
            times.push(reconnect_time.max(transaction_time));
        }
        times
    })
    .await;
}

/// Opens a store whose listening session goes through a proxy.
async fn open_with_proxy(proxy: &Proxy, database: &str, url: &str) -> Store<Postgres> {
    let through = format!("postgres://postgres@127.0.0.1:{}/{database}", proxy.port());
    let options = wakes_only().listener_url(&through);
    Store::new(options.open(url).await.unwrap())
}

/// Each gets the reconnect wake within two seconds of the recovery.
#[tokio::test]
async fn receivers_recover_from_a_network_failure() {
    let Some(server) = PostgresServer::start_or_skip(&ServerOptions::new()) else {
        return;
    };
    assert_each_faster_than(Duration::from_secs(2), async || {
        let mut times = Vec::new();
        let database = server.create_database();
        let proxy = Proxy::to(server.address());
        let store = open_with_proxy(&proxy, database.name(), &database.url()).await;
        let mut wakes = store.listen("channel").await.unwrap();
        let mut events = store
            .stream("stream")
            .unwrap()
            .subscribe("c")
            .await
            .unwrap();
        for (round, mode) in (1..).zip([Mode::Silent, Mode::Cut, Mode::Silent]) {
            let served = proxy.served();
            proxy.set(mode);
            // Attempts to connect show that the loss was detected.
            eventually(async || proxy.served() > served + 1).await;
            store
                .stream("stream")
                .unwrap()
                .publish(&round)
                .await
                .unwrap();
            proxy.set(Mode::Pass);
            let back = Instant::now();
            heard_reconnect(&mut wakes).await;
            let reconnect_time = back.elapsed();
            let event = soon(events.recv()).await.unwrap().unwrap();
            assert_eq!(event.payload_as::<i64>().unwrap(), round);
            store.notify("channel", &1).await.unwrap();
            assert_eq!(soon(wakes.recv()).await.unwrap().channel(), "channel");
            times.push(reconnect_time);
        }
        times
    })
    .await;
}

#[tokio::test]
async fn close_does_not_wait_for_a_silent_network() {
    let Some(server) = PostgresServer::start_or_skip(&ServerOptions::new()) else {
        return;
    };
    let database = server.create_database();
    assert_faster_than(Duration::from_secs(3), async || {
        let proxy = Proxy::to(server.address());
        let store = open_with_proxy(&proxy, database.name(), &database.url()).await;
        let mut wakes = store.listen("channel").await.unwrap();
        proxy.set(Mode::Silent);
        let started = Instant::now();
        soon(store.close()).await;
        let took = started.elapsed();
        assert!(soon(wakes.recv()).await.is_none());
        assert!(store.listen("channel").await.is_err());
        took
    })
    .await;
}

#[tokio::test]
async fn listening_without_a_server_is_a_transient_error() {
    let Some(server) = PostgresServer::start_or_skip(&ServerOptions::new()) else {
        return;
    };
    let database = server.create_database();
    let options = wakes_only().acquire_timeout(Duration::from_millis(300));
    let store = open_migrated(&database, options).await;
    server.stop(Stop::Fast);
    let error = soon(store.listen("channel")).await.unwrap_err();
    assert!(error.is_transient(), "{error}");
    server.restart();
    eventually(async || store.listen("channel").await.is_ok()).await;
}

#[tokio::test]
async fn the_session_ends_with_the_last_receiver() {
    let database = database();
    let sessions = "SELECT count(*) FROM pg_stat_activity
         WHERE datname = current_database() AND application_name = 'alkstore'";
    let store = open_with(&database, wakes_only()).await;
    let mut wakes = store.listen("channel").await.unwrap();
    drop(store);
    open(&database).await.notify("channel", &1).await.unwrap();
    assert_eq!(soon(wakes.recv()).await.unwrap().channel(), "channel");
    drop(wakes);
    eventually(async || database.sql(sessions) == "0").await;
}

#[tokio::test]
async fn a_worker_hears_of_jobs_despite_lost_sessions() {
    let database = database();
    let store = open_with(&database, wakes_only()).await;
    let other = open(&database).await;
    let jobs = queue(&store, "work");
    let mut wakes = jobs.listen().await.unwrap();
    for round in 0..40 {
        if round % 4 == 0 {
            database.terminate(LISTENERS);
        }
        enqueue(&queue(&other, "work"), round).await;
        let job = loop {
            if let Some(job) = jobs.claim_one("w").await.unwrap() {
                break job;
            }
            soon(wakes.recv()).await.unwrap();
        };
        assert_eq!(job.payload_as::<i64>().unwrap(), round);
        assert!(job.ack().await.unwrap());
    }
}
