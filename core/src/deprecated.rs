//! Deprecated public items. Queues, streams and workers each have their own `deprecated.rs`.

#![allow(deprecated, reason = "this module defines the deprecated names")]

use std::time::Duration;

use serde::Serialize;

use crate::engine::Engine;
use crate::error::{Error, Result};
use crate::lock::held::HeldLock;
use crate::options::{EnqueueOpts, QueueOpts, whole_seconds};
use crate::outbox::Outbox;
use crate::store::Store;
use crate::tx::{HasConnection, Tx};

/// Former name of [`HasConnection`], for bounds and calls.
#[doc(hidden)]
#[deprecated(note = "use `HasConnection`")]
pub trait OnConnection<C: ?Sized>: HasConnection<C> {
    /// Returns the driver's connection.
    fn on(&mut self) -> &mut C {
        self.connection()
    }
}

impl<C: ?Sized, T: HasConnection<C> + ?Sized> OnConnection<C> for T {}

impl<E: Engine> Outbox<E> {
    /// Enqueues a message in a transaction, with this outbox's options.
    #[doc(hidden)]
    #[deprecated(note = "use `typed().job(…).send_tx(tx)`")]
    pub async fn enqueue_tx<P, T>(
        &self,
        tx: &mut Tx<E, T>,
        payload: &P,
        opts: EnqueueOpts,
    ) -> Result<i64>
    where
        P: Serialize + Sync + ?Sized,
        T: HasConnection<E::Conn>,
    {
        self.queue().enqueue_tx(tx, payload, opts).await
    }
}

impl<E: Engine> Store<E> {
    /// Runs `body` under a lock with a lease of `ttl` seconds.
    #[doc(hidden)]
    #[deprecated(note = "use `run_locked`, which takes a `Duration`")]
    pub async fn with_lock<T, X, F>(&self, name: &str, ttl: i64, body: F) -> Result<Option<T>, X>
    where
        F: AsyncFnOnce(&HeldLock<E>) -> Result<T, X>,
        X: From<Error>,
    {
        self.run_with_ttl(name, ttl, body).await
    }
}

impl QueueOpts {
    /// Sets the lease of a claim.
    #[doc(hidden)]
    #[deprecated(note = "use `lease`")]
    #[must_use]
    pub fn visibility_timeout(self, timeout: Duration) -> Self {
        self.lease(timeout)
    }
}

impl EnqueueOpts {
    /// Keeps a unique key reserved for `time` after the job finishes, rounded up to whole seconds.
    #[doc(hidden)]
    #[deprecated(note = "use `JobBuilder::unique_for`")]
    #[must_use]
    pub fn unique_for(mut self, time: Duration) -> Self {
        self.unique_for = Some(whole_seconds(time));
        self
    }
}
