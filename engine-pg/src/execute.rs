//! Executing statements, with timeouts and retries.
//!
//! Inside a transaction, a statement runs once and any error goes to the caller. In auto-commit
//! mode, it passes through three layers that share one deadline:
//!
//! - [`Inner::run_auto_commit`] retries lock timeouts and conflicts. It backs off without holding a
//!   connection, so that calls waiting for one locked row can't exhaust the pool.
//! - [`Inner::run_once`] picks the runtime, and retries errors caused by a bad session.
//! - [`Inner::attempt`] checks out a connection, sends the statement, and decides whether the
//!   connection can be reused.
//!
//! A write is retried only if the error proves that it had no effect. In particular, only reads are
//! retried when the connection drops, because a write may have committed.
//!
//! See `docs/decisions/postgres-connections.md`.

use std::sync::Arc;
use std::time::Duration;

use alkstore::Result;
use alkstore::engine::{current_runtime, outlined};
use sqlx::postgres::PgRow;
use sqlx::{AssertSqlSafe, Connection as _, Executor as _, PgConnection};
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tracing::Instrument as _;

use crate::database::Inner;
use crate::error::{self, failed};
use crate::pool::{Checkout, Process, Purpose, Route, read_only};
use crate::statement::{Arguments, Scope, Statement};
use crate::{tag, tx};

/// Maximum number of retries for errors caused by a session's state.
const MAX_RETRIES: u32 = 10;
/// Maximum pause before a read whose connection was lost is retried.
const MAX_READ_PAUSE_MS: u64 = 20;
/// Lock timeouts for the first attempt and for retries. Both are short, because a waiting statement
/// occupies a connection.
pub(crate) const FIRST_LOCK_TIMEOUT: Duration = Duration::from_millis(100);
const LATER_LOCK_TIMEOUT: Duration = Duration::from_millis(10);
/// Shortest and longest pause between attempts that hit their lock timeout.
const MIN_BACKOFF: Duration = Duration::from_millis(10);
const MAX_BACKOFF: Duration = Duration::from_millis(200);
/// Time limit for a session to deallocate its prepared statements.
const DEALLOCATE_TIMEOUT: Duration = Duration::from_secs(2);

tokio::task_local! {
    /// The lock timeout set by [`single_attempt`].
    static SINGLE_ATTEMPT: Duration;
}

/// Runs `work` with the given lock timeout for its auto-commit statements, and doesn't retry them
/// if they are blocked. Use [`error::was_blocked`] to detect that case.
pub(crate) async fn single_attempt<T>(lock_timeout: Duration, work: impl Future<Output = T>) -> T {
    SINGLE_ATTEMPT.scope(lock_timeout, work).await
}

/// The result of one attempt. `None` means that the pool is full or closed, and the statement should
/// use the reserved connection.
type AttemptResult = Result<Option<sqlx::Result<Vec<PgRow>>>>;

impl Inner {
    /// Runs a statement and returns its rows.
    ///
    /// In [`Scope::AutoCommit`], failures that changed nothing may be retried until the operation
    /// timeout. `arguments` is called for each attempt.
    pub(crate) async fn run(
        self: &Arc<Self>,
        scope: Scope<'_>,
        statement: &Statement,
        arguments: impl Fn() -> Arguments + Send + Sync,
    ) -> Result<Vec<PgRow>> {
        match scope {
            Scope::AutoCommit => self.check_can_run(statement)?,
            Scope::InTx(_) => self.check_open()?,
        }
        current_runtime(statement.operation)?;
        // Any write may be held up by a frozen process's locks, or skip the rows that it has locked.
        if !statement.reads_only {
            self.watch_for_frozen();
        }
        match scope {
            Scope::AutoCommit => outlined(self.run_auto_commit(statement, &arguments)).await,
            Scope::InTx(connection) => {
                outlined(self.run_in_tx(connection, statement, arguments())).await
            }
        }
    }

    /// Runs a statement and converts each of its rows.
    pub(crate) async fn read<T>(
        self: &Arc<Self>,
        scope: Scope<'_>,
        statement: &Statement,
        arguments: impl Fn() -> Arguments + Send + Sync,
        read: impl Fn(&PgRow) -> Result<T> + Send,
    ) -> Result<Vec<T>> {
        let rows = self.run(scope, statement, arguments).await?;
        rows.iter().map(read).collect()
    }

    /// Runs a statement and returns `true` if it returned a row.
    pub(crate) async fn returns_row(
        self: &Arc<Self>,
        scope: Scope<'_>,
        statement: &Statement,
        arguments: impl Fn() -> Arguments + Send + Sync,
    ) -> Result<bool> {
        let rows = self.run(scope, statement, arguments).await?;
        Ok(!rows.is_empty())
    }

