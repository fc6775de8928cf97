//! Transactions that the engine begins.

pub(crate) mod last_writes;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use alkstore::engine::{ClaimId, NewStep, Spawner, TopicSet, Transaction};
use alkstore::{Error, Result};
use sqlx::{AssertSqlSafe, Connection as _, Executor as _, PgConnection, SqlSafeStr as _};
use sqlx_core::transaction::TransactionManager as _;
use tokio::runtime::RuntimeFlavor;
use tokio::time::{Instant, timeout};

use crate::database::{Inner, Settings};
use crate::error::{self, failed, is_lost};
use crate::pool::{CANCEL_AFTER, Checkout, MAX_PENDING_ERRORS, Process, Route, drained};
use crate::pooler::Sessions;

/// Begins a transaction at the isolation that the engine needs: each statement sees what was
/// committed before it, and a row as it is once it is locked. The server's default may differ.
pub(crate) const BEGIN: &str = "BEGIN ISOLATION LEVEL READ COMMITTED";

/// Follows [`BEGIN`] on the engine's own sessions. The session is read-only until its reset, except
/// for the transaction that this begins. If SQL of the application ends the transaction, later
/// writes on the connection fail instead of committing by themselves.
pub(crate) const GUARD: &str = "; SET default_transaction_read_only = on; COMMIT AND CHAIN";

/// Fails outside of a transaction and in a failed one. A `COMMIT` returns no error in either case.
const CHECK_OPEN: &str = "SAVEPOINT alkstore_commit";

const BEGINNING: &str = "beginning a transaction";
const COMMITTING: &str = "committing a transaction";
const ROLLING_BACK: &str = "rolling back a transaction";

/// Time limit for the rollback of a dropped transaction. After it the connection is closed.
const DROP_TIMEOUT: Duration = Duration::from_secs(2);

type Manager = <sqlx::Postgres as sqlx::Database>::TransactionManager;

/// Returns the error that says so if no transaction is open on the connection.
pub(crate) async fn ended(connection: &mut PgConnection) -> Option<sqlx::Error> {
    let checked = connection.execute(CHECK_OPEN).await;
    checked.err().filter(error::is_no_transaction)
}

