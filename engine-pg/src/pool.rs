//! The connections that statements run on.
//!
//! The driver's pool pings a connection each time it is returned, which costs a round trip. This
//! pool tracks the state of each connection instead, and closes one whose last statement did not
//! finish. See [`Checkout`].

mod acquire;
mod cancel;
mod checkout;
mod idle;
mod route;
mod session;

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use alkstore::engine::{Background, Permits, locked};
use sqlx::{Connection as _, PgPool};
use tokio::sync::Notify;
use tokio::time::timeout;

use idle::IdleSessions;
use session::Session;

pub(crate) use cancel::{CANCEL_AFTER, MAX_PENDING_ERRORS, Process, drained};
pub(crate) use checkout::Checkout;
pub(crate) use route::Route;
pub(crate) use session::Connector;

/// Time limit for closing a connection.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(500);

/// A bounded number of connections.
#[derive(Debug)]
pub(crate) struct Pool {
    source: Source,
    permits: Permits,
    pub(crate) max_connections: usize,
    acquire_timeout: Duration,
    idle: Mutex<IdleSessions>,
    /// Notified when a connection is returned.
    returned: Notify,
    pub(crate) background: Background,
    /// One more connection, for the background runtime. `None` in the reserve itself.
    reserve: Option<Arc<Self>>,
    /// Number of running statements that may wait for a lock.
    lock_waits: AtomicUsize,
    /// Each connection that runs a single statement holds a reference to the first, each `Tx` to the second.
    pub(crate) statements: Arc<()>,
    pub(crate) transactions: Arc<()>,
}

/// Source of the pool's connections.
#[derive(Debug)]
pub(crate) enum Source {
    /// Made by the engine, with the maximum number of them.
    Own(Arc<Connector>, usize),
    /// The application's pool.
    Shared(PgPool),
}

impl Pool {
    pub(crate) fn new(
        source: Source,
        acquire_timeout: Duration,
        background: Background,
    ) -> Arc<Self> {
        let reserved = match &source {
            Source::Own(connector, _) => Source::Own(Arc::clone(connector), 1),
            // The copy has the hooks with which the application sets up its sessions.
            Source::Shared(pool) => {
                let options = pool.options().clone().min_connections(0).max_connections(1);
                Source::Shared(options.connect_lazy_with(pool.connect_options().as_ref().clone()))
            }
        };
        let reserve = Self::with_reserve(reserved, acquire_timeout, background.clone(), None);
        Self::with_reserve(source, acquire_timeout, background, Some(reserve))
    }

    fn with_reserve(
        source: Source,
        acquire_timeout: Duration,
        background: Background,
        reserve: Option<Arc<Self>>,
    ) -> Arc<Self> {
        let (max_connections, permits) = match &source {
            Source::Own(_, max) => (*max, *max),
            Source::Shared(pool) => {
                let max = pool.options().get_max_connections();
                (max as usize, usize::MAX)
            }
        };
        Arc::new(Self {
            source,
            permits: Permits::new(permits),
            max_connections,
            acquire_timeout,
            idle: Mutex::default(),
            returned: Notify::new(),
            background,
            reserve,
            lock_waits: AtomicUsize::new(0),
            statements: Arc::default(),
            transactions: Arc::default(),
        })
    }

    /// Returns SQL that follows the end of a transaction in the same message and resets the
    /// session. The sessions of an application's pool are left alone.
    pub(crate) fn reset(&self) -> Cow<'static, str> {
        match &self.source {
            Source::Own(connector, _) => connector.reset(),
            Source::Shared(_) => "".into(),
        }
    }

    /// Closes the idle connections. Those in use are closed when they are returned.
    pub(crate) async fn close(&self) {
        self.permits.close();
        let idle = locked(&self.idle).close();
        let closing = idle.into_iter().map(|connection| connection.close());
        let closing = futures::future::join_all(closing);
        timeout(CLOSE_TIMEOUT, closing).await.ok();
        match (&self.reserve, &self.source) {
            (Some(reserve), _) => Box::pin(reserve.close()).await,
            (None, Source::Shared(copy)) => drop(timeout(CLOSE_TIMEOUT, copy.close()).await),
            (None, Source::Own(..)) => {}
        }
    }

    /// Counts a statement that may wait for a lock. Returns `None` if three quarters of the pool
    /// already do: then the statement must give up soon and leave its connection to others.
    pub(crate) fn count_lock_wait(self: &Arc<Self>) -> Option<LockWait> {
        let max = self.max_connections - self.max_connections.div_ceil(4);
        let counted = LockWait(Arc::clone(self));
        (self.lock_waits.fetch_add(1, Ordering::AcqRel) < max).then_some(counted)
    }

    /// Returns the numbers of connections.
    pub(crate) fn facts(&self) -> BTreeMap<&'static str, i64> {
        let number = |connections| i64::try_from(connections).unwrap_or(i64::MAX);
        [
            ("connections_in_use", number(self.in_use())),
            ("max_connections", number(self.max_connections)),
        ]
        .into()
    }

    /// Has the pool check the sessions that were made before a server was found read-only.
    pub(crate) fn suspect_read_only(&self) {
        locked(&self.idle).suspect_read_only();
        self.reserve
            .iter()
            .for_each(|reserve| reserve.suspect_read_only());
    }

    fn put(&self, session: Session) {
        locked(&self.idle).put(session);
        self.returned.notify_one();
    }

    fn in_use(&self) -> usize {
        match &self.source {
            Source::Own(_, max) => max.saturating_sub(self.permits.available()),
            Source::Shared(pool) => (pool.size() as usize).saturating_sub(pool.num_idle()),
        }
    }
}

/// Counts one statement in [`Pool::count_lock_wait`] until it is dropped.
#[derive(Debug)]
pub(crate) struct LockWait(Arc<Pool>);

impl Drop for LockWait {
    fn drop(&mut self) {
        self.0.lock_waits.fetch_sub(1, Ordering::AcqRel);
    }
}
