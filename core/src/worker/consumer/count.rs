//! Persisted attempt counts, which stop an event from crashing the process forever.
//!
//! A crash loses an in-memory count and rolls back the handler's transaction, so an attempt must be
//! committed before it starts. To avoid an extra commit per event, we only do that for the first
//! event after startup and after a failure. That is enough, because an event that crashes the
//! process comes first after the restart.
//!
//! The count is read with the offset locked, so no transactional handler is running at that moment.
//! However, another instance may have stored an attempt that it is about to start or refund. We
//! therefore trust another instance's count only if it is unchanged after a pause.
//!
//! See "Stream consumers" in `docs/decisions/workers.md`.

use std::time::Duration;

use super::Instance;
use crate::engine::Engine;
use crate::error::Result;
use crate::tx::Tx;

/// Minimum number of attempts before we give up on an event because of a crash. The process may
/// have been killed for an unrelated reason.
const MIN_UNFINISHED: i64 = 3;
/// How long to wait, per stored attempt, before trusting another instance's count.
const WAIT_PER_ATTEMPT: Duration = Duration::from_millis(500);
const MAX_WAIT: Duration = Duration::from_secs(2);

/// The attempts at one event.
#[derive(Debug, Default)]
pub(super) struct AttemptCount {
    /// Number of attempts that failed or crashed.
    pub(super) ended: i64,
    /// The stored count that this instance last read or wrote.
    seen: i64,
    /// Whether `seen` includes an unfinished attempt by this instance.
    is_in_flight: bool,
}

impl AttemptCount {
    /// Counts the running attempt as failed.
    pub(super) fn fail(&mut self) {
        self.ended = self.ended.saturating_add(1);
        self.is_in_flight = false;
    }

    /// Returns the stored count, excluding this instance's unfinished attempt.
    fn without_in_flight(&self, stored: i64) -> i64 {
        stored - i64::from(self.is_in_flight && stored >= self.seen)
    }
}

/// Result of storing an attempt.
pub(super) enum AttemptDecision {
    /// The attempt may begin.
    Begin,
    /// The count was written by another instance. Check it again after this delay.
    Wait { pause: Duration, attempts_left: i64 },
    /// No attempt is left.
    Exhausted,
    /// The saved offset has changed.
    Moved,
}

impl<E: Engine> Instance<'_, E> {
    /// Persists the next attempt, if the consumer limits attempts and `stores_attempt` is set.
    ///
    /// If `spares_last` is set, a last attempt isn't stored, so that a crash doesn't use it up.
    pub(super) async fn store_attempt(&mut self, spares_last: bool) -> Result<AttemptDecision> {
        let Some(max) = self.part.rules.max_attempts.filter(|_| self.stores_attempt) else {
            return Ok(AttemptDecision::Begin);
        };
        self.refund_attempt().await?;
        let Some((tx, stored)) = self.lock_count().await? else {
            return Ok(AttemptDecision::Moved);
        };
        let limit = i64::from(max).max(MIN_UNFINISHED);
        let decision = match stored {
            None => AttemptDecision::Begin,
            Some(stored) if stored > 0 && stored != self.count.seen => {
                self.count.seen = stored;
                let pause = WAIT_PER_ATTEMPT * u32::try_from(stored).unwrap_or(u32::MAX);
                AttemptDecision::Wait {
                    pause: pause.min(MAX_WAIT),
                    attempts_left: limit - stored,
                }
            }
            Some(stored) if stored >= limit => {
                self.count.ended = stored;
                AttemptDecision::Exhausted
            }
            Some(stored) if spares_last && stored + 1 == limit => {
                self.count.ended = self.count.ended.max(stored);
                AttemptDecision::Begin
            }
            Some(stored) => {
                let ended = self.count.ended.max(stored);
                // Record this before committing. A commit that fails or is dropped may still take
                // effect, and `refund_attempt` must then refund the attempt.
                self.count = AttemptCount {
                    ended,
                    seen: ended + 1,
                    is_in_flight: true,
                };
                self.save_count(tx, ended + 1).await?;
                return Ok(AttemptDecision::Begin);
            }
        };
        tx.rollback().await.map(|()| decision)
    }

    /// Refunds a stored attempt that neither failed nor succeeded, as after a snooze or shutdown.
    pub(super) async fn refund_attempt(&mut self) -> Result<()> {
        if self.count.is_in_flight
            && let Some((tx, Some(stored))) = self.lock_count().await?
        {
            self.save_count(tx, self.count.without_in_flight(stored))
                .await?;
            self.count.seen -= 1;
        }
        self.count.is_in_flight = false;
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
        let mut tx = self.shared.store.begin_store_tx().await?;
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
