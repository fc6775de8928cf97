//! apalis on Postgres.

use apalis::layers::WorkerBuilderExt;
use apalis::prelude::{BackendExt, ParallelizeExt, TaskSink, WorkerBuilder};
use apalis_postgres::{Config, PostgresStorage, Pubsub};
use peer_harness::{Caller, Handler, PAYLOAD, Peer, Result, Workers, Workload};
use sqlx::PgPool;
use sqlx::postgres::PgPoolOptions;

use crate::{VERSION, WORKLOADS, handle, rearmed, worker_name};

pub(crate) struct Apalis(PgPool);

pub(crate) struct Task(PostgresStorage<String>);

impl Peer for Apalis {
    const NAME: &'static str = "apalis";
    const VERSION: &'static str = VERSION;
    const WORKLOADS: &'static [Workload] = WORKLOADS;
    const CLAIMS_ONLY_IN_WORKERS: bool = true;

    type Caller = Task;

    async fn open(store: &str, tasks: usize) -> Result<Self> {
        // One connection for each task, and one for the worker.
        let pool = PgPoolOptions::new()
            .max_connections(u32::try_from(tasks)? + 1)
            .connect(store)
            .await?;
        PostgresStorage::setup(&pool).await?;
        Ok(Self(pool))
    }

    async fn caller(&self, _number: usize) -> Result<Task> {
        Ok(Task(PostgresStorage::new(&self.0)))
    }

    async fn work(&self, workers: Workers, handler: Handler) -> Result<()> {
        // By default, the name of the queue is the type of the payload.
        let config = Config::default().queue(std::any::type_name::<String>());
        let notifications = Pubsub::new(self.0.clone(), config.queue.to_string());
        let storage = PostgresStorage::<String>::new(&self.0).with_config(config);
        let worker = WorkerBuilder::new(worker_name())
            .backend(storage.poll_with_stream(rearmed(notifications)))
            .data(handler)
            .concurrency(workers.slots)
            .parallelize(tokio::spawn)
            .build(handle);
        tokio::spawn(worker.run()).await??;
        Err("the worker stopped".into())
    }

    async fn count_jobs(&self) -> Result<i64> {
        let count = "SELECT count(*) FROM apalis.jobs WHERE status <> 'Done'";
        Ok(sqlx::query_scalar(count).fetch_one(&self.0).await?)
    }
}

impl Caller for Task {
    async fn enqueue(&mut self) -> Result<()> {
        self.0.push(PAYLOAD.to_owned()).await?;
        Ok(())
    }

    async fn enqueue_for_idle_worker(&mut self, payload: String) -> Result<()> {
        self.0.push(payload).await?;
        Ok(())
    }

    async fn enqueue_batch(&mut self, jobs: usize) -> Result<()> {
        self.0.push_bulk(vec![PAYLOAD.to_owned(); jobs]).await?;
        Ok(())
    }
}
