//! State of an open database.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use alkstore::engine::WakeHub;
use alkstore::testing::Clock;
use alkstore::{Error, Result};

use crate::features::{Features, Statements};
use crate::listener::Listener;
use crate::pool::Pool;
use crate::pooler::Sessions;
use crate::statement::{Arguments, Scope, Statement};
use crate::thresholds::Thresholds;

/// State that all clones of an engine share.
#[derive(Debug)]
pub(crate) struct Inner {
    pub(crate) pool: Arc<Pool>,
    pub(crate) statements: Statements,
    pub(crate) settings: Settings,
    pub(crate) listener: Listener,
    pub(crate) features: Features,
    pub(crate) closed: AtomicBool,
}

/// Settings derived on open from the options and the server.
#[derive(Debug)]
pub(crate) struct Settings {
    pub(crate) database_id: Option<u64>,
    pub(crate) reread_interval: Duration,
    pub(crate) operation_timeout: Duration,
    /// How long a `Tx` waits for a lock.
    pub(crate) tx_lock_timeout_ms: i64,
    pub(crate) sessions: Sessions,
    /// Whether a transaction may change its session, if it undoes that afterwards. This is true
    /// on direct connections and behind a session pooler, with or without the statement cache.
    pub(crate) keeps_sessions: bool,
    /// Whether a session keeps its lease mark between transactions. Behind a pooler it must not,
    /// because the next client could inherit the mark and be taken for a frozen process.
    pub(crate) keeps_marks: bool,
    pub(crate) pooler_guards: bool,
    /// SQL to append to `BEGIN`, on sessions that don't log in with the settings for transactions.
    pub(crate) local_settings: String,
    /// How long the store's own transactions may wait for this process, in case it has frozen.
    pub(crate) idle_limit: Duration,
    /// SQL to append to `BEGIN`, which makes the server enforce `idle_limit`.
    pub(crate) limit_idle_time: String,
    /// SQL to append to `BEGIN`, which gives the store's own transactions the engine's planner settings.
    pub(crate) local_planner: String,
    /// SQL that prepares the [`last_writes`](crate::tx::last_writes) statements. `None` with an
    /// application's pool or a transaction pooler.
    pub(crate) prepare_last_writes: Option<String>,
    /// SQL that switches to the [`role`](crate::tx::role) that opened the store.
    pub(crate) restore_role: String,
    /// SQL that begins an explicit transaction around a single statement. `None` if auto-commit is
    /// safe, meaning that it uses `READ COMMITTED` and stays in one server session.
    pub(crate) begin_statement: Option<Arc<str>>,
    /// Whether standalone statements run on the application's sessions without a transaction, and
    /// must therefore change the session's planner settings.
    pub(crate) overrides_planner: bool,
    /// Follows the server's time unless a test has replaced it.
    pub(crate) clock: Clock,
    pub(crate) thresholds: Thresholds,
}

impl Settings {
    /// Returns whether a `Tx` runs in the savepoint that guards it behind a transaction pooler.
    pub(crate) fn has_trap(&self) -> bool {
        !self.keeps_sessions && self.pooler_guards
    }
}

impl Inner {
    /// Fails if the store or the application's pool is closed.
    pub(crate) fn check_accepting_work(&self) -> Result<()> {
        if self.pool.is_closed_by_application() {
            return Err(Error::store_closed());
        }
        self.check_open()
    }

    /// Fails if `statement` can no longer run outside a transaction.
    pub(crate) fn check_can_run(&self, statement: &Statement) -> Result<()> {
        if statement.outlives_pool {
            self.check_open()
        } else {
            self.check_accepting_work()
        }
    }

    /// Fails only if the store itself is closed. Work in progress, such as an open transaction, can
    /// finish after the application has closed its pool.
    pub(crate) fn check_open(&self) -> Result<()> {
        if self.closed.load(Ordering::Acquire) {
            Err(Error::store_closed())
        } else {
            Ok(())
        }
    }

    /// Returns whether the session for `scope` has the application's planner settings. If so, calling
    /// a SQL function with its own settings is cheaper than replanning or changing the session's.
    pub(crate) fn has_application_planner(&self, scope: &Scope<'_>) -> bool {
        matches!(scope, Scope::InTx(_)) || self.settings.overrides_planner
    }

    pub(crate) fn hub(&self) -> &WakeHub {
        self.listener.hub()
    }

    /// Returns the offset from the server's clock in seconds, or the time in microseconds if the
    /// clock is [stopped](crate::clock).
    pub(crate) fn clock_offset(&self) -> i64 {
        crate::clock::argument(&self.settings.clock)
    }

    /// Starts an argument list with `$clock_offset`.
    pub(crate) fn arguments(&self) -> Arguments {
        Arguments::default().add("clock_offset", self.clock_offset())
    }
}