/// Makes a transaction of [`PostgresTx::begin`] as new.
pub(crate) async fn restart(connection: &mut PgConnection, settings: &Settings) -> Result<()> {
    let set = settings
        .begin
        .find("; SET LOCAL")
        .map_or("", |at| &settings.begin[at..]);
    // Then it has had a query anyway, and a cancel knows it by its start.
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

/// An open transaction, see [`Tx`](alkstore::Tx). Dropping it rolls it back and returns its
/// connection to the pool.
pub struct PostgresTx {
    checkout: Option<Checkout>,
    /// The runtime of the connection.
    runtime: Spawner,
    inner: Arc<Inner>,
    /// SQL that is sent with the commit.
    last_writes: String,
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
        let (runtime, beginning) = (
            route.runtime.clone(),
            Self::begin_on(Arc::clone(inner), route),
        );
        match runtime.is_current() {
            true => Box::pin(beginning).await,
            false => runtime.run(beginning).await?,
        }
    }

    async fn begin_on(inner: Arc<Inner>, route: Route) -> Result<Self> {
        let limit = inner.settings.operation_timeout;
        let deadline = Instant::now() + limit;
        loop {
            let mut checkout = inner.pool.acquire(&route, false).await?;
            inner.live()?;
            let (inner, runtime) = (Arc::clone(&inner), route.runtime.clone());
            // A dropped begin still ends, and is rolled back: that keeps the connection.
            let beginning = route.runtime.run_to_end(timeout(limit, async move {
                let begun = begin(&mut checkout, &inner.settings).await;
                begun.inspect_err(|error| checkout.note_error(error))?;
                Ok(Self {
                    _counted: Arc::clone(&checkout.pool.transactions),
                    checkout: Some(checkout),
                    runtime,
                    inner,
                    last_writes: String::new(),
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

    /// Adds a write to the message of the commit, if the session can have its statement.
    fn with_commit(&mut self, write: impl FnOnce(i64) -> Option<String>) -> bool {
        let prepare = self.inner.settings.prepare_last_writes.as_ref();
        let write = prepare.and_then(|_| write(self.inner.clock_offset()));
        write.map(|write| self.last_writes += &write).is_some()
    }

    /// Returns the runtime that ends the transaction: that of the connection, unless it may not be driven.
    fn ending_runtime(&self) -> Result<Spawner> {
        let is_driven = self.runtime.handle().runtime_flavor() != RuntimeFlavor::CurrentThread;
        match is_driven || self.runtime.is_current() {
            true => Ok(self.runtime.clone()),
            false => self.inner.pool.background.spawner(),
        }
    }
}

impl Transaction for PostgresTx {
    type Conn = PgConnection;

    fn conn(&mut self) -> &mut PgConnection {
        // Only `commit`, `rollback` and `drop` take it, and they consume the transaction.
        #[allow(clippy::expect_used)]
        let checkout = self.checkout.as_mut().expect("the transaction is open");
        checkout.connection()
    }

    fn ack_with_commit(&mut self, claim: &ClaimId<'_>) -> bool {
        self.with_commit(|clock_offset| Some(last_writes::ack(clock_offset, claim)))
    }

    fn step_with_commit(&mut self, step: &NewStep<'_>) -> bool {
        self.with_commit(|clock_offset| last_writes::step(clock_offset, step))
    }

    async fn commit(mut self, wakes: TopicSet) -> Result<()> {
        let runtime = self.ending_runtime()?;
        let committing = async move {
            let (inner, limit) = (&self.inner, self.inner.settings.operation_timeout);
            let Some(mut checkout) = self.checkout.take() else {
                return Ok(());
            };
            let prepare = match &inner.settings.prepare_last_writes {
                Some(prepare) if !self.last_writes.is_empty() && checkout.lacks_last_writes() => {
                    prepare
                }
                _ => "",
            };
            let committed =
                timeout(limit, commit(&mut checkout, [prepare, &self.last_writes])).await;
            if let Err(error) = committed.map_err(|_| error::timed_out(COMMITTING, limit))? {
                checkout.note_error(&error);
                if !checkout.lost {
                    roll_back(&mut checkout, limit).await.ok();
                }
                // The session may lack the statements.
                checkout.lost |= !prepare.is_empty() || error::is_stale(&error);
                return Err(match last_writes::is_claim_lost(&error) {
                    true => Error::database(
                        "the claim is lost",
                        "its lease lapsed, or the job was cancelled",
                    ),
                    false => failed(COMMITTING, error),
                });
            }
            checkout.finish();
            // Otherwise the listening session receives a notification of the commit.
            if !inner.listener.is_enabled() {
                wakes.iter().for_each(|topic| inner.hub().wake(topic));
            }
            Ok(())
        };
        runtime.run_to_end(committing).await?
    }

    async fn rollback(mut self) -> Result<()> {
        let (runtime, limit) = (
            self.ending_runtime()?,
            self.inner.settings.operation_timeout,
        );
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
                // The application's pool gets the connection back only if its runtime is still driven.
                runtime.spawn(async { drop(checkout) });
            }
        });
    }
}

async fn begin(checkout: &mut Checkout, settings: &Settings) -> sqlx::Result<()> {
    let begin = AssertSqlSafe(Arc::clone(&settings.begin));
    // A pooler may choose another server process for each transaction.
    checkout
        .process
        .take_if(|_| settings.sessions != Sessions::Own);
    let (is_shared, knows_pid) = (checkout.is_shared(), checkout.process.is_some());
    let connection = checkout.start();
    // The driver turns nested transactions of the application into savepoints if it counts this one. On a
    // connection of the engine's own the count stays at one.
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

async fn commit(checkout: &mut Checkout, [prepare, writes]: [&str; 2]) -> sqlx::Result<()> {
    if checkout.is_shared() {
        let connection = checkout.connection();
        connection.execute(CHECK_OPEN).await?;
        while connection.is_in_transaction() {
            Manager::commit(connection).await?;
        }
        return Ok(());
    }
    // One message, so one round trip.
    let text = [
        prepare,
        writes,
        CHECK_OPEN,
        "; COMMIT",
        &checkout.pool.reset(),
    ]
    .concat();
    checkout
        .connection()
        .execute(AssertSqlSafe(text))
        .await
        .map(drop)
}

/// Rolls back. If an earlier statement holds that up, it is cancelled.
async fn roll_back(checkout: &mut Checkout, limit: Duration) -> Result<()> {
    let (pool, process) = (Arc::clone(&checkout.pool), checkout.process);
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
        Ok(()) => checkout.finish(),
        Err(error) => checkout.note_error(error),
    }
    rolled_back.map_err(|error| failed(ROLLING_BACK, error))
}

async fn send_rollback(checkout: &mut Checkout) -> sqlx::Result<()> {
    if checkout.is_shared() {
        let connection = checkout.connection();
        // The driver's rollback fails if an earlier statement still has an answer.
        drained(connection).await;
        while connection.is_in_transaction() {
            Manager::rollback(connection).await?;
        }
        return Ok(());
    }
    let text: Arc<str> = ["ROLLBACK", &checkout.pool.reset()].concat().into();
    let mut attempts = 0;
    loop {
        attempts += 1;
        match checkout
            .connection()
            .execute(AssertSqlSafe(Arc::clone(&text)))
            .await
        {
            // The error of an earlier statement.
            Err(error) if !is_lost(&error) && attempts < MAX_PENDING_ERRORS => {}
            result => return result.map(drop),
        }
    }
}
