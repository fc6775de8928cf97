//! Measures one case of dbos, duroxide or underway.

#![forbid(unsafe_code)]

#[path = "../../measure.rs"]
mod measure;

use std::sync::Arc;
use std::time::Duration;

use duroxide::providers::Provider;
use duroxide::providers::sqlite::SqliteProvider;
use duroxide::runtime::registry::ActivityRegistry;
use duroxide::runtime::{Runtime, RuntimeOptions};
use duroxide::{OrchestrationContext, OrchestrationRegistry};
use measure::{Case, Result, STEPS, step};
use sqlx::postgres::PgPoolOptions;
use sqlx::{PgPool, query_scalar};
use tokio::sync::RwLock;
use underway::{Job, To};

#[tokio::main(worker_threads = 2)]
async fn main() -> Result<()> {
    let (library, case) = Case::from_command_line()?;
    match library.as_str() {
        "dbos" => dbos(&case).await,
        "duroxide" => duroxide(&case).await,
        "underway" => underway(&case).await,
        _ => Err(format!("unknown library {library}").into()),
    }
}

async fn counts(pool: &PgPool, sql: &str, expected: u64) -> Result<bool> {
    Ok(query_scalar::<_, i64>(sql).fetch_one(pool).await? == i64::try_from(expected)?)
}

async fn dbos(case: &Case) -> Result<()> {
    const DONE: &str = "SELECT count(*) FROM dbos.workflow_status WHERE status = 'SUCCESS'";
    // Its polls begin within a second and a second apart, and each pause is 0.9 of the last.
    const SETTLING: Duration = Duration::from_millis(10_500);
    static GATE: RwLock<()> = RwLock::const_new(());
    async fn run((): ()) -> dbos::Result<()> {
        drop(GATE.read().await);
        for _ in 0..STEPS {
            let _: u64 = dbos::step("step", || async { Ok(step()) }).await?;
        }
        Ok(())
    }
    let dbos = dbos::DBOS::new(dbos::Config {
        app_version: Some("1".to_owned()),
        max_connections: case.connections,
        ..dbos::Config::new("bench", &case.store)
    });
    let workflow = dbos.register_workflow("run", run)?;
    dbos.launch().await?;
    let pool = PgPool::connect(&case.store).await?;
    let options = dbos::QueueOptions {
        worker_concurrency: Some(case.slots.into()),
        // Only a poll fills free slots.
        polling_interval: Duration::from_millis(1),
        ..Default::default()
    };
    dbos.register_queue("runs", options, dbos::QueueConflict::AlwaysUpdate)
        .await?;
    let (gate, settled) = (GATE.write().await, tokio::time::sleep(SETTLING));
    for _ in 0..case.runs {
        let options = dbos::StartOptions {
            queue: Some(dbos::Enqueue::new("runs")),
            ..Default::default()
        };
        workflow.start_with((), options).await?;
    }
    settled.await;
    drop(gate);
    case.finish(async || counts(&pool, DONE, case.runs).await)
        .await
}

async fn duroxide(case: &Case) -> Result<()> {
    const DONE: &str = "SELECT count(*) FROM executions WHERE status = 'Completed'";
    if case.is_postgres() {
        let provider = Arc::new(duroxide_pg::PostgresProvider::new(&case.store).await?);
        let _runtime = start_duroxide(case, provider.clone()).await?;
        let pool = PgPool::connect(&case.store).await?;
        return case
            .finish(async || counts(&pool, DONE, case.runs).await)
            .await;
    }
    let url = format!("sqlite:{}?mode=rwc", case.store);
    let provider = Arc::new(SqliteProvider::new(&url, None).await?);
    let number = async |sql| {
        query_scalar::<_, u64>(sql)
            .fetch_one(provider.get_pool())
            .await
    };
    // It sets `synchronous = WAL`, which is no level of SQLite.
    if number("PRAGMA synchronous").await? != 1 {
        return Err("synchronous is not NORMAL".into());
    }
    let _runtime = start_duroxide(case, provider.clone()).await?;
    case.finish(async || Ok(number(DONE).await? == case.runs))
        .await
}

async fn start_duroxide(case: &Case, provider: Arc<dyn Provider>) -> Result<Arc<Runtime>> {
    let client = duroxide::Client::new(provider.clone());
    for run in 0..case.runs {
        client
            .start_orchestration(run.to_string(), "run", "")
            .await?;
    }
    let activities = ActivityRegistry::builder()
        .register("step", |_, _: String| async { Ok(step().to_string()) })
        .build();
    let run = |context: OrchestrationContext, _: String| async move {
        for _ in 0..STEPS {
            context.schedule_activity("step", "").await?;
        }
        Ok(String::new())
    };
    let orchestrations = OrchestrationRegistry::builder()
        .register("run", run)
        .build();
    let options = RuntimeOptions {
        orchestration_concurrency: case.slots.into(),
        worker_concurrency: case.slots.into(),
        dispatcher_min_poll_interval: Duration::from_millis(10),
        ..Default::default()
    };
    Ok(Runtime::start_with_options(provider, activities, orchestrations, options).await)
}

async fn underway(case: &Case) -> Result<()> {
    const DONE: &str = "SELECT count(*) FROM underway.task WHERE state = 'succeeded'";
    let pool = PgPoolOptions::new()
        .max_connections(case.connections)
        .connect(&case.store)
        .await?;
    underway::run_migrations(&pool).await?;
    let next = |_, _: u64| async { To::next(step()) };
    let mut job = Job::<u64, ()>::builder().step(next);
    for _ in 2..STEPS {
        job = job.step(next);
    }
    let job = job
        .step(|_, _: u64| async {
            step();
            To::done()
        })
        .name("runs")
        .pool(pool.clone())
        .build()
        .await?;
    for _ in 0..case.runs {
        job.enqueue(&0).await?;
    }
    let mut worker = job.worker();
    worker.set_concurrency_limit(case.slots.into());
    tokio::spawn(async move { worker.run().await });
    // Each step is a task.
    case.finish(async || counts(&pool, DONE, case.runs * STEPS).await)
        .await
}
