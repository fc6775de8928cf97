//! Acquiring a connection and checking its health.

use std::sync::Arc;
use std::time::Duration;

use alkstore::engine::{NoPermit, Permit, outlined};
use alkstore::{Error, Result};
use sqlx::pool::PoolConnection;
use sqlx::{Connection as _, Executor as _, PgPool};
use tokio::time::{Instant, timeout, timeout_at};

use super::mode::FOR_STATEMENTS;
use super::session::{self, Connector, Session, State};

use super::{Checkout, Pool, Purpose, Source, cancel, disconnect, locked, read_only};
use crate::error::{self, failed};

/// Timeout for a connection's health check.
const CHECK_TIMEOUT: Duration = Duration::from_secs(2);
/// How many unusable connections from the application's pool a call replaces before failing.
const MAX_REPLACED: u32 = 10;
/// Initial and maximum backoff when the server has reached its connection limit.
const MIN_BACKOFF: Duration = Duration::from_millis(20);
const MAX_BACKOFF: Duration = Duration::from_millis(500);
/// How long an expired session stays in use after its replacement failed to log in. This keeps the
/// failed logins rare.
const AGE_EXTENSION: Duration = Duration::from_secs(60);

const ACQUIRING: &str = "acquiring a connection";
const CHECKING: &str = "checking a connection from the application's pool";

impl Pool {
    pub(super) async fn acquire_from_source(
        self: &Arc<Self>,
        purpose: Purpose,
    ) -> Result<Checkout> {
        match &self.source {
            Source::Own(connector, _) => self.acquire_own(connector, purpose).await,
            Source::Shared(pool) => outlined(self.acquire_shared(pool, purpose)).await,
        }
    }

    /// Waits until the pool has a free connection.
    pub(crate) async fn wait_for_capacity(self: &Arc<Self>) -> Result<()> {
        match &self.source {
            Source::Own(..) => self.permit().await.map(drop),
            Source::Shared(_) => Ok(()),
        }
    }

    async fn permit(self: &Arc<Self>) -> Result<Permit> {
        let limit = self.acquire_timeout;
        let acquired = self.permits.acquire(limit).await;
        acquired.map_err(|error| match error {
            NoPermit::Closed => Error::store_closed(),
            NoPermit::AllInUse => error::no_free_connection(ACQUIRING, limit),
        })
    }

    async fn acquire_own(
        self: &Arc<Self>,
        connector: &Connector,
        purpose: Purpose,
    ) -> Result<Checkout> {
        let permit = self.permit().await?;
        match self.take_idle(purpose) {
            Some((session, true)) => Ok(Checkout::own(self, session, permit, purpose)),
            // Box the slow path, whose large future would otherwise inflate every operation's.
            idle => outlined(self.find_or_connect(idle, connector, permit, purpose)).await,
        }
    }

    /// Returns a healthy idle connection, trying `first` before the others, or opens a new one.
    async fn find_or_connect(
        self: &Arc<Self>,
        mut first: Option<(Session, bool)>,
        connector: &Connector,
        permit: Permit,
        purpose: Purpose,
    ) -> Result<Checkout> {
        let deadline = Instant::now() + self.acquire_timeout;
        let mut pause = MIN_BACKOFF;
        loop {
            let returned = self.returned.notified();
            // If a firewall has silently dropped one idle connection, the older ones are probably
            // gone too. Connecting is quicker than waiting for each check to time out.
            let checks_end = Instant::now() + CHECK_TIMEOUT;
            while Instant::now() < checks_end
                && let Some((mut session, fresh)) = first.take().or_else(|| self.take_idle(purpose))
            {
                if session.expires <= std::time::Instant::now() {
                    if let Some(session) = self.replace_expired(session, connector, purpose).await {
                        return Ok(Checkout::own(self, session, permit, purpose));
                    }
                } else if fresh || self.is_usable(&mut session, purpose).await {
                    return Ok(Checkout::own(self, session, permit, purpose));
                }
            }
            locked(&self.idle).truncate(self.permits.available());
            match connector.connect(self.acquire_timeout).await {
                Ok(mut session) => {
                    self.limit_if_read_only(&mut session);
                    return Ok(Checkout::own(self, session, permit, purpose));
                }
                // The server is full. Back off, but retry early if a connection is returned to us.
                Err(error) if error.server_full && Instant::now() + pause < deadline => {
                    timeout(pause, returned).await.ok();
                    pause = pause.mul_f32(1.0 + fastrand::f32());
                    pause = pause.min(MAX_BACKOFF);
                }
                Err(error) => return Err(error.error),
            }
        }
    }

