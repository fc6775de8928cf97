use alkstore::worker::{Attempt, Failure};
use alkstore::{QueueDef, StopToken, Store};
use alkstore_sqlite::Sqlite;

const GREETINGS: QueueDef<String> = QueueDef::new("greetings");

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let store = Store::<Sqlite>::open("shop.db").await?;
    let greetings = store.queue_of(GREETINGS);

    match std::env::args().nth(1).ok_or("missing argument")?.as_str() {
        "work" => {
            let worker = store.worker("shop", ());
            let worker = worker.handle(greetings.slots(8), greet);
            worker.run_until_idle(StopToken::new()).await?;
        }
        email => {
            let id = greetings.job(&email.to_owned()).send().await?;
            println!("sent job {id}");
        }
    }
    store.close().await;
    Ok(())
}

async fn greet(_attempt: Attempt<()>, email: String) -> Result<(), Failure> {
    println!("to {email}: welcome to the shop");
    Ok(())
}
