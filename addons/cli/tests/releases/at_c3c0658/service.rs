//! Frozen: an application that uses the API added in 0.1.4.
//!
//! It runs on both engines, directly and through [`Relay`]. It uses the boxed store so that it is
//! compiled only once. Closures omit type annotations where 0.1.4 could infer them.

use std::sync::{Arc, Mutex};
use std::time::{Duration, UNIX_EPOCH};

use alkstore::engine::locked;
use alkstore::testing::{Clock, assert_published, refute_enqueued};
use alkstore::worker::{Attempt, CallError, Drained, Failure, StepRetry, Unhealthy, Worker};
use alkstore::{
    BoxedEngine, BoxedStore, CancelOutcome, DAY, HOUR, Job, JobState, MINUTE, OnConflict, Policy,
    QueueOpts, RestartError, RestartRisk, Result, RunNowOutcome, SECOND, SignalName, SignalOutcome,
    StepKind, StopToken, Store, TypedQueue, WaitFilter, Waited,
};
use alkstore_contract_tests::postgres_server::PostgresServer;
use alkstore_postgres::PostgresOptions;
use alkstore_postgres::sqlx::PgConnection;
use alkstore_sqlite::SqliteOptions;
use alkstore_sqlite::sqlx::{self, Connection as _, SqliteConnection};

use super::engine::Relay;

const PAID: SignalName<i64> = SignalName::new("paid");
const BOOKING: StepRetry = StepRetry::attempts(3)
    .backoff(SECOND)
    .backoff_max(MINUTE)
    .timeout(MINUTE);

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
    on_sqlite(|store| Relay::around(store).boxed()).await
}

#[tokio::test]
async fn the_service_runs_on_an_engine_around_postgres() -> Result<()> {
    on_postgres(|store| Relay::around(store).boxed()).await
}

async fn on_sqlite(wrap: fn(&BoxedStore) -> BoxedStore) -> Result<()> {
    let folder = tempfile::tempdir().expect("a folder");
    let path = folder.path().join("app.db").display().to_string();
    let clock = Clock::stopped();
    let engine = SqliteOptions::new().clock(&clock).open(&path).await?;
    let store = wrap(&Store::new(engine).boxed());
    assert_eq!(store.apply_sql()?, alkstore_sqlite::APPLY);
    service(store, clock, Driver::Sqlite(path)).await
}

async fn on_postgres(wrap: fn(&BoxedStore) -> BoxedStore) -> Result<()> {
    let database = PostgresServer::shared().create_database();
    let url = database.url();
    let clock = Clock::stopped();
    let engine = PostgresOptions::new().clock(&clock).open(&url).await?;
    let store = wrap(&Store::new(engine).boxed());
    service(store, clock, Driver::Postgres(url)).await
}

async fn service(store: BoxedStore, clock: Clock, driver: Driver) -> Result<()> {
    let app = App {
        store,
        clock,
        log: Log::default(),
    };
    // Spawning checks that the futures are `Send`.
    let running = tokio::spawn(async move {
        app.shared_transactions().await?;
        app.saga_and_restart().await?;
        app.signals().await?;
        app.cancellation().await?;
        app.calls_and_continuations().await?;
        app.repairs().await?;
        app.commands(driver).await?;
        app.store.close().await;
        Ok(())
    });
    running.await.expect("no panic")
}

/// The application's own way to reach the database, which the store doesn't know about.
#[derive(Clone)]
enum Driver {
    Sqlite(String),
    Postgres(String),
}

impl Driver {
    async fn apply(&self, command: String) -> sqlx::Result<()> {
        match self {
            Self::Sqlite(path) => {
                let mut connection = SqliteConnection::connect(path).await?;
                let apply = sqlx::query(alkstore_sqlite::APPLY).bind(command);
                apply.execute(&mut connection).await?;
                connection.close().await
            }
            Self::Postgres(url) => {
                let mut connection = PgConnection::connect(url).await?;
                let apply = sqlx::query(alkstore_postgres::APPLY).bind(command);
                apply.execute(&mut connection).await?;
                connection.close().await
            }
        }
    }
}

async fn record(attempt: Attempt<Log>, number: i64) -> Result<(), Failure> {
    locked(&attempt.state).push(number);
    Ok(())
}

