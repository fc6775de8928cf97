//! Waiting for the end of a job.
//!
//! The waiting calls of a queue share one task, which asks for all their jobs in one statement after a wake.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::engine::{
    Engine, Job, JobList, JobState, LONGEST_WAIT, POLICY_REREAD, Scope, Topic, locked,
};
use crate::error::{Error, Result};
use crate::queue::Queue;
use crate::queue::sweep::Sweep;
use crate::store::waiters::Waiter;

/// Shortest time between two reads of a busy queue.
const MIN_PAUSE: Duration = Duration::from_millis(2);

/// Pause after a sweep that has left an expired job live, because a transaction has locked it or a handler runs.
const LOCKED_PAUSE: Duration = Duration::from_millis(250);

/// The answer of [`Queue::wait`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Waited {
    /// The job is done. [`Job::output_as`] decodes its result.
    Done(Job),
    /// The job is dead, with its [`Job::last_error`].
    Dead(Job),
    /// The time is up. The job has its [`Job::progress`].
    Live(Job),
    /// The queue has no such job: it was cancelled, requeued or never committed, or is past its retention.
    Unknown,
}

impl<E: Engine> Queue<E> {
    /// Waits up to `timeout` for the end of a job, in any process. It holds no connection meanwhile. If the job
    /// expires, the call sweeps the expired jobs of the queue, so it needs no worker to learn of that end.
    ///
    /// After [`EnqueueOutcome::WillRunAgain`](crate::EnqueueOutcome::WillRunAgain) the id is that of the running job,
    /// so the answer is for the earlier payload. The next run has an id of its own.
    ///
    /// # Errors
    ///
    /// [`Error::InvalidArgument`], at once, for a queue without [`Policy::keep_done`](crate::Policy::keep_done);
    /// [`Error::Database`].
    ///
    /// # Cancel safety
    ///
    /// A dropped call has at most swept the queue.
    ///
    /// ```
    /// # use std::time::Duration;
    /// # use alkstore::{Engine, Queue, Result, Waited};
    /// # async fn example<E: Engine>(exports: Queue<E>, id: i64) -> Result<()> {
    /// if let Waited::Done(job) = exports.wait(id, Duration::from_secs(10)).await? {
    ///     println!("the file is at {:?}", job.output_as::<String>()?);
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn wait(&self, id: i64, timeout: Duration) -> Result<Waited> {
        let deadline = Instant::now() + timeout.min(LONGEST_WAIT);
        if self.policy().await?.keep_done_s.is_none() {
            return Err(Error::InvalidArgument {
                argument: "queue",
                value: self.name().to_owned(),
                reason: "it deletes its done jobs; set a policy with `keep_done` to wait for them"
                    .into(),
            });
        }
        let mut has_swept = false;
        loop {
            // Before the read, so that no end is missed between them.
            let ended = (Instant::now() < deadline)
                .then(|| self.add_waiter(id))
                .transpose()?;
            let Some(job) = self.get_job(id).await? else {
                return Ok(Waited::Unknown);
            };
            match (job.state, ended) {
                (JobState::Done, _) => return Ok(Waited::Done(job)),
                (JobState::Dead, _) => return Ok(Waited::Dead(job)),
                (_, ended) if (ended.is_some() || !has_swept) && self.has_expired(&job).await? => {
                    if std::mem::replace(&mut has_swept, true) {
                        timeout_at(deadline, sleep(LOCKED_PAUSE)).await.ok();
                    }
                    // A job that cannot be ended now is live.
                    let limit = deadline.max(Instant::now() + POLICY_REREAD);
                    timeout_at(limit, self.end_expired()).await.ok();
                }
                (_, None) => return Ok(Waited::Live(job)),
                (_, Some(ended)) => {
                    drop(job);
                    timeout_at(deadline, ended).await.ok();
                }
            }
        }
    }

    async fn has_expired(&self, job: &Job) -> Result<bool> {
        Ok(match job.expires_at {
            Some(at) => at <= self.live()?.read_clock(Scope::AutoCommit).await?,
            None => false,
        })
    }

    /// Sweeps for as long as each step finds expired jobs. It leaves that to the workers while they run one, which can
    /// still be acked.
    async fn end_expired(&self) -> Result<()> {
        let (engine, list) = (self.live()?, JobList::Processing);
        let (now, mut after) = (engine.read_clock(Scope::AutoCommit).await?, JobList::START);
        loop {
            let page = engine
                .list_jobs_within(self.shared_name(), list, after, 100, 1 << 20)
                .await?;
            let runs = |job: &Job| {
                job.claim_expires_at >= Some(now) && job.expires_at.is_some_and(|at| at <= now)
            };
            match page.last() {
                _ if page.iter().any(runs) => return Ok(()),
                Some(last) => after = list.position(last),
                None => break,
            }
        }
        let (mut sweep, mut before) = (Sweep::new(self), 0);
        while sweep.step().await? && sweep.swept.expired > before {
            before = sweep.swept.expired;
        }
        Ok(())
    }

    fn add_waiter(&self, job: i64) -> Result<oneshot::Receiver<()>> {
        let background = self.store().background().spawner()?;
        let (wake, woken) = oneshot::channel();
        let mut queues = locked(&self.store().waiters().0);
        let waiters = queues
            .entry(Arc::clone(self.shared_name()))
            .or_insert_with(|| {
                background.spawn(self.clone().watch_ends());
                Vec::new()
            });
        waiters.push(Waiter { job, wake });
        Ok(woken)
    }

    /// Wakes the calls whose jobs have ended or expired, until none waits. After an error it reads again.
    async fn watch_ends(self) {
        let (engine, name) = (self.store().engine(), self.shared_name());
        let mut wakes = None;
        loop {
            if wakes.is_none() && !self.store().is_closed() {
                let listening = timeout(POLICY_REREAD, engine.listen(Topic::queue(name)));
                wakes = listening.await.ok().and_then(Result::ok);
            }
            let Some(ids) = self.awaited_jobs() else {
                return;
            };
            let begun = Instant::now();
            if let Ok(ended) = engine.ended_jobs(name, &ids).await
                && let Some(waiters) = locked(&self.store().waiters().0).get_mut(name)
            {
                let ended: HashSet<_> = ended.into_iter().collect();
                waiters.retain(|waiter| !ended.contains(&waiter.job));
            }
            // Heartbeats share the thread and the connection.
            sleep((4 * begun.elapsed()).clamp(MIN_PAUSE, POLICY_REREAD)).await;
            let reread = engine.reread_interval().min(POLICY_REREAD);
            match &mut wakes {
                Some(receiver) => {
                    if let Ok(None) = timeout(reread, receiver.recv()).await {
                        wakes = None;
                    }
                }
                None => sleep(reread).await,
            }
        }
    }

    /// Returns the jobs that calls wait for. Without any, it removes the queue's entry.
    fn awaited_jobs(&self) -> Option<Vec<i64>> {
        let mut queues = locked(&self.store().waiters().0);
        let waiters = queues.get_mut(self.shared_name())?;
        waiters.retain(|waiter| !waiter.wake.is_closed());
        if waiters.is_empty() || self.store().is_closed() {
            queues.remove(self.shared_name());
            return None;
        }
        Some(waiters.iter().map(|waiter| waiter.job).collect())
    }
}
