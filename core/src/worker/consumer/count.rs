//! Stored attempts, which limit an event that ends the process.
//!
//! An attempt is stored in a commit before its transaction, if it is the first since the start or
//! follows a failure. Other events cost no statement: one that ends the process is the first after
//! the restart.
//!
//! The count is read under the lock of the offset, so no handler is running then. But another
//! instance may be about to begin an attempt that it has stored, or to take one back. So a count
//! that this instance has not written is trusted only if it is the same after a pause.

use std::time::Duration;

use super::Instance;
use crate::engine::Engine;
use crate::error::Result;
use crate::tx::Tx;

/// Minimum number of stored attempts for giving up without a failure. A process may be killed during
/// a healthy event.
const MIN_UNFINISHED: i64 = 3;
/// Pause for each stored attempt before the count of another instance is trusted, and its maximum.
const SETTLE: (Duration, Duration) = (Duration::from_millis(500), Duration::from_secs(2));

/// The attempts at one event.
#[derive(Debug, Default)]
pub(super) struct Count {
    /// Attempts that have failed or ended their process.
    pub(super) ended: i64,
    /// The stored number, as this instance has last read or written it.
    seen: i64,
    /// `seen` includes an attempt of this instance that has not ended.
    is_open: bool,
}

impl Count {
    /// Counts the running attempt as failed.
    pub(super) fn fail(&mut self) {
        self.ended = self.ended.saturating_add(1);
        self.is_open = false;
    }

    /// Returns the stored number without the open attempt of this instance.
    fn without_open(&self, stored: i64) -> i64 {
        stored - i64::from(self.is_open && stored >= self.seen)
    }
}

/// Result of storing an attempt.
pub(super) enum Counted {
    /// The attempt may begin.
    Begin,
    /// Another instance has stored attempts. The caller asks again after this pause.
    Wait(Duration),
    /// No attempt is left.
    Exhausted,
    /// The saved offset has changed.
    Moved,
}

impl<E: Engine> Instance<'_, E> {
    /// Stores the next attempt, if the consumer has a limit and the attempt needs it.
    pub(super) async fn store_attempt(&mut self) -> Result<Counted> {
        let Some(max) = self.part.rules.max_attempts.filter(|_| self.stores_attempt) else {
            return Ok(Counted::Begin);
        };
        self.take_back().await?;
        let Some((tx, stored)) = self.lock_count().await? else {
            return Ok(Counted::Moved);
        };
        let counted = match stored {
            None => Counted::Begin,
            Some(stored) if stored > 0 && stored != self.count.seen => {
                self.count.seen = stored;
                let pause = SETTLE.0 * u32::try_from(stored).unwrap_or(u32::MAX);
                Counted::Wait(pause.min(SETTLE.1))
            }
            Some(stored) if stored >= i64::from(max).max(MIN_UNFINISHED) => {
                self.count.ended = stored;
                Counted::Exhausted
            }
            Some(stored) => {
                let ended = self.count.ended.max(stored);
                // Noted first: a commit that fails or is dropped may have happened.
                self.count = Count {
                    ended,
                    seen: ended + 1,
                    is_open: true,
                };
                self.save_count(tx, ended + 1).await?;
                return Ok(Counted::Begin);
            }
        };
        tx.rollback().await.map(|()| counted)
    }

    /// Takes back a stored attempt that has neither failed nor committed.
    pub(super) async fn take_back(&mut self) -> Result<()> {
        if self.count.is_open
            && let Some((tx, Some(stored))) = self.lock_count().await?
        {
            self.save_count(tx, self.count.without_open(stored)).await?;
            self.count.seen -= 1;
        }
        self.count.is_open = false;
        Ok(())
    }

    /// Resets the stored attempts. Returns `false` if the saved offset has changed.
    pub(super) async fn reset_count(&self) -> Result<bool> {
        match self.lock_count().await? {
            Some((tx, Some(1..))) => self.save_count(tx, 0).await?,
            Some((tx, _)) => tx.rollback().await?,
            None => return Ok(false),
        }
        Ok(true)
    }

    /// Locks the saved offset, and reads the attempts if the engine stores them. Returns `None` if
    /// the offset has changed.
    async fn lock_count(&self) -> Result<Option<(Tx<E>, Option<i64>)>> {
        let (stream, consumer) = self.names();
        let mut tx = self.shared.store.begin_tx().await?;
        if tx.get_offset_tx(stream, consumer).await? != self.offset {
            return tx.rollback().await.map(|()| None);
        }
        let stored =
            tx.run(async |engine, scope| engine.find_attempts(scope, stream, consumer).await);
        let stored = stored.await?;
        Ok(Some((tx, stored)))
    }

    async fn save_count(&self, mut tx: Tx<E>, count: i64) -> Result<()> {
        let (stream, consumer) = self.names();
        tx.run(async |engine, scope| engine.save_attempts(scope, stream, consumer, count).await)
            .await?;
        tx.commit().await
    }
}