async fn record_once(run: &Attempt<Log>, step: &str, number: i64) -> Result<(), Failure> {
    let record = async || {
        locked(&run.state).push(number);
        Ok(())
    };
    run.step(step, record).await
}

/// Charges, fails to book a flight and a hotel, and refunds.
async fn book_trip(run: Attempt<Log>, cents: i64) -> Result<(), Failure> {
    record_once(&run, "charge", cents).await?;
    let flight = run.try_step("flight", BOOKING, async || {
        locked(&run.state).push(1);
        Err::<(), _>("sold out".into())
    });
    let flight = flight.await?;
    let hotel = run.try_step("hotel", BOOKING, async || {
        locked(&run.state).push(2);
        Err::<(), _>(Failure::permanent("closed"))
    });
    let hotel = hotel.await?;
    record_once(&run, "refund", -cents).await?;
    flight.and(hotel).map_err(Failure::permanent)
}

struct App {
    store: BoxedStore,
    clock: Clock,
    log: Log,
}

impl App {
    fn queue(&self, name: &str) -> Result<Numbers> {
        Ok(self.store.queue(name, QueueOpts::default())?.typed())
    }

    fn worker(&self) -> Worker<BoxedEngine, Log> {
        self.store.worker("app", self.log.clone())
    }

    /// Runs the worker for `time`, and checks the values that it records, in ascending order.
    async fn drain(
        &self,
        worker: &Worker<BoxedEngine, Log>,
        time: Duration,
        expected: &[i64],
    ) -> Result<Drained> {
        let drained = worker.drain_for(&self.clock, time).await?;
        let mut values = std::mem::take(&mut *locked(&self.log));
        values.sort_unstable();
        assert_eq!(values, expected, "{drained:?}");
        Ok(drained)
    }

    async fn shared_transactions(&self) -> Result<()> {
        let invoices = self.queue("invoices")?;
        let receipts = self.queue("receipts")?;
        let recorder = self.worker().handle(receipts.slots(1), record);
        invoices
            .set_policy(Policy::default().keep_done(DAY))
            .await?;
        let ids = invoices.each(&[1, 2, 3]).send().await?;

        let mut tx = self.store.begin_tx().await?;
        receipts.job(&4).send_tx(&mut tx).await?;
        tx.poison();
        assert!(tx.commit().await.is_err());

        let source = invoices.slots(1).per_commit(8);
        let worker = self.worker().handle_tx(source, async move |tx, _, cents| {
            receipts.job(&cents).send_tx(tx).await?;
            Ok(())
        });
        let health = worker.health();
        assert_eq!(health.check().await, Err(Unhealthy::Starting));
        let stop = StopToken::new();
        let running = tokio::spawn(worker.run(stop.clone()));
        for id in ids {
            assert!(matches!(invoices.wait(id, MINUTE).await?, Waited::Done(_)));
        }
        assert_eq!(health.check().await, Ok(()));
        stop.cancel();
        assert_eq!(running.await.expect("no panic")?.done, 3);
        assert_eq!(health.check().await, Err(Unhealthy::Stopped));
        self.drain(&recorder, MINUTE, &[1, 2, 3]).await?;
        Ok(())
    }

    async fn saga_and_restart(&self) -> Result<()> {
        let trips = self.queue("trips")?;
        let worker = self.worker().handle(trips.slots(1), book_trip);
        let id = trips.job(&50).send().await?;
        let drained = self.drain(&worker, HOUR, &[-50, 1, 1, 1, 2, 50]).await?;
        assert_eq!(drained.dead, 1);
        let trip = trips.workflow(id);
        assert_eq!(trip.steps().await?[1].kind, StepKind::Failed);
        let dead = trip.get().await?.expect("the dead job");
        assert!(dead.errors[0].message.contains("sold out"));
        assert_eq!(trip.signal(PAID, &1).await?, SignalOutcome::Dead);

        let unknown = trip.plan_restart("car").await?;
        assert_eq!(unknown.err(), Some(RestartError::UnknownStep));
        let plan = trip.plan_restart("hotel").await?.expect("a plan");
        assert_eq!((plan.job().id, plan.steps().len()), (id, 2));
        let step = "hotel".to_owned();
        assert_eq!(plan.risks(), [RestartRisk::Compensation { step }]);
        let refused = plan.run().await?;
        assert!(matches!(refused, Err(RestartError::Unconfirmed(_))));

        let plan = trip.plan_restart(3).await?.expect("a plan");
        let requeued = plan.accept_risks().discard_signals().run().await?;
        let job = trip.get().await?.expect("the new job");
        assert_eq!((Ok(job.id), job.run_id), (requeued, Some(id)));
        assert_eq!(self.drain(&worker, HOUR, &[-50, 2]).await?.dead, 1);
        Ok(())
    }

