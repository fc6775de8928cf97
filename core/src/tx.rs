//! Transactions that commit jobs and events together with the application's own writes.
//!
//! An operation may take several statements, so dropping its future can leave it half applied.
//! [`Tx::run`] sets a flag for the duration of each operation. If the flag is still set afterwards,
//! further operations fail and [`Tx::commit`] rolls back.

mod savepoint;

use std::fmt;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use tokio::sync::OwnedSemaphorePermit;
use tracing::Instrument as _;

use crate::engine::{
    Backend, ClaimId, ClaimProof, Engine, Job, JobState, NewStep, Results, SavedStep, Scope,
    Settlement, TopicSet, Transaction, TxOwner,
};
use crate::error::{Error, Result};
use crate::faults::Write;
use crate::name::OWN_CANCELS;
use crate::outlined::outlined;
use crate::store::Store;
use crate::telemetry;

/// # Transactions
impl<E: Engine> Store<E> {
    /// Begins a read-write transaction.
    ///
    /// SQLite allows one writer at a time, so all other writes wait until the transaction ends. If
    /// the task that holds the `Tx` awaits a write outside the transaction, that write fails with a
    /// transient error after the busy timeout. Futures joined within one task can block each other
    /// in the same way, so spawn them as separate tasks.
    ///
    /// # Errors
    ///
    /// [`Error::Database`]. The error is transient if waiting for the write lock or a connection
    /// timed out.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future leaves no transaction open.
    ///
    /// ```
    /// # use alkstore::{Engine, Result, Store, TypedQueue};
    /// # async fn example<E: Engine>(store: Store<E>, receipts: TypedQueue<E, u64>) -> Result<()> {
    /// let mut tx = store.begin_tx().await?;
    /// // Business writes go through tx.connection().
    /// receipts.job(&7).send_tx(&mut tx).await?;
    /// tx.commit().await?;
    /// # Ok(()) }
    /// ```
    pub async fn begin_tx(&self) -> Result<Tx<E>> {
        self.begin_tx_for(TxOwner::Application).await
    }

    /// Begins a transaction in which no application code runs.
    pub(crate) fn begin_store_tx(&self) -> impl Future<Output = Result<Tx<E>>> + Send {
        self.begin_tx_for(TxOwner::Internal)
    }

    pub(crate) async fn begin_tx_for(&self, owner: TxOwner) -> Result<Tx<E>> {
        let begin = pin!(self.engine_if_open()?.begin_for(owner));
        let tx = self.with_fault_point(Write::Begin, begin).await?;
        Ok(Tx::new(self.clone(), tx))
    }

    /// Runs `body` in a transaction and commits if it returns `Ok`. Rolls back if `body` returns
    /// `Err`, panics or is dropped.
    ///
    /// # Errors
    ///
    /// Returns any error from `body`. If beginning or committing fails, returns [`Error::Database`]
    /// converted to the body's error type.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the transaction either commits in full or rolls back.
    ///
    /// # Examples
    ///
    /// Write the body as an async closure, `async |tx| …`, because the future returned by
    /// `|tx| async move …` can't borrow `tx`. If the compiler can't infer the error type, specify
    /// it in the last expression:
    ///
    /// ```
    /// # use alkstore::{Engine, Store, TypedQueue};
    /// # async fn example<E: Engine>(store: Store<E>, receipts: TypedQueue<E, u64>) -> Result<(), Box<dyn std::error::Error>> {
    /// let id = store
    ///     .with_tx(async |tx| {
    ///         // Business writes go through tx.connection().
    ///         let id = receipts.job(&7).send_tx(tx).await?;
    ///         Ok::<_, Box<dyn std::error::Error>>(id)
    ///     })
    ///     .await?;
    /// # Ok(()) }
    /// ```
    #[doc(alias = "transaction")]
    pub async fn with_tx<T, X, F>(&self, body: F) -> Result<T, X>
    where
        F: AsyncFnOnce(&mut Tx<E>) -> Result<T, X>,
        X: From<Error>,
    {
        let mut tx = self.begin_tx().await?;
        match body(&mut tx).await {
            Ok(value) => {
                tx.commit().await?;
                Ok(value)
            }
            Err(error) => {
                // If the rollback fails too, the body's error is still the more useful one. But after a
                // fatal error, it may be about a row that isn't on disk, such as a duplicate key.
                let fatal = tx.rollback().await.err().filter(Error::is_fatal);
                Err(fatal.map_or(error, X::from))
            }
        }
    }

