//! The stack of savepoints that an `Orm` shares with its nested transactions.
//!
//! A handler can drop a nested transaction and return `Ok` straight away. The rollback must then
//! reach the database before the worker's commit, although a destructor can't await. So we create
//! savepoints through sqlx's transaction manager, which can queue a rollback synchronously.
//!
//! The session borrows the `Tx` exclusively. It is therefore enough to queue those rollbacks before
//! each of our own statements, and when the session is dropped.

use std::sync::{Arc, Weak};

use alkstore::Tx;
use sea_orm::DbErr;
use tokio::sync::watch;

use crate::engine::{OrmEngine, exec_error};

/// Keeps a savepoint open. Dropping it needs no lock, which another future might be holding.
pub(crate) struct Savepoint(Arc<watch::Sender<()>>);

pub(crate) struct Session<'t, E: OrmEngine> {
    tx: &'t mut Tx<E>,
    /// The open savepoints, outermost first.
    savepoints: Vec<Weak<watch::Sender<()>>>,
    /// Set while a savepoint is created or released, and left set if that future is dropped.
    ///
    /// Rolling back isn't enough then. The savepoint may not exist, and because sqlx reuses names,
    /// the rollback could reach an older savepoint and silently undo unrelated writes.
    in_doubt: bool,
}

impl<'t, E: OrmEngine> Session<'t, E> {
    pub(crate) fn new(tx: &'t mut Tx<E>) -> Self {
        Self {
            tx,
            savepoints: Vec::new(),
            in_doubt: false,
        }
    }

    pub(crate) fn connection(&mut self) -> &mut E::Conn {
        self.tx.connection()
    }

    pub(crate) fn poison(&mut self) {
        self.in_doubt = true;
    }

    /// If a savepoint is open inside this one, returns a channel that closes when it ends.
    pub(crate) fn nested_in(&self, savepoint: Option<&Savepoint>) -> Option<watch::Receiver<()>> {
        let mut open = self.savepoints.iter();
        if let Some(savepoint) = savepoint {
            open.find(|other| other.as_ptr() == Arc::as_ptr(&savepoint.0))?;
        }
        Some(open.next()?.upgrade()?.subscribe())
    }

    /// Prepares for a statement in `savepoint`. Fails unless that is the innermost one.
    pub(crate) fn enter(&mut self, savepoint: Option<&Savepoint>) -> Result<(), DbErr> {
        self.roll_back_dropped();
        let caller = savepoint.map(|savepoint| Arc::as_ptr(&savepoint.0));
        let mut open = self.savepoints.iter().map(Weak::as_ptr);
        let problem = if self.in_doubt {
            "the transaction can only be rolled back, because a savepoint operation didn't complete"
        } else if caller == open.next_back() {
            return Ok(());
        } else if caller.is_none_or(|caller| open.any(|outer| outer == caller)) {
            "a nested transaction is still open; use it, or end it first"
        } else {
            "the enclosing transaction was rolled back"
        };
        Err(DbErr::Custom(problem.into()))
    }

    pub(crate) async fn begin(&mut self) -> Result<Savepoint, DbErr> {
        // This stays set after an error too, since sqlx then rolls back to the name it tried.
        self.in_doubt = true;
        E::create_savepoint(self.connection())
            .await
            .map_err(exec_error)?;
        self.in_doubt = false;
        let savepoint = Savepoint(Arc::new(watch::Sender::new(())));
        self.savepoints.push(Arc::downgrade(&savepoint.0));
        Ok(savepoint)
    }

    /// Releases the innermost savepoint. After an error it stays open, to be rolled back on drop.
    pub(crate) async fn release(&mut self) -> Result<(), DbErr> {
        self.in_doubt = true;
        let released = E::release_savepoint(self.connection()).await;
        self.in_doubt = false;
        released.map_err(exec_error)?;
        self.savepoints.pop();
        Ok(())
    }

    pub(crate) async fn roll_back(&mut self, savepoint: Savepoint) -> Result<(), DbErr> {
        drop(savepoint);
        self.roll_back_dropped();
        E::flush_queued(self.connection()).await.map_err(exec_error)
    }

    fn roll_back_dropped(&mut self) {
        let is_dropped = |savepoint: &Weak<_>| savepoint.strong_count() == 0;
        if let Some(depth) = self.savepoints.iter().position(is_dropped) {
            self.roll_back_to(depth);
        }
    }

    fn roll_back_to(&mut self, depth: usize) {
        for _ in self.savepoints.drain(depth..) {
            E::queue_rollback(self.tx.connection());
        }
    }
}

impl<E: OrmEngine> Drop for Session<'_, E> {
    fn drop(&mut self) {
        // Even a poisoned transaction needs this, to restore sqlx's depth for the next one.
        self.roll_back_to(0);
        if self.in_doubt {
            self.tx.poison();
        }
    }
}
