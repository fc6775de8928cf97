//! Pausing, resuming and manually triggering schedules.

use super::{fire, rules};
use crate::engine::{Engine, RunAt, Scope, Topic, only};
use crate::error::{Error, Result};
use crate::name;
use crate::store::Store;

/// Retry delay for `run_schedule` while another transaction holds the schedule's unique key.
const KEY_PAUSE: std::time::Duration = std::time::Duration::from_millis(50);

/// The job id that an engine returns when it backs off from a locked unique key.
const KEY_IS_LOCKED: i64 = 0;

/// # Pausing and triggering schedules
impl<E: Engine> Store<E> {
    /// Pauses a schedule, and returns `false` if it doesn't exist. Idempotent.
    ///
    /// The schedule stays paused until you resume it, even if it is registered again.
    ///
    /// # Errors
    ///
    /// Returns [`Error::InvalidName`] or [`Error::ReservedName`] for a bad name, and
    /// [`Error::Database`] if the write fails or the engine doesn't support this operation.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the call may or may not have paused the schedule.
    ///
    /// ```
    /// # use alkstore::{Engine, Result, Store};
    /// # async fn example<E: Engine>(store: Store<E>) -> Result<()> {
    /// let exists = store.pause_schedule("report").await?;
    /// # Ok(()) }
    /// ```
    pub async fn pause_schedule(&self, name: &str) -> Result<bool> {
        self.set_schedule_paused(name, true).await
    }

    /// Resumes a schedule, and returns `false` if it doesn't exist. Idempotent.
    ///
    /// Ticks missed during the pause are handled as after downtime, according to the schedule's
    /// [`CatchUp`](crate::CatchUp) rule. A schedule created with [`Store::schedule`] fires up to 64
    /// of them.
    ///
    /// # Errors
    ///
    /// Returns [`Error::InvalidName`] or [`Error::ReservedName`] for a bad name, and
    /// [`Error::Database`] if the write fails or the engine doesn't support this operation.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the call may or may not have resumed the schedule.
    ///
    /// ```
    /// # use alkstore::{Engine, Result, Store};
    /// # async fn example<E: Engine>(store: Store<E>) -> Result<()> {
    /// let exists = store.resume_schedule("report").await?;
    /// # Ok(()) }
    /// ```
    pub async fn resume_schedule(&self, name: &str) -> Result<bool> {
        self.set_schedule_paused(name, false).await
    }

    /// Enqueues a schedule's job now. Returns the job's id, or `None` if the schedule doesn't
    /// exist.
    ///
    /// This works even if the schedule is paused or no scheduler is running, and doesn't affect the
    /// next tick. If the schedule uses [`skip_while_live`](crate::ScheduleBuilder::skip_while_live)
    /// and already has a live job, that job's id is returned instead.
    ///
    /// # Errors
    ///
    /// Returns [`Error::InvalidName`] or [`Error::ReservedName`] for a bad name, and
    /// [`Error::Database`] if the write fails or the engine doesn't support this operation.
    ///
    /// The call waits while another transaction is requeueing the schedule's previous job, or holds
    /// a lock on that job after it has expired. If this outlasts the engine's write timeout, it
    /// returns a transient [`Error::Database`].
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the call may or may not have enqueued the job.
    ///
    /// ```
    /// # use alkstore::{Engine, Result, Store};
    /// # async fn example<E: Engine>(store: Store<E>) -> Result<()> {
    /// let job_id = store.run_schedule("report").await?;
    /// # Ok(()) }
    /// ```
    #[doc(alias = "trigger")]
    pub async fn run_schedule(&self, name: &str) -> Result<Option<i64>> {
        name::check_shared(name)?;
        let began = tokio::time::Instant::now();
        let limit = self.engine_if_open()?.batching().timeout;
        loop {
            match self.try_run_schedule(name).await? {
                Some(KEY_IS_LOCKED) if began.elapsed() >= limit => {
                    let reason = "another transaction is changing the schedule's previous job";
                    return Err(Error::transient("running a schedule timed out", reason));
                }
                // Another transaction is requeueing the previous job, or has locked an expired one.
                // Poll, because waiting in the database would keep the schedule's row locked
                // against the scheduler.
                Some(KEY_IS_LOCKED) => tokio::time::sleep(KEY_PAUSE).await,
                id => return Ok(id),
            }
        }
    }

    async fn try_run_schedule(&self, name: &str) -> Result<Option<i64>> {
        let mut tx = self.begin_store_tx().await?;
        let (engine, conn, wakes) = tx.parts();
        let Some(schedule) = engine.lock_schedule(Scope::InTx(&mut *conn), name).await? else {
            return tx.rollback().await.map(|()| None);
        };
        let id = if schedule.skips_while_live {
            let job = rules::enqueue_unless_unfinished(engine, conn, &schedule, RunAt::Now, None);
            job.await?.id
        } else {
            let jobs = [fire::job_of(&schedule, RunAt::Now, None)];
            only(engine.enqueue_jobs(Scope::InTx(conn), &jobs).await?)?
        };
        wakes.add(Topic::queue(&schedule.queue));
        tx.commit().await.map(|()| Some(id))
    }

    async fn set_schedule_paused(&self, name: &str, is_paused: bool) -> Result<bool> {
        name::check_shared(name)?;
        let mut tx = self.begin_store_tx().await?;
        let (engine, conn, wakes) = tx.parts();
        let Some(mut schedule) = engine.lock_schedule(Scope::InTx(&mut *conn), name).await? else {
            return tx.rollback().await.map(|()| false);
        };
        if schedule.is_paused != is_paused {
            schedule.is_paused = is_paused;
            engine
                .put_schedule(Scope::InTx(conn), &schedule, true)
                .await?;
            wakes.add(Topic::SCHEDULES);
        }
        tx.commit().await.map(|()| true)
    }
}
