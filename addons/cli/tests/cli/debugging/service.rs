//! The service, on a test clock. Its database ends up with jobs in nearly every state.

use std::time::Duration;

use alkstore::testing::Clock;
use alkstore::worker::{Attempt, Failure, StepRetry, Worker};
use alkstore::{
    BoxedEngine, BoxedStore, DAY, HOUR, MINUTE, OnConflict, Policy, QueueOpts, Result, Store,
    TypedQueue,
};
use alkstore_postgres::PostgresOptions;
use alkstore_sqlite::SqliteOptions;

use crate::support::Target;

pub(super) const THROTTLED: &str = "globex";
pub(super) const REVERSING_KEY: &str = "order-\u{202e}9";
/// Ends the value of each agent's first step.
pub(super) const END_OF_PLAN: &str = "end of <plan>";
const HOURLY: StepRetry = StepRetry::attempts(99).backoff(HOUR).backoff_max(HOUR);

type Names = TypedQueue<BoxedEngine, String>;

#[derive(Clone)]
pub(super) struct Service {
    pub(super) store: BoxedStore,
    pub(super) clock: Clock,
    pub(super) agents: Names,
    pub(super) tools: Names,
    pub(super) orders: Names,
    pub(super) carts: Names,
    refunds: Names,
}

impl Service {
    pub(super) async fn open(target: &Target) -> Result<Self> {
        let (clock, url) = (Clock::stopped(), target.url());
        let store = match target {
            Target::Sqlite(_) => {
                Store::new(SqliteOptions::new().clock(&clock).open(&url).await?).boxed()
            }
            Target::Postgres(_) => {
                Store::new(PostgresOptions::new().clock(&clock).open(&url).await?).boxed()
            }
        };
        let opts = QueueOpts::default().backoff_base(DAY).backoff_max(DAY);
        let queue = |name| Ok::<_, alkstore::Error>(store.queue(name, opts.clone())?.typed());
        let service = Self {
            agents: queue("agents")?,
            tools: queue("tools")?,
            orders: queue("orders")?,
            carts: queue("carts")?,
            refunds: queue("refunds")?,
            store,
            clock,
        };
        service
            .agents
            .set_policy(Policy::default().group_limit(4).free_group_on_wait())
            .await?;
        Ok(service)
    }

    /// Leaves these agents: 4 suspended, and for the throttled tenant, 4 retrying and 2 waiting. One more is delayed.
    pub(super) async fn busy(target: &Target) -> Result<Self> {
        let service = Self::open(target).await?;
        for cart in ["a", "b"] {
            service.carts.job(&cart.to_owned()).send().await?;
        }
        for (key, fate) in [
            ("order-1", "fraud"),
            ("order-2", "fails"),
            (REVERSING_KEY, "fails"),
        ] {
            service
                .orders
                .job(&fate.to_owned())
                .unique(key, OnConflict::Keep)
                .send()
                .await?;
        }
        for (tenant, count) in [("acme", 2), (THROTTLED, 6), ("initech", 2)] {
            for number in 1..=count {
                let payload = tenant.to_owned();
                let job = service.agents.job(&payload).group(tenant);
                job.unique(&format!("{tenant}/{number}"), OnConflict::Keep)
                    .send()
                    .await?;
            }
        }
        service
            .agents
            .job(&"acme".to_owned())
            .delay(DAY)
            .send()
            .await?;
        service
            .worker()
            .drain_for(&service.clock, 20 * MINUTE)
            .await?;
        Ok(service)
    }

    pub(super) fn worker(&self) -> Worker<BoxedEngine, Self> {
        (self.store.worker("w", self.clone()))
            .handle(self.agents.slots(4), agent)
            .handle(self.tools.slots(4), tool)
            .handle(self.orders.slots(1), order)
            .handle(self.refunds.slots(1), async |_, _| Ok(()))
            .handle(self.carts.slots(1), async |_, _| {
                Err::<(), _>(Failure::permanent("never paid"))
            })
    }

    pub(super) async fn id(&self, queue: &Names, key: &str) -> Result<i64> {
        Ok(queue
            .workflow_by_key(key)
            .get()
            .await?
            .expect("a job with this key")
            .id)
    }
}

async fn agent(mut run: Attempt<Service>, tenant: String) -> Result<(), Failure> {
    run.step("plan", async || Ok("word ".repeat(2000) + END_OF_PLAN))
        .await?;
    let ask = async || {
        if tenant == THROTTLED {
            Err::<(), _>("429 Too Many Requests".into())
        } else {
            Ok(())
        }
    };
    run.try_step("model", HOURLY, ask).await??;
    let (tools, calls) = (
        run.state.tools.clone(),
        ["search", "browse"].map(String::from),
    );
    run.join("tools", tools.each(&calls), DAY).await?;
    run.signal::<()>("approved", DAY).await.map(drop)
}

async fn tool(mut run: Attempt<Service>, name: String) -> Result<(), Failure> {
    if name == "browse" {
        return Err(Failure::permanent("502 from <browser>"));
    }
    run.sleep("search", Duration::from_mins(15)).await?;
    Ok(run.output(&"3 <results>")?)
}

async fn order(run: Attempt<Service>, fate: String) -> Result<(), Failure> {
    run.add_compensation("refund", run.state.refunds.job(&fate))
        .await?;
    run.step("charge", async || match &*fate {
        "fraud" => Err::<(), _>(Failure::permanent("declined")),
        _ => Err("503 from the acquirer".into()),
    })
    .await
}
