//! Transactions begun by the engine.
//!
//! The application runs its own SQL in these transactions and can drop them at any point. That must
//! neither lose writes silently nor affect the connection's next user:
//!
//! - Commit fails if the transaction was aborted or ended by SQL; see [`CHECK_OPEN`] and
//!   [`BEGIN_GUARDED`].
//! - Once started, a begin, commit or rollback runs to completion even if its future is dropped.
//! - A dropped transaction is rolled back in the background. If that fails, its connection is
//!   closed.
//!
//! See `docs/decisions/postgres-connections.md`.

pub(crate) mod last_writes;
pub(crate) mod role;
pub(crate) mod sharing;

use std::fmt;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use alkstore::engine::{ClaimId, NewStep, Spawner, TopicSet, Transaction};
use alkstore::{Error, Result};
use sqlx::{AssertSqlSafe, Connection as _, Executor as _, PgConnection, SqlSafeStr as _};
use sqlx_core::transaction::TransactionManager as _;
use tokio::runtime::RuntimeFlavor;
use tokio::time::{Instant, timeout};

use crate::database::{Inner, Settings};
use crate::error::{self, failed, is_lost};
use crate::pool::{
    CANCEL_AFTER, Checkout, MAX_PENDING_ERRORS, Process, Purpose, Route, drained, read_only,
};
use crate::pooler::Sessions;
use last_writes::LastWrites;

/// Sets the isolation level explicitly, because the server's default may differ. The engine needs
/// each statement to see all earlier commits, and the latest version of any row that it locks.
pub(crate) const BEGIN: &str = "BEGIN ISOLATION LEVEL READ COMMITTED";

/// Replaces [`BEGIN`] on the engine's dedicated sessions, which default to `READ COMMITTED`. If the
/// application's SQL ends the transaction, this makes later writes fail instead of auto-committing.
///
/// It commits a read-only default, which lasts until the session is reset, and chains a new
/// transaction that is still writable. Unlike `BEGIN READ WRITE`, this respects a read-only database.
pub(crate) const BEGIN_GUARDED: &str =
    "BEGIN; SET default_transaction_read_only = on; COMMIT AND CHAIN";

/// Fails if the transaction has ended or was aborted. `COMMIT` reports no error in either case.
const CHECK_OPEN: &str = "SAVEPOINT alkstore_commit";

const BEGINNING: &str = "beginning a transaction";
const HANDING_OVER: &str = "passing a transaction to the next handler call";
const COMMITTING: &str = "committing a transaction";
const ROLLING_BACK: &str = "rolling back a transaction";

/// Timeout for rolling back a dropped transaction, after which its connection is closed.
const DROP_TIMEOUT: Duration = Duration::from_secs(2);

type Manager = <sqlx::Postgres as sqlx::Database>::TransactionManager;

/// Returns the server's "no active transaction" error if the transaction has ended.
pub(crate) async fn ended(connection: &mut PgConnection) -> Option<sqlx::Error> {
    let checked = connection.execute(CHECK_OPEN).await;
    checked.err().filter(error::is_no_transaction)
}

/// Rolls back and restarts a transaction from [`PostgresTx::begin`], so that it has run no queries
/// and its isolation level can still be set.
pub(crate) async fn restart(connection: &mut PgConnection, settings: &Settings) -> Result<()> {
    let set = settings
        .begin
        .find("; SET LOCAL")
        .map_or("", |at| &settings.begin[at..]);
    // Behind a pooler, beginning always runs a query, so restarting wouldn't help. It would also
    // change the start time that identifies the transaction for cancellation.
    if set.ends_with(Process::SELECT) {
        return Ok(());
    }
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
    checkout: Option<Checkout>,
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
    /// Whether `conn` has found that sqlx rolled the transaction back; see [`block_writes`].
    is_rolled_back: bool,
    _counted: Arc<()>,
}

impl fmt::Debug for PostgresTx {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PostgresTx").finish_non_exhaustive()
    }
}

impl PostgresTx {
    pub(crate) async fn begin(inner: &Arc<Inner>) -> Result<Self> {
        let route = inner.pool.route(BEGINNING, false)?;
        let runtime = route.runtime.clone();
        let beginning = Self::begin_on(Arc::clone(inner), route);
        if runtime.is_current() {
            Box::pin(beginning).await
        } else {
            runtime.run(beginning).await?
        }
    }

