//! A small service that is written once, and runs on SQLite and Postgres.
//!
//! It has its own tables, a job, an exactly-once consumer, an outbox and a lock. Only [`migrate`]
//! and the program in `any_engine/main.rs` name a database. The tests are in `any_engine/tests.rs`.

use std::path::Path;
use std::sync::Arc;

use alkstore::worker::{Attempt, Failure, Received, Worker};
use alkstore::{Engine, MINUTE, QueueDef, Store, StreamDef, Tx};
use alkstore_sql::{QueryBuilder, query, query_scalar};
use serde::{Deserialize, Serialize};
use sqlx::migrate::Migrator;

/// The payload of the job, the event and the outbox message.
#[derive(Debug, Serialize, Deserialize)]
pub struct Order {
    /// Id, which the database assigns.
    pub id: i64,
    /// Name of the customer.
    pub customer: String,
    /// Price in cents.
    pub cents: i64,
}

const PACKING: QueueDef<Order> = QueueDef::new("packing");
const PLACED: StreamDef<Order> = StreamDef::new("orders");
const RECEIPTS: QueueDef<Order> = QueueDef::outbox("receipts");

/// Stands in for the client of a mail provider.
type Mailer = dyn Fn(&Order) -> Result<(), Failure> + Send + Sync;

/// One instance of the service. Any number of them can share a database.
#[derive(Clone)]
pub struct Service<E: Engine> {
    store: Store<E>,
    mailer: Arc<Mailer>,
}

impl<E: Engine> Service<E> {
    /// Creates an instance that sends its receipts with `mailer`.
    pub fn new(
        store: &Store<E>,
        mailer: impl Fn(&Order) -> Result<(), Failure> + Send + Sync + 'static,
    ) -> Self {
        Self {
            store: store.clone(),
            mailer: Arc::new(mailer),
        }
    }

    /// Commits an order together with its job, event and receipt, and returns its id.
    pub async fn place_order(&self, customer: &str, cents: i64) -> Result<i64, Failure> {
        let store = &self.store;
        let mut tx = store.begin_tx().await?;
        let sql = "INSERT INTO orders (customer, cents) VALUES ($1, $2) RETURNING id";
        let insert = query_scalar(sql).bind(customer).bind(cents);
        let order = Order {
            id: insert.fetch_one(&mut tx).await?,
            customer: customer.to_owned(),
            cents,
        };
        store.queue_of(PACKING).job(&order).send_tx(&mut tx).await?;
        store
            .stream_of(PLACED)
            .event(&order)
            .send_tx(&mut tx)
            .await?;
        store
            .queue_of(RECEIPTS)
            .job(&order)
            .send_tx(&mut tx)
            .await?;
        tx.commit().await?;
        Ok(order.id)
    }

    /// Returns how many cents a customer has spent, as far as the consumer has counted.
    pub async fn total(&self, customer: &str) -> sqlx::Result<i64> {
        let select = query_scalar("SELECT cents FROM totals WHERE customer = $1").bind(customer);
        Ok(select.fetch_optional(&self.store).await?.unwrap_or(0))
    }

    /// Returns the ids of those given orders that have been packed.
    pub async fn packed(&self, ids: &[i64]) -> sqlx::Result<Vec<i64>> {
        let mut select = QueryBuilder::new("SELECT id FROM orders WHERE packed AND id IN ");
        select.push_list(ids).push(" ORDER BY id");
        select.build_query_scalar().fetch_all(&self.store).await
    }

    /// Closes the packed orders and returns their number, or `None` if another instance has the lock.
    pub async fn close_books(&self) -> Result<Option<u64>, Failure> {
        let closed = self.store.run_locked("books", MINUTE, async |lock| {
            // Slow work, such as building a report, belongs here, before the transaction.
            let mut tx = self.store.begin_tx().await?;
            if !tx.assert_lock(lock).await? {
                return Err("the lock's lease has expired".into());
            }
            let close = query("UPDATE orders SET closed = TRUE WHERE packed AND NOT closed");
            let orders = close.execute(&mut tx).await?;
            tx.commit().await?;
            Ok(orders)
        });
        closed.await
    }

    /// Builds the worker.
    pub fn worker(&self) -> Worker<E, Self> {
        let store = &self.store;
        store
            .worker("orders", self.clone())
            .handle_tx(store.queue_of(PACKING).slots(4), pack)
            .handle_tx(store.stream_of(PLACED).consumer("totals"), add_to_total)
            .handle(store.queue_of(RECEIPTS).slots(4), send_receipt)
    }
}

/// The update commits with the job's completion.
async fn pack<E: Engine>(
    tx: &mut Tx<E>,
    _: Attempt<Service<E>>,
    order: Order,
) -> Result<(), Failure> {
    let update = query("UPDATE orders SET packed = TRUE WHERE id = $1");
    update.bind(order.id).execute(tx).await?;
    Ok(())
}

/// The update commits with the consumer's offset, so each order is counted exactly once.
async fn add_to_total<E: Engine>(
    tx: &mut Tx<E>,
    _: Received<Service<E>>,
    order: Order,
) -> Result<(), Failure> {
    let sql = "INSERT INTO totals (customer, cents) VALUES ($1, $2)
               ON CONFLICT (customer) DO UPDATE SET cents = totals.cents + excluded.cents";
    let upsert = query(sql).bind(&order.customer).bind(order.cents);
    upsert.execute(tx).await?;
    Ok(())
}

/// Delivery is at least once, so give the provider the order's id as an idempotency key.
async fn send_receipt<E: Engine>(
    message: Attempt<Service<E>>,
    order: Order,
) -> Result<(), Failure> {
    (message.state.mailer)(&order)
}

/// Runs the migrations in the folder for the store's database.
pub async fn migrate<E: Engine>(store: &Store<E>) -> Result<(), Failure> {
    // To embed the folders in your program instead, use `sqlx::migrate!`.
    let folders = Path::new(env!("CARGO_MANIFEST_DIR")).join("any_engine/migrations");
    let sqlite = Migrator::new(folders.join("sqlite")).await?;
    let postgres = Migrator::new(folders.join("postgres")).await?;
    Ok(alkstore_sql::migrate(store, &sqlite, &postgres).await?)
}
