//! The reserved connection after the application has closed its pool.
//!
//! Running handlers still need it for heartbeats and acks. But an open connection prevents
//! `#[sqlx::test]` from dropping its database, and a handler may never return. So from then on we
//! connect on demand, and disconnect as soon as the connection is idle.

use std::sync::Arc;
use std::time::Duration;

use sqlx::PgPool;
use tokio::runtime::Handle;
use tokio::time::sleep;

use super::{Pool, cancel};

/// How often to check whether the connection is idle. A burst of acks can share it meanwhile.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_millis(50);

impl Pool {
    pub(crate) fn is_closed_by_application(&self) -> bool {
        self.source.shared().is_some_and(PgPool::is_closed)
    }
}

/// When dropped, arranges for the reserved connection to close once the application's pool is
/// closed. Hold one on the background runtime while acquiring that connection.
pub(super) struct DisconnectAfterClose<'p>(pub(super) &'p Pool);

impl Drop for DisconnectAfterClose<'_> {
    fn drop(&mut self) {
        let (Some(application_pool), Some(reserve), Ok(runtime)) = (
            self.0.source.shared(),
            &self.0.reserve,
            Handle::try_current(),
        ) else {
            return;
        };
        let spawn = || {
            let closed = application_pool.close_event();
            // The event is missed if the pool closed while we were subscribing to it.
            let is_closed = application_pool.is_closed();
            let reserve = Arc::downgrade(reserve);
            // Unlike a task from `Background::spawn`, this one doesn't keep the thread alive.
            runtime.spawn(async move {
                if !is_closed {
                    closed.await;
                }
                if let Some(reserve) = reserve.upgrade()
                    && let Some(pool) = reserve.source.shared()
                {
                    disconnect_when_idle(pool).await;
                }
            });
        };
        if application_pool.is_closed() {
            spawn();
        } else {
            self.0.watch_close.call_once(spawn);
        }
    }
}

async fn disconnect_when_idle(pool: &PgPool) {
    while pool.size() > 0 && !pool.is_closed() {
        sleep(IDLE_CHECK_INTERVAL).await;
        if let Some(connection) = pool.try_acquire() {
            return cancel::close(connection).await;
        }
    }
}
