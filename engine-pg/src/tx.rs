//! Transactions begun by the engine.
//!
//! The application runs its own SQL in these transactions and can drop them at any point. That must
//! neither lose writes silently nor affect the connection's next user:
//!
//! - Commit fails if the transaction was aborted or ended by SQL or by sqlx; see [`CHECK_OPEN`],
//!   [`boundaries`] and [`nesting`].
//! - Once started, a begin, commit or rollback runs to completion even if its future is dropped.
//! - A dropped transaction is rolled back in the background. If that fails, its connection is
//!   closed.
//! - If the process freezes, another instance ends the transaction; see [`frozen`](crate::frozen).
//!
//! See `docs/decisions/postgres-connections.md`.

mod boundaries;
pub(crate) mod last_writes;
mod nesting;
pub(crate) mod role;
pub(crate) mod sharing;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use alkstore::engine::{
    ClaimId, NewStep, SavepointAction, Spawner, TopicSet, Transaction, TxOwner, outlined,
};
use alkstore::{Error, Result};
use sqlx::{AssertSqlSafe, Executor as _, PgConnection};
use tokio::runtime::RuntimeFlavor;
use tokio::time::{Instant, timeout};

use crate::database::{Inner, Settings};
use crate::error::{self, failed, is_lost};
use crate::pool::{CANCEL_AFTER, Checkout, Purpose, Route};
use crate::statement::arguments;
use boundaries::Begun;
use last_writes::LastWrites;

/// Fails if the transaction has ended or was aborted. `COMMIT` reports no error in either case.
const CHECK_OPEN: &str = "SAVEPOINT alkstore_commit";

const BEGINNING: &str = "beginning a transaction";
const HANDING_OVER: &str = "passing a transaction to the next handler call";
const USING_SAVEPOINT: &str = "using a savepoint";
const COMMITTING: &str = "committing a transaction";
const ROLLING_BACK: &str = "rolling back a transaction";

/// Timeout for rolling back a dropped transaction, after which its connection is closed.
const DROP_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns the server's "no active transaction" error if the transaction has ended.
pub(crate) async fn ended(connection: &mut PgConnection) -> Option<sqlx::Error> {
    let checked = connection.execute(CHECK_OPEN).await;
    checked.err().filter(error::is_no_transaction)
}

/// Rolls back and restarts a transaction from [`PostgresTx::begin`], so that it has run no queries
/// and its isolation level can still be set.
pub(crate) async fn restart(connection: &mut PgConnection, settings: &Settings) -> Result<()> {
    // Behind a pooler, the isolation level can't be set anyway. Restarting would also remove the
    // transaction's guards.
    if settings.has_trap() {
        return Ok(());
    }
    let set = &settings.local_settings;
    let restarted = connection
        .execute(AssertSqlSafe(format!("ROLLBACK AND CHAIN{set}")))
        .await;
    restarted
        .map(drop)
        .map_err(|error| failed(BEGINNING, error))
}

/// The Postgres transaction behind a [`Tx`](alkstore::Tx). Dropping it rolls back and returns the
/// connection to the pool.
pub struct PostgresTx {
    /// `None` once the transaction is being ended.
    open: Option<Open>,
    /// The runtime that drives the connection.
    runtime: Spawner,
    inner: Arc<Inner>,
    last_writes: LastWrites,
    /// Whether `restore_role` has run [`CHECK_OPEN`], after the application's last statement.
    is_checked: bool,
    /// Whether `restore_role` found that the handler had switched roles.
    has_switched_role: bool,
    /// Whether `hand_over` has declared the [`sharing`] guard.
    has_guard: bool,
    /// The number of open savepoints from [`Transaction::savepoint`].
    savepoints: usize,
    /// Whether `conn` has found that sqlx miscounted its depth; see [`nesting`].
    is_miscounted: bool,
    _counted: Arc<()>,
}

struct Open {
    // Declared first, so that its lease ends before the connection is reused.
    begun: Begun,
    checkout: Checkout,
}

impl fmt::Debug for PostgresTx {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PostgresTx").finish_non_exhaustive()
    }
}