    async fn run_in_tx(
        &self,
        connection: &mut PgConnection,
        statement: &Statement,
        arguments: Arguments,
    ) -> Result<Vec<PgRow>> {
        // If the engine began the transaction, its slightly shorter `lock_timeout` fires before
        // this limit and gives a more specific error.
        let limit = self.settings.operation_timeout;
        let attempt = async {
            let rows = self.fetch(connection, statement, arguments, None).await;
            match rows {
                // This may be the read-only default rejecting a write after the application's SQL
                // ended the transaction. If so, report that cause instead.
                Err(error) if error::is_read_only(&error) => {
                    Err(tx::ended(connection).await.unwrap_or(error))
                }
                rows => rows,
            }
        };
        match timeout(limit, attempt).await {
            Ok(Ok(rows)) => Ok(rows),
            Ok(Err(error)) => {
                self.note_error(&error);
                Err(failed(statement.operation, error))
            }
            Err(_) => Err(error::timed_out_in_tx(statement.operation, limit)),
        }
    }

    async fn run_auto_commit(
        self: &Arc<Self>,
        statement: &Statement,
        arguments: &(dyn Fn() -> Arguments + Sync),
    ) -> Result<Vec<PgRow>> {
        let deadline = Instant::now() + self.settings.operation_timeout;
        let single = SINGLE_ATTEMPT.try_with(|lock_timeout| *lock_timeout).ok();
        let mut lock_timeout = single.unwrap_or(FIRST_LOCK_TIMEOUT);
        let mut pause = MIN_BACKOFF;
        loop {
            let attempt = self.run_once(statement, arguments, lock_timeout, deadline);
            let blocked = match attempt.await {
                Err(error) if single.is_none() && error::was_blocked(&error) => error,
                result => return result,
            };
            let jittered = pause.mul_f32(0.5 + fastrand::f32() / 2.0);
            if Instant::now() + jittered >= deadline {
                return Err(blocked);
            }
            sleep(jittered).await;
            lock_timeout = LATER_LOCK_TIMEOUT;
            pause = (pause * 2).min(MAX_BACKOFF);
        }
    }

    /// Runs a statement without retrying lock timeouts. It does retry session errors, reads that
    /// lost their connection, and the first cancellation.
    async fn run_once(
        self: &Arc<Self>,
        statement: &Statement,
        arguments: &(dyn Fn() -> Arguments + Sync),
        lock_timeout: Duration,
        deadline: Instant,
    ) -> Result<Vec<PgRow>> {
        let mut retries = 0;
        let mut repeats_cancelled = true;
        let mut route = self
            .pool
            .route(statement.operation, statement.may_use_reserved)?;
        loop {
            let arguments = arguments();
            // An explicit transaction holds row locks and a pooler's session across several round
            // trips. Give it a task, so that it commits even if the caller stops polling.
            let answer = if route.runtime.is_current() && self.settings.begin_statement.is_none() {
                self.attempt(&route, statement, arguments, lock_timeout, deadline)
                    .await?
            } else {
                self.attempt_on_task(&route, statement, arguments, lock_timeout, deadline)
                    .await??
            };
            let error = match answer {
                Some(Ok(rows)) => return Ok(rows),
                Some(Err(error)) => error,
                None => {
                    route = self.pool.reserved_route()?;
                    continue;
                }
            };
            self.note_error(&error);
            let lost_read =
                statement.reads_only && error::is_lost(&error) && error::is_transient(&error);
            retries += u32::from(!lost_read);
            // The first read-only error makes the pool check its sessions, so a second is final.
            let max = if error::is_read_only(&error) {
                1
            } else {
                MAX_RETRIES
            };
            // If a lock is granted just as its timeout fires and the statement then waits for
            // another, Postgres reports a cancellation instead of a lock timeout.
            let repeat = error::is_cancel(&error) && std::mem::take(&mut repeats_cancelled);
            let retry = lost_read || repeat || error::is_session_error(&error) && retries <= max;
            if !retry || Instant::now() >= deadline {
                return Err(failed(statement.operation, error));
            }
            if lost_read {
                sleep(Duration::from_millis(fastrand::u64(1..=MAX_READ_PAUSE_MS))).await;
            }
        }
    }

    fn attempt_on_task(
        self: &Arc<Self>,
        route: &Route,
        statement: &Statement,
        arguments: Arguments,
        lock_timeout: Duration,
        deadline: Instant,
    ) -> impl Future<Output = Result<AttemptResult>> + use<> {
        let inner = Arc::clone(self);
        let own = route.clone();
        let statement = statement.clone();
        let attempt = async move {
            inner
                .attempt(&own, &statement, arguments, lock_timeout, deadline)
                .await
        };
        route.runtime.run(attempt.in_current_span())
    }

