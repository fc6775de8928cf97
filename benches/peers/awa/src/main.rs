//! awa on Postgres. Its workers pass jobs to a handler.

#![forbid(unsafe_code)]

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use awa::model::insert::params_with;
use awa::{
    Client, InsertOpts, JobArgs, JobResult, QueueConfig, QueueStorage, QueueStorageConfig,
    insert_with, migrations,
};
use peer_harness::{Arguments, Caller, Handler, PAYLOAD, Peer, Result, Workers, Workload};
use serde::{Deserialize, Serialize};
use sqlx::PgPool;
use sqlx::postgres::PgPoolOptions;
use tokio::runtime::Handle;
use tokio::task::block_in_place;

/// Queue of the jobs.
const QUEUE: &str = "mail";

/// Connections beyond one for each task: for the maintenance, and a listener for each queue.
const FURTHER_CONNECTIONS: u32 = 30;

#[derive(Debug, Deserialize, Serialize, JobArgs)]
struct Mail {
    text: String,
}

impl Mail {
    fn new() -> Self {
        Self {
            text: PAYLOAD.to_owned(),
        }
    }
}

struct Awa {
    pool: PgPool,
    storage: Arc<QueueStorage>,
}

struct Task {
    pool: PgPool,
    storage: Arc<QueueStorage>,
}

impl Peer for Awa {
    const NAME: &'static str = "awa";
    const VERSION: &'static str = "0.6.9";
    const WORKLOADS: &'static [Workload] = &[
        Workload::Enqueue,
        Workload::EnqueueBatch,
        Workload::ClaimAck,
        Workload::ClaimWithReadyBehind,
        Workload::Worker,
        Workload::WorkerSleep,
        Workload::Trickle,
        Workload::WorkerIdle,
    ];
    const CLAIMS_ONLY_IN_WORKERS: bool = true;

    type Caller = Task;

    async fn open(store: &str, tasks: usize) -> Result<Self> {
        let pool = PgPoolOptions::new()
            .max_connections(u32::try_from(tasks)? + FURTHER_CONNECTIONS)
            .connect(store)
            .await?;
        let storage = QueueStorage::new(QueueStorageConfig::default())?;
        // The future is not `Send`, so this thread has to wait for it.
        block_in_place(|| Handle::current().block_on(set_up(&pool, &storage)))?;
        Ok(Self {
            pool,
            storage: Arc::new(storage),
        })
    }

    async fn caller(&self, _number: usize) -> Result<Task> {
        Ok(Task {
            pool: self.pool.clone(),
            storage: self.storage.clone(),
        })
    }

    async fn work(&self, workers: Workers, handler: Handler) -> Result<()> {
        let mut builder = Client::builder(self.pool.clone());
        for name in workers.queue_names(QUEUE) {
            let config = QueueConfig {
                max_workers: u32::try_from(workers.slots)?,
                // Jobs without a deadline have a faster path, which the library's own benchmark
                // measures.
                deadline_duration: Duration::ZERO,
                ..QueueConfig::default()
            };
            builder = builder.queue(name, config);
        }
        let client = builder
            .register::<Mail, _, _>(move |mail: Mail, _context| {
                let handler = handler.clone();
                async move {
                    handler.report_start(&mail.text);
                    handler.run().await;
                    Ok(JobResult::Completed)
                }
            })
            .build()?;
        client.start().await?;
        pending().await
    }

    async fn count_jobs(&self) -> Result<i64> {
        let counts = self.storage.queue_counts(&self.pool, QUEUE).await?;
        Ok(counts.available + counts.running)
    }
}

/// Creates the schema, and switches to the storage that a worker would switch to at its first start.
async fn set_up(pool: &PgPool, storage: &QueueStorage) -> Result<()> {
    migrations::run(pool).await?;
    storage.install(pool).await?;
    Ok(())
}

/// Returns the options of a job.
fn options() -> InsertOpts {
    InsertOpts {
        queue: QUEUE.to_owned(),
        ..InsertOpts::default()
    }
}

impl Caller for Task {
    async fn enqueue(&mut self) -> Result<()> {
        insert_with(&self.pool, &Mail::new(), options()).await?;
        Ok(())
    }

    async fn enqueue_for_idle_worker(&mut self, text: String) -> Result<()> {
        insert_with(&self.pool, &Mail { text }, options()).await?;
        Ok(())
    }

    async fn enqueue_batch(&mut self, jobs: usize) -> Result<()> {
        let job = params_with(&Mail::new(), options())?;
        let jobs = vec![job; jobs];
        self.storage.enqueue_params_copy(&self.pool, &jobs).await?;
        Ok(())
    }
}

fn main() {
    peer_harness::main::<Awa>(Arguments::from_command_line());
}
