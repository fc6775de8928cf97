//! Type erasure for the boxed store.
//!
//! `#[facade]` generates an object-safe version of each feature trait. This module combines them,
//! and erases connections and transactions by hand. See `docs/decisions/engines.md`.

use std::any::Any;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;

use crate::engine::batch::batches_dyn::DynBatches;
use crate::engine::fan_in::fan_ins_dyn::DynFanIns;
use crate::engine::lock::locks_dyn::DynLocks;
use crate::engine::notify::notify_dyn::DynNotify;
use crate::engine::operate::operate_dyn::DynOperate;
use crate::engine::policy::policies_dyn::DynPolicies;
use crate::engine::queue::queues_dyn::DynQueues;
use crate::engine::scheduler::schedules_dyn::DynSchedules;
use crate::engine::stream::streams_dyn::DynStreams;
use crate::engine::transfer::transfer_dyn::DynTransfer;
use crate::engine::workflow::workflows_dyn::DynWorkflows;
use crate::engine::{
    Backend, Background, ClaimId, Engine, NewStep, SavepointAction, TopicSet, Transaction, TxOwner,
};
use crate::error::{Error, Result};

/// A type-erased engine.
#[derive(Clone)]
pub struct BoxedEngine(pub(crate) Arc<dyn DynEngine>);

impl BoxedEngine {
    pub(crate) fn new<E: Engine>(engine: E) -> Self {
        Self(Arc::new(engine))
    }

    /// Returns the underlying engine if it is an `E`. Use this for engine-specific methods, such as
    /// access to the connection pool.
    ///
    /// ```
    /// use alkstore::{BoxedStore, Engine};
    ///
    /// fn is_sqlite<Sqlite: Engine>(store: &BoxedStore) -> bool {
    ///     store.engine().downcast::<Sqlite>().is_some()
    /// }
    /// ```
    #[must_use]
    pub fn downcast<E: Engine>(&self) -> Option<&E> {
        DynBackend::as_any(&*self.0).downcast_ref()
    }
}

impl fmt::Debug for BoxedEngine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BoxedEngine").finish_non_exhaustive()
    }
}

/// The engine's part of a boxed transaction, which only engines use.
///
/// **In your own functions, write [`Tx<BoxedEngine>`](crate::Tx).** That is what `begin_tx` returns and a
/// `handle_tx` handler gets on a [`BoxedStore`](crate::BoxedStore). `BoxedTx` has none of its methods.
pub struct BoxedTx(Box<dyn DynTransaction>);

impl fmt::Debug for BoxedTx {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BoxedTx").finish_non_exhaustive()
    }
}

/// All object-safe engine traits together.
pub(crate) trait DynEngine:
    DynBackend
    + DynQueues
    + DynPolicies
    + DynFanIns
    + DynWorkflows
    + DynStreams
    + DynLocks
    + DynNotify
    + DynSchedules
    + DynBatches
    + DynOperate
    + DynTransfer
{
}

impl<E: Engine> DynEngine for E {}

/// Object-safe variant of [`Backend`].
pub(crate) trait DynBackend: Send + Sync {
    fn begin_for(&self, owner: TxOwner) -> BoxFuture<'_, Result<BoxedTx>>;
    fn hears_all_wakes(&self) -> bool;
    fn background(&self) -> Option<Background>;
    fn max_transactions(&self) -> Option<usize>;
    fn checks_claim_stamps(&self) -> bool;
    fn database_id(&self) -> Option<u64>;
    fn leases_are_paused(&self) -> bool;
    fn fatal_error(&self) -> Option<Error>;
    fn reread_interval(&self) -> Duration;
    fn close(&self) -> BoxFuture<'_, ()>;
    fn as_any(&self) -> &dyn Any;
}

impl<E: Backend> DynBackend for E {
    fn begin_for(&self, owner: TxOwner) -> BoxFuture<'_, Result<BoxedTx>> {
        Box::pin(async move {
            let tx = Backend::begin_for(self, owner).await?;
            Ok(BoxedTx(Box::new(Erased::<E>(tx))))
        })
    }

    fn hears_all_wakes(&self) -> bool {
        Backend::hears_all_wakes(self)
    }

    fn background(&self) -> Option<Background> {
        Backend::background(self)
    }

    fn max_transactions(&self) -> Option<usize> {
        Backend::max_transactions(self)
    }

    fn checks_claim_stamps(&self) -> bool {
        Backend::checks_claim_stamps(self)
    }

    fn database_id(&self) -> Option<u64> {
        Backend::database_id(self)
    }

    fn leases_are_paused(&self) -> bool {
        Backend::leases_are_paused(self)
    }

    fn fatal_error(&self) -> Option<Error> {
        Backend::fatal_error(self)
    }

    fn reread_interval(&self) -> Duration {
        Backend::reread_interval(self)
    }

    fn close(&self) -> BoxFuture<'_, ()> {
        Box::pin(Backend::close(self))
    }

    fn as_any(&self) -> &dyn Any {
        self
    }
}

