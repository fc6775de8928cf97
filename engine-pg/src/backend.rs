//! The [`Backend`] implementation: transactions, connection types and shutdown.

use std::any::Any;
use std::sync::atomic::Ordering;
use std::time::Duration;

use alkstore::Result;
use alkstore::engine::{Backend, Background, TxOwner};
use sqlx::pool::PoolConnection;
use sqlx::{PgConnection, PgTransaction};
use tokio::time::timeout;

use crate::Postgres;
use crate::database::Inner;
use crate::tx::PostgresTx;

/// How long [`Backend::close`] waits for connections to close.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

impl Backend for Postgres {
    type Conn = PgConnection;
    type Tx = PostgresTx;

    async fn begin(&self) -> Result<PostgresTx> {
        self.begin_for(TxOwner::Application).await
    }

    async fn begin_for(&self, owner: TxOwner) -> Result<PostgresTx> {
        PostgresTx::begin(self.inner(), owner).await
    }

    fn downcast(connection: &mut (dyn Any + Send)) -> Option<&mut PgConnection> {
        // Check the type first, because even a failed `downcast_mut` would keep the borrow.
        if connection.is::<PgConnection>() {
            connection.downcast_mut::<PgConnection>()
        } else if connection.is::<PgTransaction<'static>>() {
            let tx = connection.downcast_mut::<PgTransaction<'static>>();
            tx.map(|tx| &mut **tx)
        } else {
            let pooled = connection.downcast_mut::<PoolConnection<sqlx::Postgres>>();
            pooled.map(|connection| &mut **connection)
        }
    }

    fn upcast(connection: &mut PgConnection) -> &mut (dyn Any + Send) {
        connection
    }

    fn hears_all_wakes(&self) -> bool {
        self.inner().listener.hears_all()
    }

    fn background(&self) -> Option<Background> {
        Some(self.inner().pool.background.clone())
    }

    fn database_id(&self) -> Option<u64> {
        self.inner().settings.database_id
    }

    fn max_transactions(&self) -> Option<usize> {
        Some(self.inner().pool.max_connections)
    }

    fn checks_claim_stamps(&self) -> bool {
        true
    }

    fn reread_interval(&self) -> Duration {
        self.inner().settings.reread_interval
    }

    async fn close(&self) {
        let closing = Closing(self.inner());
        if closing.0.check_accepting_work().is_ok() {
            self.inner().flush_wakes().await;
        }
        drop(closing);
        let inner = self.inner();
        let closing = async {
            inner.features.watchdog.stop().await;
            inner.listener.stop().await;
            inner.pool.close().await;
        };
        timeout(CLOSE_TIMEOUT, closing).await.ok();
    }
}

/// Closes the engine and its receivers on drop, so that this happens even if `close` is cancelled
/// while flushing wakes.
struct Closing<'i>(&'i Inner);

impl Drop for Closing<'_> {
    fn drop(&mut self) {
        self.0.closed.store(true, Ordering::Release);
        self.0.hub().close();
        self.0.features.notifier.wake_sender();
    }
}
