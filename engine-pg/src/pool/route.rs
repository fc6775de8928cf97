//! The choice of the runtime and the connection for an operation.
//!
//! A connection works only while the runtime that made it is driven.
//!
//! | caller | runs on | connection |
//! |---|---|---|
//! | a multi-thread runtime, which is driven until it ends | the caller | of the pool |
//! | a current-thread runtime, which may stop at any time | the background runtime | of the pool |
//! | the same over an application's pool, whose connections outlive the store | the caller | of the pool |
//! | the background runtime, or upkeep while transactions hold the pool | the background runtime | the reserved one |

use std::sync::Arc;
use std::time::Duration;

use alkstore::Result;
use alkstore::engine::{Spawner, current_runtime};
use tokio::runtime::RuntimeFlavor;
use tokio::time::sleep;

use super::{Checkout, Pool, Source};
use crate::connect_options::uncached;

/// Time without the reserved connection after which an idle one of the pool is taken.
const BORROW_AFTER: Duration = Duration::from_millis(200);

/// Interval at which upkeep that waits for the pool checks who holds it.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// The runtime of an operation, and the source of its connection.
#[derive(Debug, Clone)]
pub(crate) struct Route {
    pub(crate) runtime: Spawner,
    pub(crate) is_reserved: bool,
}

impl Pool {
    pub(crate) fn route(&self, operation: &str, is_upkeep: bool) -> Result<Route> {
        let caller = current_runtime(operation)?;
        let has_one_thread = caller.runtime_flavor() == RuntimeFlavor::CurrentThread;
        if has_one_thread && self.background.is_current()
            || is_upkeep && self.is_held_by_transactions()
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

    /// Returns `true` if no connection is free or about to be. A pool that is merely busy with statements is
    /// waited for: its load would hold up the heartbeats on the reserved connection.
    fn is_held_by_transactions(&self) -> bool {
        match self.source {
            Source::Own(..) => Arc::strong_count(&self.transactions) > self.max_connections,
            Source::Shared(_) => {
                self.in_use() >= self.max_connections && Arc::strong_count(&self.statements) == 1
            }
        }
    }

    /// Waits until upkeep should give up its wait for the pool.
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

    /// Returns a connection for one operation, which runs on the route's runtime.
    pub(crate) async fn acquire(
        self: &Arc<Self>,
        route: &Route,
        reads_only: bool,
    ) -> Result<Checkout> {
        match self.reserve.as_ref().filter(|_| route.is_reserved) {
            Some(reserve) => Box::pin(self.acquire_reserved(reserve, reads_only)).await,
            None => self.acquire_from_source(reads_only).await,
        }
    }

    async fn acquire_reserved(
        self: &Arc<Self>,
        reserve: &Arc<Self>,
        reads_only: bool,
    ) -> Result<Checkout> {
        if let (Source::Shared(pool), Source::Shared(copy)) = (&self.source, &reserve.source) {
            // The password or a certificate may have changed.
            copy.set_connect_options(uncached(&pool.connect_options()));
        }
        // The server may have no room for the reserved connection, or it may hang.
        let borrowed = async {
            loop {
                sleep(BORROW_AFTER).await;
                if let Some(checkout) = self.borrow_idle().await {
                    return checkout;
                }
            }
        };
        tokio::select! {
            biased;
            reserved = reserve.acquire_from_source(reads_only) => match reserved {
                Ok(checkout) => Ok(checkout),
                Err(error) => self.borrow_idle().await.ok_or(error),
            },
            checkout = borrowed => Ok(checkout),
        }
    }
}
