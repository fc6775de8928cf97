//! What in a job's queue keeps it from being claimed: a pause, the policy, or a lack of workers.

use std::time::Duration;

use alkstore::engine::{JobList, Operate as _, Queues as _};
use alkstore::{Job, JobState, Policy};

use super::{Action, Cause, Question, Reason};
use crate::jobs::List;
use crate::output::{self, duration};
use crate::workers::Presence;
use crate::{Result, label, policy};

/// How many jobs are read in each state. This keeps the cost independent of the queue's size.
const MAX_SAMPLED: usize = 500;
/// A job that has been due for fewer seconds than this says nothing about the workers.
const JUST_READY_S: i64 = 5;

pub(super) async fn pause(question: &Question<'_>) -> Result<Option<Cause>> {
    let queue = label::queue(question.store, &question.job.queue)?;
    Ok(queue.is_paused().await?.then(|| {
        Cause::new(Reason::Paused, "The queue is paused.")
            .advise("Resume the queue.", Some(Action::Resume))
    }))
}

/// The first jobs in one state.
#[derive(Default)]
struct Listed {
    jobs: Vec<Job>,
    has_more: bool,
}

impl Listed {
    async fn read(question: &Question<'_>, state: JobState) -> Result<Self> {
        let queue = label::queue(question.store, &question.job.queue)?;
        let page = List::State(state).batch(&queue, None, MAX_SAMPLED).await?;
        Ok(Self {
            jobs: page.jobs,
            has_more: page.next.is_some(),
        })
    }

    fn ids(&self, matches: impl Fn(&Job) -> bool) -> Vec<i64> {
        let jobs = self.jobs.iter().filter(|job| matches(job));
        jobs.map(|job| job.id).collect()
    }

    /// Formats a number of jobs that were found in this list.
    fn count(&self, found: usize) -> String {
        let at_least = if self.has_more { "at least " } else { "" };
        format!("{at_least}{}", output::jobs(found as u64))
    }
}

/// The queue's policy, and some of the jobs that compete with the one in question.
pub(super) struct Sample<'a> {
    question: &'a Question<'a>,
    policy: Policy,
    processing: Listed,
    pending: Listed,
    /// Only read if a dead job could be blocking the group.
    dead: Listed,
}

impl<'a> Sample<'a> {
    pub(super) async fn read(question: &'a Question<'a>) -> Result<Self> {
        let queue = label::queue(question.store, &question.job.queue)?;
        let mut sample = Self {
            question,
            policy: queue.policy().await?,
            processing: Listed::read(question, JobState::Processing).await?,
            pending: Listed::read(question, JobState::Pending).await?,
            dead: Listed::default(),
        };
        if sample.policy.hold_on_dead && sample.awaited_group().is_some() {
            sample.dead = Listed::read(question, JobState::Dead).await?;
        }
        Ok(sample)
    }

    /// Adds the obstacles that we can observe to the causes found so far.
    pub(super) async fn add_obstacles(&self, causes: &mut Vec<Cause>) -> Result<()> {
        causes.extend(pause(self.question).await?);
        causes.extend(self.group());
        causes.extend(self.limit().await?);
        // The engine only reports when the next claim is possible. Blaming that on a rate limit is
        // only right if nothing else is in the way.
        if causes.is_empty() {
            causes.extend(self.rate().await?);
        }
        Ok(())
    }

    /// Returns the job's group, unless that has already admitted the job.
    fn awaited_group(&self) -> Option<&str> {
        let job = self.question.job;
        let is_waiting = job.state == JobState::Waiting;
        job.group.as_deref().filter(|_| is_waiting)
    }

    fn running(&self) -> Vec<i64> {
        let now = self.question.now;
        self.processing
            .ids(|job| job.claim_expires_at.is_some_and(|end| end >= now))
    }

