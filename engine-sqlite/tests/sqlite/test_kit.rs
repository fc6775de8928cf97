//! Drains, assertions and test contexts on sagas.

use std::sync::{Arc, Mutex};

use alkstore::testing::{Clock, assert_enqueued, attempt, refute_enqueued};
use alkstore::worker::{Attempt, Failure, Worker};
use alkstore::{DAY, MINUTE, QueueOpts, Store, TypedQueue};
use alkstore_sqlite::{Sqlite, SqliteOptions};

#[derive(Clone)]
struct Shop {
    store: Store<Sqlite>,
    orders: TypedQueue<Sqlite, i64>,
    refunds: TypedQueue<Sqlite, i64>,
    releases: TypedQueue<Sqlite, i64>,
    /// The payloads of the compensations that have succeeded.
    undone: Arc<Mutex<Vec<i64>>>,
}

impl Shop {
    async fn open(clock: &Clock) -> Result<Self, Failure> {
        let store = Store::new(SqliteOptions::new().clock(clock).open(":memory:").await?);
        Ok(Self {
            orders: store.queue("orders", QueueOpts::default())?.typed(),
            refunds: store.queue("refunds", QueueOpts::default())?.typed(),
            releases: store.queue("releases", QueueOpts::default())?.typed(),
            undone: Arc::default(),
            store,
        })
    }

    fn order_worker(&self) -> Worker<Sqlite, Self> {
        self.store
            .worker("shop", self.clone())
            .handle(self.orders.slots(1), order)
    }

    fn undone(&self) -> Vec<i64> {
        self.undone.lock().expect("no panic").clone()
    }
}

/// The compensations alternate between two queues, so that a drain must come back to each.
async fn order(mut run: Attempt<Shop>, _cents: i64) -> Result<(), Failure> {
    let shop = run.state.clone();
    run.add_compensation("deposit", shop.refunds.job(&1))
        .await?;
    run.add_compensation("stock", shop.releases.job(&2)).await?;
    run.add_compensation("balance", shop.refunds.job(&3))
        .await?;
    run.sleep("review", DAY).await?;
    Err(Failure::permanent("fraud"))
}

async fn undo(attempt: Attempt<Shop>, number: i64) -> Result<(), Failure> {
    attempt.state.undone.lock().expect("no panic").push(number);
    Ok(())
}

async fn undo_on_retry(attempt: Attempt<Shop>, number: i64) -> Result<(), Failure> {
    if attempt.attempts == 1 {
        return Err("busy".into());
    }
    undo(attempt, number).await
}

#[tokio::test]
async fn one_drain_runs_a_cancelled_sagas_compensations() -> Result<(), Failure> {
    let shop = Shop::open(&Clock::stopped()).await?;
    let id = shop.orders.job(&250).send().await?;
    let worker = shop
        .order_worker()
        .handle(shop.refunds.slots(4), undo)
        .handle(shop.releases.slots(4), undo);
    assert_eq!(worker.drain_now().await?.snoozed, 1);

    shop.orders.workflow(id).request_cancel().await?;
    let drained = worker.drain_now().await?;
    assert_eq!((drained.cancelled, drained.dead, drained.done), (1, 0, 3));
    assert_eq!(drained.failures, []);
    assert_eq!(shop.undone(), [3, 2, 1]);
    Ok(())
}

#[tokio::test]
async fn a_failed_saga_counts_as_dead_and_its_compensations_follow_the_clock() -> Result<(), Failure>
{
    let clock = Clock::stopped();
    let shop = Shop::open(&clock).await?;
    shop.orders.job(&250).send().await?;
    shop.order_worker().drain_now().await?;
    refute_enqueued(&shop.refunds, |_| true).await;

    let drained = shop.order_worker().drain_for(&clock, 2 * DAY).await?;
    assert_eq!((drained.cancelled, drained.dead, drained.done), (0, 1, 0));
    let errors = Vec::from_iter(drained.failures.iter().map(|failure| &*failure.error));
    assert_eq!(errors, ["the workflow was rolled back: fraud"]);
    // This one is still waiting for the other two.
    assert_enqueued(&shop.refunds, |number| *number == 1).await;

    let worker = shop
        .order_worker()
        .handle(shop.refunds.slots(4), undo)
        .handle(shop.releases.slots(4), undo_on_retry);
    worker.drain_now().await?;
    assert_eq!(shop.undone(), [3]);
    assert_eq!(worker.drain_for(&clock, MINUTE).await?.done, 2);
    assert_eq!(shop.undone(), [3, 2, 1]);
    Ok(())
}

#[tokio::test]
async fn saga_calls_in_a_test_context_say_to_use_a_drain() -> Result<(), Failure> {
    let shop = Shop::open(&Clock::stopped()).await?;
    let run = attempt(());
    let results = [
        run.add_compensation("refund", shop.refunds.job(&1)).await,
        run.point_of_no_return("ship", async || Ok(())).await,
    ];
    for result in results {
        let failure = result.expect_err("a test context has no steps");
        assert!(
            failure.message().contains("`Worker::drain_now`"),
            "{failure:?}"
        );
    }
    Ok(())
}
