//! Ending the transactions of processes that have frozen or lost their network.
//!
//! The server can't tell such a process from one that is merely slow, so it keeps the process's locks
//! and other instances wait for them. A server-side timeout isn't enough, because a live handler may
//! idle in its transaction for minutes.
//!
//! Every transaction except the application's own therefore has a [`lease`], which its process renews
//! from the background runtime. Renewals stop when a worker gives up on the handler.
//! Each store that writes or listens also runs a [`search`], which ends the
//! sessions whose lease has expired, and those that are stuck halfway through one of our writes.
//!
//! Ending a session only rolls back its transaction, so a mistake fails an attempt but never commits
//! part of it.
//!
//! See "Frozen processes" in `docs/decisions/postgres-connections.md`.

pub(crate) mod lease;
mod search;

use std::sync::{Arc, Mutex, Once, Weak};
use std::time::Duration;

use alkstore::Result;
use alkstore::engine::locked;
use sqlx::postgres::PgRow;
use sqlx::{AssertSqlSafe, Executor as _};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};

use crate::database::Inner;
use crate::error::{self, failed};
use crate::pool::Purpose;
use crate::schema_name::Schema;
use lease::Leases;

/// How long the task keeps running after the latest write, unless there are leases or receivers.
/// Stopping lets an unused database go to sleep.
const LINGER: Duration = Duration::from_secs(30);

/// Time limit for the task's queries, so that one lost connection doesn't outlast a whole lease.
const QUERY_TIMEOUT: Duration = Duration::from_secs(5);
/// Behind a full pooler, a query must keep its place in the queue until blocked handlers time out.
const POOLER_QUERY_TIMEOUT: Duration = Duration::from_secs(60);

/// The task that renews this store's leases and searches for expired ones.
#[derive(Debug)]
pub(crate) struct Watchdog {
    pub(crate) leases: Leases,
    /// The schema's quoted name.
    schema: String,
    /// When one of this store's statements last hit its lock timeout.
    blocked_at: Mutex<Option<Instant>>,
    /// Limits the warning about missing grants to one per store.
    grants_warning: Once,
    task: Mutex<Option<Task>>,
}

#[derive(Debug)]
struct Task {
    handle: JoinHandle<()>,
    needed_at: Instant,
}

impl Watchdog {
    pub(crate) fn new(schema: &Schema) -> Self {
        Self {
            leases: Leases::new(schema),
            schema: schema.quoted(),
            blocked_at: Mutex::default(),
            grants_warning: Once::new(),
            task: Mutex::default(),
        }
    }

    pub(crate) fn note_blocked(&self) {
        *locked(&self.blocked_at) = Some(Instant::now());
    }

    pub(crate) async fn stop(&self) {
        let task = locked(&self.task).take();
        if let Some(Task { handle, .. }) = task {
            handle.abort();
            handle.await.ok();
        }
    }
}

impl Drop for Watchdog {
    fn drop(&mut self) {
        if let Some(task) = &*locked(&self.task) {
            task.handle.abort();
        }
    }
}

impl Inner {
    /// Starts the watchdog, or keeps it running. If the background thread can't start, the next call
    /// tries again.
    pub(crate) fn watch_for_frozen(self: &Arc<Self>) {
        let needed_at = Instant::now();
        let mut task = locked(&self.features.watchdog.task);
        if let Some(task) = &mut *task {
            task.needed_at = needed_at;
        } else if let Ok(background) = self.pool.background.spawner() {
            let handle = background.spawn(run(Arc::downgrade(self)));
            *task = Some(Task { handle, needed_at });
        }
    }

    /// Sends one message on the reserved connection, since blocked handlers may fill the pool. A
    /// single message works through a pooler, and leaves nothing open if this process freezes.
    async fn query_reserved(&self, operation: &str, text: String) -> Result<Vec<PgRow>> {
        let query = async {
            let route = self.pool.reserved_route()?;
            let mut checkout = self.pool.acquire(&route, Purpose::Read).await?;
            let rows = checkout.start().fetch_all(AssertSqlSafe(text)).await;
            checkout.finish();
            rows.map_err(|error| {
                checkout.note_error(&error);
                self.note_error(&error);
                failed(operation, error)
            })
        };
        let limit = if self.settings.keeps_sessions {
            QUERY_TIMEOUT
        } else {
            POOLER_QUERY_TIMEOUT
        };
        timeout(limit, query)
            .await
            .map_err(|_| error::timed_out(operation, limit))?
    }
}

async fn run(store: Weak<Inner>) {
    tokio::select! {
        () = lease::renew_forever(&store) => {}
        () = search::search_forever(&store) => {}
        () = until_unneeded(&store) => {}
    }
}

async fn until_unneeded(store: &Weak<Inner>) {
    loop {
        sleep(LINGER).await;
        let Some(inner) = store.upgrade() else { return };
        // A new lease or receiver is registered before it calls `watch_for_frozen`. So either we see
        // it here, or that call finds no task and starts one.
        let is_unneeded = |task: &mut Task| {
            task.needed_at.elapsed() > LINGER
                && inner.features.watchdog.leases.is_empty()
                && !inner.hub().is_attached()
        };
        let mut task = locked(&inner.features.watchdog.task);
        if task.take_if(is_unneeded).is_some() {
            return;
        }
    }
}
