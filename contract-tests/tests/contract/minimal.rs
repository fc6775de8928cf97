//! The base suite on an engine that has only the required methods (apart from savepoints), and
//! drops every optional field.

mod engine;
mod network;
mod routine_checks;

use std::any::Any;

use alkstore::testing::Clock;
use alkstore::{DAY, OnConflict, Policy, QueueOpts, Result, Store};
use alkstore_contract_tests::reference::{ReferenceConn, ReferenceHarness};
use alkstore_contract_tests::{Body, Harness, contract};

use self::engine::Minimal;

contract!(base: MinimalHarness, only: boxed, extensions: []);

struct MinimalHarness(ReferenceHarness);

impl Harness for MinimalHarness {
    type Engine = Minimal;

    async fn new() -> Self {
        Self(ReferenceHarness::new().await)
    }

    async fn open(&self) -> Store<Minimal> {
        Store::new(Minimal(self.0.open().await, None))
    }

    async fn open_with_short_timeout(&self) -> Store<Minimal> {
        Store::new(Minimal(self.0.open_with_short_timeout().await, None))
    }

    fn advance(&self, seconds: i64) {
        self.0.advance(seconds);
    }

    fn clock(&self) -> Clock {
        self.0.clock()
    }

    async fn elapse(&self, seconds: u32) {
        self.0.elapse(seconds).await;
    }

    async fn insert_row(connection: &mut ReferenceConn, key: &str) -> Result<()> {
        connection.insert_row(key)
    }

    async fn count_rows(connection: &mut ReferenceConn) -> Result<i64> {
        ReferenceHarness::count_rows(connection).await
    }

    async fn with_application_tx(&self, commit: bool, body: Body<'_, ReferenceConn>) -> Result<()> {
        self.0.with_application_tx(commit, body).await
    }

    async fn with_driver_tx(&self, body: Body<'_, dyn Any + Send>) -> Result<()> {
        self.0.with_driver_tx(body).await
    }

    async fn remove_database(&self) -> bool {
        self.0.remove_database().await
    }
}

#[tokio::test]
async fn missing_features_are_reported_as_unsupported() -> Result<()> {
    let store = MinimalHarness::new().await.open().await.boxed();
    let queue = store.queue("q", QueueOpts::default())?.typed::<()>();
    let job = || queue.job(&());
    let errors = [
        queue.set_policy(Policy::default().limit(1)).await.err(),
        job().group("a").send().await.err(),
        job().debounce("key", DAY, DAY).send().await.err(),
        queue.each(&[()]).then(job()).send().await.err(),
        job().cron("c", "@daily", "UTC").await.err(),
        job().every("e", DAY).await.err(),
        queue.cancel_unique("key").await.err(),
        queue.wait(1, DAY).await.err(),
        queue.run_now(1).await.err(),
        queue.workflow(1).request_cancel().await.err(),
        queue.free_key("key").await.err(),
        job().command().err(),
    ];
    for (call, error) in errors.iter().enumerate() {
        assert!(
            error.as_ref().is_some_and(|error| error.is_unsupported()),
            "call {call}: {error:?}"
        );
    }
    let invalid = job().unique("", OnConflict::Keep).send().await;
    store.close().await;
    for error in [invalid.err(), job().send().await.err()] {
        assert!(error.is_some_and(|error| !error.is_unsupported()));
    }
    Ok(())
}
