//! State of an open database.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use alkstore::engine::WakeHub;
use alkstore::testing::Clock;
use alkstore::{Error, Result};

use crate::listener::Listener;
use crate::notify::Notifier;
use crate::old_snapshot::OldSnapshot;
use crate::pool::Pool;
use crate::pooler::Sessions;
use crate::queue::KnownQueues;
use crate::queue::watermark::Watermarks;
use crate::schema::Statements;
use crate::statement::{Arguments, Scope};

/// State that all clones of an engine share.
#[derive(Debug)]
pub(crate) struct Inner {
    pub(crate) pool: Arc<Pool>,
    pub(crate) statements: Statements,
    pub(crate) settings: Settings,
    pub(crate) notifier: Notifier,
    pub(crate) listener: Listener,
    pub(crate) watermarks: Watermarks,
    pub(crate) known_queues: KnownQueues,
    pub(crate) old_snapshot: OldSnapshot,
    pub(crate) closed: AtomicBool,
}

/// Options that are read after opening.
#[derive(Debug)]
pub(crate) struct Settings {
    pub(crate) reread_interval: Duration,
    pub(crate) operation_timeout: Duration,
    pub(crate) sessions: Sessions,
    /// SQL that begins a transaction.
    pub(crate) begin: Arc<str>,
    /// See [`last_writes`](crate::tx::last_writes). Only on sessions that are the engine's own.
    pub(crate) prepare_last_writes: Option<String>,
    /// SQL that begins a transaction for a single statement. `None` if a statement by itself runs at the
    /// isolation that the engine needs, and in one session.
    pub(crate) begin_statement: Option<Arc<str>>,
    /// Single statements run with the engine's planner settings. Otherwise they have those of the application's pool.
    pub(crate) sets_planner: bool,
    /// The clock of a test, or else one that shows the server's time.
    pub(crate) clock: Clock,
}

impl Inner {
    /// Returns `true` if a statement needs a function with planner settings of its own, which is slower than plain SQL.
    pub(crate) fn needs_function(&self, scope: &Scope<'_>) -> bool {
        matches!(scope, Scope::InTx(_)) || !self.settings.sets_planner
    }

    /// Fails if the store is closed.
    pub(crate) fn live(&self) -> Result<()> {
        if self.closed.load(Ordering::Acquire) {
            Err(Error::store_closed())
        } else {
            Ok(())
        }
    }

    pub(crate) fn hub(&self) -> &WakeHub {
        self.listener.hub()
    }

    /// Returns the seconds that are added to the server's clock, or the time of a [stopped one](crate::clock).
    pub(crate) fn clock_offset(&self) -> i64 {
        crate::clock::argument(&self.settings.clock)
    }

    /// Creates the arguments of a statement that reads the clock; `$1` is the clock offset.
    pub(crate) fn arguments(&self) -> Arguments {
        Arguments::default().add(self.clock_offset())
    }
}
