//! The work with riverqueue.

use std::time::{Duration, SystemTime};

use riverqueue::migrate::PostgresMigrator;
use riverqueue::{BoxError, Client, Job, JobArgs, QueueConfig, WorkContext, WorkOutcome, Workers};
use serde::{Deserialize, Serialize};
use sqlx::postgres::PgPoolOptions;
use sqlx::{PgPool, query, query_scalar};
use transactions_harness::{
    COUNT_ROWS, CREATE_ROWS, FILL, INSERT_ROW, Library, Result, Workload, progress,
};

const COUNT_JOBS: &str = "SELECT count(*) FROM river_job WHERE state <> 'completed'";

/// Minimum time between two fetches, set to the smallest allowed value.
const COOLDOWN: Duration = Duration::from_millis(1);

#[derive(Clone, Debug, Deserialize, Serialize, JobArgs)]
#[river(kind = "mail")]
struct Mail {
    v: u8,
}

pub(crate) struct River {
    pool: PgPool,
    client: Client,
}

impl Library for River {
    async fn open(store: &str) -> Result<Self> {
        let pool = PgPoolOptions::new()
            .max_connections(crate::CONNECTIONS)
            .test_before_acquire(false)
            .connect_lazy(store)?;
        let client = Client::builder(pool.clone())
            .allow_unregistered_job_kinds()
            .build()?;
        Ok(Self { pool, client })
    }

    async fn create(&self) -> Result<()> {
        PostgresMigrator::new(self.pool.clone())
            .migrate_up()
            .await?;
        query(CREATE_ROWS).execute(&self.pool).await?;
        Ok(())
    }

    async fn fill(&self, _: Workload) -> Result<()> {
        self.client.insert_many(vec![Mail { v: 1 }; FILL]).await?;
        Ok(())
    }

    async fn write(&self, _: Workload) -> Result<SystemTime> {
        let mut tx = self.pool.begin().await?;
        query(INSERT_ROW).execute(&mut *tx).await?;
        self.client.insert(Mail { v: 1 }).tx(&mut tx).await?;
        let time = SystemTime::now();
        tx.commit().await?;
        Ok(time)
    }

    async fn work(&'static self, workload: Workload, slots: usize) -> Result<()> {
        let mut workers = Workers::new();
        workers.add_fn(move |context: WorkContext, _: Job<Mail>| async move {
            if workload == Workload::QueueTx {
                let mut tx = self.pool.begin().await?;
                query(INSERT_ROW).execute(&mut *tx).await?;
                context.job_complete_tx(&mut tx).await?;
                tx.commit().await?;
            }
            progress::add(1);
            Ok::<_, BoxError>(WorkOutcome::Complete)
        })?;
        let queue = QueueConfig::new(slots).with_fetch_cooldown(COOLDOWN);
        let client = Client::builder(self.pool.clone())
            .workers(workers)
            .queue("default", queue)
            .build()?;
        let mut running = client.start()?;
        progress::stopped().await;
        Ok(running.stop().await?)
    }

    async fn count_rows(&self) -> Result<i64> {
        Ok(query_scalar(COUNT_ROWS).fetch_one(&self.pool).await?)
    }

    async fn count_pending(&self, _: Workload) -> Result<i64> {
        Ok(query_scalar(COUNT_JOBS).fetch_one(&self.pool).await?)
    }
}
