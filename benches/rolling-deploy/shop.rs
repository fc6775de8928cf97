//! The application. Each order starts a workflow or saga, and sends an event to two consumers.
//!
//! Handlers record their effects transactionally, in one stream per order. Streams don't
//! deduplicate, so a repeated effect stays visible.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use alkstore::worker::{Attempt, Failure, Worker};
use alkstore::{
    BoxedEngine, BoxedStore, DAY, Drivers, JobState, MINUTE, QueueOpts, SignalName, Tx, TypedQueue,
    TypedStream,
};
use alkstore_postgres::Postgres;
use alkstore_sqlite::Sqlite;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::{Result, VERSION};

const IN_STOCK: SignalName<bool> = SignalName::new("in stock");

/// The effects that every order has without a signal.
pub(crate) const EARLY_EFFECTS: &[&str] = &["charge", "reserve", "consumer", "keyed consumer"];

/// The number of effects that this process has written.
pub(crate) static EFFECTS_WRITTEN: AtomicU64 = AtomicU64::new(0);

#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub(crate) enum Kind {
    Workflow,
    CompletedSaga,
    FailedSaga,
    CancelledSaga,
}

impl Kind {
    pub(crate) const ALL: [Self; 4] = [
        Self::Workflow,
        Self::CompletedSaga,
        Self::FailedSaga,
        Self::CancelledSaga,
    ];

    /// Returns the effects that follow the signal or cancellation request.
    pub(crate) fn late_effects(self) -> &'static [&'static str] {
        match self {
            Self::Workflow => &["child", "receipt"],
            Self::CompletedSaga => &["receipt"],
            Self::FailedSaga | Self::CancelledSaga => &["release", "refund"],
        }
    }
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Order {
    name: String,
    pub(crate) kind: Kind,
}

/// An order that has had its early effects.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Begun {
    pub(crate) order: Order,
    job: i64,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Effect {
    pub(crate) name: String,
    pub(crate) version: String,
}

#[derive(Clone)]
pub(crate) struct Shop {
    pub(crate) store: BoxedStore,
    checkouts: TypedQueue<BoxedEngine, Order>,
    /// Compensations and child jobs, each with the name of its effect.
    tasks: TypedQueue<BoxedEngine, (Order, String)>,
    events: TypedStream<BoxedEngine, Order>,
    keyed_events: TypedQueue<BoxedEngine, Order>,
}

impl Shop {
    pub(crate) async fn open(url: &str) -> Result<Self> {
        let drivers = Drivers::new().with::<Sqlite>().with::<Postgres>();
        let store = drivers.open(url).await?;
        let queue = |name| store.queue(name, QueueOpts::default().retry_for(DAY));
        Ok(Self {
            checkouts: queue("checkouts")?.typed(),
            tasks: queue("tasks")?.typed(),
            events: store.stream("orders")?.typed(),
            keyed_events: queue("keyed-events")?.typed(),
            store,
        })
    }

    pub(crate) fn worker(&self) -> Worker<BoxedEngine, Self> {
        // With fewer slots than clients, one instance can't take all the workflows.
        let checkouts = self.checkouts.slots(2);
        let keyed = self.events.by_key(self.keyed_events.slots(1));
        self.store
            .worker("shop", self.clone())
            .handle(checkouts, checkout)
            .handle_tx(self.tasks.slots(1), async |tx, job, (order, name)| {
                record(&job.state, tx, &order, &name).await
            })
            .handle_tx(self.events.consumer("books"), async |tx, job, order| {
                record(&job.state, tx, &order, "consumer").await
            })
            .handle_tx(keyed, async |tx, job, order| {
                record(&job.state, tx, &order, "keyed consumer").await
            })
    }

    /// Places an order, and waits for its early effects.
    pub(crate) async fn begin(&self, kind: Kind) -> Result<Begun> {
        static PLACED: AtomicU64 = AtomicU64::new(0);
        let number = PLACED.fetch_add(1, Ordering::Relaxed);
        let name = format!("order-{}-{number}", std::process::id());
        let (order, key) = (Order { name, kind }, format!("{kind:?}"));
        let mut tx = self.store.begin_tx().await?;
        let job = self.checkouts.job(&order).send_tx(&mut tx).await?;
        self.events.event(&order).key(&key).send_tx(&mut tx).await?;
        tx.commit().await?;
        self.wait_for_effects(&order, EARLY_EFFECTS).await?;
        Ok(Begun { order, job })
    }

