//! A shop whose payment provider is down, for the dashboard's tests.

use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use alkstore::testing::Clock;
use alkstore::worker::{Attempt, Drained, Failure, StepRetry};
use alkstore::{BoxedStore, HOUR, OnConflict, QueueOpts, Result, Store};
use alkstore_sqlite::SqliteOptions;

/// A checkout dies an hour after its first try. The backoff has no jitter, because it is at its maximum.
const RETRY: StepRetry = StepRetry::attempts(2).backoff(HOUR).backoff_max(HOUR);

#[derive(Default)]
struct Partners {
    is_provider_up: AtomicBool,
    effects: Mutex<Vec<(u32, &'static str)>>,
}

impl Partners {
    fn call(&self, order: u32, effect: &'static str) -> Result<(), Failure> {
        if effect == "charge" && !self.is_provider_up.load(Ordering::Relaxed) {
            return Err(format!("HTTP 503 from <acquirer> for order-{order}").into());
        }
        self.effects.lock().expect("no panic").push((order, effect));
        Ok(())
    }
}

async fn checkout(run: Attempt<Arc<Partners>>, order: u32) -> Result<(), Failure> {
    let partners = &run.state;
    run.step("reserve", async || partners.call(order, "reserve"))
        .await?;
    run.try_step("charge", RETRY, async || partners.call(order, "charge"))
        .await??;
    run.step("ship", async || partners.call(order, "ship"))
        .await
}

pub(crate) struct Shop {
    pub(crate) store: BoxedStore,
    pub(crate) clock: Clock,
    partners: Arc<Partners>,
}

impl Shop {
    pub(crate) async fn open() -> Result<Self> {
        let clock = Clock::stopped();
        let engine = SqliteOptions::new().clock(&clock).open(":memory:").await?;
        Ok(Self {
            store: Store::new(engine).boxed(),
            clock,
            partners: Arc::default(),
        })
    }

    /// Starts checkouts with the keys `order-N`, and runs everything that is ready.
    pub(crate) async fn order(&self, orders: Range<u32>) -> Result<Drained> {
        let queue = self
            .store
            .queue("checkouts", QueueOpts::default())?
            .typed::<u32>();
        for order in orders {
            let key = format!("order-{order}");
            queue
                .job(&order)
                .max_attempts(1)
                .unique(&key, OnConflict::Keep)
                .send()
                .await?;
        }
        self.drain().await
    }

    pub(crate) async fn drain(&self) -> Result<Drained> {
        let queue = self
            .store
            .queue("checkouts", QueueOpts::default())?
            .typed::<u32>();
        let worker = self.store.worker("shop", Arc::clone(&self.partners));
        worker.handle(queue.slots(16), checkout).drain_now().await
    }

    pub(crate) fn end_outage(&self) {
        self.partners.is_provider_up.store(true, Ordering::Relaxed);
    }

    /// Checks that each of these orders, and no other, had each effect exactly once.
    pub(crate) fn assert_fulfilled(&self, orders: Range<u32>) {
        let mut effects = self.partners.effects.lock().expect("no panic").clone();
        effects.sort_unstable();
        let expected =
            orders.flat_map(|order| ["charge", "reserve", "ship"].map(|effect| (order, effect)));
        assert_eq!(effects, Vec::from_iter(expected));
    }
}
