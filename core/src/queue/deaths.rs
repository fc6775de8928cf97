//! The notices that the deaths in a queue leave.

use serde::{Deserialize, Serialize};

use super::Queue;
use crate::engine::deaths::NOTICES;
use crate::engine::{DeathNotices, Engine, notices_queue};
use crate::error::{Error, Result, excerpt};
use crate::name;
use crate::store::Store;

/// The payload of a notice: a job that has died. See [`TypedQueue::deaths`](crate::TypedQueue::deaths).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Death<T> {
    /// Id of the job. By now it may have been purged or requeued.
    pub id: i64,
    /// Number of its attempts; 0 if it has expired before the first.
    pub attempts: i64,
    /// Its last error, or `expired`, or `max attempts exceeded` after a lapse.
    pub error: String,
    /// Its payload.
    pub payload: T,
}

impl<T> Death<T> {
    /// Creates the death of job 1 in its first attempt, for a test that calls one handler.
    ///
    /// ```
    /// assert_eq!(alkstore::Death::new(7, "declined").error, "declined");
    /// ```
    pub fn new(payload: T, error: impl Into<String>) -> Self {
        Self {
            id: 1,
            attempts: 1,
            error: error.into(),
            payload,
        }
    }
}

impl<E: Engine> Queue<E> {
    /// Lets later deaths in this queue leave no notice, until a worker with its [`deaths`](crate::TypedQueue::deaths) starts again.
    /// Notices that are there stay. Returns `false` if its deaths left none.
    ///
    /// # Errors
    ///
    /// [`Error::Database`].
    ///
    /// # Cancel safety
    ///
    /// A dropped call has taken effect or has not.
    ///
    /// ```
    /// # use alkstore::{Engine, Queue, Result};
    /// # async fn example<E: Engine>(charges: Queue<E>) -> Result<()> {
    /// charges.delete_death_notices().await?;
    /// # Ok(()) }
    /// ```
    pub async fn delete_death_notices(&self) -> Result<bool> {
        self.live()?.delete_death_notices(self.shared_name()).await
    }

    /// Returns a handle on the queue of this one's notices.
    pub(crate) fn notices(&self, settings: crate::options::JobSettings) -> Self {
        Self::new(self.store.clone(), &notices_queue(&self.name), settings)
    }
}

impl<E: Engine> Store<E> {
    /// Returns the queues whose deaths leave notices, by name.
    ///
    /// # Errors
    ///
    /// [`Error::Database`].
    ///
    /// # Cancel safety
    ///
    /// It only reads.
    ///
    /// ```
    /// # use alkstore::{Engine, Result, Store};
    /// # async fn example<E: Engine>(store: Store<E>) -> Result<()> {
    /// for notices in store.death_notices().await? {
    ///     println!("{} attempts at each death in {}", notices.settings.max_attempts, notices.queue);
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn death_notices(&self) -> Result<Vec<DeathNotices>> {
        self.live()?.list_death_notices().await
    }
}

/// Refuses a queue of notices, a name that leaves no room for that of its notices, and settings with which none would run.
pub(crate) fn check(DeathNotices { queue, settings }: &DeathNotices) -> Result<()> {
    let queue = name::outbox_of(queue).unwrap_or(queue);
    name::check_shared(queue)?;
    let reason = if queue.ends_with(NOTICES) {
        "the death of a notice leaves none"
    } else if queue.len() + NOTICES.len() > name::MAX_NAME_BYTES {
        "the name of its notices would be too long"
    } else if settings.max_attempts < 1 || settings.visibility_timeout_s < 1 {
        "its notices need an attempt and a lease"
    } else {
        return Ok(());
    };
    Err(Error::InvalidArgument {
        argument: "queue",
        value: excerpt(queue),
        reason: reason.into(),
    })
}
