//! Runs against plain jobs, in turns. Arguments select engines (`sqlite`, `postgres`) and sections
//! (`transactions`, `signals`, `sleepers`, `continuations`, `compensations`, `branches`,
//! `payouts`). `--quick` does a tenth of the work, once.
//!
//! SQLite has `synchronous=NORMAL`. On Postgres each commit waits for the disk.
//!
//! ```sh
//! cargo bench -p alkstore-benches --bench steps
//! ```
//!
//! # Results
//!
//! Measured on two cores with Postgres 15: throughputs on Intel Xeon, and the rest on AMD EPYC.
//!
//! We compare a ten-step workflow with a job that runs ten hand-written transactions, each
//! inserting an application row and a progress row. Paired figures are for 8 / 64 slots.
//!
//! | | SQLite | Postgres |
//! |---|---:|---:|
//! | Throughput of ten `step_tx` steps, relative to the baseline | 0.85 / 0.71 | 0.66 / 0.65 |
//! | Median time from `send` to the handler | 0.55 ms | 2.7 ms |
//! | Median time from `signal` to the resumed handler | 0.87 ms | 5.6 ms |
//! | Plain job throughput with a million sleeping workflows, relative to none | 0.89 / 1.05 | 1.00 / 1.04 |
//!
//! Unlike the baseline, alkstore locks the job and verifies its lease in each step, and deletes the
//! finished workflow. On Postgres, `Tx` explains part of the gap: it slows the baseline by up to 12%.
//! These steps
//! return `()`. On Postgres, a result that contains text needs another round trip.
//!
//! Resuming is slower than starting a job, because it first reads the saved steps and commits the
//! signal's consumption. Here the sender and the worker share one `Store`. A signal from another
//! process adds a statement to the claim.
//!
//! A workflow that loops with `continue_with` has as many rows after 10,000 iterations as after
//! ten. By then, a one-step iteration takes just as long on SQLite, and 1.04 times as long on
//! Postgres (medians of 100). SQLite's tables don't grow. On Postgres, dead rows grow the tables
//! and indexes from 0.9 to 1.8 MiB, all of which `VACUUM FULL` reclaims.

mod branches;
mod compensations;
mod continuations;
mod payouts;
mod saga;

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use alkstore::worker::{Failure, Worker};
use alkstore::{DAY, Engine, QueueOpts, Record, SignalOutcome, StopToken, Store, Tx, TypedQueue};
use alkstore_benches::table::{micros, print_header, print_row, quantile};
use alkstore_postgres::Postgres;
use alkstore_sqlite::Sqlite;
use alkstore_test_postgres::{Database, PostgresServer, ServerOptions};
use sqlx::pool::PoolOptions;
use sqlx::sqlite::{SqliteConnectOptions, SqliteSynchronous};
use sqlx::{query, query_scalar};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

const STEPS: [&str; 10] = ["a", "b", "c", "d", "e", "f", "g", "h", "i", "j"];
const TABLES: [&str; 2] = [
    "CREATE TABLE business (v bigint NOT NULL)",
    "CREATE TABLE thin_steps (job bigint, name text, value text NOT NULL, PRIMARY KEY (job, name))",
];
const INSERT_ROW: &str = "INSERT INTO business (v) VALUES (1)";
const INSERT_STEP: &str = "INSERT INTO thin_steps (job, name, value) VALUES ($1, $2, 'null')";

#[tokio::main(worker_threads = 2)]
async fn main() -> Result<()> {
    for engine in selected(&["sqlite", "postgres"]) {
        let options = ServerOptions::new().durable(true);
        let server = (engine == "postgres").then(|| PostgresServer::start(&options));
        let server = server.as_ref();
        for section in selected(&[
            "transactions",
            "signals",
            "sleepers",
            "continuations",
            "compensations",
            "branches",
            "payouts",
        ]) {
            match (section, server) {
                ("transactions", _) => transactions(engine, server).await?,
                ("signals", None) => signals::<Sqlite>(engine, server).await?,
                ("signals", _) => signals::<Postgres>(engine, server).await?,
                ("continuations", None) => continuations::compare::<Sqlite>(engine, server).await?,
                ("continuations", _) => continuations::compare::<Postgres>(engine, server).await?,
                ("compensations", None) => compensations::compare::<Sqlite>(engine, server).await?,
                ("compensations", _) => compensations::compare::<Postgres>(engine, server).await?,
                ("branches", None) => branches::compare::<Sqlite>(engine, server).await?,
                ("branches", _) => branches::compare::<Postgres>(engine, server).await?,
                ("payouts", None) => payouts::compare::<Sqlite>(engine, server).await?,
                ("payouts", _) => payouts::compare::<Postgres>(engine, server).await?,
                (_, None) => sleepers::<Sqlite>(engine, server).await?,
                _ => sleepers::<Postgres>(engine, server).await?,
            }
        }
    }
    Ok(())
}

