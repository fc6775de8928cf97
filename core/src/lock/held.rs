//! Locks that renew themselves.

use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep_until, timeout_at};

use super::Lock;
use crate::background::cleanup::{CLEANUP_TIMEOUT, Cleanup};
use crate::engine::{Engine, LONGEST_WAIT, Spawner};
use crate::error::{Error, Result};
use crate::stop::StopToken;
use crate::store::Store;

/// Pause after a renewal that failed.
const RETRY: Duration = Duration::from_millis(100);

/// Shortest time for the answer to a renewal.
const MIN_TIMEOUT: Duration = Duration::from_millis(250);

/// A lock during the body of [`Store::with_lock`]. Dereferences to the [`Lock`].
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
    /// Each call is an owner of its own. The lease of `ttl` seconds is renewed in the background, also while the body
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
    /// # use alkstore::{Engine, Error, Result, Store};
    /// # async fn example<E: Engine>(store: Store<E>) -> Result<()> {
    /// let token = store.with_lock("books", 30, async |lock| Ok::<_, Error>(lock.token())).await?;
    /// if token.is_none() {
    ///     println!("another instance closes the books");
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn with_lock<T, X, F>(&self, name: &str, ttl: i64, body: F) -> Result<Option<T>, X>
    where
        F: AsyncFnOnce(&HeldLock<E>) -> Result<T, X>,
        X: From<Error>,
    {
        let background = self.background().spawner()?;
        let cleanup = self.background().cleanups().prepare();
        let _dropped = cleanup.begin_on_drop(CLEANUP_TIMEOUT);
        let (running, ended) = oneshot::channel();
        let (store, name) = (self.clone(), name.to_owned());
        let here = Handle::try_current().map_or_else(|_| background.clone(), Spawner::from);
        // It goes on after a drop: the statement may have acquired the lock, and only its answer has the token.
        let acquiring = here.run_to_end(async move {
            let owner = format!("{}-{:032x}", std::process::id(), fastrand::u128(..));
            let asked = std::time::Instant::now().into();
            let lock = store.try_lock(&name, &owner, ttl).await?;
            Ok::<_, Error>(lock.map(|lock| {
                let lost = StopToken::new();
                let held = Arc::new(HeldLock { lost, lock });
                let keep = Arc::clone(&held).keep(ttl, asked, ended, cleanup);
                (held, background.spawn(keep))
            }))
        });
        let Some((held, keeper)) = acquiring.await?? else {
            return Ok(None);
        };
        let result = body(&held).await;
        drop(running);
        keeper.await.ok();
        result.map(Some)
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
