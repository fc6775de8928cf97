//! Answers about a live workflow whose retries only replay a stored failure.

use alkstore::{RestartError, StepKind};

use super::{Action, Cause, Question, Reason, quoted};
use crate::{Result, label, outages, sagas};

pub(super) const FAILED_CHILDREN: &str = "Check what its children did. Then restart from that step, which sends new ones, or delete the workflow.";

/// Returns a sentence to append if the job's error may come from a stored failure, but doesn't say so.
pub(super) fn suspicion(question: &Question<'_>) -> Option<String> {
    let step = outages::suspected_failure(question.job, &question.workflow.steps)?;
    Some(format!(
        " The step {} failed or timed out, and that result is stored. If this is why the workflow fails, only a restart from that step helps.",
        quoted(&step.name)
    ))
}

pub(super) async fn explain(question: &Question<'_>) -> Result<Option<Cause>> {
    let Question {
        store,
        job,
        workflow,
        ..
    } = *question;
    let Some(step) = outages::replayed_failure(job, &workflow.steps) else {
        return super::wrong_signal::explain(question).await;
    };
    let text = format!(
        "The step {} failed {} ago, and that failure is stored. The workflow's retries only replay it, without trying \
         the step again. Last error: {}.",
        quoted(&outages::blamed_step(job, &workflow.steps, step).name),
        question.since(step.ended_at.unwrap_or(question.now)),
        question.data(job.last_error.as_deref().unwrap_or_default())
    );
    let cause = Cause::new(Reason::FailedStep, text);
    let plan = label::queue(store, &job.queue)?
        .workflow(job.id)
        .plan_restart(step.number)
        .await?;
    let advice = match plan {
        Ok(plan) if plan.only_retries() => {
            let advice =
                "If the cause is fixed, restart from that step. Earlier steps won't repeat.";
            return Ok(Some(
                cause.advise(advice, Some(Action::Restart(step.number))),
            ));
        }
        _ if workflow.cancel_requested_at.is_some() && sagas::pivot(&workflow.steps).is_none() => {
            "Its cancellation was requested, but it fails before any wait could receive the request. Delete it."
        }
        Ok(_) if step.kind == StepKind::Join => FAILED_CHILDREN,
        Err(RestartError::LiveChildren(_)) => {
            "One of its children may still be running. Wait for that to end, and ask again."
        }
        Ok(_) => {
            "Check whether the work is still needed, and hasn't been undone. Then restart from that step, or delete the workflow."
        }
        Err(_) => {
            "Delete the workflow, or deploy a handler that deals with the failure. Otherwise it dies when its attempts run out. \
             Once it is dead, you can restart it, which also repeats the steps stored after that one."
        }
    };
    Ok(Some(cause.advise(advice, None)))
}