fn is_given(name: &str) -> bool {
    std::env::args().any(|argument| argument == name)
}

/// Returns the names that are among the arguments, or all if none is.
fn selected(names: &[&'static str]) -> Vec<&'static str> {
    let has_none = !names.iter().any(|name| is_given(name));
    Vec::from_iter(
        names
            .iter()
            .copied()
            .filter(|name| has_none || is_given(name)),
    )
}

/// Returns the number of rounds and the amount of work in each.
fn scaled(rounds: usize, amount: usize) -> (usize, usize) {
    match is_given("--quick") || is_given("--test") {
        true => (1, amount / 10),
        false => (rounds, amount),
    }
}

fn median_rate(jobs: usize, times: &mut [Duration]) -> f64 {
    jobs as f64 / quantile(times, 0.5).as_secs_f64()
}

/// A new database with one queue, whose payload says whether the job waits.
struct Fresh<'s, E> {
    store: Store<E>,
    queue: TypedQueue<E, bool>,
    url: String,
    database: Option<Database<'s>>,
    _folder: tempfile::TempDir,
}

impl<'s, E: alkstore::Open> Fresh<'s, E> {
    async fn new(server: Option<&'s PostgresServer>) -> Result<Self> {
        let (folder, database) = (
            tempfile::tempdir()?,
            server.map(PostgresServer::create_database),
        );
        let file = folder.path().join("bench.db").display().to_string();
        let url = database.as_ref().map_or(file, Database::url);
        let store = Store::open(&url).await?;
        Ok(Self {
            queue: store.queue("work", QueueOpts::default())?.typed(),
            store,
            url,
            database,
            _folder: folder,
        })
    }
}

impl<E: Engine> Fresh<'_, E> {
    /// Sends jobs, and returns the time in which a worker handles them.
    async fn work(
        &self,
        jobs: usize,
        parts: impl FnOnce(Counting<E>) -> Counting<E>,
    ) -> Result<Duration> {
        self.queue.each(&vec![false; jobs]).send().await?;
        let (stop, begun) = (StopToken::new(), Instant::now());
        let left = Arc::new(Left(jobs.into(), stop.clone()));
        parts(self.store.worker("w", left)).run(stop).await?;
        Ok(begun.elapsed())
    }

    /// Sends a run, and returns its id once a worker has suspended it.
    async fn suspended_run(&self) -> Result<i64> {
        let id = self.queue.job(&true).send().await?;
        loop {
            tokio::time::sleep(Duration::from_millis(5)).await;
            let job = self.queue.get_job(id).await?.ok_or("the run has ended")?;
            if self
                .store
                .steps(&job)
                .await?
                .iter()
                .any(|step| step.suspends(&job))
            {
                return Ok(id);
            }
        }
    }
}

type Counting<E> = Worker<E, Arc<Left>>;

/// The number of jobs until a worker stops.
struct Left(AtomicUsize, StopToken);

impl Left {
    fn one_less(&self) -> std::result::Result<(), Failure> {
        if self.0.fetch_sub(1, Ordering::Relaxed) == 1 {
            self.1.cancel();
        }
        Ok(())
    }
}

#[derive(Clone, Copy)]
enum Way {
    /// By hand, in a transaction of the application's own pool.
    OwnPool,
    /// By hand, in a transaction of the store.
    BeginTx,
    StepTx,
}

