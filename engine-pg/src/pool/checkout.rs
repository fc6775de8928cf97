//! The guard for a checked-out connection.

use std::sync::Arc;

use alkstore::engine::Permit;
use sqlx::pool::PoolConnection;
use sqlx::{Connection as _, PgConnection};
use tokio::runtime::Handle;

use super::mode::{FOR_STATEMENTS, Streak};
use super::session::{Connector, Session, State};
use super::{Pool, Process, Purpose, Source, locked};

use crate::error::is_lost;
use crate::mark::Mark;

/// A connection checked out of the pool, and returned on drop.
///
/// If dropped between [`Checkout::start`] and [`Checkout::finish`], the connection is closed
/// instead, because it may have a pending response or an open transaction.
#[derive(Debug)]
pub(crate) struct Checkout {
    connection: Option<Connection>,
    busy: bool,
    /// The connection must not be used again.
    pub(crate) lost: bool,
    /// The connection is from the application's pool, and was read-only when we checked it.
    pub(crate) is_read_only: bool,
    /// The backend to cancel if the statement is abandoned, if known.
    pub(crate) process: Option<Process>,
    /// SQL that restores the application's settings; see [`planner`](super::planner).
    pub(super) restore: Option<String>,
    pub(crate) pool: Arc<Pool>,
    permit: Option<Permit>,
}

#[derive(Debug)]
pub(super) enum Connection {
    Own(Session),
    Shared(PoolConnection<sqlx::Postgres>),
}

impl Connection {
    pub(super) fn get(&mut self) -> &mut PgConnection {
        match self {
            Self::Own(session) => &mut session.connection,
            Self::Shared(connection) => connection,
        }
    }

    /// Removes the connection from its pool.
    pub(super) fn detach(self) -> PgConnection {
        match self {
            Self::Own(session) => session.connection,
            Self::Shared(connection) => connection.detach(),
        }
    }
}

impl Checkout {
    pub(super) fn own(
        pool: &Arc<Pool>,
        mut session: Session,
        permit: Permit,
        purpose: Purpose,
    ) -> Self {
        if !purpose.is_transaction() {
            session.streak = Streak::default();
        }
        let pid = session.pid;
        Self::new(pool, Connection::Own(session), pid, Some(permit))
    }

    /// Wraps a connection from the application's pool, with its `state` if that was checked.
    pub(super) fn shared(
        pool: &Arc<Pool>,
        connection: PoolConnection<sqlx::Postgres>,
        state: Option<&State>,
    ) -> Self {
        let pid = state.map(|state| state.pid);
        let mut checkout = Self::new(pool, Connection::Shared(connection), pid, None);
        checkout.is_read_only = state.is_some_and(|state| state.is_read_only);
        checkout
    }

    fn new(
        pool: &Arc<Pool>,
        connection: Connection,
        pid: Option<i32>,
        permit: Option<Permit>,
    ) -> Self {
        Self {
            connection: Some(connection),
            busy: false,
            lost: false,
            is_read_only: false,
            restore: None,
            process: pid.map(Process::of_session),
            pool: Arc::clone(pool),
            permit,
        }
    }

    /// Returns the connection for a statement or a transaction, and marks it busy until
    /// [`Checkout::finish`].
    pub(crate) fn start(&mut self) -> &mut PgConnection {
        self.busy = true;
        self.connection()
    }

    /// Marks the statement or transaction as finished.
    pub(crate) fn finish(&mut self) {
        self.busy = false;
    }

    /// If `error` means that the connection is lost, marks it for closing and tells the pool to
    /// check its idle connections too.
    pub(crate) fn note_error(&mut self, error: &sqlx::Error) {
        if is_lost(error) {
            self.lost = true;
            locked(&self.pool.idle).suspect_lost();
        }
    }

