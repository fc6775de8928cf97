//! Consumers on a paused clock: their logs, their calls of the engine, and failures of the database.
#![allow(clippy::unwrap_used, reason = "these are tests")]

use std::sync::Arc;
use std::time::Duration;

use alkstore::engine::{Scope, Streams as _};
use alkstore::worker::{Done, Failure, Received, Summary, Worker};
use alkstore::{StopToken, Store, Stream, Tx};
use alkstore_contract_tests::reference::{Connectivity, Database, Reference};
use futures::FutureExt as _;
use tokio::time::sleep;

use crate::logs::Logs;

/// A stream with the events 1 to `events`, and the log.
struct Setup {
    database: Arc<Database>,
    store: Store<Reference>,
    stream: Stream<Reference>,
    log: Logs,
}

impl Setup {
    async fn new(events: i64) -> Self {
        let (database, log) = (Database::on_tokio_time(), Logs::all());
        let store = Store::new(Reference::new(Arc::clone(&database)));
        let stream = store.stream("s").unwrap();
        for n in 1..=events {
            stream.publish(&n).await.unwrap();
        }
        Self {
            database,
            store,
            stream,
            log,
        }
    }

    async fn consume(&self, max_attempts: Option<u32>) -> Summary {
        let mut consumer = self.stream.clone().typed().consumer("c");
        if let Some(attempts) = max_attempts {
            consumer = consumer.stop_after(attempts);
        }
        let worker = self.store.worker("w", ());
        run_an_hour(worker.handle_tx(consumer, accept)).await
    }

    fn lines_with(&self, text: &str) -> usize {
        self.log.count(text)
    }
}

async fn accept(_: &mut Tx<Reference>, _: Received<()>, _: i64) -> Result<Done, Failure> {
    Ok(Done)
}

async fn run_an_hour(worker: Worker<Reference, ()>) -> Summary {
    let stop = StopToken::new();
    let run = tokio::spawn(worker.run(stop.clone()));
    sleep(Duration::from_secs(3600)).await;
    stop.cancel();
    run.await.unwrap().unwrap()
}

#[tokio::test(start_paused = true)]
async fn a_consumer_warns_about_trimmed_events() {
    let setup = Setup::new(52).await;
    setup.stream.trim_to(50).await.unwrap();
    assert_eq!(setup.consume(None).await.done, 2);
    assert_eq!(
        (setup.lines_with("WARN"), setup.lines_with("missed=50")),
        (1, 1)
    );
}

#[tokio::test(start_paused = true)]
async fn failures_are_logged_ever_more_rarely_and_without_the_payload() {
    let setup = Setup::new(0).await;
    setup.stream.publish("a secret").await.unwrap();
    setup.consume(Some(20)).await;
    assert_eq!(
        (setup.lines_with("WARN"), setup.lines_with("ERROR")),
        (5, 1)
    );
    assert_eq!(setup.lines_with("not of the type"), 6);
    assert_eq!(setup.lines_with("secret"), 0);
}

#[tokio::test(start_paused = true)]
async fn an_outage_is_logged_with_its_cause() {
    let setup = Setup::new(1).await;
    setup
        .database
        .set_connectivity(Connectivity::Failing { transient: true });
    let error = setup.stream.get_offset("c").await.unwrap_err();
    setup.consume(None).await;
    let lines = setup.lines_with(&format!("{error:#}"));
    assert!((1..10).contains(&lines), "{lines}");
}

#[tokio::test(start_paused = true)]
async fn a_commit_that_fails_transiently_counts_as_an_attempt() {
    async fn spoil(tx: &mut Tx<Reference>, _: Received<()>, n: i64) -> Result<Done, Failure> {
        // The commit after a dropped operation fails with a transient error.
        tx.publish_tx("other", &n).now_or_never();
        Ok(Done)
    }
    let setup = Setup::new(1).await;
    let skipped = setup.store.queue("skipped", Default::default()).unwrap();
    let consumer = setup
        .stream
        .clone()
        .typed()
        .consumer("c")
        .skip_after(2, &skipped.typed());
    let worker = setup.store.worker("w", ());
    let summary = run_an_hour(worker.handle_tx(consumer, spoil)).await;
    assert_eq!((summary.retried, summary.dead), (1, 1));
    assert_eq!(setup.lines_with("it can only be rolled back"), 2);
}

#[tokio::test(start_paused = true)]
async fn a_limit_of_attempts_costs_calls_for_the_first_event_only() {
    let calls = async |events, max_attempts| {
        let setup = Setup::new(events).await;
        setup.consume(max_attempts).await;
        setup.database.calls()
    };
    let cost = async |events| calls(events, Some(3)).await - calls(events, None).await;
    assert_eq!(cost(100).await, cost(1).await);
}

/// If the first one ends the process again, the second one has not used an attempt.
#[tokio::test(start_paused = true)]
async fn events_that_were_running_when_a_process_ended_run_one_at_a_time() {
    async fn hang(_: &mut Tx<Reference>, _: Received<()>, _: i64) -> Result<Done, Failure> {
        std::future::pending().await
    }
    let setup = Setup::new(1).await;
    let (engine, mut worker) = (setup.store.engine(), setup.store.worker("w", ()));
    for name in ["a", "b"] {
        engine
            .save_attempts(Scope::AutoCommit, "s", name, 1)
            .await
            .unwrap();
        worker = worker.handle_tx(
            setup.stream.clone().typed().consumer(name).stop_after(3),
            hang,
        );
    }
    tokio::spawn(worker.run(StopToken::new()));
    sleep(Duration::from_secs(3)).await;
    let consumers = setup.stream.consumers("", 2).await.unwrap();
    assert_eq!(consumers[0].attempts + consumers[1].attempts, 3);
}

/// The instance that stored the attempt may be alive and about to process the event.
#[tokio::test(start_paused = true)]
async fn a_consumer_waits_up_to_two_seconds_for_another_instances_attempt() {
    let setup = Setup::new(1).await;
    let engine = setup.store.engine();
    engine
        .save_attempts(Scope::AutoCommit, "s", "c", 1)
        .await
        .unwrap();
    let consumer = setup.stream.clone().typed().consumer("c").stop_after(3);
    let worker = setup.store.worker("w", ()).handle_tx(consumer, accept);
    tokio::spawn(worker.run(StopToken::new()));
    sleep(Duration::from_millis(50)).await;
    assert_eq!(setup.stream.get_offset("c").await.unwrap(), 0);
    sleep(Duration::from_secs(2)).await;
    assert_eq!(setup.stream.get_offset("c").await.unwrap(), 1);
}