    async fn signals(&self) -> Result<()> {
        let checkouts = self.queue("checkouts")?;
        let policy = Policy::default().keep_done(7 * DAY).resume_priority(1);
        checkouts.set_policy(policy).await?;
        let worker = self.worker();
        let worker = worker.handle(checkouts.slots(1), async |mut run, mut total| {
            while let Some(cents) = run.receive(PAID, DAY).await? {
                total += cents;
            }
            record(run, total).await
        });
        let job = checkouts.job(&0).unique("order", OnConflict::Keep);
        let id = job.send().await?.id;
        let checkout = checkouts.workflow(id);
        let by_key = checkouts.workflow_by_key("order");
        self.drain(&worker, MINUTE, &[]).await?;
        assert_eq!(checkouts.run_now(id).await?, RunNowOutcome::Waiting);
        let misspelled = by_key.signal_untyped("payed", &0).await?;
        assert_eq!(misspelled, SignalOutcome::Live);
        self.drain(&worker, MINUTE, &[]).await?;

        let overdue = WaitFilter::default().name(PAID.name()).min_age(SECOND);
        let jobs = checkouts.suspended(overdue, None, 10).await?.jobs;
        assert_eq!((jobs[0].id, jobs[0].priority), (id, 1));
        let wait = self.store.waits(&jobs).await?.remove(0);
        assert_eq!(wait.expect("a wait").name, "paid");
        let unexpected = self.store.unexpected_signals(SECOND, 10).await?;
        assert_eq!((unexpected[0].job, &*unexpected[0].name), (id, "payed"));

        assert_eq!(checkout.signal(PAID, &1).await?, SignalOutcome::Live);
        assert!(checkouts.signal(id, "paid", &2).await?);
        assert!(checkouts.signal_unique("order", "paid", &4).await?);
        let mut tx = self.store.begin_tx().await?;
        assert_eq!(by_key.get_tx(&mut tx).await?.map(|job| job.id), Some(id));
        let sent = by_key.signal_tx(&mut tx, PAID, &8).await?;
        assert_eq!(sent, SignalOutcome::Live);
        assert!(checkouts.signal_tx(&mut tx, id, "paid", &16).await?);
        let sent = checkouts.signal_unique_tx(&mut tx, "order", "paid", &32);
        assert!(sent.await?);
        tx.commit().await?;

        let drained = self.drain(&worker, 2 * DAY, &[63]).await?;
        assert_eq!((drained.done, drained.unconsumed_signals), (1, 1));
        assert!(matches!(checkout.wait(MINUTE).await?, Waited::Done(_)));
        assert_eq!(checkout.signal(PAID, &1).await?, SignalOutcome::NotFound);
        Ok(())
    }

    async fn cancellation(&self) -> Result<()> {
        let seats = self.queue("seats")?;
        let policy = Policy::default().keep_done(7 * DAY).group_limit(1);
        seats.set_policy(policy.free_group_on_wait()).await?;
        let (now, _) = self.clock.stands_at().expect("a stopped clock");
        let departure = UNIX_EPOCH + Duration::from_secs(now.unsigned_abs()) + DAY;
        let worker = self.worker();
        let worker = worker.handle(seats.slots(1), async move |mut run, seat| {
            record_once(&run, "hold", seat).await?;
            let slept = run.sleep_until("departure", departure).await;
            if slept.as_ref().is_err_and(Failure::is_cancelled) {
                record_once(&run, "release", -seat).await?;
            }
            slept
        });
        let ids = seats.each(&[1, 2, 3]).group("ann").send().await?;

        let unstarted = seats.workflow(ids[2]);
        let mut tx = self.store.begin_tx().await?;
        let outcome = unstarted.request_cancel_tx(&mut tx).await?;
        assert_eq!(outcome, CancelOutcome::Cancelled);
        tx.commit().await?;
        // The second job starts because the first frees the group while it sleeps.
        self.drain(&worker, MINUTE, &[1, 2]).await?;

        let sleeping = seats.workflow(ids[0]);
        assert_eq!(sleeping.request_cancel().await?, CancelOutcome::Requested);
        assert!(sleeping.cancel_requested_at().await?.is_some());
        assert_eq!(self.drain(&worker, MINUTE, &[-1]).await?.cancelled, 1);
        let Waited::Cancelled(job) = sleeping.wait(MINUTE).await? else {
            panic!("the workflow is not cancelled");
        };
        assert_eq!(job.state, JobState::Cancelled);
        assert_eq!(self.drain(&worker, 2 * DAY, &[]).await?.done, 1);
        Ok(())
    }