    /// Returns whether the caller must prepare the [`last_writes`](crate::tx::last_writes)
    /// statements. This is `true` only on the first call for each of the engine's own sessions.
    pub(crate) fn lacks_last_writes(&mut self) -> bool {
        match &mut self.connection {
            Some(Connection::Own(session)) => {
                !std::mem::replace(&mut session.has_last_writes, true)
            }
            _ => false,
        }
    }

    /// Counts a new transaction, and returns any SQL that must configure the session before `BEGIN`;
    /// see [`mode`](super::mode).
    pub(crate) fn enter_transaction(&mut self) -> String {
        let Some((connector, streak)) = self.dedicated() else {
            return String::new();
        };
        let is_configured = streak.is_long();
        streak.extend();
        if is_configured {
            String::new()
        } else {
            connector.reset().into_owned()
        }
    }

    /// Returns the lease mark that the session has kept from an earlier transaction.
    pub(crate) fn mark(&self) -> Option<Mark> {
        self.own_session()?.mark
    }

    pub(crate) fn set_mark(&mut self, mark: Option<Mark>) {
        if let Some(Connection::Own(session)) = &mut self.connection {
            session.mark = mark;
        }
    }

    pub(crate) fn is_dedicated(&mut self) -> bool {
        self.dedicated().is_some()
    }

    /// Returns SQL to append to `COMMIT` or `ROLLBACK`. On a dedicated session, it undoes the
    /// settings and role changes that the transaction made without `LOCAL`.
    pub(crate) fn reset(&mut self) -> String {
        let Some((connector, streak)) = self.dedicated() else {
            return String::new();
        };
        let switch = if streak.is_long() {
            ""
        } else {
            FOR_STATEMENTS.as_str()
        };
        ["; RESET ROLE; ", &connector.reset(), switch].concat()
    }

    /// Returns `None` if the session belongs to the application's pool or to a transaction pooler.
    fn dedicated(&mut self) -> Option<(&Connector, &mut Streak)> {
        match (&self.pool.source, &mut self.connection) {
            (Source::Own(connector, _), Some(Connection::Own(session))) if connector.dedicated => {
                Some((connector, &mut session.streak))
            }
            _ => None,
        }
    }

    /// Returns `None` if the connection belongs to the application's pool.
    pub(super) fn own_session(&self) -> Option<&Session> {
        match &self.connection {
            Some(Connection::Own(session)) => Some(session),
            _ => None,
        }
    }

    /// Returns whether the connection belongs to the application's pool.
    pub(crate) fn is_shared(&self) -> bool {
        matches!(self.connection, Some(Connection::Shared(_)))
    }

    /// Returns the connection without marking it busy.
    pub(crate) fn connection(&mut self) -> &mut PgConnection {
        // Only `drop` sets this to `None`.
        #[allow(clippy::expect_used)]
        let connection = self.connection.as_mut().expect("the connection is there");
        connection.get()
    }

    pub(crate) fn connection_ref(&self) -> &PgConnection {
        #[allow(clippy::expect_used)]
        match self.connection.as_ref().expect("the connection is there") {
            Connection::Own(session) => &session.connection,
            Connection::Shared(connection) => connection,
        }
    }
}

impl Drop for Checkout {
    fn drop(&mut self) {
        let Some(connection) = self.connection.take() else {
            return;
        };
        match connection {
            connection if self.lost => drop(connection.detach()),
            connection if self.busy => {
                self.pool
                    .close_in_background(connection, self.process, self.permit.take())
            }
            Connection::Own(mut session) => {
                // sqlx would keep room for the largest message that the connection has carried.
                session.connection.shrink_buffers();
                self.pool.put(session);
            }
            // The driver needs a runtime to take the connection back.
            Connection::Shared(connection) if Handle::try_current().is_err() => {
                drop(connection.detach());
            }
            connection @ Connection::Shared(_) => {
                if let Some(restore) = self.restore.take() {
                    Self::new(&self.pool, connection, None, None).restore_in_background(restore);
                }
            }
        }
    }
}
