//! The work with alkstore.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::SystemTime;

use alkstore::worker::{Done, Failure};
use alkstore::{Engine, Policy, QueueOpts, StopToken, Store, Tx, TypedQueue, TypedStream};
use alkstore_postgres::Postgres;
use alkstore_sqlite::{Sqlite, SqliteOptions, Synchronous};
use sqlx::{Database, Pool, query, query_scalar};
use transactions_harness::{
    COUNT_ROWS, CREATE_ROWS, FILL, INSERT_ROW, Kind, Library, Result, Workload, progress,
};

use crate::{pools, sources};

const QUEUE: &str = "mail";
const STREAM: &str = "orders";
/// Names of the consumers. Most workloads only run the first.
pub(crate) const CONSUMERS: [&str; 4] = ["billing", "shipping", "search", "audit"];

/// A concurrency limit far above the worker's slots.
const LIMIT: i64 = 1000;

const INSERT_ROWS: &str =
    "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < $1)
    INSERT INTO business (v) SELECT 1 FROM n";

/// The application's part of a handler.
pub(crate) trait Business: Engine {
    /// Inserts rows with one statement, and counts them.
    fn insert_rows(
        tx: &mut Tx<Self>,
        rows: usize,
    ) -> impl Future<Output = Result<Done, Failure>> + Send;
}

pub(crate) struct Ours<E, D: Database> {
    store: Store<E>,
    queue: TypedQueue<E, u8>,
    stream: TypedStream<E, u8>,
    /// The application's own pool, for `join_tx`.
    pool: Pool<D>,
    filled_jobs: AtomicUsize,
}

/// Implements the workloads for one engine. Generic code would need a bound for each SQL type.
macro_rules! implement {
    ($engine:ty, $driver:ty, $open:path, $pool:path, $jobs:literal) => {
        impl Business for $engine {
            async fn insert_rows(tx: &mut Tx<Self>, rows: usize) -> Result<Done, Failure> {
                let insert = match rows {
                    1 => query(INSERT_ROW),
                    _ => query(INSERT_ROWS).bind(rows as i64),
                };
                insert.execute(tx.connection()).await?;
                progress::add(rows);
                Ok(Done)
            }
        }

        impl Library for Ours<$engine, $driver> {
            async fn open(store: &str) -> Result<Self> {
                let opened = $open(store).await?;
                Ok(Self {
                    queue: opened.queue(QUEUE, QueueOpts::default())?.typed(),
                    stream: opened.stream(STREAM)?.typed(),
                    store: opened,
                    pool: $pool(store)?,
                    filled_jobs: AtomicUsize::new(0),
                })
            }

            async fn create(&self) -> Result<()> {
                query(CREATE_ROWS).execute(&self.pool).await?;
                Ok(())
            }

            async fn fill(&self, workload: Workload) -> Result<()> {
                let payloads = [1; FILL];
                if workload.kind() == Kind::Events {
                    self.stream.each(&payloads).send().await?;
                    return Ok(());
                }
                let mut jobs = self.queue.each(&payloads);
                if workload.has_groups() {
                    self.queue
                        .set_policy(Policy::default().group_limit(1))
                        .await?;
                    jobs = jobs.group_by(|_| {
                        let position = self.filled_jobs.fetch_add(1, Ordering::Relaxed);
                        workload.group_of(position).unwrap_or_default().to_string()
                    });
                } else if workload == Workload::WorkerLimit {
                    self.queue
                        .set_policy(Policy::default().limit(LIMIT))
                        .await?;
                }
                jobs.send().await?;
                Ok(())
            }

            async fn write(&self, workload: Workload) -> Result<SystemTime> {
                if matches!(workload, Workload::Send | Workload::StartSend) {
                    let time = SystemTime::now();
                    self.queue.job(&1).send().await?;
                    return Ok(time);
                }
                if matches!(workload, Workload::Join | Workload::StartJoin) {
                    let mut tx = self.pool.begin().await?;
                    query(INSERT_ROW).execute(&mut *tx).await?;
                    self.queue
                        .job(&1)
                        .send_tx(&mut self.store.join_tx(&mut tx))
                        .await?;
                    let time = SystemTime::now();
                    tx.commit().await?;
                    return Ok(time);
                }
                let mut tx = self.store.begin_tx().await?;
                query(INSERT_ROW).execute(tx.connection()).await?;
                match workload {
                    Workload::Enqueue | Workload::Start => {
                        self.queue.job(&1).send_tx(&mut tx).await?;
                    }
                    Workload::Event => self.stream.event(&1).send_tx(&mut tx).await?,
                    other => return other.unsupported(),
                }
                let time = SystemTime::now();
                tx.commit().await?;
                Ok(time)
            }

            async fn work(&'static self, workload: Workload, slots: usize) -> Result<()> {
                match workload {
                    Workload::ClaimAck => {
                        return progress::repeat(slots, || claim_and_ack(&self.queue)).await;
                    }
                    Workload::Read => return progress::repeat(slots, || read(&self.queue)).await,
                    _ => {}
                }
                let worker = self.store.worker("bench", ());
                let worker = sources::register(worker, &self.queue, &self.stream, workload, slots)?;
                worker.run(stop_token()).await?;
                Ok(())
            }

            async fn count_rows(&self) -> Result<i64> {
                Ok(query_scalar(COUNT_ROWS).fetch_one(&self.pool).await?)
            }

            async fn count_pending(&self, workload: Workload) -> Result<i64> {
                let writes_events = workload == Workload::Event;
                if !writes_events && workload.kind() != Kind::Events {
                    let count = query_scalar(concat!("SELECT count(*) FROM ", $jobs));
                    return Ok(count.fetch_one(&self.pool).await?);
                }
                let stream = self.store.stream(STREAM)?;
                let (offset, mut count) = (stream.get_offset(CONSUMERS[0]).await?, 0);
                let mut handled_by_others = 0;
                for consumer in &CONSUMERS[1..] {
                    handled_by_others += stream.get_offset(consumer).await?;
                }
                loop {
                    match stream.read_since(offset + count, 1000).await?.len() {
                        0 => return Ok(count - handled_by_others),
                        events => count += i64::try_from(events)?,
                    }
                }
            }
        }
    };
}

implement!(
    Sqlite,
    sqlx::Sqlite,
    open_sqlite,
    pools::sqlite,
    "__alkstore_jobs"
);
implement!(
    Postgres,
    sqlx::Postgres,
    Store::<Postgres>::open,
    pools::postgres,
    "alkstore.jobs"
);

/// Opens a store with the default options. The build for `--before` asks for the same durability,
/// because older releases had another default.
async fn open_sqlite(file: &str) -> Result<Store<Sqlite>> {
    let options = match env!("CARGO_PKG_NAME") {
        "transactions-before" => SqliteOptions::new().synchronous(Synchronous::Full),
        _ => SqliteOptions::new(),
    };
    Ok(Store::new(options.open(file).await?))
}

async fn claim_and_ack<E: Engine>(queue: &TypedQueue<E, u8>) -> Result<usize> {
    match queue.claim_one("bench").await? {
        Some(job) => Ok(job.ack().await?.into()),
        None => Ok(0),
    }
}

async fn read<E: Engine>(queue: &TypedQueue<E, u8>) -> Result<usize> {
    queue.get_job(1).await?.ok_or("the first job is missing")?;
    Ok(1)
}

/// Returns a token that is cancelled at the end of the measurement.
fn stop_token() -> StopToken {
    let token = StopToken::new();
    let stop = token.clone();
    tokio::spawn(async move {
        progress::stopped().await;
        stop.cancel();
    });
    token
}
