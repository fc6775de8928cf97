//! What an unclaimed job itself is waiting for: a time, a signal or other jobs.

use alkstore::engine::Workflows as _;
use alkstore::{JobState, Step, StepKind};

use super::{Action, Cause, MAX_NAMED, Question, Reason, quoted, stored_failure};
use crate::children::AwaitedChild;
use crate::outages::{self, Failing};
use crate::{Result, fan_ins};

pub(super) async fn explain(question: &Question<'_>) -> Result<Vec<Cause>> {
    let job = question.job;
    let mut causes = Vec::new();
    if let Some(child) = AwaitedChild::of(question.store, job).await? {
        causes.push(awaited_child(question, &child));
    } else if job.state == JobState::Waiting {
        let (reason, text) = match job.compensates() {
            Some(_) => (
                Reason::Compensation,
                "This compensation waits for the one before it",
            ),
            None => (Reason::Members, "The job follows a fan-in"),
        };
        causes.extend(unfinished(question, job.fan_in, reason, text).await?);
    }
    if job.run_at <= question.now {
        return Ok(causes);
    }
    match question.workflow.wait(job) {
        Some(wait) if wait.kind == StepKind::Join => {
            let text = format!(
                "The workflow waits up to {} more for its children at {}",
                question.until(job.run_at),
                quoted(&wait.name)
            );
            causes.extend(unfinished(question, wait.fan_in, Reason::Children, &text).await?);
        }
        Some(wait) if wait.kind == StepKind::Signal => causes.push(signal(question, wait)),
        None if question.store.engine().has_runs() => {
            let stored = stored_failure::explain(question).await?;
            causes.push(stored.unwrap_or_else(|| delay(question, None)));
        }
        wait => causes.push(delay(question, wait)),
    }
    Ok(causes)
}

fn awaited_child(question: &Question<'_>, child: &AwaitedChild) -> Cause {
    let (queue, id) = (child.job.queue.clone(), child.job.id);
    let mut text = format!(
        "This compensation waits for its workflow's children in {}.",
        quoted(&queue)
    );
    if let Some(failing) = &child.failing {
        let (age, error) = (question.since(failing.since), question.data(&failing.error));
        text += &format!(" Job {id} has been failing for {age}. Last error: {error}.");
    }
    let cause = Cause::new(Reason::Compensation, text).naming("Unfinished", &child.unfinished);
    if child.may_be_deleted {
        let advice = "The compensation starts once the child has ended. Fix the cause of its error, or delete the child \
             if it has no clean-up to do.";
        cause.advise(advice, Some(Action::Cancel { queue, id }))
    } else {
        cause.advise(
            "Find out what is holding up the unfinished jobs.",
            Some(Action::Ask(id)),
        )
    }
}

/// Returns a cause if the fan-in has unfinished members.
async fn unfinished(
    question: &Question<'_>,
    fan_in: Option<i64>,
    reason: Reason,
    text: &str,
) -> Result<Option<Cause>> {
    let Some(id) = fan_in else { return Ok(None) };
    let store = question.store;
    let Some(fan_in) = store.fan_in(id).await?.filter(|fan_in| !fan_in.is_over()) else {
        return Ok(None);
    };
    // One more than we name, to know whether there are others.
    let limit = i64::from(MAX_NAMED) + 1;
    let live = store.engine().list_live_members(id, limit).await?;
    let text = match reason {
        Reason::Compensation => format!("{text}."),
        _ => format!("{text}, and {}.", fan_ins::progress(&fan_in)),
    };
    let cause = Cause::new(reason, text).naming("Unfinished", &live);
    Ok(Some(cause.advise(
        "Find out what is holding up the unfinished jobs.",
        live.first().copied().map(Action::Ask),
    )))
}

fn signal(question: &Question<'_>, wait: &Step) -> Cause {
    let mut text = format!(
        "The workflow is waiting for the signal {}, and times out in {}.",
        quoted(&wait.name),
        question.until(question.job.run_at)
    );
    let signals = &question.workflow.signals;
    if let Some(other) = signals.iter().find(|signal| signal.name != wait.name) {
        text += &format!(
            " It has received {}, which is either meant for a later wait or misspelled.",
            quoted(&other.name)
        );
    }
    Cause::new(Reason::Signal, text).advise(
        "If a webhook was lost, replay the webhook, because its endpoint may also write to your tables. \
         If only the signal is missing, send it with the JSON value that the workflow expects.",
        Some(Action::Signal(wait.name.clone())),
    )
}

/// Explains a wait that only ends with time.
fn delay(question: &Question<'_>, wait: Option<&Step>) -> Cause {
    let job = question.job;
    let left = question.until(job.run_at);
    let mut advice = "Wait until then, or run it now.";
    let cause = if let Some(failing) = Failing::of(job, wait) {
        advice = if job.expires_at.is_some_and(|expiry| expiry <= job.run_at) {
            "The job expires before that retry. Fix the cause, and run it now."
        } else if outages::is_refused_change(&failing.error) {
            "The handler no longer matches the stored steps. Deploy one that does, guarding the change with `is_new` or \
             `will_replay`. The workflow then carries on by itself, or you can run it now. If the code hasn't changed, look for \
             steps that depend on hash order, the time or other data that was read outside a step. Don't send the workflow \
             again, which would repeat its effects."
        } else {
            "Fix the cause. Then wait for the retry, or run it now."
        };
        let subject = match &failing.step {
            Some(step) => format!("The step {}", quoted(step)),
            None => "The job".to_owned(),
        };
        // The job may wake earlier, for another branch.
        let left = question.until(
            wait.and_then(|wait| wait.deadline)
                .unwrap_or(job.run_at)
                .max(job.run_at),
        );
        let (age, error) = (question.since(failing.since), question.data(&failing.error));
        let text = if wait.is_none() && outages::refused_since(job).is_some() {
            format!(
                "The workflow has been waiting for a deploy for {age}, and is tried again in {left}. Error: {error}."
            )
        } else {
            format!(
                "{subject} has been failing for {age}, and is backing off for another {left} after try \
                 {}. Last error: {error}.",
                failing.tries
            )
        };
        Cause::new(
            Reason::Backoff,
            text + &stored_failure::suspicion(question).unwrap_or_default(),
        )
    } else if let Some(wait) = wait {
        let name = quoted(&wait.name);
        if outages::is_polling(wait) {
            let text = format!(
                "The step {name} is polling for a result that isn't ready. It checks again in {left}."
            );
            Cause::new(Reason::Polling, text)
        } else {
            let text = format!("The workflow is sleeping at {name} for another {left}.");
            Cause::new(Reason::Sleep, text)
        }
    } else if job.compensates().is_some() && job.claims == 0 {
        let text = format!(
            "This compensation is delayed for another {left}, until the lease of its workflow or \
             of a child has expired."
        );
        return Cause::new(Reason::Compensation, text).advise(
            "Wait until then. The step that it undoes may still be running.",
            None,
        );
    } else {
        let text = format!("The job is delayed, and is due in {left}.");
        Cause::new(Reason::Delayed, text)
    };
    if question.store.engine().has_runs() {
        cause.advise(advice, Some(Action::RunNow))
    } else {
        cause
    }
}
