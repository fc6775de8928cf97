//! `service.rs` with riverqueue. It is only built, never run.

use riverqueue::{BoxError, Client, Job, JobArgs, QueueConfig, WorkContext, WorkOutcome, sqlx};
use serde::{Deserialize, Serialize};

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    tracing_subscriber::fmt::init();
    let pool = sqlx::PgPool::connect(&std::env::var("DATABASE_URL")?).await?;
    let sender = Client::builder(pool.clone()).build()?;
    let mut workers = riverqueue::Workers::new();
    macro_rules! add_jobs {
        ($($name:tt),*) => {$({
            #[derive(Clone, Debug, Serialize, Deserialize, JobArgs)]
            #[river(kind = $name)]
            struct Payload {
                order: i64,
                note: String,
            }
            let pool = pool.clone();
            workers.add_fn(move |_: WorkContext, job: Job<Payload>| {
                let pool = pool.clone();
                async move {
                    let query = sqlx::query(concat!("INSERT INTO ", $name, " VALUES ($1, $2)"));
                    query.bind(job.args.order).bind(job.args.note).execute(&pool).await?;
                    Ok::<_, BoxError>(WorkOutcome::Complete)
                }
            })?;
            sender.insert(Payload { order: 1, note: $name.into() }).await?;
        })*};
    }
    add_jobs!(
        "queue_1", "queue_2", "queue_3", "queue_4", "queue_5", "queue_6",
        "queue_7", "queue_8", "queue_9", "queue_10", "queue_11", "queue_12",
        "queue_13", "queue_14", "queue_15", "queue_16", "queue_17", "queue_18",
        "queue_19", "queue_20", "queue_21", "queue_22", "queue_23", "queue_24",
        "queue_25", "queue_26", "queue_27", "queue_28", "queue_29", "queue_30"
    );
    let client = Client::builder(pool).workers(workers);
    let client = client.queue("default", QueueConfig::new(120)).build()?;
    client.start()?.wait().await?;
    Ok(())
}
