//! Frozen: an application that uses the API added in 0.1.3.
//!
//! It runs on both engines, directly and through [`Proxy`]. It uses the boxed store so that it is
//! compiled only once. Closures omit type annotations where 0.1.3 could infer them.

use std::sync::{Arc, Mutex};

use alkstore::engine::locked;
use alkstore::testing::{Clock, attempt, output_of};
use alkstore::worker::{Attempt, Failure, Outcome, Outcomes, Worker};
use alkstore::{
    BoxedEngine, BoxedStore, CatchUp, DAY, Death, EnqueueOutcome, HOUR, MINUTE, MemberEnd,
    OnConflict, Policy, QueueOpts, Result, SECOND, StepKind, Store, TypedQueue,
};
use alkstore_contract_tests::postgres_server::PostgresServer;
use alkstore_postgres::PostgresOptions;
use alkstore_sqlite::SqliteOptions;

use super::engine::Proxy;

type Numbers = TypedQueue<BoxedEngine, i64>;
/// Values that handlers have recorded.
type Log = Arc<Mutex<Vec<i64>>>;

#[tokio::test]
async fn the_service_runs_on_sqlite() -> Result<()> {
    on_sqlite(BoxedStore::clone).await
}

#[tokio::test]
async fn the_service_runs_on_postgres() -> Result<()> {
    on_postgres(BoxedStore::clone).await
}

#[tokio::test]
async fn the_service_runs_on_an_engine_around_sqlite() -> Result<()> {
    on_sqlite(|store| Proxy::around(store).boxed()).await
}

#[tokio::test]
async fn the_service_runs_on_an_engine_around_postgres() -> Result<()> {
    on_postgres(|store| Proxy::around(store).boxed()).await
}

async fn on_sqlite(wrap: fn(&BoxedStore) -> BoxedStore) -> Result<()> {
    let folder = tempfile::tempdir().expect("a folder");
    let path = folder.path().join("app.db");
    let clock = Clock::stopped();
    let options = SqliteOptions::new().clock(&clock);
    let engine = options.open(&path.to_string_lossy()).await?;
    service(wrap(&Store::new(engine).boxed()), clock).await
}

async fn on_postgres(wrap: fn(&BoxedStore) -> BoxedStore) -> Result<()> {
    let database = PostgresServer::shared().create_database();
    let clock = Clock::stopped();
    let options = PostgresOptions::new().clock(&clock);
    let engine = options.open(&database.url()).await?;
    service(wrap(&Store::new(engine).boxed()), clock).await
}

async fn service(store: BoxedStore, clock: Clock) -> Result<()> {
    let app = App {
        store,
        clock,
        log: Log::default(),
    };
    // Spawning checks that the futures are `Send`.
    let running = tokio::spawn(async move {
        app.job_builder().await?;
        app.batches().await?;
        app.streams().await?;
        app.death_notices().await?;
        app.fan_ins().await?;
        app.workflow().await?;
        app.schedules().await?;
        app.store.close().await;
        Ok(())
    });
    running.await.expect("no panic")
}

async fn record(attempt: Attempt<Log>, number: i64) -> Result<(), Failure> {
    locked(&attempt.state).push(number);
    Ok(())
}

async fn square(attempt: Attempt<Log>, number: i64) -> Result<Outcome, Failure> {
    if number < 0 {
        let error = "negative".to_owned();
        return Ok(Outcome::Fail { error });
    }
    attempt.output(&(number * number))?;
    Ok(Outcome::Done)
}

#[tokio::test]
async fn a_handler_runs_without_a_store() -> Result<(), Failure> {
    let attempt = attempt(Log::default()).with_attempts(2);
    square(attempt.clone(), 3).await?;
    assert_eq!(output_of(&attempt)?, Some(9));
    Ok(())
}

struct App {
    store: BoxedStore,
    clock: Clock,
    log: Log,
}

impl App {
    fn queue(&self, name: &str) -> Result<Numbers> {
        let opts = QueueOpts::default().lease(10 * MINUTE);
        Ok(self.store.queue(name, opts)?.typed())
    }

    /// Returns a worker, and a queue whose payloads that worker records.
    fn worker(&self) -> Result<(Worker<BoxedEngine, Log>, Numbers)> {
        let results = self.queue("results")?;
        let source = results.slots(1).run_limit(MINUTE).no_prefetch();
        let worker = self.store.worker("app", self.log.clone());
        Ok((worker.handle(source, record), results))
    }

