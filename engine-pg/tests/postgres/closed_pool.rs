//! The application closes its pool without closing the store, as `#[sqlx::test]` does.

use std::time::Duration;

use alkstore::{EnqueueOpts, HOUR, StopToken, Store};
use alkstore_contract_tests::postgres_server::Database;
use alkstore_postgres::{Postgres, PostgresOptions};
use sqlx::PgPool;
use sqlx::postgres::PgPoolOptions;
use tokio::sync::mpsc;

use crate::support::{database, enqueue, eventually, queue, soon, use_reserved_connection};

async fn open(database: &Database<'_>, listen: bool) -> (PgPool, Store<Postgres>) {
    // The pools of `#[sqlx::test]` have a parent, which stays open.
    let parent = PgPool::connect_lazy(&database.url()).unwrap();
    let options = PgPoolOptions::new().max_connections(5).parent(parent);
    let pool = options.connect_lazy(&database.url()).unwrap();
    let engine = PostgresOptions::new()
        .listen(listen)
        .over_pool(pool.clone());
    (pool, Store::new(engine.await.unwrap()))
}

/// The sessions of the application's pool have no name.
async fn extra_sessions_end(database: &Database<'_>) {
    let others = "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database()
        AND application_name = 'alkstore'";
    eventually(async || database.sql(others) == "0").await;
}

#[rstest::rstest]
#[tokio::test]
async fn workers_and_receivers_stop(#[values(true, false)] listen: bool) {
    let database = database();
    let (pool, store) = open(&database, listen).await;
    let (sender, mut started) = mpsc::unbounded_channel();
    let stream = store.stream("events").unwrap();
    let start_workers = || {
        let worker = || {
            store
                .worker("w", sender.clone())
                .grace(Duration::ZERO)
                .abort_after(Duration::ZERO)
        };
        let [idle, busy] = ["idle", "busy"].map(|name| {
            worker().handle(
                queue(&store, name).typed::<i64>().slots(1),
                async |job, _| {
                    job.state.send(())?;
                    tokio::time::sleep(HOUR).await;
                    Ok(())
                },
            )
        });
        let events = stream.clone().typed::<i64>().consumer("c");
        let consumer = worker().handle(events, async |event, _| Ok(event.state.send(())?));
        [idle, busy, consumer, worker().schedules()]
            .map(|worker| tokio::spawn(worker.run(StopToken::new())))
    };
    let workers = start_workers();
    let mut wakes = store.listen("channel").await.unwrap();
    let busy = queue(&store, "busy");
    let id = enqueue(&busy, 1).await;
    let waiter = tokio::spawn(async move { busy.wait(id, HOUR).await });
    stream.publish(&1).await.unwrap();
    let mut unread = stream.subscribe("unread").await.unwrap();
    for _ in 0..2 {
        soon(started.recv()).await.unwrap();
    }

    soon(pool.close()).await;
    for worker in workers.into_iter().chain(start_workers()) {
        soon(worker).await.unwrap().unwrap_err();
    }
    soon(waiter).await.unwrap().unwrap_err();
    soon(async { while wakes.recv().await.is_some() {} }).await;
    assert!(soon(unread.recv()).await.is_none());
    extra_sessions_end(&database).await;
    soon(store.close()).await;
}

/// sqlx lets connections that are in use finish their work, and so must the store.
#[tokio::test]
async fn an_open_transaction_commits_and_the_reserved_connection_closes() {
    let database = database();
    let (pool, store) = open(&database, true).await;
    use_reserved_connection(&store).await;
    let mut tx = store.begin_tx().await.unwrap();

    let closing = pool.close();
    store.begin_tx().await.unwrap_err();
    tx.enqueue_tx("work", EnqueueOpts::default(), &2)
        .await
        .unwrap();
    tx.commit().await.unwrap();
    soon(closing).await;
    assert_eq!(database.sql("SELECT count(*) FROM alkstore.jobs"), "2");
    extra_sessions_end(&database).await;
}
