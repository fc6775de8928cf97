//! Keeping dead job notices enabled for the queues whose notices a worker handles. See `docs/decisions/deaths.md`.

use std::sync::atomic::Ordering;
use std::time::Duration;

use super::{Shared, catch_engine_panic};
use crate::backoff::Backoff;
use crate::engine::{Engine, Stamp};
use crate::error::Result;
use crate::outlined::outlined;

/// Applications filter their logs by this target, so it must not follow the module's path.
const LOG_TARGET: &str = "alkstore::worker::source::deaths";

/// Bounds of the backoff after a failure.
const MIN_RETRY_DELAY: Duration = Duration::from_millis(100);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(5);

impl<E: Engine> Shared<E> {
    /// Enables notices for the queues that this worker watches. Writes only new or changed entries.
    ///
    /// A failover can lose that commit, so workers call this again. It then only restores missing entries, and only on
    /// a new server. Otherwise each reconnect would overwrite a newer worker's options, or undo `delete_death_notices`.
    ///
    /// It sends no missed notices. A lost entry looks like a deleted one, so some jobs could get a second notice.
    pub(crate) async fn store_death_notices(&self) -> Result<()> {
        if self.death_notices.is_empty() {
            return Ok(());
        }
        let engine = self.store.engine_if_open()?;
        let is_repeat = self.death_notices_stamp.load(Ordering::Relaxed) != 0;
        let stamp = engine.server_stamp().await?;
        if is_repeat && !self.may_lack_death_notices(Some(stamp)) {
            return Ok(());
        }
        let stored = engine.list_death_notices().await?;
        for wanted in &self.death_notices {
            let found = stored.iter().find(|found| found.queue == wanted.queue);
            if found.is_none_or(|found| found != wanted && !is_repeat) {
                engine.put_death_notices(wanted).await?;
                if is_repeat {
                    tracing::warn!(
                        target: LOG_TARGET,
                        queue = &*wanted.queue,
                        "dead job notices were off after a server change, and are on again; look for dead jobs that got no notice"
                    );
                }
            }
        }
        self.death_notices_stamp.store(stamp.0, Ordering::Relaxed);
        Ok(())
    }

    /// Returns whether notices were enabled on another server than `server`, which is `None` if unknown.
    pub(crate) fn may_lack_death_notices(&self, server: Option<Stamp>) -> bool {
        let enabled_on = self.death_notices_stamp.load(Ordering::Relaxed);
        enabled_on != 0 && server.is_none_or(|server| server.0 != enabled_on)
    }

    /// Enables notices again if a failover has lost them. A failure doesn't stop the worker.
    pub(crate) async fn restore_death_notices(&self) {
        if let Err(error) = outlined(self.await_death_notices()).await {
            tracing::warn!(target: LOG_TARGET, error = %format_args!("{error:#}"), "enabling dead job notices failed");
        }
    }

    /// Calls [`Self::store_death_notices`], retrying transient errors until shutdown.
    pub(crate) async fn await_death_notices(&self) -> Result<()> {
        let mut backoff = Backoff::new(MIN_RETRY_DELAY, MAX_RETRY_DELAY);
        let warn = |error: &str| tracing::warn!(target: LOG_TARGET, error, "enabling dead job notices failed");
        loop {
            let stored = tokio::select! {
                biased;
                stored = catch_engine_panic(self.store_death_notices()) => stored,
                () = self.stop.wait() => return Ok(()),
            };
            if stored.as_ref().is_err_and(|error| !error.is_transient()) {
                return stored;
            }
            if self
                .ok_or_back_off(stored, &mut backoff, warn)
                .await?
                .is_some()
                || self.stop.is_cancelled()
            {
                return Ok(());
            }
        }
    }
}