    /// Wraps a transaction that you began with the database driver, so that you can use it as a
    /// [`Tx`]. You remain responsible for committing or rolling back.
    ///
    /// `connection` is the connection on which the transaction is open. A boxed store also accepts
    /// the driver's transaction or pooled connection directly. Roll back if an operation fails or
    /// its future is dropped before completing.
    ///
    /// On SQLite, the commit is detected like one from another process. Listeners are therefore woken
    /// later than with [`Store::begin_tx`]: slightly on Linux, and by up to 25 ms elsewhere.
    ///
    /// ```
    /// # use alkstore::{Engine, Result, Store, TypedQueue};
    /// # async fn example<E: Engine>(store: Store<E>, connection: &mut E::Conn, receipts: TypedQueue<E, u64>) -> Result<()> {
    /// receipts.job(&7).send_tx(&mut store.join_tx(connection)).await?;
    /// # Ok(()) }
    /// ```
    pub fn join_tx<'c>(&self, connection: &'c mut E::Conn) -> JoinedTx<'c, E> {
        Tx::new(self.clone(), Joined(connection))
    }
}

/// An open transaction, begun by [`Store::begin_tx`] or joined by [`Store::join_tx`].
///
/// A transaction that alkstore began is rolled back on drop. If an operation's future is dropped
/// before it completes, the transaction can only be rolled back.
#[doc(alias = "TxHandle")]
pub struct Tx<E: Engine, T = <E as Backend>::Tx> {
    pub(crate) store: Store<E>,
    inner: T,
    /// The topics to wake after the commit.
    pub(crate) wakes: TopicSet,
    /// The claims held by the handler that is running in this transaction, if any.
    pub(crate) own: Results<OwnClaim>,
    /// Tells the worker whether the handler has cancelled one of those jobs.
    pub(crate) reports_own_cancel: Option<Arc<AtomicBool>>,
    /// Set during each operation, and left set if the operation's future is dropped.
    in_doubt: bool,
    /// Why the transaction must not commit, if it has found a lock or a claim lost.
    lost: Option<&'static str>,
    /// The open savepoints, outermost first.
    savepoints: Vec<savepoint::Snapshot>,
    /// See [`Tx::take_permit`].
    permit: Option<OwnedSemaphorePermit>,
    /// Tells the crash explorer that the transaction is open.
    _open: Option<Arc<()>>,
}

/// Omits the driver's transaction, which may hold job data, because `#[instrument]` records a handler's arguments.
impl<E: fmt::Debug + Engine, T: fmt::Debug> fmt::Debug for Tx<E, T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Tx")
            .field("store", &self.store)
            .field("in_doubt", &self.in_doubt)
            .field("savepoints", &self.savepoints.len())
            .finish_non_exhaustive()
    }
}

/// A handler's claim, tracked so that the handler can cancel its own job. See `queue/cancel.rs`.
#[derive(Debug, Clone, Copy)]
pub(crate) struct OwnClaim {
    pub(crate) id: i64,
    pub(crate) proof: ClaimProof,
    /// Id of the marker job inserted into [`OWN_CANCELS`] when the handler cancelled its own job.
    /// Rolling back to a savepoint undoes both the cancel and the marker.
    pub(crate) cancel: Option<i64>,
}

impl OwnClaim {
    pub(crate) fn new(id: i64, proof: ClaimProof) -> Self {
        Self {
            id,
            proof,
            cancel: None,
        }
    }
}

