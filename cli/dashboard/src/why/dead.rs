//! Answers about dead jobs and workflows that were rolled back.

use alkstore::engine::{EXPIRED, Operate as _};
use alkstore::{Step, StepRef};

use super::{Action, Cause, Question, Reason, quoted};
use crate::{Result, jobs, label, outages, sagas};

pub(super) fn rolled_back(question: &Question<'_>) -> Cause {
    let error = last_error(question);
    let text = format!("This workflow was rolled back and can't run again.{error}");
    Cause::new(Reason::RolledBack, text)
        .advise("Start a new workflow if the work is still needed.", None)
}

pub(super) async fn explain(question: &Question<'_>) -> Result<Cause> {
    let job = question.job;
    let age = question.since(job.died_at.unwrap_or(question.now));
    let error = last_error(question);
    let failed = outages::failed_step(job, &question.workflow.steps);
    if let Some(step) = failed
        && restart_only_retries(question, step).await?
    {
        let text = format!(
            "The workflow died {age} ago because the step {} failed. That failure is stored, so a \
             requeue would only replay it.{error}",
            quoted(&step.name)
        );
        return Ok(Cause::new(Reason::FailedStep, text).advise(
            "Fix the cause, then restart from that step. Earlier steps won't repeat.",
            Some(Action::Restart(step.number)),
        ));
    }
    let (reason, mut text) = if job.last_error.as_deref() == Some(EXPIRED) {
        let text = format!("The job expired before it finished, and has been dead for {age}.");
        (Reason::Expired, text)
    } else {
        (Reason::Dead, format!("The job died {age} ago.{error}"))
    };
    if let Some(step) = failed {
        text += &format!(
            " A requeue replays the stored failure of the step {} without trying it again.",
            quoted(&step.name)
        );
    }
    // A requeue would end with the same error, unless the workflow died in a later step that it can retry.
    let own_error = job.last_error.as_deref().unwrap_or_default();
    let names_other_step =
        |step: &Step| (own_error.replace(&format!("step {:?}", step.name), "")).contains("step \"");
    if reason == Reason::Dead
        && !sagas::is_in_doubt(job)
        && failed.is_some_and(|step| !names_other_step(step))
    {
        if question.workflow.cancel_requested_at.is_some() {
            text += " Its cancellation was requested.";
        }
        if sagas::owes(job) {
            text += " Deleting it runs its compensations.";
        }
        let advice = "Check whether the work is still needed: later steps may have undone earlier ones, a parent may \
             have moved on, or another job with its key may have done it. If it is safe, restart from the failed step. \
             Otherwise delete this job, and send a new one if necessary.";
        return Ok(Cause::new(reason, text).advise(advice, None));
    }
    let advice = if sagas::is_in_doubt(job) {
        "Check whether the point of no return took effect. A requeue retries that step, so don't \
         requeue if a parent workflow has been rolled back meanwhile."
    } else if sagas::owes(job) {
        "Fix the cause, then requeue the workflow. Deleting it instead runs its compensations."
    } else if reason == Reason::Expired {
        "If the work is still needed, requeue the job."
    } else {
        "Fix the cause, then requeue the job."
    };
    Ok(Cause::new(reason, text).advise(advice, Some(Action::Requeue(job.id))))
}

async fn restart_only_retries(question: &Question<'_>, step: &Step) -> Result<bool> {
    let Question { store, job, .. } = *question;
    if !store.engine().has_repairs() {
        return Ok(false);
    }
    let workflow = label::queue(store, &job.queue)?.workflow(job.id);
    let plan = workflow.plan_restart(StepRef::Number(step.number)).await?;
    Ok(plan.is_ok_and(|plan| plan.only_retries()))
}

/// Returns a sentence to append, or nothing if the job has no error.
fn last_error(question: &Question<'_>) -> String {
    jobs::last_error(question.job)
        .map(|error| format!(" Last error: {}.", question.data(&error)))
        .unwrap_or_default()
}
