//! The code that the guide shows for an existing application.

use super::{App, Reindex, Welcome};

use std::sync::LazyLock;

use alkstore::{OnConflict, QueueDef, Store, engine::Offline};
use serde::{Serialize, de::DeserializeOwned};

static JOBS: LazyLock<Store<Offline>> = LazyLock::new(Store::offline);

pub(super) trait Task: Serialize + DeserializeOwned + Send + Sync + 'static {
    const QUEUE: QueueDef<Self>;
    const PRIORITY: i64 = 0;

    fn run(&self, app: App) -> impl Future<Output = anyhow::Result<()>> + Send;

    fn unique_key(&self) -> Option<String> {
        None
    }

    fn command(&self) -> alkstore::Result<String> {
        let queue = JOBS.queue_of(Self::QUEUE);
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
) -> AppWorker {
    let source = store
        .queue_of(T::QUEUE)
        .slots(SLOTS)
        .within(&shared.priority(T::PRIORITY))
        .run_limit(10 * MINUTE);
    worker.handle(source, |attempt, task: T| async move {
        task.run(attempt.state.clone())
            .await
            .map_err(Failure::with_causes)
    })
}

pub(super) fn worker(store: &Store<Postgres>, app: App) -> AppWorker {
    let shared = SharedSlots::new(SLOTS);
    let worker = store.worker("app", app);
    let worker = register::<Welcome>(worker, store, &shared);
    register::<Reindex>(worker, store, &shared)
}

/// Returns `None` if the shutdown comes first.
async fn open(url: &str, stop: &StopToken) -> Result<Option<Store<Postgres>>> {
    // A running worker reconnects by itself, but `open` fails while the
    // database is down.
    loop {
        let options = PostgresOptions::new().migrate(Migrate::Check);
        let opened = tokio::select! {
            opened = options.open(url) => opened,
            () = stop.cancelled() => return Ok(None),
        };
        match opened {
            Err(error) if error.is_transient() => {
                tracing::warn!("waiting for the database: {error:#}");
            }
            opened => return Ok(Some(Store::new(opened?))),
        }
        tokio::time::sleep(SECOND).await;
    }
}

pub(super) async fn run_jobs(url: &str, app: App, stop: StopToken) -> Result<()> {
    if let Some(store) = open(url, &stop).await? {
        worker(&store, app).run(stop).await?;
        store.close().await;
    }
    Ok(())
}

pub(super) async fn serve(
    listener: tokio::net::TcpListener,
    routes: axum::Router,
    url: &str,
    app: App,
    stop: StopToken,
) -> anyhow::Result<()> {
    let server = axum::serve(listener, routes);
    let server = server.with_graceful_shutdown(stop.cancelled());
    // Spawn the server, so that it answers while we wait for the database.
    let server = tokio::spawn(server.into_future());
    let Some(store) = open(url, &stop).await? else {
        return Ok(server.await??);
    };
    let server = async { server.await? };
    worker(&store, app).run_beside(server, stop).await??;
    store.close().await;
    Ok(())
}
