//! The application closes its pool without closing the store, as `#[sqlx::test]` does.

use std::sync::Arc;
use std::time::{Duration, Instant};

use alkstore::worker::Outcome;
use alkstore::{EnqueueOpts, HOUR, QueueOpts, StopToken, Store, Tx};
use alkstore_contract_tests::postgres_server::Database;
use alkstore_postgres::{Postgres, PostgresOptions};
use sqlx::PgPool;
use sqlx::postgres::PgPoolOptions;
use tokio::sync::{Barrier, mpsc};

use crate::support::{
    database, enqueue, eventually, open_with, queue, soon, use_reserved_connection,
};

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

#[rstest::rstest]
#[tokio::test]
async fn a_running_handler_keeps_its_lease_and_is_acked(#[values(false, true)] in_tx: bool) {
    let database = database();
    let (pool, store) = open(&database, true).await;
    let options = QueueOpts::default().lease(Duration::from_secs(15));
    let work = store.queue("work", options).unwrap();
    enqueue(&work, 1).await;
    // The handler meets the test once when it starts, and again before it returns.
    let barrier = Arc::new(Barrier::new(2));
    let worker = store.worker("w", Arc::clone(&barrier)).grace(HOUR);
    let source = work.typed::<i64>().slots(1);
    let worker = if in_tx {
        worker.handle_tx(source, async |_, job, _| {
            job.state.wait().await;
            job.state.wait().await;
            Ok(())
        })
    } else {
        worker.handle(source, async |job, _| {
            job.state.wait().await;
            job.state.wait().await;
            Ok(())
        })
    };
    let worker = tokio::spawn(worker.run(StopToken::new()));
    soon(barrier.wait()).await;

    let closing = pool.close();
    let deadline = || database.sql("SELECT claim_expires_at FROM alkstore.jobs");
    let before = deadline();
    soon(async {
        while deadline() == before {
            tokio::time::sleep(Duration::from_millis(500)).await;
        }
    })
    .await;
    // Even a handler that never returns must not prevent dropping the database.
    extra_sessions_end(&database).await;

    soon(barrier.wait()).await;
    soon(worker).await.unwrap().unwrap_err();
    soon(closing).await;
    assert_eq!(database.sql("SELECT count(*) FROM alkstore.jobs"), "0");
    extra_sessions_end(&database).await;
}

#[tokio::test]
async fn held_jobs_and_locks_can_be_finished_but_no_new_ones_taken() {
    let database = database();
    let (pool, store) = open(&database, true).await;
    let work = queue(&store, "work");
    work.clone()
        .typed::<i64>()
        .each(&[1; 4])
        .send()
        .await
        .unwrap();
    let mut jobs = work.claim_batch("w", 3).await.unwrap();
    let lock = store.try_lock("held", "me", 300).await.unwrap().unwrap();

    soon(pool.close()).await;
    assert!(jobs[0].heartbeat(300).await.unwrap());
    assert!(jobs.remove(0).ack().await.unwrap());
    assert!(jobs.remove(0).retry("again", Some(0)).await.unwrap());
    assert!(jobs.remove(0).fail(None).await.unwrap());
    assert!(lock.renew(300).await.unwrap());
    assert!(lock.release().await.unwrap());
    work.claim_one("w").await.unwrap_err();
    store.try_lock("new", "me", 300).await.unwrap_err();
    extra_sessions_end(&database).await;
}

#[tokio::test]
async fn a_workflow_that_cannot_read_its_steps_keeps_its_attempt() {
    let database = database();
    let (pool, store) = open(&database, true).await;
    let work = queue(&store, "work").typed::<i64>();
    work.job(&1).max_attempts(1).send().await.unwrap();
    let worker = store.worker("w", pool).grace(HOUR);
    let worker = worker.handle(work.slots(1), async |job, _| {
        let is_resumed = job.run_id.is_some();
        if is_resumed {
            job.state.close().await;
        }
        job.step("first", async || Ok(())).await?;
        Ok(Outcome::Snooze(Duration::ZERO))
    });

    soon(worker.run(StopToken::new())).await.unwrap_err();
    let pending = "SELECT attempts FROM alkstore.jobs WHERE claim_expires_at IS NULL";
    assert_eq!(database.sql(pending), "0");
}

#[tokio::test]
async fn open_transactions_still_wake_other_processes() {
    let database = database();
    let (pool, store) = open(&database, true).await;
    let other = open_with(&database, PostgresOptions::new().reread_interval(HOUR)).await;
    let (sender, mut handled) = mpsc::unbounded_channel();
    let source = queue(&other, "work").typed::<i64>().slots(1);
    let worker = other
        .worker("w", sender)
        .handle(source, async |job, n| Ok(job.state.send(n)?));
    let stop = StopToken::new();
    let worker = tokio::spawn(worker.run(stop.clone()));
    let [busy, tx] = transactions_with_a_deferred_wake(&store).await;

    let closing = pool.close();
    // Let the worker go idle, so that it needs the wake.
    tokio::time::sleep(Duration::from_secs(1)).await;
    // The sender must also survive an outage.
    for allowed in [false, true] {
        let alter = format!(
            "ALTER DATABASE {} ALLOW_CONNECTIONS {allowed}",
            database.name()
        );
        database.server().sql("postgres", &alter);
        tokio::time::sleep(Duration::from_millis(1500)).await;
    }
    busy.rollback().await.unwrap();
    tx.commit().await.unwrap();
    assert_eq!(soon(handled.recv()).await, Some(1));
    soon(closing).await;
    stop.cancel();
    soon(worker).await.unwrap().unwrap();
    other.close().await;
    extra_sessions_end(&database).await;
}

#[tokio::test]
async fn waiting_for_an_open_transaction_opens_few_connections() {
    let database = database();
    let (pool, store) = open(&database, true).await;
    let _open = transactions_with_a_deferred_wake(&store).await;
    let sessions = || {
        let count = format!(
            "SELECT sessions FROM pg_stat_database WHERE datname = '{}'",
            database.name()
        );
        let count = database.server().sql("postgres", &count);
        count.parse::<u64>().unwrap()
    };

    let before = sessions();
    let closed_at = Instant::now();
    let _closing = pool.close();
    tokio::time::sleep(Duration::from_secs(3)).await;
    let opened = sessions() - before;
    // The server may not have counted the store's earlier sessions yet.
    assert!(opened <= 12 + closed_at.elapsed().as_secs(), "{opened}");
}

/// The second transaction has a job for `work`. Its wake is deferred until after its commit,
/// because the first transaction is sending many wakes.
async fn transactions_with_a_deferred_wake(store: &Store<Postgres>) -> [Tx<Postgres>; 2] {
    let mut busy = store.begin_tx().await.unwrap();
    let mut tx = store.begin_tx().await.unwrap();
    for _ in 0..8 {
        busy.enqueue_tx("other", EnqueueOpts::default(), &0)
            .await
            .unwrap();
    }
    tx.enqueue_tx("work", EnqueueOpts::default(), &1)
        .await
        .unwrap();
    [busy, tx]
}