impl<E: Engine, T: HasConnection<E::Conn>> Tx<E, T> {
    /// Returns a job that this transaction has read, if it is still running under `claim`.
    pub(crate) async fn if_claimed(
        &mut self,
        job: Option<Job>,
        claim: ClaimId<'_>,
    ) -> Result<Option<Job>> {
        let Some(job) = job.filter(|job| job.state == JobState::Processing) else {
            return Ok(None);
        };
        let count = if claim.is_stamped() {
            let find = self.run(async |engine, scope| engine.find_claim_count(scope, &claim).await);
            outlined(find).await?
        } else {
            Some(claim.claims)
        };
        Ok((count == Some(job.claims)).then_some(job))
    }
}

/// A transaction that the application began, see [`Store::join_tx`].
pub type JoinedTx<'c, E> = Tx<E, Joined<'c, <E as Backend>::Conn>>;

/// Connection of a transaction that the application began.
#[derive(Debug)]
pub struct Joined<'c, C: ?Sized>(&'c mut C);

/// Gives a [`Tx`] access to the driver's connection. Use this bound to accept transactions from
/// both [`Store::begin_tx`] and [`Store::join_tx`].
pub trait HasConnection<C: ?Sized>: Send {
    /// Returns the driver's connection.
    fn connection(&mut self) -> &mut C;

    /// Fails if the transaction is known to have ended.
    fn check_open(&self) -> Result<()> {
        Ok(())
    }
}

impl<T: Transaction> HasConnection<T::Conn> for T {
    fn connection(&mut self) -> &mut T::Conn {
        self.conn()
    }

    fn check_open(&self) -> Result<()> {
        Transaction::check_open(self)
    }
}

impl<C: ?Sized + Send> HasConnection<C> for Joined<'_, C> {
    fn connection(&mut self) -> &mut C {
        self.0
    }
}

/// # Running your own SQL
impl<E: Engine, T: HasConnection<E::Conn>> Tx<E, T> {
    fn new(store: Store<E>, inner: T) -> Self {
        Self {
            _open: store
                .fault_injector()
                .map(|injector| injector.open_transaction()),
            store,
            inner,
            wakes: TopicSet::default(),
            own: Results::new(),
            reports_own_cancel: None,
            in_doubt: false,
            lost: None,
            savepoints: Vec::new(),
            permit: None,
        }
    }

    pub(crate) fn report_own_cancel(&self) {
        if let Some(flag) = &self.reports_own_cancel {
            let has_cancel = self.own.iter().any(|own| own.cancel.is_some());
            flag.store(has_cancel, Ordering::Relaxed);
        }
    }

    /// Returns `is_held`. If that is `false`, [`Tx::commit`] will roll back and report `reason`, so that
    /// a caller who ignores the result can't commit a former owner's writes.
    pub(crate) fn commit_only_if(&mut self, is_held: bool, reason: &'static str) -> bool {
        if !is_held {
            self.lost = Some(reason);
        }
        is_held
    }

    fn check_not_in_doubt(&self) -> Result<()> {
        if self.in_doubt {
            return Err(interrupted_error("the transaction can no longer be used"));
        }
        Ok(())
    }

