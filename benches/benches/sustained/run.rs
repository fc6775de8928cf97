//! One run: sending and handling for a while, and sampling the rate and the size meanwhile.

use std::convert::Infallible;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use alkstore::{BoxedStore, QueueOpts, StopToken, Store};
use alkstore_benches::table::quantile;
use alkstore_postgres::Postgres;
use alkstore_sqlite::Sqlite;
use alkstore_test_postgres::{PostgresServer, ServerOptions, Stop};
use sqlx::PgPool;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::ledger::Ledger;
use crate::results::Run;
use crate::workloads::{Load, Workload};
use crate::{EngineName, Result};

/// The sender tops up its lead in this many batches.
const BATCHES: u32 = 10;
/// Rare enough that the probe costs under 1% of the machine.
const PROBE_INTERVAL: Duration = Duration::from_millis(50);
/// How long the worker gets for the jobs that remain at the end.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Clone, Copy)]
pub(crate) struct Shape {
    length: Duration,
    sample_interval: Duration,
    /// How many items the sender keeps ahead of the worker.
    lead: u32,
}

impl Shape {
    pub(crate) const SMOKE: Self = Self {
        length: Duration::from_secs(1),
        sample_interval: Duration::from_millis(500),
        lead: 100,
    };

    pub(crate) fn of(length: Duration) -> Self {
        Self {
            length,
            sample_interval: Duration::from_secs(5),
            lead: 5000,
        }
    }
}

/// Where a store's size is read.
enum Storage {
    Folder(PathBuf),
    Database(PgPool),
}

impl Storage {
    /// Returns the size of SQLite's files, or of the Postgres database without the server's WAL.
    async fn megabytes(&self) -> Result<u32> {
        let mut bytes = 0;
        match self {
            Self::Folder(folder) => {
                for file in folder.read_dir()? {
                    bytes += file?.metadata()?.len();
                }
            }
            Self::Database(pool) => {
                let size = sqlx::query_scalar("SELECT pg_database_size(current_database())");
                let size: i64 = size.fetch_one(pool).await?;
                bytes = size.try_into()?;
            }
        }
        Ok((bytes / 1_000_000).try_into()?)
    }
}

pub(crate) async fn measure(engine: EngineName, workload: Workload, shape: Shape) -> Result<Run> {
    let run = Run::new(engine, workload, shape.sample_interval);
    match engine {
        EngineName::Sqlite => {
            let folder = tempfile::tempdir()?;
            let path = folder.path().join("bench.db");
            let store = Store::<Sqlite>::open(&path.to_string_lossy()).await?;
            let storage = Storage::Folder(folder.path().into());
            saturate(store.boxed(), storage, shape, run).await
        }
        EngineName::Postgres => {
            let server = PostgresServer::start(&ServerOptions::new().durable(true));
            let url = server.url("postgres");
            let store = Store::<Postgres>::open(&url).await?;
            let storage = Storage::Database(PgPool::connect(&url).await?);
            let run = saturate(store.boxed(), storage, shape, run).await;
            server.stop(Stop::Immediate);
            run
        }
    }
}

async fn saturate(store: BoxedStore, storage: Storage, shape: Shape, mut run: Run) -> Result<Run> {
    let load = Load::prepare(run.workload, &store).await?;
    let ledger = Arc::new(Ledger::new(shape.lead));
    let stop = StopToken::new();
    let worker = load.worker(&store, Arc::clone(&ledger));
    let mut worker = tokio::spawn(worker.run(stop.clone()));

    let start = Instant::now();
    let send = async {
        while start.elapsed() < shape.length {
            load.send(ledger.reserve(shape.lead / BATCHES).await?)
                .await?;
        }
        ledger.drained().await
    };
    let sample = async {
        let (mut next, mut before) = (start + shape.sample_interval, 0);
        while next <= start + shape.length {
            sleep_until(next).await;
            let handled = ledger.handled();
            run.handled.push(handled - before);
            run.megabytes.push(storage.megabytes().await?);
            (next, before) = (next + shape.sample_interval, handled);
        }
        Ok(())
    };
    let mut claim_times = Vec::new();
    let work = async { tokio::try_join!(send, sample) };
    let work = tokio::select! {
        work = timeout(shape.length + DRAIN_TIMEOUT, work) => work,
        Err(error) = probe(&store, &mut claim_times) => return Err(error),
        ended = &mut worker => return Err(format!("the worker ended early: {ended:?}").into()),
    };
    work.map_err(|_| format!("the run timed out; the ledger says {:?}", ledger.verify()))??;
    stop.cancel();
    worker.await??;
    ledger.verify()?;
    load.verify_finished(&store, ledger.handled()).await?;
    store.close().await;
    let mut millis = |share| quantile(&mut claim_times, share).as_secs_f32() * 1000.0;
    (run.claim_p99_ms, run.claim_max_ms) = (millis(0.99), millis(1.0));
    Ok(run)
}

/// Times claims from an empty queue. They wait whenever something locks the jobs' table, as a
/// vacuum does to truncate it. A stall delays only one claim, so it shows in the maximum but not the p99.
async fn probe(store: &BoxedStore, times: &mut Vec<Duration>) -> Result<Infallible> {
    let queue = store.queue("probe", QueueOpts::default())?;
    loop {
        let start = Instant::now();
        queue.claim_one("probe").await?;
        times.push(start.elapsed());
        sleep(PROBE_INTERVAL).await;
    }
}
