use alkstore::engine::Transfer as _;
use alkstore::worker::Done;
use alkstore::{QueueOpts, Result, StopToken, Store};

use crate::Harness;
use crate::sql::SqlCall;
use crate::support::{count_rows, eventually, never, numbers, offsets, read_all, within};

/// Runs a call in a transaction of its own.
pub(super) async fn commit_sql<H: Harness>(store: &Store<H::Engine>, call: &SqlCall) -> Result<()> {
    let mut tx = store.begin_tx().await.unwrap();
    let called = H::call_sql(tx.connection(), call).await;
    match called {
        Ok(()) => tx.commit().await.unwrap(),
        Err(_) => tx.rollback().await.unwrap(),
    }
    called
}

/// Writes a business row, a job and an event in a transaction of the application.
async fn produce<H: Harness>(h: &H, commit: bool, payload: &'static str, wake: bool) {
    let calls = [
        SqlCall::enqueue("q", payload),
        SqlCall::append("s", payload),
    ];
    let produced = h.with_application_tx(
        commit,
        Box::new(move |connection| {
            Box::pin(async move {
                for call in calls {
                    H::call_sql(connection, &call.with("wake", wake)).await?;
                }
                H::insert_row(connection, payload).await
            })
        }),
    );
    produced.await.unwrap();
}

/// Jobs and events from SQL share the outcome of the business write, and wake only after a commit.
// Guarantees: SQL2
pub(super) async fn sql_commits_and_rolls_back_with_its_transaction<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = store.queue("q", QueueOpts::default()).unwrap();
    let mut wakes = queue.listen().await.unwrap();
    produce(h, false, "1", true).await;
    never(h, wakes.recv()).await;
    produce(h, true, "2", true).await;
    within(h, wakes.recv()).await.unwrap();
    let jobs = queue.claim_batch("w", 9).await.unwrap();
    assert_eq!((jobs.len(), jobs[0].payload_as().unwrap()), (1, 2));
    assert_eq!(count_rows::<H>(&store).await, 1);
    // Offsets go on after a publish and a trim.
    let stream = store.stream("s").unwrap();
    assert_eq!(stream.publish(&3).await.unwrap(), 2);
    assert_eq!(numbers(&read_all(&store, "s").await), [2, 3]);
    stream.trim_to(2).await.unwrap();
    produce(h, true, "4", true).await;
    assert_eq!(offsets(&read_all(&store, "s").await), [3]);
    assert!(jobs[0].id < queue.claim_one("w").await.unwrap().unwrap().id);
}

/// A new job, a replaced job and an event wake the receivers of this store and of others.
// Guarantees: SQL3
pub(super) async fn sql_wakes_queues_and_streams<H: Harness>(h: &H) {
    let stores = [h.open().await, h.open().await];
    let unique = SqlCall::enqueue("q", "1")
        .with("unique_key", "k")
        .with("on_conflict", "replace");
    for call in [
        &SqlCall::enqueue("q", "1"),
        &unique,
        &unique,
        &unique,
        &SqlCall::append("s", "1"),
    ] {
        let mut receivers = Vec::new();
        for store in &stores {
            receivers.push(match call.function {
                "append" => store.stream("s").unwrap().listen().await,
                _ => {
                    store
                        .queue("q", QueueOpts::default())
                        .unwrap()
                        .listen()
                        .await
                }
            });
        }
        commit_sql::<H>(&stores[0], call).await.unwrap();
        for receiver in receivers {
            within(h, receiver.unwrap().recv()).await.unwrap();
        }
    }
}

/// Without `wake`, the rows are stored and the producer sends no wake.
// Guarantees: SQL3
pub(super) async fn sql_can_leave_out_the_wake<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = store.queue("q", QueueOpts::default()).unwrap();
    let receivers = [
        queue.listen().await.unwrap(),
        store.stream("s").unwrap().listen().await.unwrap(),
    ];
    produce(h, true, "1", false).await;
    for mut wakes in receivers {
        match h.watches_commits() {
            true => assert!(within(h, wakes.recv()).await.is_some()),
            false => never(h, wakes.recv()).await,
        }
    }
    assert_eq!(queue.claim_batch("w", 9).await.unwrap().len(), 1);
    assert_eq!(numbers(&read_all(&store, "s").await), [1]);
}

/// A worker fails the jobs whose JSON it cannot decode, and runs the others.
// Guarantees: SQL4
pub(super) async fn json_from_sql_that_cannot_be_decoded_fails_its_job_alone<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = store.queue("q", QueueOpts::default()).unwrap();
    let deep = "[".repeat(200) + &"]".repeat(200);
    let bad = ["1e999", r#""\ud800""#, &deep, "{}"];
    for payload in bad.into_iter().chain([r#""ada""#]) {
        let call = SqlCall::enqueue("q", payload).with("max_attempts", 1);
        commit_sql::<H>(&store, &call).await.unwrap();
    }
    let worker = store
        .worker("w", ())
        .handle(queue.typed().slots(8), async |_, _: String| Ok(Done));
    let stop = StopToken::new();
    let worker = tokio::spawn(worker.run(stop.clone()));
    let jobs = |dead| store.engine().export_jobs(dead, 0, 9, i64::MAX);
    eventually(h, || async {
        jobs(false).await.unwrap().is_empty().then_some(())
    })
    .await;
    stop.cancel();
    worker.await.unwrap().unwrap();
    let dead = jobs(true).await.unwrap().into_iter().map(|job| job.payload);
    assert_eq!(Vec::from_iter(dead), bad.map(str::as_bytes));
}
