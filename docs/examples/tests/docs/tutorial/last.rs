use alkstore::worker::{Attempt, Failure};
use alkstore::{DAY, QueueDef, SECOND, StopToken, Store, Tx};
use alkstore_sqlite::{Sqlite, sqlx};
use serde::{Deserialize, Serialize};

type Error = Box<dyn std::error::Error + Send + Sync>;

const SCHEMA: &str =
    "CREATE TABLE IF NOT EXISTS orders (id INTEGER PRIMARY KEY, parcels INTEGER)";

#[derive(Serialize, Deserialize)]
struct Order {
    id: i64,
    email: String,
}

const PACKING: QueueDef<Order> =
    QueueDef::new("packing").lease(SECOND.saturating_mul(5));
const MAIL: QueueDef<Order> = QueueDef::new("mail");

#[tokio::main]
async fn main() -> Result<(), Error> {
    tracing_subscriber::fmt()
        .without_time()
        .with_target(false)
        .init();
    let store = Store::<Sqlite>::open("shop.db").await?;
    let mut tx = store.begin_tx().await?;
    sqlx::query(SCHEMA).execute(tx.connection()).await?;
    tx.commit().await?;

    match std::env::args().nth(1).ok_or("missing argument")?.as_str() {
        "work" => work(&store).await?,
        "list" => list_orders(&store).await?,
        email => place_order(&store, email.to_owned()).await?,
    }
    store.close().await;
    Ok(())
}

/// The order and its job commit together, or neither does.
async fn place_order(store: &Store<Sqlite>, email: String) -> Result<(), Error> {
    let mut tx = store.begin_tx().await?;
    let id = sqlx::query_scalar("INSERT INTO orders VALUES (NULL, 0) RETURNING id")
        .fetch_one(tx.connection())
        .await?;
    let order = Order { id, email };
    store.queue_of(PACKING).job(&order).send_tx(&mut tx).await?;
    tx.commit().await?;
    println!("placed order {id}");
    Ok(())
}

/// Runs jobs until you press Ctrl-C.
async fn work(store: &Store<Sqlite>) -> Result<(), Error> {
    let worker = store
        .worker("shop", store.clone())
        .handle_tx(store.queue_of(PACKING).slots(4), pack)
        .handle(store.queue_of(MAIL).slots(8), send_mail);
    worker.run(StopToken::on_signal()?).await?;
    Ok(())
}

/// The worker completes the job in `tx`, and commits if this returns `Ok`.
async fn pack(
    tx: &mut Tx<Sqlite>,
    attempt: Attempt<Store<Sqlite>>,
    order: Order,
) -> Result<(), Failure> {
    sqlx::query("UPDATE orders SET parcels = parcels + 1 WHERE id = $1")
        .bind(order.id)
        .execute(tx.connection())
        .await?;
    attempt.state.queue_of(MAIL).job(&order).send_tx(tx).await?;
    println!("packing order {}, attempt {}", order.id, attempt.attempts);
    if std::env::var("JAM").is_ok() {
        println!("the printer is jammed in process {}", std::process::id());
        tokio::time::sleep(DAY).await;
    }
    Ok(())
}

async fn send_mail(_: Attempt<Store<Sqlite>>, order: Order) -> Result<(), Failure> {
    let Order { id, email } = order;
    if !email.contains('@') {
        let error = format!("invalid email address: {email}");
        return Err(Failure::permanent(error));
    }
    println!("to {email}: order {id} is packed");
    Ok(())
}

async fn list_orders(store: &Store<Sqlite>) -> Result<(), Error> {
    // Read through SQLite's pool, because `begin_tx` waits for the write lock.
    let pool = store.engine().pool();
    let select = sqlx::query_as("SELECT id, parcels FROM orders ORDER BY id");
    let orders: Vec<(i64, i64)> = select.fetch_all(pool).await?;
    for (id, parcels) in orders {
        println!("order {id}, parcels: {parcels}");
    }
    Ok(())
}
