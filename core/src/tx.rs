//! Transactions: jobs, events and business writes that commit together.

use std::pin::pin;
use std::sync::Arc;

use tracing::Instrument as _;

use crate::engine::{
    Backend, Engine, Job, NewStep, Results, SavedStep, Scope, Settlement, TopicSet, Transaction,
};
use crate::error::{Error, Result};
use crate::name::OWN_CANCELS;
use crate::seam::Write;
use crate::store::Store;
use crate::telemetry;

impl<E: Engine> Store<E> {
    /// Begins a transaction that may write.
    ///
    /// SQLite has one writer at a time: until the transaction ends, every other write to the
    /// database waits. An auto-commit method that the same task calls while it holds the `Tx`
    /// returns a transient error after the busy timeout. Futures that are joined in one task stall each
    /// other in the same way, so spawn them.
    ///
    /// # Errors
    ///
    /// [`Error::Database`], transient if the writer or a connection is not free in time.
    ///
    /// # Cancel safety
    ///
    /// A dropped call leaves no transaction open.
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
        let tx = self
            .at_point(Write::Begin, pin!(self.live()?.begin()))
            .await?;
        Ok(Tx::new(self.clone(), tx))
    }

    /// Runs `body` in a transaction. `Ok` commits; `Err`, a panic and a dropped future roll back.
    ///
    /// # Errors
    ///
    /// The error of `body`, or [`Error::Database`] of the begin or the commit, converted to the
    /// body's error type.
    ///
    /// # Cancel safety
    ///
    /// A dropped call has committed everything or nothing.
    ///
    /// The body is an async closure, `async |tx| …`: one that returns a future, `|tx| async move …`,
    /// cannot borrow `tx`. Where the compiler cannot infer the error type, name it in the last
    /// expression:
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
                // The body's error says more than a rollback that failed as well.
                tx.rollback().await.ok();
                Err(error)
            }
        }
    }

    /// Joins a transaction that the application began with its own driver. The methods of [`Tx`] run
    /// in it; the application commits or rolls back.
    ///
    /// `connection` is the driver's connection in that transaction. A boxed store also takes the
    /// driver's transaction or pooled connection itself. If an operation fails or its future is
    /// dropped before it is ready, roll the transaction back.
    ///
    /// On SQLite the watcher notices the application's commit, as it does for another process, so
    /// its wakes arrive a little later than those of a [`Tx`].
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
/// Dropping one that the library began rolls it back. After the future of an operation was dropped
/// before it was ready, the transaction can only be rolled back.
#[derive(Debug)]
pub struct Tx<E: Engine, T = <E as Backend>::Tx> {
    pub(crate) store: Store<E>,
    inner: T,
    /// The topics to wake after the commit.
    pub(crate) wakes: TopicSet,
    /// The claims of the handler that runs in it.
    pub(crate) own: Results<OwnClaim>,
    /// An operation has begun and its future has not finished.
    in_doubt: bool,
    /// Tells an explorer that the transaction is open.
    _open: Option<Arc<()>>,
}

/// The claim of a handler, for a cancel of its own job.
#[derive(Debug, Clone, Copy)]
pub(crate) struct OwnClaim {
    pub(crate) id: i64,
    pub(crate) claims: i64,
    /// The transaction has cancelled the job while this claim had it, and then enqueued this job into
    /// [`OWN_CANCELS`]. A rollback to a savepoint undoes both.
    pub(crate) cancel: Option<i64>,
}

impl OwnClaim {
    pub(crate) fn of(job: &Job) -> Self {
        Self {
            id: job.id,
            claims: job.claims,
            cancel: None,
        }
    }
}

/// A transaction that the application began, see [`Store::join_tx`].
pub type JoinedTx<'c, E> = Tx<E, Joined<'c, <E as Backend>::Conn>>;

/// Connection of a transaction that the application began.
#[derive(Debug)]
pub struct Joined<'c, C: ?Sized>(&'c mut C);

/// The inner transaction of a [`Tx`], which has a connection of the driver.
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

impl<E: Engine, T: HasConnection<E::Conn>> Tx<E, T> {
    fn new(store: Store<E>, inner: T) -> Self {
        Self {
            _open: store.seam().map(|seam| seam.open_transaction()),
            store,
            inner,
            wakes: TopicSet::default(),
            own: Results::new(),
            in_doubt: false,
        }
    }

