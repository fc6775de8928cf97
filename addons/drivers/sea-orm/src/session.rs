//! The stack of savepoints that an `Orm` shares with its nested transactions.
//!
//! A handler can drop a nested transaction and return `Ok` straight away. The rollback must then
//! reach the database before the worker's commit, although a destructor can't await. So the `Tx`
//! only queues it.
//!
//! The session borrows the `Tx` exclusively. It is therefore enough to queue those rollbacks before
//! each of our own statements, and when the session is dropped.

use std::sync::{Arc, Weak};

use alkstore::{Engine, Tx};
use sea_orm::DbErr;
use tokio::sync::watch;

use crate::engine::{Connection, exec_error};

/// Keeps a savepoint open. Dropping it needs no lock, which another future might be holding.
pub(crate) struct Savepoint(Arc<watch::Sender<()>>);

pub(crate) struct Session<'t, E: Engine> {
    tx: &'t mut Tx<E>,
    /// The open savepoints, outermost first.
    savepoints: Vec<Weak<watch::Sender<()>>>,
}

impl<'t, E: Engine> Session<'t, E> {
    pub(crate) fn new(tx: &'t mut Tx<E>) -> Self {
        Self {
            tx,
            savepoints: Vec::new(),
        }
    }

    pub(crate) fn connection(&mut self) -> Connection<'_> {
        Connection::of(E::upcast(self.tx.connection()))
    }

    pub(crate) fn poison(&mut self) {
        self.tx.poison();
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
        let problem = if self.tx.__is_poisoned() {
            "the transaction can only be rolled back, because an earlier operation didn't complete"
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
        self.tx.__create_savepoint().await.map_err(db_error)?;
        let savepoint = Savepoint(Arc::new(watch::Sender::new(())));
        self.savepoints.push(Arc::downgrade(&savepoint.0));
        Ok(savepoint)
    }

    /// Releases the innermost savepoint. After an error it stays open, to be rolled back on drop.
    pub(crate) async fn release(&mut self) -> Result<(), DbErr> {
        self.tx.__release_savepoint().await.map_err(db_error)?;
        self.savepoints.pop();
        Ok(())
    }

    pub(crate) async fn roll_back(&mut self, savepoint: Savepoint) -> Result<(), DbErr> {
        drop(savepoint);
        // Any savepoints inside the outermost dropped one end with it.
        let Some(depth) = self.outermost_dropped() else {
            return Ok(());
        };
        self.roll_back_to(depth + 1);
        self.savepoints.pop();
        self.tx.__roll_back_savepoint().await.map_err(db_error)
    }

    fn outermost_dropped(&self) -> Option<usize> {
        let is_dropped = |savepoint: &Weak<_>| savepoint.strong_count() == 0;
        self.savepoints.iter().position(is_dropped)
    }

    fn roll_back_dropped(&mut self) {
        if let Some(depth) = self.outermost_dropped() {
            self.roll_back_to(depth);
        }
    }

    fn roll_back_to(&mut self, depth: usize) {
        for _ in self.savepoints.drain(depth..) {
            self.tx.__abandon_savepoint();
        }
    }
}

impl<E: Engine> Drop for Session<'_, E> {
    fn drop(&mut self) {
        self.roll_back_to(0);
    }
}

fn db_error(error: alkstore::Error) -> DbErr {
    exec_error(sqlx::Error::AnyDriverError(error.into()))
}