/// Object-safe variant of [`Transaction`].
trait DynTransaction: Send {
    fn conn(&mut self) -> &mut (dyn Any + Send);
    fn check_open(&self) -> Result<()>;
    fn keep_while(&mut self, is_leased: Box<dyn Fn() -> bool + Send + Sync>);
    fn savepoint(&mut self, action: SavepointAction) -> BoxFuture<'_, Result<()>>;
    fn ack_with_commit(&mut self, claim: &ClaimId<'_>) -> bool;
    fn step_with_commit(&mut self, step: &NewStep<'_>) -> bool;
    fn hand_over(&mut self) -> BoxFuture<'_, Result<bool>>;
    fn restore_role(&mut self) -> BoxFuture<'_, Result<()>>;
    fn shares_flush(&self) -> bool;
    fn commit(self: Box<Self>, wakes: TopicSet) -> BoxFuture<'static, Result<()>>;
    fn rollback(self: Box<Self>) -> BoxFuture<'static, Result<()>>;
}

/// Wraps a transaction so that `E::upcast` is available to erase its connection.
struct Erased<E: Backend>(E::Tx);

impl<E: Backend> DynTransaction for Erased<E> {
    fn conn(&mut self) -> &mut (dyn Any + Send) {
        E::upcast(self.0.conn())
    }

    fn check_open(&self) -> Result<()> {
        self.0.check_open()
    }

    fn keep_while(&mut self, is_leased: Box<dyn Fn() -> bool + Send + Sync>) {
        self.0.keep_while(is_leased);
    }

    fn ack_with_commit(&mut self, claim: &ClaimId<'_>) -> bool {
        self.0.ack_with_commit(claim)
    }

    fn step_with_commit(&mut self, step: &NewStep<'_>) -> bool {
        self.0.step_with_commit(step)
    }

    fn savepoint(&mut self, action: SavepointAction) -> BoxFuture<'_, Result<()>> {
        Box::pin(self.0.savepoint(action))
    }

    fn hand_over(&mut self) -> BoxFuture<'_, Result<bool>> {
        Box::pin(self.0.hand_over())
    }

    fn restore_role(&mut self) -> BoxFuture<'_, Result<()>> {
        Box::pin(self.0.restore_role())
    }

    fn shares_flush(&self) -> bool {
        self.0.shares_flush()
    }

    fn commit(self: Box<Self>, wakes: TopicSet) -> BoxFuture<'static, Result<()>> {
        Box::pin(self.0.commit(wakes))
    }

    fn rollback(self: Box<Self>) -> BoxFuture<'static, Result<()>> {
        Box::pin(self.0.rollback())
    }
}

impl Transaction for BoxedTx {
    type Conn = dyn Any + Send;

    fn conn(&mut self) -> &mut Self::Conn {
        self.0.conn()
    }

    fn check_open(&self) -> Result<()> {
        self.0.check_open()
    }

    fn keep_while(&mut self, is_leased: Box<dyn Fn() -> bool + Send + Sync>) {
        self.0.keep_while(is_leased);
    }

    fn ack_with_commit(&mut self, claim: &ClaimId<'_>) -> bool {
        self.0.ack_with_commit(claim)
    }

    fn step_with_commit(&mut self, step: &NewStep<'_>) -> bool {
        self.0.step_with_commit(step)
    }

    async fn savepoint(&mut self, action: SavepointAction) -> Result<()> {
        self.0.savepoint(action).await
    }

    async fn hand_over(&mut self) -> Result<bool> {
        self.0.hand_over().await
    }

    async fn restore_role(&mut self) -> Result<()> {
        self.0.restore_role().await
    }

    fn shares_flush(&self) -> bool {
        self.0.shares_flush()
    }

    async fn commit(self, wakes: TopicSet) -> Result<()> {
        self.0.commit(wakes).await
    }

    async fn rollback(self) -> Result<()> {
        self.0.rollback().await
    }
}

impl Backend for BoxedEngine {
    type Conn = dyn Any + Send;
    type Tx = BoxedTx;

    async fn begin(&self) -> Result<BoxedTx> {
        Backend::begin_for(self, TxOwner::Application).await
    }

    async fn begin_for(&self, owner: TxOwner) -> Result<BoxedTx> {
        DynBackend::begin_for(&*self.0, owner).await
    }

    fn downcast(connection: &mut (dyn Any + Send)) -> Option<&mut Self::Conn> {
        Some(connection)
    }

    fn upcast(connection: &mut Self::Conn) -> &mut (dyn Any + Send) {
        connection
    }

    fn hears_all_wakes(&self) -> bool {
        DynBackend::hears_all_wakes(&*self.0)
    }

    fn background(&self) -> Option<Background> {
        DynBackend::background(&*self.0)
    }

    fn max_transactions(&self) -> Option<usize> {
        DynBackend::max_transactions(&*self.0)
    }

    fn checks_claim_stamps(&self) -> bool {
        DynBackend::checks_claim_stamps(&*self.0)
    }

    fn database_id(&self) -> Option<u64> {
        DynBackend::database_id(&*self.0)
    }

    fn leases_are_paused(&self) -> bool {
        DynBackend::leases_are_paused(&*self.0)
    }

    fn fatal_error(&self) -> Option<Error> {
        DynBackend::fatal_error(&*self.0)
    }

    fn reread_interval(&self) -> Duration {
        DynBackend::reread_interval(&*self.0)
    }

    async fn close(&self) {
        DynBackend::close(&*self.0).await;
    }
}

/// The error for a connection that belongs to a different database driver.
pub(crate) fn foreign_connection() -> Error {
    Error::InvalidArgument {
        argument: "connection",
        value: "from another driver".into(),
        reason: "pass a connection, pooled connection or transaction from the driver that the \
             store's engine uses"
            .into(),
    }
}