    /// Runs all ready work, and returns the recorded values in ascending order.
    async fn drain(&self, worker: &Worker<BoxedEngine, Log>) -> Result<Vec<i64>> {
        let drained = worker.drain_now().await?;
        assert_eq!(drained.retried, 0, "{:?}", drained.failures);
        let mut values = std::mem::take(&mut *locked(&self.log));
        values.sort_unstable();
        Ok(values)
    }

    async fn job_builder(&self) -> Result<()> {
        let (worker, queue) = self.worker()?;
        let job = queue.job(&1).delay(HOUR).expires(DAY).priority(2);
        let id = job.max_attempts(4).header("to", "ann").send().await?;
        let job = queue.get_job(id).await?.expect("the job");
        assert_eq!((job.priority, job.max_attempts), (2, 4));
        assert_eq!(job.headers.get("to"), Some("ann"));
        assert_eq!(job.expires_at, Some(job.created_at + 86_400));

        for outcome in [EnqueueOutcome::New, EnqueueOutcome::Kept] {
            let job = queue.job(&2).unique("key", OnConflict::Keep);
            assert_eq!(job.unique_for(MINUTE).send().await?.outcome, outcome);
        }
        for edit in [30, 3] {
            queue.job(&edit).debounce("doc", MINUTE, DAY).send().await?;
        }
        let mut tx = self.store.begin_tx().await?;
        let ids = queue.each(&[4, 40]).send_tx(&mut tx).await?;
        assert!(queue.cancel_tx(&mut tx, ids[1]).await?);
        tx.commit().await?;

        let tenants = self.queue("tenants")?;
        let policy = Policy::default().group_rate(1, HOUR);
        tenants.set_policy(policy).await?;
        let parity = |number: &i64| (number % 2).to_string();
        tenants.each(&[5, 6, 7]).group_by(parity).send().await?;

        let worker = worker.handle(tenants.slots(2), record);
        assert_eq!(self.drain(&worker).await?, [2, 4, 5, 6]);
        assert_eq!(worker.drain_for(&self.clock, 2 * HOUR).await?.done, 3);
        assert_eq!(self.drain(&worker).await?, [1, 3, 7]);
        Ok(())
    }

    async fn batches(&self) -> Result<()> {
        let (worker, results) = self.worker()?;
        let pages = self.queue("pages")?;
        let prices = self.queue("prices")?;
        pages.each(&[1, 2, 3]).send().await?;
        prices.each(&[10, 20]).send().await?;
        let worker = worker
            .handle(pages.batches(3).wait(SECOND), async |batch, pages| {
                locked(&batch.state).push(pages.iter().sum());
                let outcomes = batch.iter().map(|_| Ok(Outcome::Done));
                Ok(Outcomes::Each(outcomes.collect()))
            })
            .handle_tx(prices.batches(2).slots(1), async move |tx, _, prices| {
                let total = prices.iter().sum();
                results.job(&total).send_tx(tx).await?;
                Ok(Outcomes::All(Outcome::Done))
            });
        assert_eq!(self.drain(&worker).await?, [6, 30]);
        Ok(())
    }

    async fn streams(&self) -> Result<()> {
        let (worker, results) = self.worker()?;
        let orders = self.store.stream("orders")?.typed::<i64>();
        assert_eq!(orders.event(&1).key("ann").send().await?, 1);
        assert_eq!(orders.each(&[2]).key_by(|_| "bob").send().await?, [2]);
        let billing = orders.consumer("billing").stop_after(3);
        let worker = worker
            .handle(orders.by_key(self.queue("keyed")?.slots(2)), record)
            .handle(orders.consumer("audit").batches(2), async |batch, all| {
                locked(&batch.state).push(all.iter().sum());
                Ok(())
            })
            .handle_tx(billing, async move |tx, event, order| {
                let invoice = 10 * event.offset + order;
                results.job(&invoice).send_tx(tx).await?;
                Ok(())
            });
        assert_eq!(self.drain(&worker).await?, [1, 2, 3, 11, 22]);
        Ok(())
    }

