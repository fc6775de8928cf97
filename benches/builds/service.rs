//! A service with 30 kinds of job on Postgres. It is only built, never run.

use alkstore::{QueueOpts, StopToken, Store};
use alkstore_postgres::{Postgres, sqlx};
use serde::{Deserialize, Serialize};

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    tracing_subscriber::fmt::init();
    let pool = sqlx::PgPool::connect(&std::env::var("DATABASE_URL")?).await?;
    let store = Store::<Postgres>::open(&std::env::var("DATABASE_URL")?).await?;
    let mut worker = store.worker("service", pool.clone());
    macro_rules! add_jobs {
        ($($name:literal),*) => {$({
            #[derive(Serialize, Deserialize)]
            struct Payload {
                order: i64,
                note: String,
            }
            let queue = store.queue($name, QueueOpts::default())?.typed::<Payload>();
            worker = worker.handle(queue.slots(4), async |attempt, job| {
                let query = sqlx::query(concat!("INSERT INTO ", $name, " VALUES ($1, $2)"));
                query.bind(job.order).bind(job.note).execute(&attempt.state).await?;
                Ok(())
            });
            queue.job(&Payload { order: 1, note: $name.into() }).send().await?;
        })*};
    }
    add_jobs!(
        "queue_1", "queue_2", "queue_3", "queue_4", "queue_5", "queue_6",
        "queue_7", "queue_8", "queue_9", "queue_10", "queue_11", "queue_12",
        "queue_13", "queue_14", "queue_15", "queue_16", "queue_17", "queue_18",
        "queue_19", "queue_20", "queue_21", "queue_22", "queue_23", "queue_24",
        "queue_25", "queue_26", "queue_27", "queue_28", "queue_29", "queue_30"
    );
    worker.run(StopToken::new()).await?;
    Ok(())
}
