//! The auto traits of public futures.
//!
//! To spawn a future, the compiler proves that everything it awaits is `Send`, and gives up at the `recursion_limit`.
//! This file only compiles if our futures leave applications enough of the default limit.

use alkstore::QueueDef;

const JOBS: QueueDef<()> = QueueDef::new("jobs");

/// Defines async functions that each await the next.
macro_rules! chain {
    ($last:ident) => {};
    ($name:ident $next:ident $($rest:ident)*) => {
        async fn $name(url: &str) -> alkstore::Result<bool> {
            $next(url).await
        }
        chain!($next $($rest)*);
    };
}

/// A generic function wouldn't do, because the `Engine` trait already promises `Send`.
macro_rules! application {
    ($engine:ty) => {
        chain!(outermost f1 f2 f3 f4 f5 f6 f7 f8 f9 f10 f11 f12 f13 f14 f15 innermost);

        async fn innermost(url: &str) -> alkstore::Result<bool> {
            let store = alkstore::Store::<$engine>::open(url).await?;
            let queue = store.queue_of(JOBS);
            let first = queue.job(&()).send().await?;
            queue.workflow(first).request_cancel().await?;
            let mut tx = store.begin_tx().await?;
            let second = queue.job(&()).send_tx(&mut tx).await?;
            tx.commit().await?;
            queue.cancel(second).await
        }
    };
}

#[tokio::test]
async fn deeply_nested_calls_can_be_spawned_on_sqlite() {
    application!(alkstore_sqlite::Sqlite);
    assert!(tokio::spawn(outermost(":memory:")).await.unwrap().unwrap());
}

#[cfg(unix)]
#[tokio::test]
async fn deeply_nested_calls_can_be_spawned_on_postgres() {
    application!(alkstore_postgres::Postgres);
    let database = alkstore_test_postgres::PostgresServer::shared().create_database();
    let url = database.url();
    let task = tokio::spawn(async move { outermost(&url).await });
    assert!(task.await.unwrap().unwrap());
}

#[tokio::test]
async fn boxing_keeps_futures_sync() {
    fn sync<F: Sync>(future: F) -> F {
        future
    }
    let store = alkstore::Store::<alkstore_sqlite::Sqlite>::open(":memory:")
        .await
        .unwrap();
    let tx = sync(store.begin_tx()).await.unwrap();
    sync(tx.rollback()).await.unwrap();
    drop(sync(store.worker("w", ()).run(alkstore::StopToken::new())));
}
