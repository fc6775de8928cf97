//! Savepoints, which undo part of a transaction.
//!
//! If an operation on a savepoint fails or is interrupted, we can't tell which writes the transaction
//! contains. Each one therefore poisons the transaction first, and only lifts that when it succeeds.

use futures::FutureExt as _;

use super::{OwnClaim, Tx};
use crate::engine::{Engine, Results, SavepointAction, TopicSet, Transaction as _};
use crate::error::{Error, Result};

/// The parts of a [`Tx`] that a rollback to a savepoint restores.
#[derive(Debug)]
pub(super) struct Snapshot {
    wakes: TopicSet,
    own: Results<OwnClaim>,
    lost: Option<&'static str>,
}

/// # Savepoints
impl<E: Engine> Tx<E> {
    /// Runs `body` in a savepoint. If it returns `Err`, its writes, jobs and events are undone, and
    /// the transaction goes on. Savepoints can be nested.
    ///
    /// Prefer this to `connection().begin()`, which isn't cancel safe.
    ///
    /// # Errors
    ///
    /// Returns any error from `body`. On Postgres, a body that ignores a failed statement is undone
    /// too, and this returns [`Error::Database`] converted to the body's error type.
    ///
    /// If the savepoint itself can't be created or rolled back, the transaction can no longer commit.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped after its first poll, or `body` panics, the transaction can no longer
    /// commit. To skip a locked row on Postgres, run `SET LOCAL lock_timeout` in the body instead of
    /// putting a timeout around the call.
    ///
    /// # Examples
    ///
    /// ```
    /// # use alkstore::{Engine, Result, Tx};
    /// # async fn insert_line<E: Engine>(_: &mut Tx<E>, _: &str) -> Result<()> { Ok(()) }
    /// # async fn example<E: Engine>(mut tx: Tx<E>, lines: Vec<String>) -> Result<()> {
    /// for line in &lines {
    ///     if let Err(error) = tx.savepoint(async |tx| insert_line(tx, line).await).await {
    ///         eprintln!("skipped {line}: {error}");
    ///     }
    /// }
    /// tx.commit().await
    /// # }
    /// ```
    #[doc(alias = "nested", alias = "subtransaction")]
    pub async fn savepoint<T, X, F>(&mut self, body: F) -> Result<T, X>
    where
        F: AsyncFnOnce(&mut Self) -> Result<T, X>,
        X: From<Error>,
    {
        self.__create_savepoint().await?;
        let mut guard = PoisonOnDrop {
            tx: self,
            has_ended: false,
        };
        let result = match body(guard.tx).await {
            Ok(value) => match guard.tx.__release_savepoint().await {
                Ok(()) => Ok(value),
                Err(error) => Err(error.into()),
            },
            Err(error) => Err(error),
        };
        if result.is_err() {
            // If this fails too, the first error is still the more useful one.
            guard.tx.__roll_back_savepoint().await.ok();
        }
        guard.has_ended = true;
        result
    }
}

/// The steps of [`Tx::savepoint`], for our adapters. Each savepoint must be released or rolled back
/// before the transaction can commit.
#[doc(hidden)]
impl<E: Engine> Tx<E> {
    pub async fn __create_savepoint(&mut self) -> Result<()> {
        self.check_not_in_doubt()?;
        self.in_doubt = true;
        self.inner.savepoint(SavepointAction::Create).await?;
        self.in_doubt = false;
        self.savepoints.push(Snapshot {
            wakes: self.wakes.clone(),
            own: self.own.clone(),
            lost: self.lost,
        });
        Ok(())
    }

    /// Releases the innermost savepoint. After an error, it stays open.
    pub async fn __release_savepoint(&mut self) -> Result<()> {
        self.check_not_in_doubt()?;
        self.in_doubt = true;
        let released = self.inner.savepoint(SavepointAction::Release).await;
        self.in_doubt = false;
        released.map(|()| drop(self.savepoints.pop()))
    }

    /// Rolls back to the innermost savepoint, and ends it.
    pub async fn __roll_back_savepoint(&mut self) -> Result<()> {
        self.undo(SavepointAction::RollBack).await
    }

    /// Like `__roll_back_savepoint`, for a destructor.
    pub fn __abandon_savepoint(&mut self) {
        self.undo(SavepointAction::QueueRollBack).now_or_never();
    }

    pub fn __is_poisoned(&self) -> bool {
        self.in_doubt
    }

    async fn undo(&mut self, action: SavepointAction) -> Result<()> {
        self.check_not_in_doubt()?;
        self.in_doubt = true;
        self.inner.savepoint(action).await?;
        if let Some(Snapshot { wakes, own, lost }) = self.savepoints.pop() {
            self.wakes = wakes;
            self.own = own;
            self.lost = lost;
            self.report_own_cancel();
            self.in_doubt = false;
        }
        Ok(())
    }
}

struct PoisonOnDrop<'t, E: Engine> {
    tx: &'t mut Tx<E>,
    has_ended: bool,
}

impl<E: Engine> Drop for PoisonOnDrop<'_, E> {
    fn drop(&mut self) {
        if !self.has_ended {
            self.tx.poison();
        }
    }
}
