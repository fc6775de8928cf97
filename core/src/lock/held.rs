//! Locks that renew themselves.

use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep_until, timeout_at};

use super::Lock;
use crate::background::cleanup::{BeginOnDrop, CLEANUP_TIMEOUT, Cleanup};
use crate::engine::{Engine, LONGEST_WAIT, Spawner};
use crate::error::{Error, Result};
use crate::name;
use crate::options::whole_seconds;
use crate::stop::StopToken;
use crate::store::Store;

/// Pause after a renewal that failed.
const RETRY: Duration = Duration::from_millis(100);

/// Shortest time for the answer to a renewal.
const MIN_TIMEOUT: Duration = Duration::from_millis(250);

/// A lock during the body of [`Store::run_locked`]. Dereferences to the [`Lock`].
#[derive(Debug)]
#[non_exhaustive]
pub struct HeldLock<E> {
    /// Cancelled when another owner has the lock, or may have it because no renewal succeeded for a whole lease.
    pub lost: StopToken,
    lock: Lock<E>,
}

impl<E> Deref for HeldLock<E> {
    type Target = Lock<E>;

    fn deref(&self) -> &Lock<E> {
        &self.lock
    }
}

impl<E: Engine> Store<E> {
    /// Runs `body` under a lock, and releases the lock at its end. Returns `None` at once if the lock is taken.
    ///
    /// Each call is an owner of its own. The lease, rounded up to whole seconds, is renewed in the background, also while the body
    /// blocks its thread. A body whose lock is lost is not dropped: it should watch [`HeldLock::lost`], and guard
    /// its writes with [`Tx::assert_lock`](crate::Tx::assert_lock).
    ///
    /// # Errors
    ///
    /// Those of [`Store::try_lock`], and that of the body. A release that fails is no error: the lock lapses.
    ///
    /// # Cancel safety
    ///
    /// The lock is released in the background if the call is dropped or the body panics. [`Store::close`] waits for
    /// that.
    ///
    /// ```
    /// # use alkstore::{Engine, Error, Result, SECOND, Store};
    /// # async fn example<E: Engine>(store: Store<E>) -> Result<()> {
    /// let token = store.run_locked("books", 30 * SECOND, async |lock| Ok::<_, Error>(lock.token())).await?;
    /// if token.is_none() {
    ///     println!("another instance closes the books");
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn run_locked<T, X, F>(
        &self,
        name: &str,
        lease: Duration,
        body: F,
    ) -> Result<Option<T>, X>
    where
        F: AsyncFnOnce(&HeldLock<E>) -> Result<T, X>,
        X: From<Error>,
    {
        self.run_with_ttl(name, whole_seconds(lease), body).await
    }

    pub(crate) async fn run_with_ttl<T, X, F>(
        &self,
        name: &str,
        ttl: i64,
        body: F,
    ) -> Result<Option<T>, X>
    where
        F: AsyncFnOnce(&HeldLock<E>) -> Result<T, X>,
        X: From<Error>,
    {
        name::check_shared(name)?;
        let Some(holding) = self.hold_lock(name, ttl).await? else {
            return Ok(None);
        };
        let result = body(&holding.lock).await;
        holding.release().await;
        result.map(Some)
    }

    /// Acquires a lock of any name, and renews it until the result is released or dropped.
    pub(crate) async fn hold_lock(&self, name: &str, ttl: i64) -> Result<Option<Holding<E>>> {
        let background = self.background().spawner()?;
        let cleanup = self.background().cleanups().prepare();
        let dropped = cleanup.begin_on_drop(CLEANUP_TIMEOUT);
        let (running, ended) = oneshot::channel();
        let (store, name) = (self.clone(), name.to_owned());
        let here = Handle::try_current().map_or_else(|_| background.clone(), Spawner::from);
        // It goes on after a drop: the statement may have acquired the lock, and only its answer has the token.
        let acquiring = here.run_to_end(async move {
            let owner = format!("{}-{:032x}", std::process::id(), fastrand::u128(..));
            let asked = std::time::Instant::now().into();
            let lock = store.lock_any(&name, &owner, ttl).await?;
            Ok::<_, Error>(lock.map(|lock| {
                let lost = StopToken::new();
                let held = Arc::new(HeldLock { lost, lock });
                let keep = Arc::clone(&held).keep(ttl, asked, ended, cleanup);
                (held, background.spawn(keep))
            }))
        });
        let holding = |(lock, keeper)| Holding {
            lock,
            _dropped: dropped,
            running,
            keeper,
        };
        Ok(acquiring.await??.map(holding))
    }
}

/// A lock that is renewed. After a drop it is released in the background.
pub(crate) struct Holding<E> {
    pub(crate) lock: Arc<HeldLock<E>>,
    _dropped: BeginOnDrop,
    running: oneshot::Sender<()>,
    keeper: JoinHandle<()>,
}

impl<E> Holding<E> {
    pub(crate) async fn release(self) {
        drop(self.running);
        self.keeper.await.ok();
    }
}

impl<E: Engine> HeldLock<E> {
    async fn keep(
        self: Arc<Self>,
        ttl: i64,
        asked: Instant,
        mut ended: oneshot::Receiver<()>,
        _cleanup: Cleanup,
    ) {
        tokio::select! {
            biased;
            _ = &mut ended => {}
            () = self.renew_until_lost(ttl, asked) => {
                self.lost.cancel();
                ended.await.ok();
            }
        }
        if let Ok(engine) = self.store.live() {
            engine.release_lock(&self.name, self.token).await.ok();
        }
    }

    /// Renews the lease, which counts from the request of the last renewal.
    async fn renew_until_lost(&self, ttl: i64, mut renewed: Instant) {
        let lease = Duration::from_secs(ttl.unsigned_abs()).min(LONGEST_WAIT);
        let mut next = renewed + lease / 3;
        loop {
            sleep_until(next).await;
            let (asked, ends) = (Instant::now(), renewed + lease);
            next = match timeout_at(ends.max(asked + MIN_TIMEOUT), self.resume(ttl)).await {
                Ok(Ok(true)) => {
                    renewed = asked;
                    asked + lease / 3
                }
                Ok(Ok(false)) => return,
                _ if self.store.is_closed() => return,
                // While a transaction holds the only writer, no other owner can acquire the lock either.
                _ if self.store.engine().leases_are_paused() => asked + RETRY,
                _ if Instant::now() + MIN_TIMEOUT < ends => asked + RETRY,
                _ => return,
            };
        }
    }
}
