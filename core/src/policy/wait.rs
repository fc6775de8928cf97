//! Waiting for the end of a job.
//!
//! The waiting calls of a queue share one task, which asks for all their jobs in one statement after a wake.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::engine::{Engine, Job, JobState, LONGEST_WAIT, POLICY_REREAD, Scope, Topic, locked};
use crate::error::{Error, Result};
use crate::queue::Queue;
use crate::store::waiters::Waiter;

/// Shortest time between two reads of a busy queue.
const MIN_PAUSE: Duration = Duration::from_millis(2);

/// Pause between the reads of an expired job that is live, because a transaction has locked it or a handler runs.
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
    /// expires, the call moves it to dead storage, so it needs no worker to learn of that end.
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
    /// A dropped call has at most ended an expired job.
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
        let mut has_tried = false;
        loop {
            // Before the read, so that no end is missed between them.
            let ended = (Instant::now() < deadline)
                .then(|| self.add_waiter(id))
                .transpose()?;
            let Some(job) = self.get_job(id).await? else {
                return Ok(Waited::Unknown);
            };
            let is_last = ended.is_none() && has_tried;
            match job.state {
                JobState::Done => return Ok(Waited::Done(job)),
                JobState::Dead => return Ok(Waited::Dead(job)),
                _ if is_last => return Ok(Waited::Live(job)),
                _ => {}
            }
            match (self.runs_past_expiry(&job).await?, ended) {
                (Some(runs), _) => {
                    if std::mem::replace(&mut has_tried, true) {
                        timeout_at(deadline, sleep(LOCKED_PAUSE)).await.ok();
                    }
                    if !runs {
                        // A job that cannot be ended now is live.
                        let limit = deadline.max(Instant::now() + POLICY_REREAD);
                        timeout_at(limit, self.live()?.expire_job(self.shared_name(), id))
                            .await
                            .ok();
                    }
                }
                (None, None) => return Ok(Waited::Live(job)),
                (None, Some(ended)) => {
                    drop(job);
                    timeout_at(deadline, ended).await.ok();
                }
            }
        }
    }

    /// Returns `None` unless the job has expired, and otherwise whether it still runs. Then it can be acked.
    async fn runs_past_expiry(&self, job: &Job) -> Result<Option<bool>> {
        let Some(expires_at) = job.expires_at else {
            return Ok(None);
        };
        let now = self.live()?.read_clock(Scope::AutoCommit).await?;
        Ok((expires_at <= now).then_some(job.claim_expires_at >= Some(now)))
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