impl PostgresTx {
    pub(crate) async fn begin(inner: &Arc<Inner>, owner: TxOwner) -> Result<Self> {
        let route = inner.pool.route(BEGINNING, false)?;
        let runtime = route.runtime.clone();
        let beginning = outlined(Self::begin_on(Arc::clone(inner), route, owner));
        if runtime.is_current() {
            beginning.await
        } else {
            runtime.run(beginning).await?
        }
    }

    async fn begin_on(inner: Arc<Inner>, route: Route, owner: TxOwner) -> Result<Self> {
        let limit = inner.settings.operation_timeout;
        let deadline = Instant::now() + limit;
        loop {
            let mut checkout = inner
                .pool
                .acquire(&route, Purpose::Transaction(owner))
                .await?;
            inner.check_accepting_work()?;
            let inner = Arc::clone(&inner);
            let runtime = route.runtime.clone();
            // If the caller is dropped, finish beginning and then roll back. Stopping halfway would
            // force us to close the connection.
            let beginning = route.runtime.run_to_end(timeout(limit, async move {
                let begun = boundaries::begin(&mut checkout, &inner, owner).await;
                let begun = begun.inspect_err(|error| checkout.note_error(error))?;
                Ok(Self {
                    _counted: Arc::clone(&checkout.pool.transactions),
                    open: Some(Open { begun, checkout }),
                    runtime,
                    inner,
                    last_writes: LastWrites::default(),
                    is_checked: false,
                    has_switched_role: false,
                    has_guard: false,
                    savepoints: 0,
                    is_miscounted: false,
                })
            }));
            match beginning
                .await?
                .map_err(|_| error::timed_out(BEGINNING, limit))?
            {
                Ok(tx) => return Ok(tx),
                Err(error)
                    if is_lost(&error)
                        && error::is_transient(&error)
                        && Instant::now() < deadline => {}
                Err(error) => return Err(failed(BEGINNING, error)),
            }
        }
    }

    /// Returns whether sqlx's depth is too low; see [`nesting`].
    fn has_lost_depth(&self) -> bool {
        self.is_miscounted
            || self.open.as_ref().is_some_and(|open| {
                nesting::depth(open.checkout.connection_ref()) < open.begun.depth + self.savepoints
            })
    }

    /// Queues a write to be sent with `COMMIT`. Returns `false` if the session or the write doesn't
    /// support that.
    fn with_commit(&mut self, write: impl FnOnce(i64, &str) -> Option<LastWrites>) -> bool {
        let prepare = self.inner.settings.prepare_last_writes.as_ref();
        let mark = self
            .open
            .as_ref()
            .and_then(|open| open.begun.kept_mark.as_deref());
        let mark = mark.unwrap_or("NULL, NULL");
        let write = prepare.and_then(|_| write(self.inner.clock_offset(), mark));
        // A step's value reaches the server through a single session setting, which a later write
        // would overwrite. Once a value is queued, further writes must run on their own.
        let Some(write) = write.filter(|_| self.last_writes.value.is_none()) else {
            return false;
        };
        self.last_writes.sql += &write.sql;
        self.last_writes.value = write.value;
        true
    }

    /// Returns the SQL that must succeed before `COMMIT`, which may be none.
    fn before_commit(&self, prepare: &str) -> String {
        let writes = &self.last_writes.sql;
        let text = if !writes.is_empty() {
            [prepare, writes, CHECK_OPEN].concat()
        } else if self.has_switched_role {
            format!("SELECT {}", role::RESUME)
        } else if self.is_checked {
            String::new()
        } else {
            CHECK_OPEN.to_owned()
        };
        if self.has_guard {
            [sharing::CLOSE_GUARD, &text].concat()
        } else {
            text
        }
    }

    /// Returns the runtime to commit or roll back on. This is the connection's runtime, unless that
    /// is another current-thread runtime, which might no longer be driven.
    fn ending_runtime(&self) -> Result<Spawner> {
        let is_driven = self.runtime.handle().runtime_flavor() != RuntimeFlavor::CurrentThread;
        if is_driven || self.runtime.is_current() {
            Ok(self.runtime.clone())
        } else {
            self.inner.pool.background.spawner()
        }
    }
}