    /// Returns an open transaction that has sent a job and an event. They have their own queue and
    /// stream, so that the transaction holds up no order.
    pub(crate) async fn begin_long_transaction(&self) -> Result<Tx<BoxedEngine>> {
        let jobs = self.store.queue("imports", QueueOpts::default())?.typed();
        let events = self.store.stream("imports")?.typed();
        let mut tx = self.store.begin_tx().await?;
        jobs.job(&()).send_tx(&mut tx).await?;
        events.event(&()).send_tx(&mut tx).await?;
        Ok(tx)
    }

    /// Counts the jobs and the events that those transactions have committed.
    pub(crate) async fn count_long_transactions(&self) -> Result<(usize, usize)> {
        let queue = self.store.queue("imports", QueueOpts::default())?;
        let jobs = queue.claim_batch("audit", 100).await?;
        Ok((jobs.len(), self.read::<()>("imports").await?.len()))
    }

    /// Signals or cancels an order, and waits for it to end.
    pub(crate) async fn finish(&self, Begun { order, job }: &Begun) -> Result {
        let workflow = self.checkouts.workflow(*job);
        let fails = order.kind == Kind::FailedSaga;
        if order.kind == Kind::CancelledSaga {
            workflow.request_cancel().await?;
        } else {
            workflow.signal(IN_STOCK, &!fails).await?;
        }
        self.wait_for_effects(order, order.kind.late_effects())
            .await?;
        let final_state = fails.then_some(JobState::Dead);
        let has_ended = async || Ok(workflow.latest().await?.map(|job| job.state) == final_state);
        wait_until(&format!("the end of {order:?}"), has_ended).await
    }

    async fn wait_for_effects(&self, order: &Order, names: &[&str]) -> Result {
        for name in names {
            let is_recorded = async || {
                let effects = self.effects(order).await?;
                Ok(effects.iter().any(|effect| effect.name == *name))
            };
            wait_until(&format!("the {name} of {order:?}"), is_recorded).await?;
        }
        Ok(())
    }

    pub(crate) async fn orders(&self) -> Result<Vec<Order>> {
        self.read("orders").await
    }

    pub(crate) async fn effects(&self, order: &Order) -> Result<Vec<Effect>> {
        self.read(&order.name).await
    }

    async fn read<T: DeserializeOwned>(&self, stream: &str) -> Result<Vec<T>> {
        let (stream, mut offset, mut payloads) = (self.store.stream(stream)?, 0, Vec::new());
        loop {
            let page = stream.read_since(offset, 1000).await?;
            if page.is_empty() {
                return Ok(payloads);
            }
            for event in page {
                offset = event.offset;
                payloads.push(event.payload_as()?);
            }
        }
    }
}

async fn checkout(mut run: Attempt<Shop>, order: Order) -> Result<(), Failure> {
    let tasks = run.state.tasks.clone();
    let task = |name: &str| (order.clone(), name.to_owned());
    // Another version may have stored the key. A retry would hide a difference.
    let key = run.step_key("charge");
    if run.step("key", async || Ok(key.clone())).await? != key {
        return Err(Failure::permanent("the step key has changed"));
    }
    let is_saga = order.kind != Kind::Workflow;
    if is_saga {
        for name in ["refund", "release"] {
            run.add_compensation(name, tasks.job(&task(name))).await?;
        }
    }
    run.all((step(&run, &order, "charge"), step(&run, &order, "reserve")))
        .await?;
    if run.receive(IN_STOCK, DAY).await? != Some(true) {
        return Err(Failure::permanent("sold out"));
    }
    if is_saga {
        run.point_of_no_return("ship", async || Ok(())).await?;
    } else {
        run.call::<()>("child", tasks.job(&task("child")), DAY)
            .await??;
    }
    step(&run, &order, "receipt").await
}

async fn step(run: &Attempt<Shop>, order: &Order, name: &str) -> Result<(), Failure> {
    run.step_tx(name, async |tx| record(&run.state, tx, order, name).await)
        .await
}

async fn record(
    shop: &Shop,
    tx: &mut Tx<BoxedEngine>,
    order: &Order,
    name: &str,
) -> Result<(), Failure> {
    let effect = Effect {
        name: name.to_owned(),
        version: VERSION.to_owned(),
    };
    let effects = shop.store.stream(&order.name)?.typed::<Effect>();
    effects.event(&effect).send_tx(tx).await?;
    EFFECTS_WRITTEN.fetch_add(1, Ordering::Relaxed);
    Ok(())
}

pub(crate) async fn wait_until(what: &str, condition: impl AsyncFn() -> Result<bool>) -> Result {
    let start = Instant::now();
    while !condition().await? {
        if start.elapsed() > MINUTE {
            return Err(format!("version {VERSION} timed out waiting for {what}").into());
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    Ok(())
}
