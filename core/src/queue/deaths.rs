//! Death notices: jobs that report that another job has died. See `docs/decisions/deaths.md`.

use serde::{Deserialize, Serialize};

use super::Queue;
use crate::engine::deaths::NOTICES;
use crate::engine::{DeathNotices, Engine, notices_queue};
use crate::error::{Error, Result, excerpt};
use crate::name;
use crate::store::Store;

/// Describes a job that has died. This is the payload that a
/// [`TypedQueue::deaths`](crate::TypedQueue::deaths) handler receives.
#[doc(alias = "dead_letter")]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Death<T> {
    /// The dead job's id. The job may have been purged or requeued since.
    pub id: i64,
    /// Number of attempts used, or 0 if the job expired before the first one.
    pub attempts: i64,
    /// The job's last error. This is `expired` if the job expired, or `max attempts exceeded` if
    /// the lease expired on the last attempt.
    pub error: String,
    /// The dead job's payload.
    pub payload: T,
}

impl<T> Death<T> {
    /// Creates a notice for a test or to send yourself, with `id` and `attempts` set to 1.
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

/// # Death notices
impl<E: Engine> Queue<E> {
    /// Turns off death notices for this queue. Returns `false` if they were already off.
    ///
    /// Notices that are already enqueued are kept. Starting a worker that handles this queue's
    /// [`deaths`](crate::TypedQueue::deaths) turns notices back on. If such a worker is still
    /// running, it also turns them on when Postgres restarts or fails over.
    ///
    /// # Errors
    ///
    /// [`Error::Database`].
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the call may or may not have taken effect.
    ///
    /// ```
    /// # use alkstore::{Engine, Queue, Result};
    /// # async fn example<E: Engine>(charges: Queue<E>) -> Result<()> {
    /// charges.delete_death_notices().await?;
    /// # Ok(()) }
    /// ```
    pub async fn delete_death_notices(&self) -> Result<bool> {
        self.engine_if_open()?
            .delete_death_notices(self.shared_name())
            .await
    }

    /// Returns a handle to the queue that receives this queue's death notices.
    pub(crate) fn notices(&self, settings: crate::options::JobSettings) -> Self {
        Self::new(self.store.clone(), &notices_queue(&self.name), settings)
    }
}

/// # Death notices
impl<E: Engine> Store<E> {
    /// Lists the queues that have death notices turned on, ordered by name.
    ///
    /// # Errors
    ///
    /// [`Error::Database`].
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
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
        self.engine_if_open()?.list_death_notices().await
    }
}

/// Checks that death notices can be turned on for this queue with these settings.
pub(crate) fn check(DeathNotices { queue, settings }: &DeathNotices) -> Result<()> {
    let queue = name::outbox_of(queue).unwrap_or(queue);
    name::check_shared(queue)?;
    let reason = if queue.ends_with(NOTICES) {
        "a queue of dead job notices cannot have notices of its own"
    } else if queue.len() + NOTICES.len() > name::MAX_NAME_BYTES {
        "the name of its dead job notice queue would be too long"
    } else if settings.max_attempts < 1 || settings.visibility_timeout_s < 1 {
        "dead job notices need at least one attempt and a positive lease duration"
    } else {
        return Ok(());
    };
    Err(Error::InvalidArgument {
        argument: "queue",
        value: excerpt(queue),
        reason: reason.into(),
    })
}
