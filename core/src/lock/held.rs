//! Locks that are renewed and released automatically.
//!
//! The caller may block its thread, panic or be dropped, so a task on the store's background
//! runtime manages the lock. The task renews the lease after every third of its duration, and
//! releases the lock once the caller's [`LockGuard`] is gone.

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

/// Delay before retrying a failed renewal.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Minimum timeout for a renewal, however little of the lease remains.
const MIN_TIMEOUT: Duration = Duration::from_millis(250);

type IsWanted = Box<dyn Fn() -> bool + Send + Sync>;

/// The lock passed to the body of [`Store::run_locked`]. Dereferences to [`Lock`].
#[derive(Debug)]
#[non_exhaustive]
pub struct HeldLock<E> {
    /// Cancelled when another owner has taken the lock, or could have because renewals failed for a
    /// whole lease period.
    pub lost: StopToken,
    lock: Lock<E>,
}

impl<E> Deref for HeldLock<E> {
    type Target = Lock<E>;

    fn deref(&self) -> &Lock<E> {
        &self.lock
    }
}

tokio::task_local! {
    static ENCLOSING: Option<String>;
}

/// Returns the name of the innermost lock in whose `run_locked` the caller is running.
pub(crate) fn enclosing_lock() -> Option<String> {
    ENCLOSING.try_with(Clone::clone).ok().flatten()
}

/// Hides middleware's locks from a handler. They are only meant to cover one attempt.
pub(crate) fn outside_locks<F: Future>(handler: F) -> impl Future<Output = F::Output> {
    ENCLOSING.scope(None, handler)
}

/// # Locks
impl<E: Engine> Store<E> {
    /// Runs `body` while holding a lock, then releases the lock. If the lock is already held,
    /// returns `None` immediately.
    ///
    /// Every call counts as a different owner, so the lock isn't reentrant. `lease` is rounded up
    /// to whole seconds and renewed in the background, even if `body` blocks its thread.
    ///
    /// `body` keeps running if the lock is lost. It should watch [`HeldLock::lost`] and protect its
    /// writes with [`Tx::assert_lock`](crate::Tx::assert_lock).
    ///
    /// To wait for the lock, call this in a loop until a deadline. Don't put a timeout around that loop,
    /// because it would also interrupt `body`. Waiters aren't served in order, and there is no shared mode.
    ///
    /// Don't call this inside a transaction on SQLite. It would wait for that transaction, and fail after the
    /// busy timeout.
    ///
    /// In a workflow, a lock covers one attempt. A wait inside `body` fails, and a step that is retried
    /// takes the lock again.
    /// Use a [group](crate::Policy::group_limit()) to run workflows one at a time.
    ///
    /// # Errors
    ///
    /// Same as [`Store::try_lock`], plus any error from `body`. A failed release isn't an error. It
    /// is logged, and retried in the background until the lease ends or the store is closed or dropped.
    ///
    /// If the connection fails while the lock is being taken, the database may still have granted it. The
    /// lock then stays taken until its lease ends, so keep leases short.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped or `body` panics, the lock is released in the background.
    /// [`Store::close`] waits for the release.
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
    #[doc(alias = "mutex")]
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
        name::check_shared(name)?;
        let Some(guard) = self.hold_lock(name, whole_seconds(lease), || true).await? else {
            return Ok(None);
        };
        let result = ENCLOSING
            .scope(Some(name.to_owned()), body(&guard.lock))
            .await;
        guard.release().await;
        result.map(Some)
    }

    /// Acquires a lock and renews it until the guard is released or dropped. Allows reserved names.
    /// Renewals pause while `is_wanted` returns `false`, so that the lease of a blocked holder expires.
    pub(crate) async fn hold_lock(
        &self,
        name: &str,
        ttl: i64,
        is_wanted: impl Fn() -> bool + Send + Sync + 'static,
    ) -> Result<Option<LockGuard<E>>> {
        let background = self.background().spawner()?;
        let cleanup = self.background().cleanups().prepare();
        let dropped = cleanup.begin_on_drop(CLEANUP_TIMEOUT);
        let (running, ended) = oneshot::channel();
        let is_wanted: IsWanted = Box::new(is_wanted);
        let store = self.clone();
        let name = name.to_owned();
        let spawner = Handle::try_current().map_or_else(|_| background.clone(), Spawner::from);
        // Keep going even if the caller is dropped. The statement may already have acquired the
        // lock, and we need the token from its response to release it.
        let acquiring = spawner.run_to_end(async move {
            let owner = format!("{}-{:032x}", std::process::id(), fastrand::u128(..));
            let sent_at = std::time::Instant::now().into();
            let lock = store.try_lock_allowing_reserved(&name, &owner, ttl).await?;
            Ok::<_, Error>(lock.map(|lock| {
                let lost = StopToken::new();
                let held = Arc::new(HeldLock { lost, lock });
                let renew_then_release =
                    Arc::clone(&held).renew_then_release(ttl, sent_at, is_wanted, ended, cleanup);
                (held, background.spawn(renew_then_release))
            }))
        });
        let guard = |(lock, renewal_task)| LockGuard {
            lock,
            _dropped: dropped,
            running,
            renewal_task,
        };
        Ok(acquiring.await??.map(guard))
    }
}

/// A guard that keeps a lock renewed. Dropping it releases the lock in the background.
pub(crate) struct LockGuard<E> {
    pub(crate) lock: Arc<HeldLock<E>>,
    _dropped: BeginOnDrop,
    running: oneshot::Sender<()>,
    renewal_task: JoinHandle<()>,
}

impl<E> LockGuard<E> {
    pub(crate) async fn release(self) {
        drop(self.running);
        self.renewal_task.await.ok();
    }
}

impl<E: Engine> HeldLock<E> {
    async fn renew_then_release(
        self: Arc<Self>,
        ttl: i64,
        sent_at: Instant,
        is_wanted: IsWanted,
        mut ended: oneshot::Receiver<()>,
        _cleanup: Cleanup,
    ) {
        tokio::select! {
            biased;
            _ = &mut ended => {}
            () = self.renew_until_lost(ttl, sent_at, is_wanted) => {
                self.lost.cancel();
                ended.await.ok();
            }
        }
        self.release_or_retry(lease_of(ttl)).await;
    }

    /// Renews the lease, and returns once the lock may have been lost. The lease is measured from
    /// when the last successful renewal was sent, not from when the response arrived.
    async fn renew_until_lost(&self, ttl: i64, mut renewed: Instant, is_wanted: IsWanted) {
        let lease = lease_of(ttl);
        let mut next = renewed + lease / 3;
        loop {
            sleep_until(next).await;
            let sent_at = Instant::now();
            let expires_at = renewed + lease;
            if !is_wanted() {
                if sent_at >= expires_at {
                    return;
                }
                next = sent_at + RETRY_DELAY;
                continue;
            }
            next = match timeout_at(expires_at.max(sent_at + MIN_TIMEOUT), self.resume(ttl)).await {
                Ok(Ok(true)) => {
                    renewed = sent_at;
                    sent_at + lease / 3
                }
                Ok(Ok(false)) => return,
                _ if self.store.is_closed() => return,
                // A transaction holds the database's only write lock. That blocks our renewal, but
                // it also stops anyone else from taking over.
                _ if self.store.engine().leases_are_paused() => sent_at + RETRY_DELAY,
                _ if Instant::now() + MIN_TIMEOUT < expires_at => sent_at + RETRY_DELAY,
                _ => return,
            };
        }
    }
}

fn lease_of(ttl: i64) -> Duration {
    Duration::from_secs(ttl.unsigned_abs()).min(LONGEST_WAIT)
}