    async fn death_notices(&self) -> Result<()> {
        let (worker, results) = self.worker()?;
        let charges = self.queue("charges")?;
        let sent = charges.job(&-5).send().await?;
        let deaths = charges.deaths().opts(QueueOpts::default()).slots(2);
        let worker = worker.handle(charges.slots(1), square);
        let worker = worker.handle_tx(deaths, async move |tx, _, dead| {
            let Death { id, attempts, .. } = dead;
            assert_eq!((id, attempts, &*dead.error), (sent, 1, "negative"));
            results.job(&dead.payload).send_tx(tx).await?;
            Ok(())
        });
        assert_eq!(self.drain(&worker).await?, [-5]);
        assert_eq!(self.store.death_notices().await?[0].queue, "charges");
        assert!(charges.delete_death_notices().await?);
        Ok(())
    }

    async fn fan_ins(&self) -> Result<()> {
        let (worker, results) = self.worker()?;
        let rows = self.queue("rows")?;
        let sums = self.queue("sums")?;
        let sent = rows.each(&[3, -1]).then(sums.job(&100)).send().await?;
        assert_eq!(sent.members.len(), 2);
        let unwanted = rows.each(&[4]).then(sums.job(&200)).send().await?;
        assert!(self.store.cancel_fan_in(unwanted.id).await?);
        let worker = worker.handle(rows.slots(2), square);
        let worker = worker.handle_tx(sums.slots(1), async move |tx, attempt, base| {
            let counts = tx.fan_in_tx(attempt.id).await?.ok_or("no fan-in")?;
            assert_eq!((counts.members, counts.done, counts.dead), (2, 1, 1));
            let members = tx.ended_members_tx(attempt.id, 0, 10).await?;
            assert_eq!(members[1].end, MemberEnd::Dead);
            assert_eq!(members[1].payload_as()?, Some(-1));
            let output: i64 = members[0].output_as()?.ok_or("no output")?;
            results.job(&(base + output)).send_tx(tx).await?;
            Ok(())
        });
        assert_eq!(self.drain(&worker).await?, [109]);
        assert!(self.store.fan_in(sent.id).await?.is_none());
        Ok(())
    }

    async fn workflow(&self) -> Result<()> {
        let (worker, results) = self.worker()?;
        let checkouts = self.queue("checkouts")?;
        let worker = worker.handle(checkouts.slots(1), async move |mut run, order| {
            run.step_tx("reserve", async |tx| {
                Ok(results.job(&order).send_tx(tx).await?)
            })
            .await?;
            let key = run.step("charge", async || {
                locked(&run.state).push(-order);
                Ok(run.step_key("charge"))
            });
            assert_eq!(key.await?, run.step_key("charge"));
            let cents: i64 = run.signal("paid", DAY).await?.ok_or("not paid")?;
            let joined = run.join("pack", results.each(&[1, 2]), DAY).await?;
            assert!(joined.is_over());
            run.sleep("ship", HOUR).await?;
            assert_eq!(run.signal::<i64>("returned", HOUR).await?, None);
            locked(&run.state).push(cents + joined.done);
            Ok(())
        });
        let id = checkouts.job(&7).send().await?;
        assert_eq!(self.drain(&worker).await?, [-7, 7]);
        let job = checkouts.get_job(id).await?.expect("the job");
        let steps = self.store.steps(&job).await?;
        assert!(steps[2].kind == StepKind::Signal && steps[2].suspends(&job));

        let mut tx = self.store.begin_tx().await?;
        assert!(checkouts.signal_tx(&mut tx, id, "paid", &250).await?);
        tx.commit().await?;
        assert_eq!(self.store.signals(&job).await?[0].name, "paid");
        assert_eq!(self.drain(&worker).await?, [1, 2]);
        assert_eq!(worker.drain_for(&self.clock, 3 * HOUR).await?.done, 1);
        assert_eq!(self.drain(&worker).await?, [252]);
        assert!(!checkouts.signal(id, "paid", &250).await?);
        Ok(())
    }

    async fn schedules(&self) -> Result<()> {
        let (worker, queue) = self.worker()?;
        queue.job(&1).every("sweep", HOUR).skip_while_live().await?;
        let report = queue.job(&2).cron("report", "@hourly", "UTC");
        report.catch_up(CatchUp::All).await?;
        self.clock.advance(2 * HOUR);
        assert_eq!(self.drain(&worker.schedules()).await?, [1, 2, 2]);
        Ok(())
    }
}
