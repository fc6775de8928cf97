//! The work with graphile_worker. It cannot complete a running job in the handler's transaction.

use std::time::{Duration, SystemTime};

use graphile_worker::{
    IntoTaskHandlerResult, JobSpec, LocalQueueConfig, TaskHandler, WorkerContext, WorkerOptions,
    WorkerUtils,
};
use serde::{Deserialize, Serialize};
use sqlx::postgres::PgPoolOptions;
use sqlx::{PgPool, query, query_scalar};
use transactions_harness::{
    COUNT_ROWS, CREATE_ROWS, FILL, INSERT_ROW, Library, Result, Workload, progress,
};

const COUNT_JOBS: &str = "SELECT count(*) FROM graphile_worker._private_jobs";

/// Time in which the worker collects completed jobs for one commit.
const COMPLETION_DELAY: Duration = Duration::from_millis(1);

#[derive(Clone, Deserialize, Serialize)]
struct Mail {
    v: u8,
}

impl TaskHandler for Mail {
    const IDENTIFIER: &'static str = "mail";

    async fn run(self, _: WorkerContext) -> impl IntoTaskHandlerResult {
        progress::add(1);
    }
}

pub(crate) struct Graphile {
    pool: PgPool,
    utils: WorkerUtils,
}

fn options(pool: &PgPool) -> WorkerOptions {
    WorkerOptions::default()
        .pg_pool(pool.clone())
        .define_job::<Mail>()
}

impl Library for Graphile {
    async fn open(store: &str) -> Result<Self> {
        let pool = PgPoolOptions::new()
            .max_connections(crate::CONNECTIONS)
            .test_before_acquire(false)
            .connect_lazy(store)?;
        // `init` creates the schema. The worker does not run.
        let utils = options(&pool).init().await?.create_utils();
        Ok(Self { pool, utils })
    }

    async fn create(&self) -> Result<()> {
        query(CREATE_ROWS).execute(&self.pool).await?;
        Ok(())
    }

    async fn fill(&self, _: Workload) -> Result<()> {
        let spec = JobSpec::default();
        self.utils
            .add_jobs(&vec![(Mail { v: 1 }, &spec); FILL])
            .await?;
        Ok(())
    }

    async fn write(&self, _: Workload) -> Result<SystemTime> {
        let mut tx = self.pool.begin().await?;
        query(INSERT_ROW).execute(&mut *tx).await?;
        self.utils
            .clone()
            .with_executor(&mut *tx)
            .add_job(Mail { v: 1 }, JobSpec::default())
            .await?;
        let time = SystemTime::now();
        tx.commit().await?;
        Ok(time)
    }

    async fn work(&'static self, workload: Workload, slots: usize) -> Result<()> {
        if workload != Workload::Worker {
            return workload.unsupported();
        }
        let worker = options(&self.pool)
            .concurrency(slots)
            .local_queue(LocalQueueConfig::default())
            .complete_job_batch_delay(COMPLETION_DELAY)
            .init()
            .await?;
        let stop = async {
            progress::stopped().await;
            worker.request_shutdown();
        };
        Ok(tokio::join!(worker.run(), stop).0?)
    }

    async fn count_rows(&self) -> Result<i64> {
        Ok(query_scalar(COUNT_ROWS).fetch_one(&self.pool).await?)
    }

    async fn count_pending(&self, _: Workload) -> Result<i64> {
        Ok(query_scalar(COUNT_JOBS).fetch_one(&self.pool).await?)
    }
}