/// Measures one way on one engine. Generic code would need a bound for each SQL type.
macro_rules! ten_transactions {
    ($engine:ty, $fresh:ident, $pool:ident, $way:ident, $slots:ident, $jobs:ident) => {{
        for table in TABLES {
            query(table).execute(&$pool).await?;
        }
        let (source, store, pool) = (
            $fresh.queue.slots($slots),
            $fresh.store.clone(),
            $pool.clone(),
        );
        let working = $fresh.work($jobs, |worker| match $way {
            Way::OwnPool => worker.handle(source, async move |attempt, _| {
                for name in STEPS {
                    let mut tx = pool.begin().await?;
                    query(INSERT_ROW).execute(&mut *tx).await?;
                    let step = query(INSERT_STEP).bind(attempt.id).bind(name);
                    step.execute(&mut *tx).await?;
                    tx.commit().await?;
                }
                attempt.state.one_less()
            }),
            Way::BeginTx => worker.handle(source, async move |attempt, _| {
                for name in STEPS {
                    let mut tx = store.begin_tx().await?;
                    query(INSERT_ROW).execute(tx.connection()).await?;
                    let step = query(INSERT_STEP).bind(attempt.id).bind(name);
                    step.execute(tx.connection()).await?;
                    tx.commit().await?;
                }
                attempt.state.one_less()
            }),
            Way::StepTx => worker.handle(source, async |run, _| {
                for name in STEPS {
                    run.step_tx(name, async |tx: &mut Tx<$engine>| {
                        query(INSERT_ROW).execute(tx.connection()).await?;
                        Ok(())
                    })
                    .await?;
                }
                run.state.one_less()
            }),
        });
        let time = working.await?;
        let rows: i64 = query_scalar("SELECT count(*) FROM business")
            .fetch_one(&$pool)
            .await?;
        assert_eq!(usize::try_from(rows)?, $jobs * STEPS.len());
        $pool.close().await;
        $fresh.store.close().await;
        time
    }};
}

async fn transactions(engine: &str, server: Option<&PostgresServer>) -> Result<()> {
    let (rounds, jobs) = scaled(5, 400);
    print_header(
        &format!("{engine}: {jobs} jobs of ten transactions, jobs/s"),
        &[
            "slots",
            "by hand, own pool",
            "by hand, `begin_tx`",
            "`step_tx`",
            "ratio to the faster",
        ],
    );
    for slots in [8, 64] {
        let mut times = [(); 3].map(|()| Vec::new());
        for way in [Way::OwnPool, Way::BeginTx, Way::StepTx].repeat(rounds) {
            times[way as usize].push(if server.is_some() {
                let fresh = Fresh::<Postgres>::new(server).await?;
                let pool = PoolOptions::<sqlx::Postgres>::new().test_before_acquire(false);
                let pool = pool.connect(&fresh.url).await?;
                ten_transactions!(Postgres, fresh, pool, way, slots, jobs)
            } else {
                let fresh = Fresh::<Sqlite>::new(server).await?;
                let file = SqliteConnectOptions::new().filename(&fresh.url);
                // With one connection, writers wait in the pool instead of sleeping in SQLite.
                let pool = PoolOptions::<sqlx::Sqlite>::new()
                    .max_connections(1)
                    .test_before_acquire(false);
                let pool = pool
                    .connect_with(file.synchronous(SqliteSynchronous::Normal))
                    .await?;
                ten_transactions!(Sqlite, fresh, pool, way, slots, jobs)
            });
        }
        let [own, begun, steps] = times.map(|mut times| median_rate(jobs, &mut times));
        let ratio = format!("{:.2}", steps / own.max(begun));
        let [own, begun, steps] = [own, begun, steps].map(|rate| format!("{rate:.0}"));
        print_row(&[slots.to_string(), own, begun, steps, ratio]);
    }
    Ok(())
}

/// Measures an idle worker on the caller's store. A run is suspended before it gets its signal.
async fn signals<E: alkstore::Open>(engine: &str, server: Option<&PostgresServer>) -> Result<()> {
    const PAUSE: Duration = Duration::from_millis(15);
    let (fresh, stop) = (Fresh::<E>::new(server).await?, StopToken::new());
    let (arrived, mut arrivals) = tokio::sync::mpsc::unbounded_channel();
    let worker = fresh.store.worker("w", ());
    let worker = worker.handle(fresh.queue.slots(8), async move |mut run, waits| {
        if waits {
            assert_eq!(run.signal::<u64>("paid", DAY).await?, Some(5));
        }
        arrived.send(Instant::now()).ok();
        Ok(())
    });
    let working = tokio::spawn(worker.run(stop.clone()));
    let (mut sends, mut signals) = (Vec::new(), Vec::new());
    for _ in 0..scaled(1, 200).1 {
        let id = fresh.suspended_run().await?;
        tokio::time::sleep(PAUSE).await;
        let begun = Instant::now();
        fresh.queue.job(&false).send().await?;
        sends.push(arrivals.recv().await.ok_or("the worker has ended")? - begun);
        tokio::time::sleep(PAUSE).await;
        let begun = Instant::now();
        let outcome = fresh.queue.workflow(id).signal_untyped("paid", &5).await?;
        assert_eq!(outcome, SignalOutcome::Live);
        signals.push(arrivals.recv().await.ok_or("the worker has ended")? - begun);
    }
    stop.cancel();
    working.await??;
    print_header(
        &format!(
            "{engine}: from the call to the handler, {} times, µs",
            sends.len()
        ),
        &["quantile", "`send`", "`signal`", "ratio"],
    );
    for (name, share) in [("median", 0.5), ("p90", 0.9)] {
        let (send, signal) = (quantile(&mut sends, share), quantile(&mut signals, share));
        let ratio = format!("{:.2}", signal.div_duration_f64(send));
        print_row(&[name.to_owned(), micros(send), micros(signal), ratio]);
    }
    fresh.store.close().await;
    Ok(())
}