    /// Runs an operation in the transaction. Dropping the future midway poisons the transaction, so
    /// that it can only be rolled back.
    pub(crate) async fn run<R>(
        &mut self,
        operation: impl AsyncFnOnce(&E, Scope<'_, E::Conn>) -> Result<R>,
    ) -> Result<R> {
        self.check_not_in_doubt()?;
        let engine = self.store.engine_if_open()?;
        self.inner.check_open()?;
        self.in_doubt = true;
        let result = operation(engine, Scope::InTx(self.inner.connection())).await;
        self.in_doubt = false;
        result
    }

    /// Returns the driver's connection, for running your own queries. With a boxed store this is a
    /// `dyn Any`, which you downcast to the driver's connection type.
    ///
    /// Don't run `COMMIT` or `ROLLBACK` on the connection; use the methods of `Tx`. If your SQL or
    /// the database itself ends the transaction, all later operations fail, including the commit.
    /// On Postgres, your own `COMMIT` still takes effect, so a handler's retry repeats those writes.
    /// SQL such as `ROLLBACK AND CHAIN`, which also begins a new transaction, can go undetected.
    ///
    /// # Cancel safety
    ///
    /// Use [`Tx::savepoint`] instead of sqlx's nested transactions. If sqlx's `begin` fails or is
    /// cancelled, the whole `Tx` can no longer commit. On Postgres, cancelling sqlx's `commit` can
    /// silently undo the writes of earlier nested transactions.
    ///
    /// ```
    /// # use alkstore::{BoxedStore, Result};
    /// # struct SqliteConnection;
    /// # async fn example(store: BoxedStore) -> Result<()> {
    /// let mut tx = store.begin_tx().await?;
    /// if let Some(sqlite) = tx.connection().downcast_mut::<SqliteConnection>() {
    ///     // Run business SQL on it.
    /// }
    /// # Ok(()) }
    /// ```
    pub fn connection(&mut self) -> &mut E::Conn {
        self.inner.connection()
    }

    /// Returns the engine, the connection and the topics to wake, for several operations in a row.
    pub(crate) fn parts(&mut self) -> (&E, &mut E::Conn, &mut TopicSet) {
        (
            self.store.engine(),
            self.inner.connection(),
            &mut self.wakes,
        )
    }
}

/// # Committing and rolling back
impl<E: Engine> Tx<E> {
    /// Commits, then wakes listeners on the affected queues, streams and channels.
    ///
    /// # Errors
    ///
    /// [`Error::Database`] if the commit fails. Nothing was committed, unless the connection was
    /// lost during the commit, in which case the outcome is unknown.
    ///
    /// If an earlier operation's future was dropped before completing, this rolls back and returns
    /// a transient error. If [`Tx::assert_lock`] or [`Tx::ack_tx`] has returned `false`, it rolls back
    /// and returns an error that isn't transient.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the transaction either commits in full or rolls back.
    ///
    /// ```
    /// # use alkstore::{Engine, Result, Tx};
    /// # async fn example<E: Engine>(tx: Tx<E>) -> Result<()> {
    /// tx.commit().await?;
    /// # Ok(()) }
    /// ```
    pub async fn commit(mut self) -> Result<()> {
        self.permit = None;
        if let Some(reason) = self.lost {
            self.inner.rollback().await?;
            return Err(Error::database("the transaction was rolled back", reason));
        }
        if self.is_poisoned() {
            self.inner.rollback().await?;
            return Err(interrupted_error("the transaction was rolled back"));
        }
        let commit = pin!(self.inner.commit(self.wakes));
        self.store.with_fault_point(Write::Commit, commit).await
    }

    /// Makes all later operations fail and [`Tx::commit`] roll back, with a transient error.
    ///
    /// This is for adapters built on [`Tx::connection`]. Call it when one of your operations was
    /// interrupted, and you can't tell which writes the transaction now contains.
    ///
    /// ```
    /// # async fn example<E: alkstore::Engine>(mut tx: alkstore::Tx<E>) {
    /// tx.poison();
    /// assert!(tx.commit().await.is_err());
    /// # }
    /// ```
    #[doc(alias = "set_rollback_only")]
    pub fn poison(&mut self) {
        self.in_doubt = true;
    }

    /// Returns whether an interrupted operation would make [`Tx::commit`] roll back.
    pub(crate) fn is_poisoned(&self) -> bool {
        // A savepoint is only open here if its future was leaked.
        self.in_doubt || !self.savepoints.is_empty()
    }

    /// Returns `true` if the handler has cancelled one of its own jobs.
    pub(crate) fn has_own_cancel(&self) -> bool {
        self.own.iter().any(|own| own.cancel.is_some())
    }

    /// Returns whether another handler call may follow. See [`Transaction::hand_over`].
    pub(crate) async fn hand_over(&mut self) -> Result<bool> {
        self.check_not_in_doubt()?;
        Transaction::check_open(&self.inner)?;
        self.inner.hand_over().await
    }

