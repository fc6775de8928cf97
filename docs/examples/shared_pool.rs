//! Enqueues a job inside an ordinary sqlx transaction, using the application's Postgres pool.
//!
//! ```text
//! cargo run -p alkstore-examples --bin shared-pool -- postgres://app@localhost/app
//! ```

#![allow(clippy::print_stdout, reason = "the program shows its result")]

use alkstore::{QueueDef, StopToken, Store};
use alkstore_postgres::{PostgresOptions, sqlx};
use serde::{Deserialize, Serialize};

#[derive(Serialize, Deserialize)]
struct Welcome {
    name: String,
}

const MAIL: QueueDef<Welcome> = QueueDef::new("mail");

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let url = std::env::args().nth(1).ok_or("usage: shared-pool URL")?;
    let options = PostgresOptions::new();
    let pool = sqlx::PgPool::connect_with(options.parse_url(&url)?).await?;
    let store = Store::new(options.over_pool(pool.clone()).await?);
    let mail = store.queue_of(MAIL);

    // The application owns this transaction. The store only joins it.
    let mut tx = pool.begin().await?;
    sqlx::query("CREATE TABLE IF NOT EXISTS users (name text PRIMARY KEY)")
        .execute(&mut *tx)
        .await?;
    sqlx::query("INSERT INTO users (name) VALUES ('ada') ON CONFLICT DO NOTHING")
        .execute(&mut *tx)
        .await?;
    let welcome = Welcome { name: "ada".into() };
    let mut joined = store.join_tx(&mut tx);
    mail.job(&welcome).send_tx(&mut joined).await?;
    tx.commit().await?;

    let stop = StopToken::new();
    let worker = store.worker("greeter", stop.clone());
    let worker = worker.handle(mail.slots(1), async |attempt, welcome| {
        println!("welcome, {}", welcome.name);
        attempt.state.cancel(); // A service stops its worker on a signal instead.
        Ok(())
    });
    worker.run(stop).await?;
    store.close().await;
    Ok(())
}