async fn sleepers<E: alkstore::Open>(engine: &str, server: Option<&PostgresServer>) -> Result<()> {
    let ((rounds, jobs), (_, runs)) = (scaled(7, 20_000), scaled(1, 1_000_000));
    let stores = [
        Fresh::<E>::new(server).await?,
        with_sleepers(server, runs).await?,
    ];
    print_header(
        &format!("{engine}: {jobs} plain jobs, jobs/s"),
        &[
            "slots",
            "alone",
            &format!("beside {runs} sleeping runs"),
            "ratio",
        ],
    );
    for slots in [8, 64] {
        let mut times = [Vec::new(), Vec::new()];
        for _ in 0..rounds {
            for (fresh, times) in stores.iter().zip(&mut times) {
                let working = fresh.work(jobs, |worker| {
                    worker.handle(fresh.queue.slots(slots), async |attempt, sleeps| {
                        if sleeps {
                            // The worker would catch a panic.
                            std::process::abort();
                        }
                        attempt.state.one_less()
                    })
                });
                times.push(working.await?);
            }
        }
        let [alone, beside] = times.map(|mut times| median_rate(jobs, &mut times));
        let ratio = format!("{:.2}", beside / alone);
        print_row(&[
            slots.to_string(),
            format!("{alone:.0}"),
            format!("{beside:.0}"),
            ratio,
        ]);
    }
    for fresh in stores {
        fresh.store.close().await;
    }
    Ok(())
}

/// Lets one run sleep, exports it, and imports copies of its job and its step into a new database.
async fn with_sleepers<E: alkstore::Open>(
    server: Option<&PostgresServer>,
    runs: usize,
) -> Result<Fresh<'_, E>> {
    let (model, stop) = (Fresh::<E>::new(server).await?, StopToken::new());
    let worker = model.store.worker("w", ());
    let worker = worker.handle(model.queue.slots(1), async |mut run, _| {
        run.sleep("pause", DAY).await
    });
    let working = tokio::spawn(worker.run(stop.clone()));
    model.suspended_run().await?;
    stop.cancel();
    working.await??;
    let (mut export, mut records) = (model.store.export(), Vec::new());
    while let Some(page) = export.next().await? {
        records.extend(page);
    }
    model.store.close().await;

    let (fresh, last) = (Fresh::<E>::new(server).await?, i64::try_from(runs)?);
    let import = fresh.store.import("sleepers").await?;
    for mut record in records {
        if let Record::LastIds(ids) = &mut record {
            ids.job = last;
        }
        if !matches!(
            record,
            Record::Job(_) | Record::ExtendedJob(_) | Record::Step(_)
        ) {
            import.write(&[record]).await?;
            continue;
        }
        let copy = |id: &i64| {
            let mut copy = record.clone();
            match &mut copy {
                Record::Job(job) | Record::ExtendedJob(job) => {
                    (job.id, job.run_id) = (*id, job.run_id.and(Some(*id)))
                }
                Record::Step(step) => step.run_id = *id,
                _ => {}
            }
            copy
        };
        for ids in Vec::from_iter(1..=last).chunks(10_000) {
            import.write(&Vec::from_iter(ids.iter().map(copy))).await?;
        }
    }
    import.finish().await?;
    let job = fresh.queue.get_job(last).await?.ok_or("no last run")?;
    assert!(
        fresh
            .store
            .steps(&job)
            .await?
            .iter()
            .any(|step| step.suspends(&job))
    );
    if let Some(database) = &fresh.database {
        // The server would otherwise do these during the measurement.
        database.sql("VACUUM ANALYZE");
        database.sql("CHECKPOINT");
    }
    Ok(fresh)
}
