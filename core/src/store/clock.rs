//! The clock of the database.

use std::time::{Duration, SystemTime};

use crate::engine::{Engine, Scope};
use crate::error::Result;
use crate::options::whole_seconds;
use crate::store::Store;
use crate::times::{SECOND, system_time};

impl<E: Engine> Store<E> {
    /// Returns the database's current time, which governs delays, expiry, leases and schedules.
    ///
    /// # Errors
    ///
    /// [`Error::Database`](crate::Error::Database).
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    ///
    /// ```
    /// # use alkstore::{Engine, HOUR, Result, Store};
    /// # async fn example<E: Engine>(store: Store<E>) -> Result<()> {
    /// let deadline = store.now().await? + HOUR;
    /// # Ok(()) }
    /// ```
    pub async fn now(&self) -> Result<SystemTime> {
        let clock = self
            .engine_if_open()?
            .read_schedules(Scope::AutoCommit, 0)
            .await?;
        let second = system_time(clock.now);
        Ok(second.checked_add(clock.subsec).unwrap_or(second))
    }

    /// Converts `time` to an offset from the engine's current whole second, such that at least
    /// `time` passes from now. If the engine doesn't know how much of that second has passed, this
    /// assumes all of it.
    pub(crate) fn seconds_for(&self, time: Duration) -> i64 {
        if time.is_zero() {
            return 0;
        }
        whole_seconds(time.saturating_add(self.engine.clock_subsec().unwrap_or(SECOND)))
    }
}
