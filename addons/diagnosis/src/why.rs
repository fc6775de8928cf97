//! Explains why a job isn't running, and what would help.
//!
//! An answer takes a bounded number of queries, each of which reads a bounded number of jobs. The
//! queries don't share a snapshot, and workers don't register themselves, so some causes are only
//! inferred. Their wording says so.

mod dead;
mod queue;
mod stored_failure;
mod waits;
mod wrong_signal;

use alkstore::{BoxedStore, Job, JobState};
use serde::Serialize;

use crate::output::{duration, store_now, truncate};
use crate::privacy::Privacy;
use crate::workers::{Presence, Workers};
use crate::workflows::Workflow;
use crate::{Result, sagas};

/// A cause names at most this many other jobs.
const MAX_NAMED: u8 = 3;

/// What is keeping a job from running. The CLI prints these names with `--json`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Reason {
    Running,
    LeaseExpired,
    Done,
    Cancelled,
    Dead,
    FailedStep,
    RolledBack,
    Expired,
    Delayed,
    Backoff,
    Polling,
    Sleep,
    Signal,
    Children,
    Members,
    Compensation,
    Paused,
    Limit,
    Rate,
    GroupFull,
    GroupHeld,
    GroupRate,
    NoFreeSlot,
    NoWorker,
    JustReady,
    Unknown,
}

/// A step that the CLI shows as a command, and the dashboard as a button or link.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    RunNow,
    /// Requeue this dead job, which is in the same queue.
    Requeue(i64),
    /// Delete this dead job.
    Purge,
    /// Delete another job, which is live.
    Cancel {
        queue: String,
        id: i64,
    },
    /// Restart from the step with this number.
    Restart(i64),
    /// Restart from the wait with this number, without the signal that it has consumed.
    DiscardSignal(i64),
    /// Send the signal with this name.
    Signal(String),
    Resume,
    /// Change the queue's policy with this flag and value.
    Policy(&'static str, String),
    /// Ask the same question about another job.
    Ask(i64),
}

/// One reason, explained.
#[derive(Debug, Clone, Serialize)]
pub struct Cause {
    pub reason: Reason,
    /// Contains names and errors, so it must be escaped.
    pub explanation: String,
    /// The other jobs that the explanation names.
    pub jobs: Vec<i64>,
    /// What would help. It names no command or button.
    pub advice: Option<&'static str>,
    #[serde(skip)]
    pub action: Option<Action>,
}

impl Cause {
    fn new(reason: Reason, explanation: impl Into<String>) -> Self {
        Self {
            reason,
            explanation: explanation.into(),
            jobs: Vec::new(),
            advice: None,
            action: None,
        }
    }

    fn advise(mut self, advice: &'static str, action: Option<Action>) -> Self {
        self.advice = Some(advice);
        self.action = action;
        self
    }

    /// Ends the explanation with a sentence such as "Running: job 4, job 5."
    fn naming(mut self, title: &str, ids: &[i64]) -> Self {
        self.jobs = Vec::from_iter(ids.iter().copied().take(MAX_NAMED.into()));
        if !ids.is_empty() {
            let names = Vec::from_iter(self.jobs.iter().map(|id| format!("job {id}"))).join(", ");
            let has_more = ids.len() > self.jobs.len();
            let more = if has_more { " and others" } else { "" };
            self.explanation += &format!(" {title}: {names}{more}.");
        }
        self
    }
}

#[derive(Debug, Clone)]
pub struct Answer {
    pub cause: Cause,
    /// What would still block the job without the first cause.
    pub also: Vec<Cause>,
}

/// Explains an unredacted job whose `queue` is a label.
pub async fn explain(store: &BoxedStore, job: &Job, privacy: Privacy) -> Result<Answer> {
    let workflow = Workflow::of(store, job).await?;
    let question = Question {
        store,
        job,
        workflow: &workflow,
        privacy,
        now: store_now(store).await?,
    };
    question.answer().await
}

/// The input of [`explain`], for a caller that has already read the workflow and the clock.
pub struct Question<'a> {
    pub store: &'a BoxedStore,
    pub job: &'a Job,
    pub workflow: &'a Workflow,
    pub privacy: Privacy,
    pub now: i64,
}

