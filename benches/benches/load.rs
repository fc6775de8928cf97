//! Loads that a service meets on a bad day: failures under a rate, thousands of waiting calls, a
//! thousand queues on a distant server, and a batch that repeats a unique key.
//!
//! ```sh
//! cargo bench -p alkstore-benches --bench load -- rate waiters queues keys
//! ```

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::task::Poll;
use std::time::{Duration, Instant};

use alkstore::{BoxedStore, OnConflict, Policy, QueueDef, QueueOpts, SECOND, StopToken, Store};
use alkstore_benches::Arguments;
use alkstore_benches::table::{micros, print_header, print_row};
use alkstore_postgres::Postgres;
use alkstore_sqlite::Sqlite;
use alkstore_test_postgres::{PostgresServer, Proxy, ServerOptions};
use tokio::task::JoinSet;
use tokio::time::sleep;

type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

const WORK: QueueDef<u32> = QueueDef::new("work");

#[tokio::main(worker_threads = 2)]
async fn main() -> Result {
    let arguments = Arguments::from_command_line();
    let time = arguments.length.pick(SECOND / 10, 3 * SECOND, 10 * SECOND);
    let scale = arguments.length.pick(1, 100, 100);
    let server = PostgresServer::start(&ServerOptions::new().durable(true));
    for load in arguments.selected(&["rate", "waiters", "queues", "keys"]) {
        print_header(load, &["engine", "load", "result"]);
        if load == "queues" {
            many_queues(&server, 10 * scale, 4 * time).await?;
            continue;
        }
        let (folder, database) = (tempfile::tempdir()?, server.create_database());
        let path = folder.path().join("bench.db");
        let sqlite = Store::<Sqlite>::open(&path.to_string_lossy()).await?;
        let postgres = Store::<Postgres>::open(&database.url()).await?;
        for (engine, store) in [("SQLite", sqlite.boxed()), ("Postgres", postgres.boxed())] {
            let rows = match load {
                "rate" => failures_under_a_rate(&store, time).await?,
                "waiters" => waiters(&store, 30 * scale, time.min(3 * SECOND)).await?,
                _ => repeated_keys(&store, 12 * scale).await?,
            };
            for (load, result) in rows {
                print_row(&[engine.to_owned(), load, result]);
            }
            store.close().await;
        }
    }
    Ok(())
}

async fn failures_under_a_rate(
    store: &BoxedStore,
    time: Duration,
) -> Result<Vec<(String, String)>> {
    let queue = store.queue_of(WORK);
    queue.set_policy(Policy::default().rate(50, SECOND)).await?;
    queue.each(&[0; 5000]).send().await?;
    let mut rows = Vec::new();
    for thirds in [0, 1, 3] {
        let (starts, stop) = (Arc::new(AtomicU32::new(0)), StopToken::new());
        let worker = store.worker("w", Arc::clone(&starts));
        let worker = worker.handle(queue.slots(8), async move |attempt, _| {
            attempt.state.fetch_add(1, Ordering::Relaxed);
            match fastrand::u32(..3) < thirds {
                true => Err("refused".into()),
                false => Ok(()),
            }
        });
        let running = tokio::spawn(worker.run(stop.clone()));
        sleep(time).await;
        let rate = f64::from(starts.load(Ordering::Relaxed)) / time.as_secs_f64();
        stop.cancel();
        running.await??;
        rows.push((
            format!("{thirds} in 3 fail"),
            format!("{rate:.1} of 50 a second"),
        ));
    }
    Ok(rows)
}

/// Measures the time that the runtime spends polling calls that wait behind open transactions.
async fn waiters(store: &BoxedStore, calls: u32, time: Duration) -> Result<Vec<(String, String)>> {
    let mut open = Vec::new();
    while let Ok(tx) = tokio::time::timeout(SECOND / 2, store.begin_tx()).await {
        open.push(tx?);
    }
    let mut rows = Vec::new();
    for is_send in [false, true] {
        let (polls, mut tasks) = (Arc::new(AtomicU32::new(0)), JoinSet::new());
        for _ in 0..calls {
            let (store, polls) = (store.clone(), Arc::clone(&polls));
            let mut call = Box::pin(async move {
                match is_send {
                    true => store.queue_of(WORK).job(&0).send().await.map(drop),
                    false => store.begin_tx().await.map(drop),
                }
            });
            tasks.spawn(std::future::poll_fn(move |cx| -> Poll<_> {
                polls.fetch_add(1, Ordering::Relaxed);
                call.as_mut().poll(cx)
            }));
        }
        sleep(time / 3).await;
        polls.store(0, Ordering::Relaxed);
        sleep(time / 2).await;
        let each =
            f64::from(polls.load(Ordering::Relaxed)) / f64::from(calls) / (time / 2).as_secs_f64();
        tasks.shutdown().await;
        let kind = if is_send { "sends" } else { "transactions" };
        rows.push((
            format!("{calls} {kind} wait"),
            format!("{each:.1} polls a second each"),
        ));
    }
    Ok(rows)
}

async fn repeated_keys(store: &BoxedStore, size: u32) -> Result<Vec<(String, String)>> {
    let (queue, mut rows) = (store.queue_of(WORK), Vec::new());
    for on_conflict in [OnConflict::Keep, OnConflict::Replace, OnConflict::RunAgain] {
        for jobs in [size, 10 * size] {
            let (payloads, started) = (Vec::from_iter(0..jobs), Instant::now());
            queue
                .each(&payloads)
                .unique_by(|_| "key", on_conflict)
                .send()
                .await?;
            rows.push((
                format!("{jobs}, {on_conflict:?}"),
                format!("{} µs", micros(started.elapsed())),
            ));
        }
    }
    Ok(rows)
}

/// Sends jobs while a worker starts on empty queues, 30 ms from the server.
async fn many_queues(server: &PostgresServer, queues: u32, time: Duration) -> Result {
    let (database, proxy) = (server.create_database(), Proxy::to(server.address()));
    let port = |port: u16| format!(":{port}/");
    let url = database
        .url()
        .replace(&port(server.address().1), &port(proxy.port()));
    let store = Store::<Postgres>::open(&url).await?;
    proxy.set_delay(Duration::from_millis(15));
    let mut worker = store.worker("w", ());
    for n in 0..queues {
        let queue = store.queue(&n.to_string(), QueueOpts::default())?;
        worker = worker.handle(queue.typed().slots(1), async |_, ()| Ok(()));
    }
    let (health, stop, started) = (worker.health(), StopToken::new(), Instant::now());
    let running = tokio::spawn(worker.run(stop.clone()));
    let (mut longest, mut failures, mut healthy_after) = (Duration::ZERO, 0, None);
    while started.elapsed() < time {
        let sent = Instant::now();
        failures += u32::from(store.queue_of(WORK).job(&0).send().await.is_err());
        longest = longest.max(sent.elapsed());
        if healthy_after.is_none() && health.check().await.is_ok() {
            healthy_after = Some(started.elapsed());
        }
        sleep(SECOND / 4).await;
    }
    stop.cancel();
    running.await??;
    let result = format!(
        "{failures} sends fail, the slowest takes {longest:.0?}, healthy after {healthy_after:.0?}"
    );
    print_row(&["Postgres".to_owned(), format!("{queues} queues"), result]);
    Ok(())
}