    async fn begin_on(inner: Arc<Inner>, route: Route) -> Result<Self> {
        let limit = inner.settings.operation_timeout;
        let deadline = Instant::now() + limit;
        loop {
            let mut checkout = inner.pool.acquire(&route, Purpose::Transaction).await?;
            inner.check_accepting_work()?;
            let inner = Arc::clone(&inner);
            let runtime = route.runtime.clone();
            // If the caller is dropped, finish beginning and then roll back. Stopping halfway would
            // force us to close the connection.
            let beginning = route.runtime.run_to_end(timeout(limit, async move {
                let begun = begin(&mut checkout, &inner.settings).await;
                begun.inspect_err(|error| checkout.note_error(error))?;
                Ok(Self {
                    _counted: Arc::clone(&checkout.pool.transactions),
                    checkout: Some(checkout),
                    runtime,
                    inner,
                    last_writes: LastWrites::default(),
                    is_checked: false,
                    has_switched_role: false,
                    has_guard: false,
                    is_rolled_back: false,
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

    /// Queues a write to be sent with `COMMIT`. Returns `false` if the session or the write doesn't
    /// support that.
    fn with_commit(&mut self, write: impl FnOnce(i64) -> Option<LastWrites>) -> bool {
        let prepare = self.inner.settings.prepare_last_writes.as_ref();
        let write = prepare.and_then(|_| write(self.inner.clock_offset()));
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
        // Only `commit`, `rollback` and `drop` take the checkout, and they all consume `self`.
        #[allow(clippy::expect_used)]
        let checkout = self.checkout.as_mut().expect("the transaction is open");
        if !checkout.connection().is_in_transaction() {
            self.is_rolled_back = true;
            block_writes(checkout);
        }
        checkout.connection()
    }

    fn check_open(&self) -> Result<()> {
        if self.is_rolled_back {
            return Err(Error::database(
                "the transaction was rolled back",
                "sqlx does this when a nested `begin` fails or is cancelled",
            ));
        }
        Ok(())
    }

    fn ack_with_commit(&mut self, claim: &ClaimId<'_>) -> bool {
        self.with_commit(|clock_offset| Some(last_writes::ack(clock_offset, claim)))
    }

    fn step_with_commit(&mut self, step: &NewStep<'_>) -> bool {
        self.with_commit(|clock_offset| last_writes::step(clock_offset, step))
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
            let Some(mut checkout) = self.checkout.take() else {
                return Ok(());
            };
            let prepare = match &inner.settings.prepare_last_writes {
                Some(prepare)
                    if !self.last_writes.sql.is_empty() && checkout.lacks_last_writes() =>
                {
                    prepare
                }
                _ => "",
            };
            let before = self.before_commit(prepare);
            let value = self.last_writes.value.as_deref();
            let committed = timeout(limit, commit(&mut checkout, value, before)).await;
            if let Err(error) = committed.map_err(|_| error::timed_out(COMMITTING, limit))? {
                checkout.note_error(&error);
                if !checkout.lost {
                    roll_back(&mut checkout, limit).await.ok();
                }
                // Discard the connection if its `last_writes` statements may not be prepared.
                checkout.lost |= !prepare.is_empty() || error::is_stale(&error);
                return Err(if last_writes::is_claim_lost(&error) {
                    Error::database(
                        "the claim is lost",
                        "its lease lapsed, or the job was cancelled",
                    )
                } else {
                    failed(COMMITTING, error)
                });
            }
            checkout.finish();
            // With a listener, local receivers are woken by the server's notification instead.
            if !inner.listener.is_enabled() {
                wakes.iter().for_each(|topic| inner.hub().wake(topic));
            }
            Ok(())
        };
        runtime.run_to_end(committing).await?
    }

    async fn rollback(mut self) -> Result<()> {
        let runtime = self.ending_runtime()?;
        let limit = self.inner.settings.operation_timeout;
        match self.checkout.take() {
            Some(mut checkout) => {
                runtime
                    .run_to_end(async move { roll_back(&mut checkout, limit).await })
                    .await?
            }
            None => Ok(()),
        }
    }
}

impl Drop for PostgresTx {
    fn drop(&mut self) {
        let Some(mut checkout) = self.checkout.take() else {
            return;
        };
        let runtime = self.runtime.clone();
        self.inner.pool.background.clean_up(async move {
            if roll_back(&mut checkout, DROP_TIMEOUT).await.is_ok() && checkout.is_shared() {
                // Drop it on its own runtime, so that the connection only returns to the
                // application's pool if that runtime is still being driven.
                runtime.spawn(async { drop(checkout) });
            }
        });
    }
}

/// Begins a read-only transaction after sqlx has rolled back ours, which it does when a nested
/// `begin` fails or is cancelled. The application's next writes would otherwise auto-commit.
fn block_writes(checkout: &mut Checkout) {
    // sqlx's view of this connection is no longer reliable, so don't reuse it.
    checkout.lost = true;
    let mut context = Context::from_waker(Waker::noop());
    for _ in 0..MAX_PENDING_ERRORS {
        let read_only = Some("BEGIN READ ONLY".into_sql_str());
        let mut begin = Box::pin(Manager::begin(checkout.connection(), read_only));
        // Our caller can't await, but the first poll already queues the statement.
        match begin.as_mut().poll(&mut context) {
            // Dropping the future would queue another rollback, so leak this small allocation.
            Poll::Pending => return std::mem::forget(begin),
            Poll::Ready(Ok(())) => return,
            // We read an earlier statement's error, which made sqlx roll back again.
            Poll::Ready(Err(_)) => {}
        }
    }
}

async fn begin(checkout: &mut Checkout, settings: &Settings) -> sqlx::Result<()> {
    let begin = AssertSqlSafe(checkout.enter_transaction(&settings.begin));
    // A pooler may choose another server process for each transaction.
    checkout
        .process
        .take_if(|_| settings.sessions != Sessions::Own);
    let is_shared = checkout.is_shared();
    let knows_pid = checkout.process.is_some();
    let connection = checkout.start();
    // sqlx must know about this transaction in order to turn the application's nested ones into
    // savepoints. On the engine's own connections we end transactions with raw SQL, so sqlx's depth
    // stays at one and only the first begin has to go through it.
    if is_shared || !connection.is_in_transaction() {
        Manager::begin(connection, Some(begin.into_sql_str())).await?;
        if !is_shared && !knows_pid {
            checkout.process = Some(Process::select(connection, Process::SELECT).await?);
        }
    } else if knows_pid {
        connection.execute(begin).await?;
    } else {
        checkout.process = Some(Process::select(connection, begin).await?);
    }
    Ok(())
}

async fn commit(
    checkout: &mut Checkout,
    step_value: Option<&[u8]>,
    before: String,
) -> sqlx::Result<()> {
    if checkout.is_shared() {
        let connection = checkout.connection();
        if !before.is_empty() {
            connection.execute(AssertSqlSafe(before)).await?;
        }
        while connection.is_in_transaction() {
            Manager::commit(connection).await?;
        }
        return Ok(());
    }
    if let Some(value) = step_value {
        let send = sqlx::query(last_writes::SEND_VALUE).bind(value);
        send.execute(checkout.connection()).await?;
    }
    // Send everything as one message, so that it takes one round trip.
    let text = before + "; COMMIT" + &checkout.reset();
    checkout
        .connection()
        .execute(AssertSqlSafe(text))
        .await
        .map(drop)
}

/// Rolls back, cancelling any earlier statement that delays the rollback.
async fn roll_back(checkout: &mut Checkout, limit: Duration) -> Result<()> {
    let pool = Arc::clone(&checkout.pool);
    let process = checkout.process;
    let mut rollback = Box::pin(send_rollback(checkout));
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
        Ok(true) => checkout.finish_read_only(),
        Ok(false) => checkout.finish(),
        Err(error) => checkout.note_error(error),
    }
    rolled_back
        .map(drop)
        .map_err(|error| failed(ROLLING_BACK, error))
}

/// Returns whether the transaction may have failed because its session is [`read_only`].
async fn send_rollback(checkout: &mut Checkout) -> sqlx::Result<bool> {
    let may_need_writes = checkout.may_need_writes().await;
    if checkout.is_shared() {
        let connection = checkout.connection();
        // sqlx's rollback fails if an earlier statement's response is still unread.
        drained(connection).await;
        while connection.is_in_transaction() {
            Manager::rollback(connection).await?;
        }
        return Ok(may_need_writes && checkout.is_read_only);
    }
    let text: Arc<str> = ["ROLLBACK", &checkout.reset(), read_only::CHECK]
        .concat()
        .into();
    let mut attempts = 0;
    loop {
        attempts += 1;
        match checkout
            .connection()
            .execute(AssertSqlSafe(Arc::clone(&text)))
            .await
        {
            // The error belongs to an earlier, abandoned statement, so try again.
            Err(error) if !is_lost(&error) && attempts < MAX_PENDING_ERRORS => {}
            result => return result.map(|checked| may_need_writes && checked.rows_affected() > 0),
        }
    }
}