    fn group(&self) -> Option<Cause> {
        let group = self.awaited_group()?;
        let name = self.question.data(group);
        let is_in_group = |job: &Job| job.group.as_deref() == Some(group);
        let dead = self.dead.ids(is_in_group);
        if let Some(&first) = dead.first() {
            let text = format!("The group {name} is blocked while it has a dead job.");
            let cause = Cause::new(Reason::GroupHeld, text).naming("Dead", &dead);
            // A requeue may not help a workflow.
            if self
                .dead
                .ids(|job| job.id == first && job.run_id.is_some())
                .contains(&first)
            {
                let advice = "Repair the dead workflow, or delete it to skip it.";
                return Some(cause.advise(advice, Some(Action::Ask(first))));
            }
            return Some(cause.advise(
                "Fix the cause and requeue the dead job, or delete it to skip it.",
                Some(Action::Requeue(first)),
            ));
        }
        let limit = self.policy.group_limit?;
        let mut open = self.processing.ids(is_in_group);
        open.extend(self.pending.ids(is_in_group));
        if (open.len() as u64) < limit.unsigned_abs() {
            return None;
        }
        let text = format!(
            "The group {name} is full: it admits {} at a time.",
            output::jobs(limit.unsigned_abs())
        );
        let cause = Cause::new(Reason::GroupFull, text).naming("Held by", &open);
        let is_backing_off = |job: &Job| {
            is_in_group(job) && job.run_at > self.question.now && !job.errors.is_empty()
        };
        let could_be_freed = !self.policy.free_group_on_retry && !self.policy.hold_on_dead;
        let advice = if could_be_freed && self.pending.jobs.iter().any(is_backing_off) {
            "Find out what is holding up the group's earlier jobs. A job keeps its place while it backs off, so if \
             the group's order doesn't matter, add `free_group_on_retry` to the queue's policy."
        } else {
            "Find out what is holding up the group's earlier jobs."
        };
        Some(cause.advise(advice, open.first().copied().map(Action::Ask)))
    }

    async fn limit(&self) -> Result<Option<Cause>> {
        let Some(limit) = self.policy.limit else {
            return Ok(None);
        };
        let running = self.running();
        let mut count = i64::try_from(running.len())?;
        if count < limit && self.processing.has_more {
            let stored = label::to_stored(&self.question.job.queue);
            let engine = self.question.store.engine();
            let counts = engine.count_jobs(&[stored.as_str()], limit).await?;
            count = counts.first().map_or(count, |counts| counts.processing);
        }
        if count < limit {
            return Ok(None);
        }
        let text = format!(
            "The queue is at its limit of {} at a time.{}",
            output::jobs(limit.unsigned_abs()),
            self.backlog().unwrap_or_default()
        );
        let cause = Cause::new(Reason::Limit, text).naming("Held by", &running);
        let raised = count.saturating_mul(2).to_string();
        Ok(Some(cause.advise(
            "Wait for a running job to finish, or raise the limit in the queue's policy.",
            Some(Action::Policy("--limit", raised)),
        )))
    }

    async fn rate(&self) -> Result<Option<Cause>> {
        let has_group_rate = self.policy.group_rate.is_some() && self.awaited_group().is_some();
        if self.policy.rate.is_none() && !has_group_rate {
            return Ok(None);
        }
        let stored = label::to_stored(&self.question.job.queue);
        let wait = self.question.store.engine().next_ready(&stored).await?;
        let Some(wait) = wait.filter(|wait| *wait > Duration::ZERO) else {
            return Ok(None);
        };
        if self.policy.rate.is_none() {
            return Ok(self.group_rate());
        }
        let text = format!(
            "The queue is throttled by its policy ({}), which allows the next claim in about {}.{}",
            policy::show(&self.policy),
            duration(i64::try_from(wait.as_secs())?.max(1)),
            self.backlog().unwrap_or_default()
        );
        Ok(Some(Cause::new(Reason::Rate, text).advise(
            "Wait, or raise or remove the rate limit if the work can safely go faster.",
            Some(Action::Policy("--remove", "rate".to_owned())),
        )))
    }