    async fn calls_and_continuations(&self) -> Result<()> {
        let countdowns = self.queue("countdowns")?;
        let squares = self.queue("squares")?;
        let worker = self.worker();
        let worker = worker.handle(squares.slots(1), async |attempt, number| {
            if number < 0 {
                return Err(Failure::permanent("negative"));
            }
            Ok(attempt.output(&(number * number))?)
        });
        let worker = worker.handle(countdowns.slots(1), async move |mut run, number| match run
            .call::<i64>("square", squares.job(&number), DAY)
            .await?
        {
            Ok(square) => {
                record_once(&run, "record", square).await?;
                run.continue_with(&(number - 2)).await
            }
            Err(CallError::Dead(error)) if error == "negative" => record(run, number).await,
            Err(error) => Err(error.into()),
        });
        countdowns.job(&3).send().await?;
        self.drain(&worker, HOUR, &[-1, 1, 9]).await?;
        Ok(())
    }

    async fn repairs(&self) -> Result<()> {
        let mail = self.queue("mail")?;
        let ids = mail.each(&[1, 2, 3, 5]).delay(DAY).send().await?;
        let is_odd = |job: &Job| job.payload_as().is_ok_and(|number: i64| number % 2 == 1);
        assert_eq!(mail.cancel_where(is_odd).dry_run().await?.cancelled, 3);

        let mut progress = 0;
        let first = mail.cancel_where(is_odd).state(JobState::Pending).limit(1);
        let first = first.on_progress(|counts| progress = counts.cancelled);
        assert_eq!(first.run().await?.cancelled, 1);
        assert_eq!(progress, 1);
        let begun = mail.cancel_where(is_odd).max_batches(1).run().await?;
        assert!(begun.next.is_some());
        let rest = mail.cancel_where(is_odd).resume(begun.next).run().await?;
        assert_eq!((rest.cancelled, rest.skipped, rest.next), (2, 0, None));
        refute_enqueued(&mail, |number| number % 2 == 1).await;

        assert_eq!(mail.run_now(ids[0]).await?, RunNowOutcome::NotFound);
        assert_eq!(mail.run_now(ids[1]).await?, RunNowOutcome::Ready);
        let worker = self.worker().handle(mail.slots(1), record);
        self.drain(&worker, MINUTE, &[2]).await?;
        Ok(())
    }

    async fn commands(&self, driver: Driver) -> Result<()> {
        let payments = self.queue("payments")?;
        let ledger = self.store.stream("ledger")?.typed::<i64>();
        for command in [
            payments.job(&1).priority(2).command()?,
            payments.each(&[2, 3]).command()?,
            ledger.event(&4).key("ann").command()?,
        ] {
            driver.apply(command).await.expect("the command is applied");
        }
        let event = assert_published(&ledger, |cents: &i64| *cents == 4).await;
        assert_eq!(event.key.as_deref(), Some("ann"));

        let worker = self.worker();
        let worker = worker.handle(payments.slots(1), async move |run, cents| {
            let booked = run.step_sql("book", async |checkpoint| {
                Ok(driver.apply(checkpoint.command(&(10 * cents))?).await?)
            });
            let booked = booked.await?;
            record(run, booked).await
        });
        self.drain(&worker, MINUTE, &[10, 20, 30]).await?;
        Ok(())
    }
}