    async fn attempt(
        &self,
        route: &Route,
        statement: &Statement,
        arguments: Arguments,
        lock_timeout: Duration,
        deadline: Instant,
    ) -> AttemptResult {
        let limit = self.settings.operation_timeout;
        let checkout = tokio::select! {
            biased;
            checkout = timeout_at(deadline, self.acquire(route, statement)) => checkout,
            () = self.pool.held_by_transactions(), if statement.may_use_reserved && !route.is_reserved => return Ok(None),
        };
        // Check after acquiring, because the pool may have closed while we waited for it.
        if statement.outlives_pool && !route.is_reserved && self.pool.is_closed_by_application() {
            return Ok(None);
        }
        let mut checkout =
            checkout.map_err(|_| error::no_free_connection(statement.operation, limit))??;
        let _counted = Arc::clone(&checkout.pool.statements);
        self.check_can_run(statement)?;
        let waiting = statement.waits.then(|| checkout.pool.count_lock_wait());
        let lock_timeout = match waiting {
            Some(None) => lock_timeout.min(LATER_LOCK_TIMEOUT),
            _ => lock_timeout,
        };
        let lock_timeout = lock_timeout.min(deadline.saturating_duration_since(Instant::now()));
        let rows = self.fetch_and_commit(&mut checkout, statement, arguments, lock_timeout);
        let Ok(rows) = timeout_at(deadline, rows).await else {
            return Err(error::timed_out(statement.operation, limit));
        };
        match &rows {
            Ok(_) => checkout.finish(),
            Err(error) if error::is_lost(error) => checkout.note_error(error),
            // Not calling `finish` closes the connection, which may be in a failed transaction.
            // `fetch_and_commit` has already called it if it rolled back.
            Err(_) if self.settings.begin_statement.is_some() => {}
            Err(error) if error::is_read_only(error) => {
                outlined(read_only::evict(checkout.connection())).await
            }
            Err(error) if error::is_session_error(error) && !error::is_stale(error) => {}
            Err(_) => checkout.finish(),
        }
        Ok(Some(rows))
    }

    async fn acquire(&self, route: &Route, statement: &Statement) -> Result<Checkout> {
        if self.settings.overrides_planner && statement.needs_planner {
            outlined(self.pool.acquire_with_planner(route, statement.reads_only)).await
        } else {
            let purpose = if statement.reads_only {
                Purpose::Read
            } else {
                Purpose::Write
            };
            self.pool.acquire(route, purpose).await
        }
    }

    async fn fetch_and_commit(
        &self,
        checkout: &mut Checkout,
        statement: &Statement,
        arguments: Arguments,
        lock_timeout: Duration,
    ) -> sqlx::Result<Vec<PgRow>> {
        let lock_timeout = Some(lock_timeout);
        let Some(begin) = &self.settings.begin_statement else {
            return self
                .fetch(checkout.start(), statement, arguments, lock_timeout)
                .await;
        };
        // Without a transaction, a pooler could send the messages of one statement to different
        // servers.
        checkout.process = None;
        checkout.process =
            Some(Process::select(checkout.start(), AssertSqlSafe(Arc::clone(begin))).await?);
        let connection = checkout.connection();
        let rows = self.fetch(connection, statement, arguments, lock_timeout);
        let rows = rows.await;
        match &rows {
            Ok(_) => connection.execute("COMMIT").await.map(drop)?,
            // Roll back to keep the connection. Lock timeouts are retried quickly, and reconnecting
            // each time would overload the server.
            Err(error) if error::is_lock_timeout(error) => {
                connection.execute("ROLLBACK").await?;
                checkout.finish();
            }
            Err(_) => {}
        }
        rows
    }

    async fn fetch(
        &self,
        connection: &mut PgConnection,
        statement: &Statement,
        mut arguments: Arguments,
        lock_timeout: Option<Duration>,
    ) -> sqlx::Result<Vec<PgRow>> {
        if statement.waits {
            // Passing 0 keeps the transaction's current lock timeout.
            let millis = |limit: Duration| i64::try_from(limit.as_millis()).unwrap_or(i64::MAX);
            let millis = lock_timeout.map_or(0, |limit| millis(limit).max(1));
            arguments = arguments.add("lock_timeout", millis);
        }
        // `lock_timeout` is `None` only in the caller's transaction. sqlx caches prepared
        // statements by their text, so a leading space bypasses the cached one.
        let is_replanned = statement.is_replanned && lock_timeout.is_none();
        let text = if is_replanned {
            format!(" {}", statement.text).into()
        } else if lock_timeout.is_some() {
            tag::tagged(&statement.text, statement, self.settings.idle_limit).into()
        } else {
            Arc::clone(&statement.text)
        };
        let text = AssertSqlSafe(crate::clock::text(&self.settings.clock, text));
        let rows = sqlx::query_with(
            text,
            arguments.finish(&statement.parameters, &statement.text)?,
        )
        .persistent(self.settings.sessions.keep_statements() && !is_replanned)
        .fetch_all(&mut *connection)
        .await;
        if rows.as_ref().is_err_and(error::is_stale) {
            // After a schema change, a stale statement keeps failing until it is prepared again.
            let cleared = connection.clear_cached_statements();
            timeout(DEALLOCATE_TIMEOUT, outlined(cleared)).await.ok();
        }
        rows
    }

    /// Tells the pool if the server may have become read-only, and the watchdog if we were blocked.
    pub(crate) fn note_error(&self, error: &sqlx::Error) {
        if error::is_read_only(error) {
            self.pool.suspect_read_only();
        } else if error::is_lock_timeout(error) {
            self.features.watchdog.note_blocked();
        }
    }
}