    /// Runs an operation in the transaction. Until it has finished, the transaction can only be
    /// rolled back.
    pub(crate) async fn run<R>(
        &mut self,
        operation: impl AsyncFnOnce(&E, Scope<'_, E::Conn>) -> Result<R>,
    ) -> Result<R> {
        if self.in_doubt {
            return Err(half_done("the transaction does nothing more"));
        }
        let engine = self.store.live()?;
        self.inner.check_open()?;
        self.in_doubt = true;
        let result = operation(engine, Scope::InTx(self.inner.connection())).await;
        self.in_doubt = false;
        result
    }

    /// Returns the driver's connection, for business writes. A boxed store returns a `dyn Any` to
    /// downcast to the driver's connection type.
    ///
    /// Commit and roll back through the `Tx`, not by SQL. Once SQL or the database itself has ended
    /// the transaction, every later operation and the commit return an error.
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

impl<E: Engine> Tx<E> {
    /// Commits, then wakes the receivers of all changed topics.
    ///
    /// # Errors
    ///
    /// [`Error::Database`]; then nothing was committed, unless the connection was lost during the
    /// commit: in that case, as with every database, the outcome is unknown. A transaction in which
    /// the future of an operation was dropped is rolled back, with a transient error.
    ///
    /// # Cancel safety
    ///
    /// A dropped call has committed everything or nothing.
    ///
    /// ```
    /// # use alkstore::{Engine, Result, Tx};
    /// # async fn example<E: Engine>(tx: Tx<E>) -> Result<()> {
    /// tx.commit().await?;
    /// # Ok(()) }
    /// ```
    pub async fn commit(self) -> Result<()> {
        if self.in_doubt {
            self.inner.rollback().await?;
            return Err(half_done("the transaction was rolled back"));
        }
        let commit = pin!(self.inner.commit(self.wakes));
        self.store.at_point(Write::Commit, commit).await
    }

    /// Returns `true` if the handler has cancelled one of its own jobs.
    pub(crate) fn has_own_cancel(&self) -> bool {
        self.own.iter().any(|own| own.cancel.is_some())
    }

    /// Stores a step as the last write. If it travels with the commit, a lost claim fails that.
    pub(crate) async fn save_step(&mut self, step: &NewStep<'_>) -> Result<SavedStep> {
        if step.value.is_some() && !self.has_own_cancel() && self.inner.step_with_commit(step) {
            return Ok(SavedStep::Ended(None));
        }
        self.run(async |engine, scope| engine.save_step(scope, step).await)
            .await
    }

    /// Acks the claims of [`Tx::own`], in their order, and commits. Returns whether each holds. Unless all do, it rolls back.
    /// A single one that does not may also be an error.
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
        let mut have_ended = self.settle(acks).await?;
        for (own, has_ended) in std::iter::zip(own, &mut have_ended) {
            if let (Some(id), false) = (own.cancel, *has_ended) {
                // The cancel takes the place of the ack, if it stands.
                let stands = self
                    .run(async |engine, scope| engine.cancel_job_in(scope, OWN_CANCELS, id).await);
                *has_ended = Box::pin(stands).await?;
            }
        }
        if have_ended.contains(&false) {
            self.rollback().await.ok();
            return Ok(have_ended);
        }
        self.commit().await.map(|()| have_ended)
    }

    /// Rolls back.
    ///
    /// # Errors
    ///
    /// [`Error::Database`]; nothing of the transaction remains in that case either.
    ///
    /// # Cancel safety
    ///
    /// A dropped call rolls back as well.
    ///
    /// ```
    /// # use alkstore::{Engine, Result, Tx};
    /// # async fn example<E: Engine>(tx: Tx<E>) -> Result<()> {
    /// tx.rollback().await?;
    /// # Ok(()) }
    /// ```
    pub async fn rollback(self) -> Result<()> {
        self.inner.rollback().await
    }
}

/// Creates the error of a transaction in which an operation was cancelled.
fn half_done(context: &'static str) -> Error {
    Error::transient(
        format!("{context}: an earlier operation of it was cancelled half-way"),
        "it can only be rolled back",
    )
}