    /// Returns a new session in place of `old`, or `old` itself if the login fails and it still works.
    /// Otherwise an expired token or a rotated password would eventually cost us every session.
    async fn replace_expired(
        &self,
        mut old: Session,
        connector: &Connector,
        purpose: Purpose,
    ) -> Option<Session> {
        if self.is_unexpectedly_read_only(&old) {
            read_only::evict(&mut old.connection).await;
            disconnect(old.connection).await;
            return None;
        }
        // The caller could be using the old session, so don't keep it waiting for a slow login.
        let limit = self.acquire_timeout.min(CHECK_TIMEOUT);
        match connector.connect(limit).await {
            Ok(mut new) => {
                self.background.spawn(disconnect(old.connection));
                self.limit_if_read_only(&mut new);
                Some(new)
            }
            Err(failure) => {
                tracing::warn!(error = %format_args!("{:#}", failure.error), "could not replace an old connection");
                old.expires = std::time::Instant::now() + AGE_EXTENSION;
                self.is_usable(&mut old, purpose).await.then_some(old)
            }
        }
    }

    /// Returns a healthy idle connection from any runtime, to stand in for the reserved one.
    pub(super) async fn borrow_idle(self: &Arc<Self>, purpose: Purpose) -> Option<Checkout> {
        if let Source::Shared(pool) = &self.source {
            let mut connection = pool.try_acquire()?;
            let state = self.check_shared(&mut connection).await.ok()?;
            return Some(Checkout::shared(self, connection, Some(&state)));
        }
        let permit = self.permits.try_acquire().ok()?;
        let mut session = locked(&self.idle).take_any()?;
        self.is_usable(&mut session, purpose)
            .await
            .then(|| Checkout::own(self, session, permit, purpose))
    }

    /// Takes an idle session. This is a separate function so that the mutex guard is dropped before
    /// the caller awaits.
    fn take_idle(&self, purpose: Purpose) -> Option<(Session, bool)> {
        locked(&self.idle).take(purpose)
    }

    /// Checks that a session responds, and switches its settings if `purpose` requires it.
    async fn is_usable(&self, session: &mut Session, purpose: Purpose) -> bool {
        let checking = async {
            let switches = session.streak.needs_switch(purpose);
            if switches
                && session
                    .connection
                    .execute(FOR_STATEMENTS.as_str())
                    .await
                    .is_err()
            {
                return false;
            }
            if !locked(&self.idle).may_be_read_only(session) {
                return switches || session.connection.ping().await.is_ok();
            }
            let state = session::state(&mut session.connection).await;
            session.checked = std::time::Instant::now();
            let Ok(state) = state else { return false };
            if state.is_read_only {
                read_only::evict(&mut session.connection).await;
            }
            !state.is_read_only
        };
        let usable = timeout(CHECK_TIMEOUT, checking).await.unwrap_or(false);
        if !usable {
            locked(&self.idle).suspect_lost();
        }
        usable
    }

    /// Acquires a connection from the application's pool. For a write, any connection left inside a
    /// transaction is closed and replaced, because a later rollback would undo the write.
    async fn acquire_shared(self: &Arc<Self>, pool: &PgPool, purpose: Purpose) -> Result<Checkout> {
        let deadline = Instant::now() + self.acquire_timeout;
        // The application may have changed the pool's options since the store was opened.
        crate::tls_provider::install_if_needed(&pool.connect_options());
        let mut replaced = 0;
        loop {
            let connection = timeout_at(deadline, pool.acquire()).await;
            let mut connection = connection
                .map_err(|_| error::no_free_connection(ACQUIRING, self.acquire_timeout))?
                .map_err(|error| session::connect_failed(&pool.connect_options(), error))?;
            let state = if purpose == Purpose::Read {
                Ok(None)
            } else {
                self.check_shared(&mut connection).await.map(Some)
            };
            match state {
                Ok(state) => return Ok(Checkout::shared(self, connection, state.as_ref())),
                Err(error) => {
                    // `evict` opens a transaction, so the connection must close even if we are cancelled.
                    connection.close_on_drop();
                    let may_be_read_only = locked(&self.idle).found_read_only_lately();
                    if may_be_read_only {
                        read_only::evict(&mut connection).await;
                    }
                    cancel::close(connection).await;
                    if replaced == MAX_REPLACED {
                        return Err(error);
                    }
                    replaced += 1;
                }
            }
        }
    }

    /// Returns the session's state, or an error if the session is unusable.
    async fn check_shared(&self, connection: &mut PoolConnection<sqlx::Postgres>) -> Result<State> {
        let state = timeout(CHECK_TIMEOUT, session::state(connection)).await;
        let state = state
            .map_err(|_| error::timed_out(CHECKING, CHECK_TIMEOUT))?
            .map_err(|error| failed(CHECKING, error))?;
        match self.unusable_reason(&state, false) {
            Some(reason) => Err(Error::transient(CHECKING, reason)),
            None => Ok(state),
        }
    }

    /// Returns why a session of the application's pool must be replaced, if it must.
    pub(super) fn unusable_reason(&self, state: &State, reads_only: bool) -> Option<&'static str> {
        if state.in_transaction {
            Some("the application returned it inside a transaction")
        } else if state.is_read_only && !reads_only && locked(&self.idle).found_read_only_lately() {
            Some("its server is read-only")
        } else {
            None
        }
    }
}
