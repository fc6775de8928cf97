//! An example web shop that takes orders, packs them, emails customers and bills through a partner.
//!
//! Application tables, jobs, events and outbox messages share one database, so an order commits
//! atomically with all the work it triggers.
//!
//! Start with `App::place` in this file. Then see [`http`] for the routes, [`jobs`] for the worker
//! and its handlers, and [`checkout`] for a durable workflow.

pub mod checkout;
pub mod http;
pub mod jobs;
pub mod partner;
pub mod shop;

use std::net::SocketAddr;

use alkstore::{DAY, Engine, Policy, QueueDef, SECOND, Store, StreamDef, Tx};
use serde::{Deserialize, Serialize};

/// Orders that are paid by card before they are packed.
pub const CHECKOUTS: QueueDef<Order> = QueueDef::new("checkouts");
/// Orders to pack.
pub const PACKING: QueueDef<Order> = QueueDef::new("packing");
/// Emails to send.
pub const MAIL: QueueDef<Mail> = QueueDef::new("mail");
/// Scheduled end-of-day bookkeeping jobs.
pub const CLOSING: QueueDef<()> = QueueDef::new("closing");
/// Exports to write.
pub const EXPORTS: QueueDef<Export> = QueueDef::new("exports");
/// One job for each order in a bulk import.
pub const ROWS: QueueDef<Order> = QueueDef::new("rows");
/// Follow-up jobs, which run once every row of an import has finished.
pub const IMPORTS: QueueDef<Imported> = QueueDef::new("imports");
/// Outbox of the orders to bill. They must outlast a long outage of the partner.
pub const BILLS: QueueDef<Order> = QueueDef::outbox("bills").retry_for(DAY.saturating_mul(3));
/// Every order, for projections.
pub const ORDERS: StreamDef<Order> = StreamDef::new("orders");

/// Any error.
pub type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// An order. Used as a request body and as the payload of jobs, events and outbox messages.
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
    /// The customer name is used as a group and event key, so reject blank names and control
    /// characters up front.
    fn is_valid(&self) -> bool {
        let name = &self.customer;
        !name.trim().is_empty()
            && name.len() <= 100
            && !name.contains(char::is_control)
            && self.cents >= 0
    }
}

/// An email to send.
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

/// Payload of the follow-up job that summarizes a bulk import.
#[derive(Debug, Serialize, Deserialize)]
pub struct Imported {
    /// Name of the person who gets the summary.
    pub by: String,
}

/// State that requests and jobs share. It is cheap to clone.
#[derive(Clone)]
pub struct App<E: Engine> {
    /// The store, whose database also has the shop's tables.
    pub store: Store<E>,
    /// The address of the billing partner.
    pub partner: SocketAddr,
}

impl<E: Engine> App<E> {
    /// Runs migrations, and sets up policies and schedules.
    pub async fn open(store: Store<E>, partner: SocketAddr) -> Result<Self, BoxError> {
        shop::migrate(&store).await?;
        let app = Self { store, partner };
        app.configure().await?;
        Ok(app)
    }

    /// Inserts a validated order, together with its packing job, bill and event, in one
    /// transaction.
    async fn place(&self, tx: &mut Tx<E>, order: &mut Order) -> Result<(), BoxError> {
        order.id = shop::insert_order(tx, order).await?;
        let (store, name) = (&self.store, &order.customer);
        let (bills, orders) = (store.queue_of(BILLS), store.stream_of(ORDERS));
        store.queue_of(PACKING).job(order).send_tx(tx).await?;
        bills.job(order).group(name).send_tx(tx).await?;
        orders.event(order).key(name).send_tx(tx).await?;
        Ok(())
    }

    /// Saves the policies and the schedule, which all instances share.
    async fn configure(&self) -> alkstore::Result<()> {
        // The partner allows five requests per second and needs each customer's bills in order.
        let rate_limited = Policy::default().rate(5, SECOND);
        let in_order = rate_limited.group_limit(1).hold_on_dead();
        self.store.queue_of(BILLS).set_policy(in_order).await?;

        let keep_results = Policy::default().keep_done(DAY);
        self.store
            .queue_of(EXPORTS)
            .set_policy(keep_results)
            .await?;

        let closing = self.store.queue_of(CLOSING);
        closing
            .job(&())
            .cron("close the day", "0 22 * * *", "Europe/Berlin")
            .await?;
        Ok(())
    }
}
