//! Enqueues a job in the same transaction as the application's own write, on SQLite.
//!
//! ```text
//! cargo run -p alkstore-examples --bin queue -- app.db
//! ```

#![allow(clippy::print_stdout, reason = "the program shows its result")]

use alkstore::{QueueDef, StopToken, Store};
use alkstore_sqlite::{Sqlite, sqlx};
use serde::{Deserialize, Serialize};

#[derive(Serialize, Deserialize)]
struct Welcome {
    name: String,
}

const MAIL: QueueDef<Welcome> = QueueDef::new("mail");

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let file = std::env::args().nth(1).unwrap_or("app.db".to_owned());
    let store = Store::<Sqlite>::open(&file).await?;
    let mail = store.queue_of(MAIL);

    // The user and the job commit together, or neither exists.
    let mut tx = store.begin_tx().await?;
    sqlx::query("CREATE TABLE IF NOT EXISTS users (name TEXT PRIMARY KEY, greeted_at INTEGER)")
        .execute(tx.connection())
        .await?;
    sqlx::query("INSERT INTO users (name) VALUES ('ada') ON CONFLICT DO NOTHING")
        .execute(tx.connection())
        .await?;
    let welcome = Welcome { name: "ada".into() };
    mail.job(&welcome).send_tx(&mut tx).await?;
    tx.commit().await?;

    // The handler's transaction also completes the job, so its write happens exactly once.
    let stop = StopToken::new();
    let worker = store.worker("greeter", stop.clone());
    let worker = worker.handle_tx(mail.slots(1), async |tx, attempt, welcome| {
        sqlx::query("UPDATE users SET greeted_at = unixepoch() WHERE name = ?1")
            .bind(&welcome.name)
            .execute(tx.connection())
            .await?;
        println!("welcome, {}", welcome.name);
        attempt.state.cancel(); // A service stops its worker on a signal instead.
        Ok(())
    });
    worker.run(stop).await?;
    store.close().await;
    Ok(())
}
