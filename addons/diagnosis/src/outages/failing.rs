//! Telling a backoff after a failure from the other reasons for a delay.

use alkstore::engine::{EXPIRED, MAX_ATTEMPTS_EXCEEDED};
use alkstore::{BoxedStore, Job, JobError, JobState, Step, StepKind};
use serde::{Deserialize, Serialize};

use super::{GroupId, refused_since};

/// Why a live job is backing off.
#[derive(Debug, Clone, Serialize)]
pub struct Failing {
    pub step: Option<String>,
    /// The step's tries for a `try_step`, and otherwise the job's attempts.
    pub tries: i64,
    pub error: String,
    /// When the current series of failures began.
    pub since: i64,
}

impl Failing {
    /// Returns `None` for delays, snoozes, sleeps, other waits and polls. The job must still have its
    /// `errors`, which `output::summary` drops.
    pub fn of(job: &Job, wait: Option<&Step>) -> Option<Self> {
        if !matches!(job.state, JobState::Pending | JobState::Waiting) {
            return None;
        }
        match wait {
            Some(wait) => Self::of_try(job, wait),
            None => Self::of_attempt(job),
        }
    }

    fn of_try(job: &Job, wait: &Step) -> Option<Self> {
        let tries = Tries::of(wait)?;
        (wait.kind == StepKind::Retry && !tries.is_polling).then(|| Self {
            step: Some(wait.name.clone()),
            tries: tries.tries,
            error: tries.error,
            since: (tries.since.or(wait.suspended_at)).unwrap_or(job.created_at),
        })
    }

    fn of_attempt(job: &Job) -> Option<Self> {
        let error = job.last_error.as_deref()?;
        // A refusal uses no attempt, and only the first is recorded.
        if let Some(since) = refused_since(job) {
            return Some(Self {
                step: None,
                tries: job.attempts,
                error: error.to_owned(),
                since,
            });
        }
        // A snooze keeps the last error, but was claimed after that error was recorded.
        let is_snoozed = (job.errors.last()).is_some_and(|last| job.claimed_at > Some(last.at));
        if job.attempts == 0 || is_snoozed {
            return None;
        }
        let (step, error) = split_step(error);
        Some(Self {
            step: step.map(str::to_owned),
            tries: job.attempts,
            error: error.to_owned(),
            since: (first_failure(job).or(job.claimed_at)).unwrap_or(job.created_at),
        })
    }
}

/// Splits off the step's name, which the library puts before the error of a step.
pub(super) fn split_step(error: &str) -> (Option<&str>, &str) {
    let rest = error.strip_prefix("step \"");
    match rest.and_then(|rest| rest.split_once("\": ")) {
        Some((step, error)) => (Some(step), error),
        None => (None, error),
    }
}

/// Returns the time of the first failure since the last requeue or completed step.
fn first_failure(job: &Job) -> Option<i64> {
    let mut first = job.errors.last()?;
    for (index, earlier) in job.errors.iter().enumerate().rev().skip(1) {
        // A full history has a gap after its first entry, in which a workflow may have made progress.
        let may_be_unrelated = index == 0
            && job.errors.len() >= JobError::MAX_ENTRIES
            && job.run_id.is_some()
            && GroupId::of(&earlier.message) != GroupId::of(&first.message);
        if earlier.attempt >= first.attempt || earlier.at < job.created_at || may_be_unrelated {
            break;
        }
        first = earlier;
    }
    Some(first.at)
}

/// The value of a step whose kind is `Retry` or `Failed`.
#[derive(Deserialize)]
pub struct Tries {
    pub tries: i64,
    pub error: String,
    #[serde(default)]
    pub is_polling: bool,
    since: Option<i64>,
    /// Present if the step is in a branch of `all`.
    branch: Option<serde::de::IgnoredAny>,
}

impl Tries {
    pub fn of(step: &Step) -> Option<Self> {
        if !matches!(step.kind, StepKind::Retry | StepKind::Failed) {
            return None;
        }
        step.value_as().ok().flatten()
    }
}

/// Returns `true` if the step's last try reported "not yet", rather than a failure.
pub fn is_polling(wait: &Step) -> bool {
    Tries::of(wait).is_some_and(|tries| tries.is_polling)
}

/// Returns the step that best explains a suspension: a failing sibling if `wait` is a branch that only polls.
pub(crate) fn most_telling<'s>(wait: &'s Step, steps: &'s [Step]) -> &'s Step {
    let is_failing = |step: &&Step| step.kind == StepKind::Retry && !is_polling(step);
    let sibling = is_polling_branch(wait).then(|| steps.iter().find(is_failing));
    sibling.flatten().unwrap_or(wait)
}

fn is_polling_branch(wait: &Step) -> bool {
    Tries::of(wait).is_some_and(|tries| tries.is_polling && tries.branch.is_some())
}

/// Like `Store::waits`, but returns each job's most telling step.
pub async fn waits(store: &BoxedStore, jobs: &[Job]) -> alkstore::Result<Vec<Option<Step>>> {
    let mut waits = store.waits(jobs).await?;
    for (job, wait) in jobs.iter().zip(&mut waits) {
        // A failed try leaves an error, so most polls need no further query.
        if let Some(wait) = wait
            .as_mut()
            .filter(|wait| !job.errors.is_empty() && is_polling_branch(wait))
        {
            *wait = most_telling(wait, &store.steps(job).await?).clone();
        }
    }
    Ok(waits)
}

/// Returns a dead job's last error. If that only says that the job or its lease expired, the
/// handler's last error follows.
pub fn cause_of_death(job: &Job) -> String {
    let last = job.last_error.as_deref().unwrap_or_default();
    // Errors from before a requeue say nothing about this death.
    let is_handlers = |error: &&JobError| {
        error.at >= job.created_at && ![EXPIRED, JobError::LEASE_EXPIRED].contains(&&*error.message)
    };
    match job.errors.iter().rfind(is_handlers) {
        Some(error) if [EXPIRED, MAX_ATTEMPTS_EXCEEDED].contains(&last) => {
            format!("{last}: {}", error.message)
        }
        _ => last.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Builds a job whose history has these attempt numbers and times.
    fn failed(history: &[(i64, i64)]) -> Job {
        let mut job = Job::new(1, "q", Vec::new());
        for &(attempt, at) in history {
            let error = json!({ "attempt": attempt, "at": at, "worker": null, "message": "503" });
            job.errors.push(serde_json::from_value(error).unwrap());
            (job.attempts, job.claimed_at) = (attempt, Some(at));
        }
        job.last_error = Some("step \"charge\": 503".to_owned());
        job
    }

    #[test]
    fn the_age_starts_over_with_the_attempts() {
        let failing = Failing::of(&failed(&[(1, 10), (2, 20), (1, 30), (2, 40)]), None).unwrap();
        assert_eq!((failing.since, failing.tries), (30, 2));
        assert_eq!(failing.step.as_deref(), Some("charge"));
        assert_eq!(failing.error, "503");
    }

    #[test]
    fn a_snooze_or_a_sleep_after_a_failure_is_not_failing() {
        let mut job = failed(&[(1, 10)]);
        let mut sleep = Step::default();
        sleep.kind = StepKind::Sleep;
        assert!(Failing::of(&job, Some(&sleep)).is_none());
        job.claimed_at = Some(15);
        assert!(Failing::of(&job, None).is_none());
    }
}