    /// See [`Transaction::keep_while`].
    pub(crate) fn keep_while(&mut self, is_leased: impl Fn() -> bool + Send + Sync + 'static) {
        self.inner.keep_while(Box::new(is_leased));
    }

    /// Prepares for the store's own writes after a handler. See [`Transaction::restore_role`].
    pub(crate) async fn restore_role(&mut self) -> Result<()> {
        // The write is about to be refused, so don't wait behind the abandoned statement.
        if self.in_doubt {
            return Ok(());
        }
        self.inner.restore_role().await
    }

    /// Saves a workflow step as the transaction's last write. The engine may defer the write to the
    /// commit, in which case a lost claim makes the commit fail.
    pub(crate) async fn save_step(&mut self, step: &NewStep<'_>) -> Result<SavedStep> {
        if step.value.is_some() && !self.has_own_cancel() && self.inner.step_with_commit(step) {
            return Ok(SavedStep::Ended(None));
        }
        self.restore_role().await?;
        self.run(async |engine, scope| engine.save_step(scope, step).await)
            .await
    }

    /// Acks the handler's jobs and commits, or rolls back if any claim was lost.
    ///
    /// `acks` must be in the same order as [`Tx::own`]. Returns whether each claim was still valid.
    /// A single ack may be sent with the commit to save a round trip, and a lost claim is then
    /// reported as an error.
    pub(crate) async fn ack_and_commit(mut self, acks: &[Settlement<'_>]) -> Result<Results<bool>> {
        let own = std::mem::take(&mut self.own);
        if let ([ack], [OwnClaim { cancel: None, .. }]) = (acks, &own[..])
            && !ack.has_effects
            && ack.output.is_none()
            && self.inner.ack_with_commit(&ack.claim)
        {
            let span = telemetry::settle(ack.claim.queue, 1);
            return self.commit().instrument(span).await.map(|()| [true].into());
        }
        self.restore_role().await?;
        let mut applied = self.settle(acks).await?;
        for (own, is_applied) in std::iter::zip(own, &mut applied) {
            if let (Some(id), false) = (own.cancel, *is_applied) {
                // The handler cancelled this job, so there was nothing to ack. That counts as
                // success if the marker still exists, which proves the cancel wasn't rolled back.
                let marker_exists = self
                    .run(async |engine, scope| engine.cancel_job_in(scope, OWN_CANCELS, id).await);
                *is_applied = outlined(marker_exists).await?;
            }
        }
        if applied.contains(&false) {
            self.rollback().await.ok();
            return Ok(applied);
        }
        self.commit().await.map(|()| applied)
    }

    /// Rolls back.
    ///
    /// # Errors
    ///
    /// [`Error::Database`]. The transaction's writes are discarded even then.
    ///
    /// # Cancel safety
    ///
    /// The transaction is rolled back even if the future is dropped.
    ///
    /// ```
    /// # use alkstore::{Engine, Result, Tx};
    /// # async fn example<E: Engine>(tx: Tx<E>) -> Result<()> {
    /// tx.rollback().await?;
    /// # Ok(()) }
    /// ```
    pub async fn rollback(mut self) -> Result<()> {
        self.permit = None;
        self.inner.rollback().await
    }

    /// Takes over a worker's transaction permit if commits share flushes. The permit is then returned as
    /// soon as the transaction begins to end, so that the next handler can commit in time for the same flush.
    pub(crate) fn take_permit(&mut self, permit: &mut Option<OwnedSemaphorePermit>) {
        if permit.is_some() && self.inner.shares_flush() {
            self.permit = permit.take();
        }
    }
}

/// Creates the error of a transaction in which an operation was cancelled.
fn interrupted_error(context: &'static str) -> Error {
    Error::transient(
        format!(
            "{context}: an earlier operation of it was cancelled half-way, or a savepoint failed"
        ),
        "it can only be rolled back",
    )
}
