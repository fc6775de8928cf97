//! The work with alkstore.

use std::time::SystemTime;

use alkstore::worker::{Done, Failure};
use alkstore::{EnqueueOpts, QueueOpts, StopToken, Store, Tx};
use alkstore_postgres::Postgres;
use alkstore_sqlite::Sqlite;
use sqlx::{Database, Pool, query, query_scalar};
use transactions_harness::{
    COUNT_ROWS, CREATE_ROWS, FILL, INSERT_ROW, Kind, Library, Result, Workload, progress,
};

use crate::pools;

const QUEUE: &str = "mail";
const STREAM: &str = "orders";
const CONSUMER: &str = "billing";

#[cfg(feature = "events")]
const INSERT_ROWS: &str =
    "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < $1)
    INSERT INTO business (v) SELECT 1 FROM n";

pub(crate) struct Ours<E, D: Database> {
    store: Store<E>,
    /// The application's own pool, for `join_tx`.
    pool: Pool<D>,
}

/// Implements the workloads for one engine. Generic code would need a bound for each SQL type.
macro_rules! implement {
    ($engine:ty, $driver:ty, $pool:path, $jobs:literal) => {
        impl Ours<$engine, $driver> {
            async fn insert_row<C>(tx: &mut Tx<$engine>, _: C, _: u8) -> Result<Done, Failure> {
                query(INSERT_ROW).execute(tx.connection()).await?;
                progress::add(1);
                Ok(Done)
            }

            #[cfg(feature = "events")]
            async fn insert_rows(
                tx: &mut Tx<$engine>,
                (): (),
                events: Vec<(alkstore::StreamEvent, u8)>,
            ) -> Result<Done, Failure> {
                query(INSERT_ROWS)
                    .bind(events.len() as i64)
                    .execute(tx.connection())
                    .await?;
                progress::add(events.len());
                Ok(Done)
            }
        }

        impl Library for Ours<$engine, $driver> {
            async fn open(store: &str) -> Result<Self> {
                Ok(Self {
                    store: Store::open(store).await?,
                    pool: $pool(store)?,
                })
            }

            async fn create(&self) -> Result<()> {
                query(CREATE_ROWS).execute(&self.pool).await?;
                Ok(())
            }

            async fn fill(&self, workload: Workload) -> Result<()> {
                if workload.kind() == Kind::Events {
                    self.store
                        .stream(STREAM)?
                        .publish_batch(&[(None, 1u8); FILL])
                        .await?;
                } else {
                    let queue = self.store.queue(QUEUE, QueueOpts::default())?;
                    queue
                        .enqueue_batch(&[1u8; FILL], EnqueueOpts::default())
                        .await?;
                }
                Ok(())
            }

            async fn write(&self, workload: Workload) -> Result<SystemTime> {
                let opts = EnqueueOpts::default();
                if matches!(workload, Workload::Join | Workload::StartJoin) {
                    let mut tx = self.pool.begin().await?;
                    query(INSERT_ROW).execute(&mut *tx).await?;
                    self.store
                        .join_tx(&mut tx)
                        .enqueue_tx(QUEUE, opts, &1)
                        .await?;
                    let time = SystemTime::now();
                    tx.commit().await?;
                    return Ok(time);
                }
                let mut tx = self.store.begin_tx().await?;
                query(INSERT_ROW).execute(tx.connection()).await?;
                match workload {
                    Workload::Enqueue | Workload::Start => {
                        tx.enqueue_tx(QUEUE, opts, &1).await?;
                    }
                    Workload::Publish => {
                        tx.publish_tx(STREAM, &1).await?;
                    }
                    #[cfg(feature = "events")]
                    Workload::Append => tx.append_tx(STREAM, None, &1).await?,
                    other => return other.unsupported(),
                }
                let time = SystemTime::now();
                tx.commit().await?;
                Ok(time)
            }

            async fn work(&'static self, workload: Workload, slots: usize) -> Result<()> {
                let queue = self.store.queue(QUEUE, QueueOpts::default())?.typed::<u8>();
                let stream = self.store.stream(STREAM)?;
                let worker = || self.store.worker("bench", ());
                let in_tx = || worker().queue_tx(&queue, slots, Self::insert_row);
                let plain = || {
                    worker().queue(&queue, slots, async |_, _| {
                        progress::add(1);
                        Ok(Done)
                    })
                };
                #[cfg(feature = "events")]
                let batch = alkstore::worker::ConsumerOpts::default().batch(crate::BATCH.into());
                let worker = match workload {
                    Workload::QueueTx => in_tx(),
                    #[cfg(feature = "prefetch-auto")]
                    Workload::QueueTxAuto => in_tx().prefetch_auto(),
                    Workload::Worker => plain(),
                    Workload::WorkerPrefetch => plain().prefetch(100),
                    #[cfg(feature = "prefetch-auto")]
                    Workload::WorkerAuto => plain().prefetch_auto(),
                    Workload::Consumer => worker().stream(&stream, CONSUMER, Self::insert_row),
                    #[cfg(feature = "events")]
                    Workload::ConsumerBatch => {
                        worker().stream_with(&stream, CONSUMER, batch, Self::insert_row)
                    }
                    #[cfg(feature = "events")]
                    Workload::ConsumerSet => {
                        worker().stream_batch(&stream, CONSUMER, batch, Self::insert_rows)
                    }
                    Workload::Start | Workload::StartJoin => {
                        worker().queue(&queue, slots, async |_, _| {
                            progress::print_start();
                            Ok(Done)
                        })
                    }
                    other => return other.unsupported(),
                };
                worker.run(stop_token()).await?;
                Ok(())
            }

            async fn count_rows(&self) -> Result<i64> {
                Ok(query_scalar(COUNT_ROWS).fetch_one(&self.pool).await?)
            }

            async fn count_pending(&self, workload: Workload) -> Result<i64> {
                let writes_events = matches!(workload, Workload::Publish | Workload::Append);
                if !writes_events && workload.kind() != Kind::Events {
                    let count = query_scalar(concat!("SELECT count(*) FROM ", $jobs));
                    return Ok(count.fetch_one(&self.pool).await?);
                }
                let stream = self.store.stream(STREAM)?;
                let (offset, mut count) = (stream.get_offset(CONSUMER).await?, 0);
                loop {
                    match stream.read_since(offset + count, 1000).await?.len() {
                        0 => return Ok(count),
                        events => count += i64::try_from(events)?,
                    }
                }
            }
        }
    };
}

implement!(Sqlite, sqlx::Sqlite, pools::sqlite, "__alkstore_jobs");
implement!(Postgres, sqlx::Postgres, pools::postgres, "alkstore.jobs");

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
