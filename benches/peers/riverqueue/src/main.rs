//! riverqueue on SQLite and Postgres. Its workers pass jobs to a handler.

#![forbid(unsafe_code)]

use std::time::Duration;

use peer_harness::{
    Arguments, COUNT_ROWS, CREATE_ROWS, Caller, Handler, INSERT_ROW, Json, Peer, Result, Workers,
    Workload, payload, payloads,
};
use riverqueue::database::begin_sqlite_write;
use riverqueue::migrate::{PostgresMigrator, SqliteMigrator};
use riverqueue::sqlx::postgres::PgPoolOptions;
use riverqueue::sqlx::sqlite::{
    SqliteConnectOptions, SqliteJournalMode, SqlitePoolOptions, SqliteSynchronous,
};
use riverqueue::sqlx::{PgPool, SqlitePool, query, query_scalar};
use riverqueue::{
    BoxError, Client, ClientBuilder, Job, JobArgs, QueueConfig, WorkContext, WorkOutcome,
};
use serde::{Deserialize, Serialize};

/// Minimum time between two fetches of a worker, and between two notifications for idle workers,
/// set to the smallest allowed value. With the default of 100 ms, a worker whose jobs take no time
/// would be idle.
const COOLDOWN: Duration = Duration::from_millis(1);

const COUNT_JOBS: &str = "SELECT count(*) FROM river_job WHERE state <> 'completed'";

#[derive(Clone, Debug, Deserialize, Serialize, JobArgs)]
#[river(kind = "mail")]
struct Mail {
    body: Json,
}

impl Mail {
    fn new(body: &Json) -> Self {
        Self { body: body.clone() }
    }
}

#[derive(Clone)]
enum River {
    Postgres(PgPool),
    Sqlite(SqlitePool),
}

impl River {
    async fn with(store: &str, tasks: usize, synchronous: SqliteSynchronous) -> Result<Self> {
        // One connection for each task, and some for the worker.
        let connections = u32::try_from(tasks)? + 4;
        if store.contains("://") {
            let pool = PgPoolOptions::new()
                .max_connections(connections)
                .connect(store)
                .await?;
            PostgresMigrator::new(pool.clone()).migrate_up().await?;
            return Ok(Self::Postgres(pool));
        }
        let options = SqliteConnectOptions::new()
            .filename(store)
            .create_if_missing(true)
            .journal_mode(SqliteJournalMode::Wal)
            .synchronous(synchronous)
            .busy_timeout(Duration::from_secs(60));
        let pool = SqlitePoolOptions::new()
            .max_connections(connections)
            .connect_with(options)
            .await?;
        SqliteMigrator::new(pool.clone()).migrate_up().await?;
        Ok(Self::Sqlite(pool))
    }

    fn sqlite(&self) -> Result<&SqlitePool> {
        match self {
            Self::Postgres(_) => Err("this workload only runs on SQLite".into()),
            Self::Sqlite(pool) => Ok(pool),
        }
    }

    fn builder(&self) -> ClientBuilder {
        match self {
            Self::Postgres(pool) => Client::builder(pool.clone()),
            Self::Sqlite(pool) => Client::builder(pool.clone()),
        }
    }
}

struct Task {
    river: River,
    client: Client,
    /// Sends a notification for each job.
    prompt_client: Client,
}

impl Peer for River {
    const NAME: &'static str = "riverqueue";
    const VERSION: &'static str = "0.5.0";
    const WORKLOADS: &'static [Workload] = &[
        Workload::Enqueue,
        Workload::EnqueueBatch,
        Workload::EnqueueWithRow,
        Workload::ClaimAck,
        Workload::ClaimWithReadyBehind,
        Workload::Worker,
        Workload::Trickle,
        Workload::WorkerIdle,
    ];
    const CLAIMS_ONLY_IN_WORKERS: bool = true;
    const SUPPORTS_FULL_DURABILITY: bool = true;
    const SUPPORTS_OBJECTS: bool = true;

    type Caller = Task;

    async fn open(store: &str, tasks: usize) -> Result<Self> {
        Self::with(store, tasks, SqliteSynchronous::Normal).await
    }

    async fn open_full(store: &str, tasks: usize) -> Result<Self> {
        Self::with(store, tasks, SqliteSynchronous::Full).await
    }

    async fn caller(&self, _number: usize) -> Result<Task> {
        let builder = || self.builder().allow_unregistered_job_kinds();
        Ok(Task {
            river: self.clone(),
            client: builder().build()?,
            prompt_client: builder().fetch_cooldown(COOLDOWN).build()?,
        })
    }

    async fn work(&self, workers: Workers, handler: Handler) -> Result<()> {
        let mut registered = riverqueue::Workers::new();
        registered.add_fn(move |_context: WorkContext, job: Job<Mail>| {
            let handler = handler.clone();
            async move {
                handler.report_start(job.args.body.as_str().unwrap_or_default());
                handler.run().await;
                Ok::<_, BoxError>(WorkOutcome::Complete)
            }
        })?;
        let mut builder = self.builder().workers(registered);
        for name in workers.queue_names("default") {
            let queue = QueueConfig::new(workers.slots).with_fetch_cooldown(COOLDOWN);
            builder = builder.queue(name, queue);
        }
        builder.build()?.start()?.wait().await?;
        Err("the client stopped".into())
    }

    async fn count_jobs(&self) -> Result<i64> {
        Ok(match self {
            Self::Postgres(pool) => query_scalar(COUNT_JOBS).fetch_one(pool).await?,
            Self::Sqlite(pool) => query_scalar(COUNT_JOBS).fetch_one(pool).await?,
        })
    }

    async fn create_rows(&self) -> Result<()> {
        query(CREATE_ROWS).execute(self.sqlite()?).await?;
        Ok(())
    }

    async fn count_rows(&self) -> Result<i64> {
        Ok(query_scalar(COUNT_ROWS).fetch_one(self.sqlite()?).await?)
    }
}

impl Caller for Task {
    async fn enqueue(&mut self) -> Result<()> {
        self.client.insert(Mail::new(payload())).await?;
        Ok(())
    }

    async fn enqueue_for_idle_worker(&mut self, text: String) -> Result<()> {
        self.prompt_client
            .insert(Mail { body: text.into() })
            .await?;
        Ok(())
    }

    async fn enqueue_with_row(&mut self) -> Result<()> {
        let mut tx = begin_sqlite_write(self.river.sqlite()?).await?;
        query(INSERT_ROW).execute(&mut *tx).await?;
        self.client.insert(Mail::new(payload())).tx(&mut tx).await?;
        Ok(tx.commit().await?)
    }

    async fn enqueue_batch(&mut self, jobs: usize) -> Result<()> {
        let jobs: Vec<_> = payloads(jobs).into_iter().map(Mail::new).collect();
        self.client.insert_many(jobs).await?;
        Ok(())
    }
}

fn main() {
    peer_harness::main::<River>(Arguments::from_command_line());
}
