//! An example chat agent whose turns survive crashes, rate limits and long waits for approval.
//!
//! Each chat is a mailbox: its messages are rows in a table, and one workflow answers them in order.
//!
//! Start with `workflow.rs`. Then see [`chats`] for what users can do, and [`http`] for the routes. [`model`] and
//! [`tools`] are fakes, so the example needs no network or API key. [`demo`] makes up traffic for the dashboard.

pub mod chats;
pub mod demo;
pub mod http;
pub mod model;
pub mod tools;
mod transcript;
// Formatted as in the guide, where a step takes one line.
#[rustfmt::skip]
mod workflow;

use std::time::Duration;

use alkstore::worker::{Failure, Worker};
use alkstore::{DAY, MINUTE, Policy, QueueDef, SECOND, Store};
use alkstore_sqlite::Sqlite;

use chats::Chat;
use model::Model;
use tools::Tools;

/// One workflow for each active chat.
pub const CHATS: QueueDef<Chat> = QueueDef::new("chats").lease(LEASE);
/// Topics for the slow tool, which runs as a child job.
pub const REPORTS: QueueDef<String> = QueueDef::new("reports").lease(LEASE);
/// Short, so that you can watch a killed process's chats resume.
const LEASE: Duration = SECOND.saturating_mul(3);

/// How many of a tenant's chats can run at once, out of a worker's [`SLOTS`].
const CHATS_PER_TENANT: i64 = 4;
const SLOTS: usize = 16;

/// State that requests and jobs share. It is cheap to clone.
#[derive(Clone)]
pub struct App {
    /// The database. For the dashboard, use `store.clone().boxed()`.
    pub store: Store<Sqlite>,
    model: Model,
    tools: Tools,
}

impl App {
    /// Creates the application's table and sets the queues' policies.
    pub async fn open(store: Store<Sqlite>, model: Model, tools: Tools) -> Result<Self, Failure> {
        let mut tx = store.begin_tx().await?;
        transcript::create_table(&mut tx).await?;
        tx.commit().await?;

        // A chat that is idle, backing off or waiting for approval doesn't hold up its tenant's others.
        let fair = Policy::default()
            .group_limit(CHATS_PER_TENANT)
            .free_group_on_wait()
            .free_group_on_retry()
            .keep_done(DAY);
        store.queue_of(CHATS).set_policy(fair).await?;
        store.queue_of(REPORTS).set_policy(fair).await?;
        Ok(Self {
            store,
            model,
            tools,
        })
    }

    /// Builds the worker. Any number of instances can run it concurrently.
    pub fn worker(&self) -> Worker<Sqlite, Self> {
        let chats = self.store.queue_of(CHATS).slots(SLOTS);
        let reports = self.store.queue_of(REPORTS).slots(SLOTS);
        self.store
            .worker("agent", self.clone())
            .handle(chats.run_limit(10 * MINUTE), workflow::mailbox)
            .handle(reports.run_limit(MINUTE), tools::write_report)
    }
}
