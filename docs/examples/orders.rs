//! A service that takes orders, packs them, mails the customers and bills through a partner.
//!
//! One database has the business rows, the jobs, the events and the messages, so that an order and
//! everything that follows from it commit together. The guide `docs/guide/build-a-service.md` explains
//! each part.

pub mod checkout;
pub mod http;
pub mod jobs;
pub mod partner;
mod shop;

use std::net::SocketAddr;
use std::sync::Arc;

use alkstore::{DAY, Policy, QueueOpts, SECOND, Store, Tx, TypedQueue, TypedStream};
use serde::{Deserialize, Serialize};

pub use shop::{Customer, Shop};

/// Any error.
pub type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// An order: the body of a request, and the payload of a job, an event and a message.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Order {
    /// Id, which the database assigns.
    #[serde(default)]
    pub id: i64,
    /// Name of the customer.
    pub customer: String,
    /// Ordered item.
    pub item: String,
    /// Price in cents.
    pub cents: i64,
}

impl Order {
    /// The name is a key in the database, which has no empty ones, and none with control characters.
    fn is_valid(&self) -> bool {
        let name = &self.customer;
        !name.trim().is_empty()
            && name.len() <= 100
            && !name.contains(char::is_control)
            && self.cents >= 0
    }
}

/// A mail.
#[derive(Debug, Serialize, Deserialize)]
pub struct Mail {
    /// Name of the recipient.
    pub to: String,
    /// The message.
    #[serde(default)]
    pub text: String,
}

/// A request for all orders of a customer.
#[derive(Debug, Serialize, Deserialize)]
pub struct Export {
    /// Name of the customer.
    pub customer: String,
}

/// The end of an import of orders.
#[derive(Debug, Serialize, Deserialize)]
pub struct Imported {
    /// Name of the person who gets the summary.
    pub by: String,
}

/// State that requests and jobs share.
pub struct App<E: Shop> {
    /// Connection pool of the application.
    pub pool: E::Pool,
    /// Store over the application's pool.
    pub store: Store<E>,
    /// Orders that are paid by card before they are packed.
    pub checkouts: TypedQueue<E, Order>,
    /// Orders to pack.
    pub packing: TypedQueue<E, Order>,
    /// Mails to send.
    pub mail: TypedQueue<E, Mail>,
    /// Days to close.
    pub closing: TypedQueue<E, ()>,
    /// Exports to write.
    pub exports: TypedQueue<E, Export>,
    /// Rows of imports.
    pub rows: TypedQueue<E, Order>,
    /// Imports whose rows have all ended.
    pub imports: TypedQueue<E, Imported>,
    /// Every order, for projections.
    pub orders: TypedStream<E, Order>,
    /// Outbox of the orders to bill.
    pub bills: TypedQueue<E, Order>,
    pub(crate) partner: SocketAddr,
}

impl<E: Shop> App<E> {
    /// Migrates the database of the application's pool, and opens the store over it.
    pub async fn open(
        pool: E::Pool,
        options: E::Options,
        partner: SocketAddr,
    ) -> Result<Arc<Self>, BoxError> {
        let store = E::open(&pool, options).await?;
        let app = Self::new(pool, store, partner)?;
        app.configure().await?;
        Ok(app)
    }

    /// Creates the handles of a store that is open.
    pub fn new(pool: E::Pool, store: Store<E>, partner: SocketAddr) -> alkstore::Result<Arc<Self>> {
        // With 30 attempts, a bill outlasts ten hours in which the partner is down.
        let patient = QueueOpts::outbox().max_attempts(30);
        Ok(Arc::new(Self {
            checkouts: store.queue("checkouts", QueueOpts::default())?.typed(),
            packing: store.queue("packing", QueueOpts::default())?.typed(),
            mail: store.queue("mail", QueueOpts::default())?.typed(),
            closing: store.queue("closing", QueueOpts::default())?.typed(),
            exports: store.queue("exports", QueueOpts::default())?.typed(),
            rows: store.queue("rows", QueueOpts::default())?.typed(),
            imports: store.queue("imports", QueueOpts::default())?.typed(),
            orders: store.stream("orders")?.typed(),
            bills: store.outbox_with("bills", patient)?.typed(),
            pool,
            store,
            partner,
        }))
    }

    /// Inserts a valid order. Its job, event and message commit with it, or not at all.
    async fn place(&self, tx: &mut Tx<E>, order: &mut Order) -> Result<(), BoxError> {
        order.id = E::insert_order(tx.connection(), order).await?;
        let name = &order.customer;
        self.packing.job(order).send_tx(tx).await?;
        self.bills.job(order).group(name).send_tx(tx).await?;
        self.orders.event(order).key(name).send_tx(tx).await?;
        Ok(())
    }

    /// Stores the settings that hold for all instances.
    async fn configure(&self) -> alkstore::Result<()> {
        // The partner allows five requests a second, and needs the bills of a customer in order.
        let paced = Policy::default().rate(5, SECOND);
        let in_order = paced.group_limit(1).hold_on_dead();
        self.bills.set_policy(in_order).await?;

        let kept = Policy::default().keep_done(DAY);
        self.exports.set_policy(kept).await?;

        let closing = self.closing.job(&());
        closing
            .cron("close the day", "0 22 * * *", "Europe/Berlin")
            .await?;
        Ok(())
    }
}