    /// A group's limiter can't be read, so this is a guess for when nothing else explains the wait.
    fn group_rate(&self) -> Option<Cause> {
        self.policy.group_rate?;
        let text = format!(
            "The group {} is probably throttled by the queue's policy ({}).",
            self.question.data(self.awaited_group()?),
            policy::show(&self.policy)
        );
        Some(Cause::new(Reason::GroupRate, text).advise(
            "Wait, or raise or remove the groups' rate limit if the work can safely go faster.",
            Some(Action::Policy("--remove", "group-rate".to_owned())),
        ))
    }

    /// Returns a sentence to append about the due jobs that will be claimed first, if there are any.
    fn backlog(&self) -> Option<String> {
        let Question { job, now, .. } = *self.question;
        let position = JobList::Ready.position(job);
        let ahead = self
            .pending
            .ids(|other| other.run_at <= now && JobList::Ready.position(other) < position);
        (!ahead.is_empty())
            .then(|| format!(" It has {} ahead of it.", self.pending.count(ahead.len())))
    }

    /// Explains a job that nothing visible keeps from being claimed.
    pub(super) async fn infer_from_workers(&self) -> Result<Cause> {
        let Question { job, now, .. } = *self.question;
        let due_at = job.run_at.max(job.created_at);
        let age = self.question.since(due_at);
        let backlog = self.backlog();
        if now.saturating_sub(due_at) < JUST_READY_S && backlog.is_none() {
            let text = format!("The job has only been due for {age}, and may be about to run.");
            return Ok(Cause::new(Reason::JustReady, text).advise("Check again shortly.", None));
        }
        let running = self.running();
        let due = format!(
            "The job has been due for {age}.{}",
            backlog.as_deref().unwrap_or_default()
        );
        let workers = if running.is_empty() {
            self.question.workers(due_at).await?
        } else {
            Presence::Active
        };
        if workers == Presence::Possible {
            let text = format!(
                "{due} Only other queues' jobs are running. We can't tell whether they hold this \
                 queue's shared slots, or it has no worker."
            );
            let advice = "If this queue has a worker, wait or add slots. Otherwise start one.";
            return Ok(Cause::new(Reason::Unknown, text).advise(advice, None));
        }
        if workers == Presence::Absent {
            let text = format!(
                "{due} Nothing in this queue is running or has just run, so it probably has no \
                 worker. We can't be sure, because idle workers record nothing."
            );
            return Ok(Cause::new(Reason::NoWorker, text).advise(
                "Start a worker for this queue, and check that it uses this database.",
                None,
            ));
        }
        if let Some(cause) = self.group_rate() {
            return Ok(cause);
        }
        let is_partial = self.processing.has_more || self.pending.has_more || self.dead.has_more;
        if is_partial && self.policy.group_limit.is_some() && self.awaited_group().is_some() {
            let text = format!(
                "{due} Its group hasn't admitted it yet. We don't know which job holds the group, \
                 if any, because the queue has too many jobs to search."
            );
            let advice = "Look for the group's earlier jobs, including dead ones.";
            return Ok(Cause::new(Reason::Unknown, text).advise(advice, None));
        }
        if workers == Presence::Waiting {
            let text =
                format!("{due} A worker is active, but is probably waiting for a shared slot.");
            let advice = "Wait, add shared slots, or raise this queue's priority in their pool.";
            return Ok(Cause::new(Reason::NoFreeSlot, text).advise(advice, None));
        }
        if running.is_empty() && backlog.is_none() {
            let text = format!(
                "{due} We don't know why it hasn't been claimed: nothing in this queue is in its \
                 way, and a worker was active just now. It may be waiting for a shared slot."
            );
            let advice = "Check that the worker is still running, and read its log.";
            return Ok(Cause::new(Reason::Unknown, text).advise(advice, None));
        }
        let text = format!("{due} Workers are active, but probably have no free slot.");
        let cause = Cause::new(Reason::NoFreeSlot, text).naming("Running", &running);
        Ok(cause.advise("Wait, or add workers or slots for this queue.", None))
    }
}
