//! Choosing the runtime and connection for an operation.
//!
//! A connection only works while the runtime that created it is being driven. A multi-thread
//! runtime is driven until it shuts down, but a current-thread runtime can stop at any time, so its
//! operations move to the store's background runtime. That isn't possible with an application's
//! pool, whose connections outlive the store.
//!
//! | Caller | Runs on | Connection |
//! |---|---|---|
//! | multi-thread runtime | caller | pooled |
//! | current-thread runtime, engine's pool | background runtime | pooled |
//! | current-thread runtime, application's pool | caller | pooled |
//! | background runtime | background runtime | reserved |
//! | lease operation while transactions fill the pool | background runtime | reserved |
//! | heartbeat or ack after the application closed its pool | background runtime | reserved |
//!
//! See `docs/decisions/postgres-connections.md`.

use std::sync::Arc;
use std::time::Duration;

use alkstore::Result;
use alkstore::engine::{Spawner, current_runtime, outlined};
use tokio::runtime::RuntimeFlavor;
use tokio::time::sleep;

use super::closed::DisconnectAfterClose;
use super::{Checkout, Pool, Purpose, Source};
use crate::connect_options::for_extra_connection;

/// How long to wait for the reserved connection before borrowing an idle pooled one.
const BORROW_AFTER: Duration = Duration::from_millis(200);

/// How often a lease operation waiting for the pool checks whether transactions have filled it.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Which runtime an operation runs on, and whether it uses the reserved connection.
#[derive(Debug, Clone)]
pub(crate) struct Route {
    pub(crate) runtime: Spawner,
    pub(crate) is_reserved: bool,
}

impl Pool {
    pub(crate) fn route(&self, operation: &str, may_use_reserved: bool) -> Result<Route> {
        let caller = current_runtime(operation)?;
        let has_one_thread = caller.runtime_flavor() == RuntimeFlavor::CurrentThread;
        if has_one_thread && self.background.is_current()
            || may_use_reserved && self.is_held_by_transactions()
        {
            return self.reserved_route();
        }
        let runtime = match self.source {
            Source::Own(..) if has_one_thread => self.background.spawner()?,
            _ => caller.into(),
        };
        Ok(Route {
            runtime,
            is_reserved: false,
        })
    }

    /// Returns whether transactions occupy every connection, so that none may be free soon.
    ///
    /// A pool that is merely busy with statements doesn't count. Diverting that load to the
    /// reserved connection would delay heartbeats.
    fn is_held_by_transactions(&self) -> bool {
        match self.source {
            // Each count includes the pool's own reference.
            Source::Own(..) => Arc::strong_count(&self.transactions) > self.max_connections,
            Source::Shared(_) => {
                self.in_use() >= self.max_connections && Arc::strong_count(&self.statements) == 1
            }
        }
    }

    /// Completes once transactions fill the pool, so a waiting lease operation can switch to the
    /// reserved connection.
    pub(crate) async fn held_by_transactions(&self) {
        sleep(CHECK_INTERVAL).await;
        while !self.is_held_by_transactions() {
            sleep(CHECK_INTERVAL).await;
        }
    }

    pub(crate) fn reserved_route(&self) -> Result<Route> {
        Ok(Route {
            runtime: self.background.spawner()?,
            is_reserved: true,
        })
    }

    /// Acquires a connection for one operation. Must be called on the route's runtime.
    pub(crate) async fn acquire(
        self: &Arc<Self>,
        route: &Route,
        purpose: Purpose,
    ) -> Result<Checkout> {
        match self.reserve.as_ref().filter(|_| route.is_reserved) {
            Some(reserve) => outlined(self.acquire_reserved(reserve, purpose)).await,
            None => self.acquire_from_source(purpose).await,
        }
    }

    async fn acquire_reserved(
        self: &Arc<Self>,
        reserve: &Arc<Self>,
        purpose: Purpose,
    ) -> Result<Checkout> {
        if let (Source::Shared(pool), Source::Shared(copy)) = (&self.source, &reserve.source) {
            // The password or a certificate may have changed.
            copy.set_connect_options(for_extra_connection(pool));
        }
        // Fall back to the pool in case the server is full or the reserved connection hangs.
        let borrowed = async {
            loop {
                sleep(BORROW_AFTER).await;
                // Check the connection in a task. The reserved one may become free meanwhile, and
                // dropping the check would close a healthy connection along with its cached plans.
                let pool = Arc::clone(self);
                let borrowing = tokio::spawn(async move { pool.borrow_idle(purpose).await });
                if let Ok(Some(checkout)) = borrowing.await {
                    return checkout;
                }
            }
        };
        let reserve = Arc::clone(reserve);
        let pool = Arc::clone(self);
        let mut acquiring = Box::pin(async move {
            // Do this even if we are cancelled, which can leave a new connection idle in the pool.
            let _disconnect = DisconnectAfterClose(&pool);
            reserve.acquire_from_source(purpose).await
        });
        tokio::select! {
            biased;
            reserved = &mut acquiring => match reserved {
                Ok(checkout) => Ok(checkout),
                Err(error) => self.borrow_idle(purpose).await.ok_or(error),
            },
            checkout = borrowed => {
                // Finish connecting. Otherwise, where logins are slow, every call would start a
                // new connection and abandon it.
                tokio::spawn(async move { drop(acquiring.await) });
                Ok(checkout)
            }
        }
    }
}
