//! Pausing, resuming and running schedules of both kinds.

use super::{fire, rules};
use crate::engine::{Engine, RunAt, Scope, Topic, only};
use crate::error::{Error, Result};
use crate::name;
use crate::store::Store;

/// Pause until a run tries the key of its schedule again.
const KEY_PAUSE: std::time::Duration = std::time::Duration::from_millis(50);

impl<E: Engine> Store<E> {
    /// Pauses a schedule. It fires nothing until it is resumed, even if it is registered again. Returns
    /// `false` if there is none of this name. Idempotent.
    ///
    /// The first pause raises the schema's version: earlier releases then refuse the database.
    ///
    /// # Errors
    ///
    /// [`Error::InvalidName`], [`Error::ReservedName`];
    /// [`Error::Database`], also if the engine lacks the operation.
    ///
    /// # Cancel safety
    ///
    /// A dropped call has paused the schedule or has not.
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

    /// Resumes a schedule. Returns `false` if there is none of this name. Idempotent.
    ///
    /// Missed boundaries fire as after a time without a runner: by the schedule's [`CatchUp`](crate::CatchUp), or
    /// up to 64 for one of [`Store::schedule`].
    ///
    /// # Errors
    ///
    /// [`Error::InvalidName`], [`Error::ReservedName`];
    /// [`Error::Database`], also if the engine lacks the operation.
    ///
    /// # Cancel safety
    ///
    /// A dropped call has resumed the schedule or has not.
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

    /// Enqueues one job of a schedule now, and returns its id; `None` if there is no schedule of this name.
    /// It needs no runner, works during a pause, and changes no boundary. A schedule that
    /// [skips while its job is live](crate::ScheduleBuilder::skip_while_live) returns that job instead, if it has one.
    ///
    /// # Errors
    ///
    /// [`Error::InvalidName`], [`Error::ReservedName`];
    /// [`Error::Database`], also if the engine lacks the operation. It is transient if another transaction is
    /// requeueing the last job, or holds it expired, for longer than the engine lets a write wait.
    ///
    /// # Cancel safety
    ///
    /// A dropped call has enqueued the job or has not.
    ///
    /// ```
    /// # use alkstore::{Engine, Result, Store};
    /// # async fn example<E: Engine>(store: Store<E>) -> Result<()> {
    /// let job_id = store.run_schedule("report").await?;
    /// # Ok(()) }
    /// ```
    pub async fn run_schedule(&self, name: &str) -> Result<Option<i64>> {
        name::check_shared(name)?;
        let (began, limit) = (tokio::time::Instant::now(), self.live()?.batching().timeout);
        loop {
            match self.try_run_schedule(name).await? {
                Some(0) if began.elapsed() >= limit => {
                    let reason = "another transaction is changing its last job";
                    return Err(Error::transient("running a schedule timed out", reason));
                }
                // A transaction is requeueing its job, or holds an expired one. A wait in the database would keep the row
                // that runners need.
                Some(0) => tokio::time::sleep(KEY_PAUSE).await,
                id => return Ok(id),
            }
        }
    }

    async fn try_run_schedule(&self, name: &str) -> Result<Option<i64>> {
        let mut tx = self.begin_tx().await?;
        let (engine, conn, wakes) = tx.parts();
        let Some(schedule) = engine.lock_schedule(Scope::InTx(&mut *conn), name).await? else {
            return tx.rollback().await.map(|()| None);
        };
        let id = if schedule.skips_while_live {
            let job = rules::unless_live(engine, conn, &schedule, RunAt::Now, None);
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
        let mut tx = self.begin_tx().await?;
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
