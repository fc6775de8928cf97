//! A service that takes orders, packs them, mails the customers and bills through a partner.
//!
//! One database has the business rows, the jobs, the events and the messages, so that an order and
//! everything that follows from it commit together. The guide `docs/guide/build-a-service.md` explains
//! each part.

pub mod http;
pub mod jobs;
pub mod partner;
mod shop;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use alkstore::{CronOpts, Outbox, Policy, QueueOpts, Store, Stream, TypedQueue};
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

/// State that requests and jobs share.
pub struct App<E: Shop> {
    /// Connection pool of the application.
    pub pool: E::Pool,
    /// Store over the application's pool.
    pub store: Store<E>,
    /// Orders to pack.
    pub packing: TypedQueue<E, Order>,
    /// Customers to mail.
    pub mail: TypedQueue<E, String>,
    /// Days to close.
    pub closing: TypedQueue<E, ()>,
    /// Customers whose orders to export.
    pub exports: TypedQueue<E, String>,
    /// Every order, for projections.
    pub orders: Stream<E>,
    /// Orders to bill.
    pub bills: Outbox<E>,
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
        let closing = store.queue("closing", QueueOpts::default())?.typed();
        let opts = CronOpts::default();
        store
            .schedule_cron(
                "close the day",
                "0 22 * * *",
                "Europe/Berlin",
                &closing,
                &(),
                opts,
            )
            .await?;
        let exports = store.queue("exports", QueueOpts::default())?.typed();
        exports
            .set_policy(Policy::default().keep_done(Duration::from_secs(86_400)))
            .await?;
        // The partner allows five requests a second, and needs the bills of a customer in order.
        let bills = store.outbox("bills")?;
        let paced = Policy::default().rate(5, Duration::from_secs(1));
        bills
            .queue()
            .set_policy(paced.group_limit(1).hold_on_dead())
            .await?;
        Ok(Arc::new(Self {
            pool,
            packing: store.queue("packing", QueueOpts::default())?.typed(),
            mail: store.queue("mail", QueueOpts::default())?.typed(),
            closing,
            orders: store.stream("orders")?,
            bills,
            exports,
            store,
            partner,
        }))
    }
}
