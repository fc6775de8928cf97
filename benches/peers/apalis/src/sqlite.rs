//! apalis on SQLite.

use std::time::Duration;

use apalis::layers::WorkerBuilderExt;
use apalis::prelude::{BackendExt, ParallelizeExt, TaskSink, WorkerBuilder};
use apalis_sqlite::queries::push_tasks;
use apalis_sqlite::{Config, SqliteStorage, SqliteTask};
use peer_harness::{
    COUNT_ROWS, CREATE_ROWS, Caller, Handler, INSERT_ROW, PAYLOAD, Peer, Result, Workers, Workload,
};
use sqlx::sqlite::{SqliteConnectOptions, SqliteJournalMode, SqlitePoolOptions, SqliteSynchronous};
use sqlx::{SqliteConnection, SqlitePool};

use crate::{VERSION, WORKLOADS, handle, rearmed, worker_name};

/// Interval at which an idle worker checks for jobs. The library has no default: without a strategy,
/// an idle worker checks only every 30 seconds.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

pub(crate) struct Apalis(SqlitePool);

pub(crate) struct Task(SqliteStorage<String>, SqlitePool);

impl Apalis {
    /// Opens a pool with the same durability as the other libraries, and runs the migrations. The
    /// library's own setup would set `synchronous=OFF` on one connection of the pool.
    async fn with(store: &str, tasks: usize, synchronous: SqliteSynchronous) -> Result<Self> {
        let options = SqliteConnectOptions::new()
            .filename(store)
            .create_if_missing(true)
            .journal_mode(SqliteJournalMode::Wal)
            .synchronous(synchronous)
            .busy_timeout(Duration::from_secs(60));
        let pool = SqlitePoolOptions::new()
            .max_connections(u32::try_from(tasks)? + 1)
            .connect_with(options)
            .await?;
        SqliteStorage::migrations().run(&pool).await?;
        Ok(Self(pool))
    }
}

impl Peer for Apalis {
    const NAME: &'static str = "apalis";
    const VERSION: &'static str = VERSION;
    const WORKLOADS: &'static [Workload] = WORKLOADS;
    const CLAIMS_ONLY_IN_WORKERS: bool = true;
    const SUPPORTS_FULL_DURABILITY: bool = true;

    type Caller = Task;

    async fn open(store: &str, tasks: usize) -> Result<Self> {
        Self::with(store, tasks, SqliteSynchronous::Normal).await
    }

    async fn open_full(store: &str, tasks: usize) -> Result<Self> {
        Self::with(store, tasks, SqliteSynchronous::Full).await
    }

    async fn caller(&self, _number: usize) -> Result<Task> {
        Ok(Task(SqliteStorage::new(&self.0), self.0.clone()))
    }

    async fn work(&self, workers: Workers, handler: Handler) -> Result<()> {
        // By default, the name of the queue is the type of the payload.
        let config = Config::default().queue(std::any::type_name::<String>());
        let storage = SqliteStorage::<String>::new(&self.0).with_config(config);
        let mut interval = tokio::time::interval(POLL_INTERVAL);
        interval.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let ticks = futures::stream::poll_fn(move |context| interval.poll_tick(context).map(Some));
        let worker = WorkerBuilder::new(worker_name())
            .backend(storage.poll_with_stream(rearmed(ticks)))
            .data(handler)
            .concurrency(workers.slots)
            .parallelize(tokio::spawn)
            .build(handle);
        tokio::spawn(worker.run()).await??;
        Err("the worker stopped".into())
    }

    async fn count_jobs(&self) -> Result<i64> {
        let count = "SELECT count(*) FROM Jobs WHERE status <> 'Done'";
        Ok(sqlx::query_scalar(count).fetch_one(&self.0).await?)
    }

    async fn create_rows(&self) -> Result<()> {
        sqlx::query(CREATE_ROWS).execute(&self.0).await?;
        Ok(())
    }

    async fn count_rows(&self) -> Result<i64> {
        Ok(sqlx::query_scalar(COUNT_ROWS).fetch_one(&self.0).await?)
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

    async fn enqueue_with_row(&mut self) -> Result<()> {
        // `push_tasks` takes encoded payloads.
        let jobs = [SqliteTask::new(format!("\"{PAYLOAD}\"").into_bytes())];
        let mut tx = self.1.begin().await?;
        sqlx::query(INSERT_ROW).execute(&mut *tx).await?;
        push_tasks::<SqliteConnection>(&mut tx, std::any::type_name::<String>(), &jobs).await?;
        Ok(tx.commit().await?)
    }

    async fn enqueue_batch(&mut self, jobs: usize) -> Result<()> {
        self.0.push_bulk(vec![PAYLOAD.to_owned(); jobs]).await?;
        Ok(())
    }
}
