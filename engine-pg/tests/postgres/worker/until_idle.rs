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
    let deadline = StopToken::new();
    let impatient = worker().handle(jobs.slots(1), async |_, _| Ok(()));
    let impatient = impatient.run_until_idle(deadline.clone());
    let cancel = async {
        tokio::time::sleep(alkstore::SECOND).await;
        deadline.cancel();
    };
    let all = async { tokio::join!(runs, impatient, cancel) };
    let (mut results, stopped_early, ()) = timeout(3 * MINUTE, all).await.unwrap();
    results.push(stopped_early);
    assert!(results.iter().all(Result::is_err), "{results:?}");
}

#[tokio::test]
async fn a_consumer_carries_on_after_losing_its_connection_at_the_commit() {
    let database = database();
    let store = open(&database).await;
    let events = store.stream("s").unwrap().typed::<i64>();
    events.each(&[1, 2, 3]).send().await.unwrap();
    database.sql(
        "CREATE SEQUENCE commits;
        CREATE FUNCTION disconnect() RETURNS trigger LANGUAGE plpgsql
            AS 'BEGIN PERFORM pg_terminate_backend(pg_backend_pid()), pg_sleep(9) WHERE nextval(''public.commits'') = 1; RETURN NULL; END';
        CREATE CONSTRAINT TRIGGER disconnect AFTER UPDATE ON alkstore.offsets INITIALLY DEFERRED
            FOR EACH ROW WHEN (new.\"offset\" = 2) EXECUTE FUNCTION disconnect()",
    );
    let worker = store.worker("w", ());
    let worker = worker.handle_tx(events.consumer("c"), async |_, _, _| Ok(()));
    let summary = worker.run_until_idle(StopToken::new()).await.unwrap();
    assert_eq!(summary.done, 3);
    assert_eq!(database.sql("SELECT last_value FROM commits"), "2");
}

#[tokio::test]
async fn a_deadline_does_not_hide_that_a_consumer_cannot_save() {
    let database = database();
    let store = open(&database).await;
    let events = store.stream("s").unwrap().typed::<i64>();
    events.event(&1).send().await.unwrap();
    database.sql("ALTER TABLE alkstore.offsets ADD CHECK (\"offset\" = 0)");
    let deadline = StopToken::new();
    let calls = std::sync::Arc::new(std::sync::atomic::AtomicU8::new(0));
    let worker = store.worker("w", (deadline.clone(), calls));
    let worker = worker.handle(events.consumer("c"), async |event, _| {
        let (deadline, calls) = &event.state;
        if calls.fetch_add(1, std::sync::atomic::Ordering::SeqCst) > 0 {
            deadline.cancel();
        }
        Ok(())
    });
    worker.run_until_idle(deadline).await.unwrap_err();
}

#[tokio::test]
async fn an_event_whose_commit_always_conflicts_is_skipped() {
    let database = database();
    let store = open(&database).await;
    let events = store.stream("s").unwrap().typed::<i64>();
    events.each(&[1, 2]).send().await.unwrap();
    database.sql(
        "CREATE TABLE seen (n bigint);
        CREATE FUNCTION conflict() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RAISE serialization_failure; END';
        CREATE CONSTRAINT TRIGGER conflict AFTER INSERT ON seen INITIALLY DEFERRED
            FOR EACH ROW WHEN (new.n = 1) EXECUTE FUNCTION conflict()",
    );
    let skipped = crate::support::queue(&store, "skipped").typed();
    let consumer = events.consumer("c").skip_after(2, &skipped);
    let worker = store.worker("w", ()).handle_tx(consumer, async |tx, _, n| {
        let insert = sqlx::query("INSERT INTO seen VALUES ($1)").bind(n);
        insert.execute(tx.connection()).await?;
        Ok(())
    });
    let summary = worker.run_until_idle(StopToken::new()).await.unwrap();
    assert_eq!((summary.dead, summary.done), (1, 1));
}
