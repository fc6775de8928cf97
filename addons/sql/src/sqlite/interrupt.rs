//! Stopping a statement whose future was dropped. sqlx's thread would otherwise run it to its end.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use sqlx::{Result, SqliteConnection};

/// SQLite's instructions between two checks, which take well under a millisecond.
const CHECK_INTERVAL: i32 = 10_000;

/// Dropping this interrupts a connection's current statement, and all later ones.
pub(crate) struct Interrupt(Option<Arc<AtomicBool>>);

impl Interrupt {
    /// Replaces the connection's progress handler.
    pub(crate) async fn on_drop(connection: &mut SqliteConnection) -> Result<Self> {
        let is_dropped = Arc::new(AtomicBool::new(false));
        let seen = Arc::clone(&is_dropped);
        let mut handle = connection.lock_handle().await?;
        handle.set_progress_handler(CHECK_INTERVAL, move || !seen.load(Ordering::Relaxed));
        Ok(Self(Some(is_dropped)))
    }

    pub(crate) fn disarm(mut self) {
        self.0 = None;
    }
}

impl Drop for Interrupt {
    fn drop(&mut self) {
        if let Some(is_dropped) = &self.0 {
            is_dropped.store(true, Ordering::Relaxed);
        }
    }
}
