//! Connections for `alkstore_sql::migrate`.

use alkstore::Result;
use sqlx::PgConnection;

use crate::Postgres;
use crate::error::failed;
use crate::pool::tcp;

/// A connection that belongs to no pool, and has none of the engine's settings.
#[doc(hidden)]
#[derive(Debug)]
pub struct Detached {
    pub connection: PgConnection,
    /// The settings that make the server end the session if our host vanishes, or stops reading.
    pub guards: Vec<(&'static str, String)>,
    /// How long the engine's own transactions may be idle.
    pub idle_ms: usize,
    /// How long a `Tx` waits for a lock.
    pub lock_timeout_ms: i64,
}

impl Postgres {
    #[doc(hidden)]
    pub async fn __connect(&self) -> Result<Detached> {
        let inner = self.inner();
        inner.check_accepting_work()?;
        let mut connection = inner.pool.connect_detached().await?;
        let keepalives = tcp::keepalives(&mut connection).await;
        let mut guards = keepalives.map_err(|error| failed("connecting", error))?;
        // Keepalives don't start while the server is sending rows. This is as long as they take.
        guards.push(("tcp_user_timeout", "25000".to_owned()));
        let idle_ms = u32::try_from(inner.settings.idle_limit.as_millis());
        Ok(Detached {
            connection,
            guards,
            // A day leaves room for the caller to add to it.
            idle_ms: idle_ms.unwrap_or(u32::MAX).min(86_400_000) as usize,
            lock_timeout_ms: inner.settings.tx_lock_timeout_ms,
        })
    }

    /// Returns whether a connection keeps its server session between transactions.
    #[doc(hidden)]
    pub fn __keeps_sessions(&self) -> bool {
        self.inner().settings.keeps_sessions
    }
}
