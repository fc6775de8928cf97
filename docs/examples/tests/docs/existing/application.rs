//! The code that the guide shows for an existing application.

use super::{App, Reindex, Welcome};

use std::sync::LazyLock;

use alkstore::{DAY, OnConflict, QueueOpts, Store, engine::Offline};
use serde::{Serialize, de::DeserializeOwned};

static JOBS: LazyLock<Store<Offline>> = LazyLock::new(Store::offline);

pub(super) trait Task: Serialize + DeserializeOwned + Send + Sync + 'static {
    const NAME: &'static str;
    const PRIORITY: i64 = 0;

    fn run(&self, app: App) -> impl Future<Output = anyhow::Result<()>> + Send;

    fn options() -> QueueOpts {
        QueueOpts::default().retry_for(DAY)
    }

    fn unique_key(&self) -> Option<String> {
        None
    }

    fn command(&self) -> alkstore::Result<String> {
        let queue = JOBS.queue(Self::NAME, Self::options())?.typed::<Self>();
        match self.unique_key() {
            Some(key) => {
                queue.job(self).unique(&key, OnConflict::RunAgain).command()
            }
            None => queue.job(self).command(),
        }
    }
}

pub(super) async fn enqueue(
    task: &impl Task,
    db: &mut sqlx::PgConnection,
) -> anyhow::Result<()> {
    sqlx::query(alkstore_postgres::APPLY)
        .bind(task.command()?)
        .execute(db)
        .await?;
    Ok(())
}

use alkstore::worker::{Failure, SharedSlots, Worker};
use alkstore::{MINUTE, Migrate, Result, SECOND, StopToken};
use alkstore_postgres::{Postgres, PostgresOptions};

const SLOTS: usize = 5;
type AppWorker = Worker<Postgres, App>;

fn register<T: Task>(
    worker: AppWorker,
    store: &Store<Postgres>,
    shared: &SharedSlots,
) -> Result<AppWorker> {
    let queue = store.queue(T::NAME, T::options())?.typed::<T>();
    let source = queue
        .slots(SLOTS)
        .within(&shared.priority(T::PRIORITY))
        .run_limit(10 * MINUTE);
    Ok(worker.handle(source, |attempt, task: T| async move {
        task.run(attempt.state.clone())
            .await
            .map_err(Failure::with_causes)
    }))
}

pub(super) fn worker(store: &Store<Postgres>, app: App) -> Result<AppWorker> {
    let shared = SharedSlots::new(SLOTS);
    let worker = store.worker("app", app);
    let worker = register::<Welcome>(worker, store, &shared)?;
    register::<Reindex>(worker, store, &shared)
}

pub(super) async fn run_jobs(url: &str, app: App, stop: StopToken) -> Result<()> {
    // A running worker reconnects by itself, but `open` fails while the
    // database is down.
    let store = loop {
        let options = PostgresOptions::new().migrate(Migrate::Check);
        let opened = tokio::select! {
            opened = options.open(url) => opened,
            () = stop.cancelled() => return Ok(()),
        };
        match opened {
            Err(error) if error.is_transient() => {
                tracing::warn!("waiting for the database: {error:#}");
            }
            opened => break Store::new(opened?),
        }
        tokio::time::sleep(SECOND).await;
    };
    let result = worker(&store, app)?.run(stop).await;
    store.close().await;
    result.map(drop)
}

pub(super) async fn serve(
    listener: tokio::net::TcpListener,
    routes: axum::Router,
    jobs: impl AsyncFnOnce(StopToken) -> Result<()>,
    shutdown: StopToken,
) -> anyhow::Result<()> {
    let stop_jobs = StopToken::new();
    let requests = async {
        let signal = shutdown.clone();
        let server = axum::serve(listener, routes)
            .with_graceful_shutdown(async move { signal.cancelled().await });
        let deadline = async {
            shutdown.cancelled().await;
            tokio::time::sleep(5 * SECOND).await;
        };
        tokio::select! {
            result = server => result?,
            () = deadline => tracing::warn!("shutting down with open responses"),
        }
        stop_jobs.cancel();
        anyhow::Ok(())
    };
    let jobs = async { Ok(jobs(stop_jobs.clone()).await?) };
    tokio::try_join!(requests, jobs)?;
    Ok(())
}