impl Question<'_> {
    pub async fn answer(&self) -> Result<Answer> {
        let job = self.job;
        let has_expired = job.expires_at.is_some_and(|at| at <= self.now);
        let cause = match job.state {
            _ if sagas::is_rolled_back(job) => dead::rolled_back(self),
            JobState::Done => Cause::new(Reason::Done, "The job has finished successfully."),
            JobState::Cancelled => {
                Cause::new(Reason::Cancelled, "The job was cancelled on request.")
                    .advise("Enqueue a new job if the work is still needed.", None)
            }
            JobState::Dead => dead::explain(self).await?,
            JobState::Processing => return self.claimed().await,
            _ if has_expired => Cause::new(
                Reason::Expired,
                "The job has expired, so no worker will claim it.",
            )
            .advise(
                "A worker on this queue will mark it as dead. You can then requeue it.",
                None,
            ),
            _ => return self.unclaimed().await,
        };
        let also = Vec::new();
        Ok(Answer { cause, also })
    }

    async fn claimed(&self) -> Result<Answer> {
        let job = self.job;
        let worker = quoted(job.worker_id.as_deref().unwrap_or_default());
        let lease_end = job.claim_expires_at.unwrap_or(self.now);
        if lease_end >= self.now {
            let text = format!(
                "Worker {worker} claimed the job {} ago. If that worker has crashed, we can't tell \
                 until its lease expires in {}.",
                self.since(job.claimed_at.unwrap_or(self.now)),
                self.until(lease_end)
            );
            let advice = "If the handler hangs, restart the worker and set a run limit.";
            return Ok(Answer {
                cause: Cause::new(Reason::Running, text).advise(advice, None),
                also: Vec::new(),
            });
        }
        let text = format!(
            "The job's lease expired {} ago: worker {worker} crashed, hung, or could not reach the \
             database.",
            self.since(lease_end)
        );
        let has_attempts_left = job.attempts < job.max_attempts;
        let advice = match (self.workers(lease_end).await?, has_attempts_left) {
            (Presence::Absent, true) => "Start a worker for this queue. It will take the job over.",
            (Presence::Absent, false) => {
                "That was the last attempt. Start a worker, which will mark the job as dead, and \
                 then requeue it."
            }
            (_, true) => {
                "A worker for this queue will take the job over once it has a free slot. Check \
                 that one is running, and whether other queues' jobs hold its shared slots."
            }
            (_, false) => {
                "That was the last attempt. Requeue the job once a worker has marked it as dead. \
                 Check that one is running, and whether other queues' jobs hold its shared slots."
            }
        };
        Ok(Answer {
            cause: Cause::new(Reason::LeaseExpired, text).advise(advice, None),
            also: Vec::from_iter(queue::pause(self).await?),
        })
    }

    async fn unclaimed(&self) -> Result<Answer> {
        let mut causes = waits::explain(self).await?;
        let queue = queue::Sample::read(self).await?;
        queue.add_obstacles(&mut causes).await?;
        let mut causes = causes.into_iter();
        let cause = match causes.next() {
            Some(cause) => cause,
            None => queue.infer_from_workers().await?,
        };
        let also = causes.collect();
        Ok(Answer { cause, also })
    }

    async fn workers(&self, claimable_at: i64) -> Result<Presence> {
        let workers = Workers::read(self.store, self.now).await?;
        Ok(workers.presence(&self.job.queue, self.now.saturating_sub(claimable_at)))
    }

    fn since(&self, time: i64) -> String {
        duration(self.now.saturating_sub(time).max(0))
    }

    fn until(&self, time: i64) -> String {
        duration(time.saturating_sub(self.now).max(0))
    }

    /// Quotes an error or a group, unless data is hidden.
    fn data(&self, text: &str) -> String {
        if self.privacy.hides() {
            self.privacy.text(text).to_owned()
        } else {
            quoted(text)
        }
    }
}

/// Quotes a user's text, shortened so that the answer stays readable.
fn quoted(text: &str) -> String {
    format!("\"{}\"", truncate(text, 200))
}
