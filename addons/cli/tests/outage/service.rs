//! The shop's handlers, on top of the guide's payment recipe. A payload is the job's name in reports.

use alkstore::worker::{Attempt, Failure, StepRetry, Worker};
use alkstore::{DAY, HOUR, MINUTE, TypedQueue};

use super::payment::{Shop, TABLE, take_payment};
use super::{Api, Database, Db};
use crate::Result;
use crate::scenario::Scenario;
use crate::simulation::{Service, Simulation, Task};
use crate::world::Release;

#[test]
fn survives_outages() {
    crate::run_seeds(1..5, async || Database::with_tables(TABLE).await, simulate);
}

async fn simulate(database: &Database, seed: u64, api: &Api) -> Result {
    let Scenario { opts, ticks, rng } = Scenario::new(seed);
    let clock = api.world().clock.clone();
    api.world().opts = opts.clone();
    let shop = Shop {
        store: database.reset(&clock).await?,
        api: api.clone(),
    };
    let mut simulation = Simulation {
        service: &shop,
        store: shop.store.clone().boxed(),
        api,
        opts,
        rng,
    };
    let result = simulation.run(ticks).await;
    shop.store.close().await;
    result
}

impl Shop {
    /// Returns a queue with the scenario's options. The recipe's own queues keep their defaults.
    fn queue(&self, name: &str) -> alkstore::Result<TypedQueue<Db, String>> {
        let opts = self.api.world().opts.clone();
        Ok(self.store.queue(name, opts)?.typed())
    }
}

impl Service for Shop {
    fn drain(&self) -> Task<'_> {
        Box::pin(async { Ok(worker(self)?.drain_now().await.map(drop)?) })
    }

    fn pay(&self, order: String, payment: String) -> Task<'_> {
        Box::pin(async move { self.webhook(&order, payment).await })
    }
}

fn worker(shop: &Shop) -> Result<Worker<Db, Shop>> {
    // One slot keeps the order of attempts reproducible.
    let jobs = |name| {
        shop.queue(name)
            .map(|queue| queue.slots(1).run_limit(MINUTE))
    };
    Ok(shop
        .worker()
        .handle(jobs("orders")?, checkout)
        .handle(jobs("reserve")?, reserve)
        .handle(jobs("invoice")?, invoice)
        .handle(jobs("reports")?, report)
        .handle(jobs("prices")?, sync_price)
        .handle(jobs("hooks")?, async |attempt, hook| {
            post(&attempt, "hooks", &hook).await
        })
        .handle(jobs("undo")?, async |attempt, path| {
            attempt.state.api.undo(&path)
        }))
}

async fn post(run: &Attempt<Shop>, provider: &str, name: &str) -> Result {
    let path = format!("/{provider}/{name}");
    run.state.api.post(&path, &run.step_key(provider)).await
}

async fn post_in_step(run: &Attempt<Shop>, provider: &str, name: &str) -> Result {
    run.step(provider, async || post(run, provider, name).await)
        .await
}

async fn add_undo(run: &Attempt<Shop>, provider: &str, order: &str) -> Result {
    let (undo, path) = (run.state.queue("undo")?, format!("/{provider}/{order}"));
    run.add_compensation(&format!("undo {provider}"), undo.job(&path))
        .await
}

async fn checkout(mut run: Attempt<Shop>, order: String) -> Result {
    let release = run.state.api.world().release;
    if release == Release::Broken {
        return Err("a setting is missing".into());
    }
    take_payment(&mut run).await?;
    if release == Release::FailsAfterPayment {
        return Err("a template is missing".into());
    }
    // Every release must replay the steps that a reverted one has stored.
    let steps = run.state.store.steps(&run).await?;
    let has_step = |name: &str| steps.iter().any(|step| step.name == name);
    for child in ["reserve", "invoice"] {
        add_undo(&run, child, &order).await?;
        let (queue, renamed) = (run.state.queue(child)?, format!("{child} v2"));
        let is_renamed = release == Release::Renamed || has_step(&renamed);
        let name = if is_renamed { &renamed } else { child };
        run.call::<()>(name, queue.job(&order), DAY)
            .await?
            .map_err(Failure::permanent)?;
    }
    add_undo(&run, "label", &order).await?;
    if release == Release::NewCompensation {
        add_undo(&run, "pack", &order).await?;
    }
    let branches = ["pack", "label"].map(|provider| post_in_step(&run, provider, &order));
    run.all_of(2, branches).await?;

    let ship = async || post(&run, "ship", &order).await;
    if release == Release::NoPivot || run.will_replay("dispatch").await? {
        run.step("dispatch", ship).await?;
    }
    if release == Release::NoPivot {
        return Ok(());
    }
    run.point_of_no_return("ship", ship).await?;
    run.sleep("delivery", 2 * HOUR).await
}

/// A child that is a saga itself.
async fn reserve(run: Attempt<Shop>, order: String) -> Result {
    add_undo(&run, "reserve", &order).await?;
    post_in_step(&run, "reserve", &order).await?;
    run.point_of_no_return("done", async || Ok(())).await
}

/// A child that has steps, but owes nothing.
async fn invoice(run: Attempt<Shop>, order: String) -> Result {
    run.step("render", async || Ok(())).await?;
    post_in_step(&run, "invoice", &order).await
}

/// After their last tries, every attempt replays the branches' stored failures.
async fn report(run: Attempt<Shop>, name: String) -> Result {
    let retry = (StepRetry::attempts(2).backoff(30 * MINUTE)).backoff_max(30 * MINUTE);
    let file = async |step: &str, name: &str| {
        (run.try_step(step, retry, async || post(&run, "reports", name).await)).await?
    };
    let copy = format!("{name}/copy");
    let archive = run.step("archive", async || Ok(()));
    run.all((file("file", &name), file("file a copy", &copy), archive))
        .await?;
    Ok(())
}

/// Reads the current price, so that a requeued job can't deliver a stale one.
async fn sync_price(attempt: Attempt<Shop>, _: String) -> Result {
    let api = &attempt.state.api;
    let path = format!("/prices/{}", api.world().price);
    // The step makes this a workflow, so an edit during its backoff causes a rerun.
    attempt
        .step("sync", async || api.post(&path, &path).await)
        .await
}