impl Transaction for PostgresTx {
    type Conn = PgConnection;

    fn conn(&mut self) -> &mut PgConnection {
        // Remember this, because a later `begin` could raise the depth again.
        self.is_miscounted = self.has_lost_depth();
        // Only `commit`, `rollback` and `drop` take this, and they all consume `self`.
        #[allow(clippy::expect_used)]
        let open = self.open.as_mut().expect("the transaction is open");
        if self.is_miscounted {
            open.checkout.lost = true;
            if self.inner.settings.has_trap() {
                nesting::fail_fast(open.checkout.connection());
            }
        }
        open.checkout.connection()
    }

    fn check_open(&self) -> Result<()> {
        if self.has_lost_depth() {
            return Err(Error::database(
                "the transaction was rolled back",
                "sqlx does this when a nested `begin` fails or is cancelled; use `Tx::savepoint`",
            ));
        }
        Ok(())
    }

    fn keep_while(&mut self, is_leased: Box<dyn Fn() -> bool + Send + Sync>) {
        if let Some(lease) = self
            .open
            .as_ref()
            .and_then(|open| open.begun.lease.as_ref())
        {
            lease.keep_while(is_leased);
        }
    }

    async fn savepoint(&mut self, action: SavepointAction) -> Result<()> {
        self.check_open()?;
        let limit = self.inner.settings.operation_timeout;
        if let (SavepointAction::RollBack | SavepointAction::QueueRollBack, Some(open)) =
            (&action, &mut self.open)
        {
            open.begun.has_failed_savepoint = true;
        }
        let connection = self.conn();
        let applied = match action {
            SavepointAction::Create => timeout(limit, nesting::create_savepoint(connection)).await,
            SavepointAction::Release => {
                timeout(limit, nesting::release_savepoint(connection)).await
            }
            SavepointAction::RollBack => {
                timeout(limit, nesting::roll_back_savepoint(connection)).await
            }
            SavepointAction::QueueRollBack => {
                nesting::queue_rollback(connection);
                Ok(Ok(()))
            }
        };
        // A late release would make the store's rollback pick an older savepoint.
        self.is_miscounted |= applied.is_err();
        applied
            .map_err(|_| error::timed_out_in_tx(USING_SAVEPOINT, limit))?
            .map_err(|error| failed(USING_SAVEPOINT, error))?;
        if action == SavepointAction::Create {
            self.savepoints += 1;
        } else {
            self.savepoints = self.savepoints.saturating_sub(1);
        }
        Ok(())
    }

    fn ack_with_commit(&mut self, claim: &ClaimId<'_>) -> bool {
        self.with_commit(|clock_offset, mark| Some(last_writes::ack(clock_offset, mark, claim)))
    }

    fn step_with_commit(&mut self, step: &NewStep<'_>) -> bool {
        self.with_commit(|clock_offset, mark| last_writes::step(clock_offset, mark, step))
    }

    async fn hand_over(&mut self) -> Result<bool> {
        let inner = Arc::clone(&self.inner);
        let limit = inner.settings.operation_timeout;
        let has_guard = std::mem::replace(&mut self.has_guard, true);
        timeout(limit, sharing::hand_over(self.conn(), &inner, has_guard))
            .await
            .map_err(|_| error::timed_out_in_tx(HANDING_OVER, limit))?
            .map_err(|error| failed(HANDING_OVER, error))
    }

    async fn restore_role(&mut self) -> Result<()> {
        let settings = &self.inner.settings;
        let limit = settings.operation_timeout;
        // Checking now saves the commit a round trip on the application's pool.
        let text = format!(
            "{CHECK_OPEN}; RELEASE {CHECK_OPEN}; {}",
            settings.restore_role
        );
        let switched = timeout(limit, self.conn().execute(AssertSqlSafe(text)))
            .await
            .map_err(|_| error::timed_out_in_tx(COMMITTING, limit))?
            .map_err(|error| failed(COMMITTING, error))?;
        self.is_checked = true;
        self.has_switched_role |= switched.rows_affected() > 0;
        Ok(())
    }

    async fn commit(mut self, wakes: TopicSet) -> Result<()> {
        self.check_open()?;
        let runtime = self.ending_runtime()?;
        let committing = async move {
            let inner = &self.inner;
            let limit = self.inner.settings.operation_timeout;
            let Some(mut open) = self.open.take() else {
                return Ok(());
            };
            let prepare = match &inner.settings.prepare_last_writes {
                Some(prepare)
                    if !self.last_writes.sql.is_empty() && open.checkout.lacks_last_writes() =>
                {
                    prepare
                }
                _ => "",
            };
            let before = self.before_commit(prepare);
            let committed = timeout(limit, open.commit(inner, &self.last_writes, before)).await;
            if let Err(error) = committed.map_err(|_| error::timed_out(COMMITTING, limit))? {
                open.checkout.note_error(&error);
                if !open.checkout.lost {
                    open.roll_back(inner, limit).await.ok();
                }
                // Discard the connection if its `last_writes` statements may not be prepared.
                open.checkout.lost |= !prepare.is_empty() || error::is_stale(&error);
                return Err(if last_writes::is_claim_lost(&error) {
                    Error::database(
                        "the claim is lost",
                        "its lease lapsed, or the job was cancelled",
                    )
                } else {
                    failed(COMMITTING, error)
                });
            }
            // With a listener, local receivers are woken by the server's notification instead.
            if !inner.listener.is_enabled() {
                wakes.iter().for_each(|topic| inner.hub().wake(topic));
            }
            Ok(())
        };
        runtime.run_to_end(outlined(committing)).await?
    }

    async fn rollback(mut self) -> Result<()> {
        let runtime = self.ending_runtime()?;
        let limit = self.inner.settings.operation_timeout;
        let Some(mut open) = self.open.take() else {
            return Ok(());
        };
        let inner = Arc::clone(&self.inner);
        let rolled_back = runtime.run_to_end(async move { open.roll_back(&inner, limit).await });
        rolled_back.await?
    }
}

impl Drop for PostgresTx {
    fn drop(&mut self) {
        let Some(mut open) = self.open.take() else {
            return;
        };
        let runtime = self.runtime.clone();
        let inner = Arc::clone(&self.inner);
        self.inner.pool.background.clean_up(async move {
            if open.roll_back(&inner, DROP_TIMEOUT).await.is_ok() && open.checkout.is_shared() {
                // Drop it on its own runtime, so that the connection only returns to the
                // application's pool if that runtime is still being driven.
                runtime.spawn(async { drop(open) });
            }
        });
    }
}

impl Open {
    async fn commit(
        &mut self,
        inner: &Inner,
        writes: &LastWrites,
        before: String,
    ) -> sqlx::Result<()> {
        if let Some(value) = writes.value.as_deref() {
            let send = last_writes::SEND_VALUE.query(arguments![value])?;
            send.execute(self.checkout.connection()).await?;
        }
        let has_last_writes = !writes.sql.is_empty();
        self.begun
            .commit(&mut self.checkout, inner, before, has_last_writes)
            .await
    }

    /// Rolls back, cancelling any earlier statement that delays the rollback.
    async fn roll_back(&mut self, inner: &Inner, limit: Duration) -> Result<()> {
        let Self { begun, checkout } = self;
        let pool = Arc::clone(&checkout.pool);
        let process = checkout.process;
        let mut rollback = Box::pin(begun.roll_back(checkout, inner));
        let mut rolled_back = timeout(CANCEL_AFTER, &mut rollback).await;
        let is_cancelled = rolled_back.is_err();
        if is_cancelled {
            pool.cancel(process).await;
            rolled_back = timeout(limit, &mut rollback).await;
        }
        drop(rollback);
        checkout.lost |= is_cancelled;
        let rolled_back = rolled_back.map_err(|_| error::timed_out(ROLLING_BACK, limit))?;
        match &rolled_back {
            Ok(true) => checkout.finish_read_only().await,
            Ok(false) => checkout.finish(),
            Err(error) => checkout.note_error(error),
        }
        rolled_back
            .map(drop)
            .map_err(|error| failed(ROLLING_BACK, error))
    }
}
