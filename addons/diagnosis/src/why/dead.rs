//! Answers about dead jobs and workflows that were rolled back.

use alkstore::__tools::{DeadSaga, key_holder};
use alkstore::engine::{EXPIRED, Workflows as _};
use alkstore::{Step, StepKind, StepRef};

use super::{Action, Cause, Question, Reason, quoted, stored_failure};
use crate::{Result, children, fan_ins, jobs, label, outages, repair, sagas};

pub(super) fn rolled_back(question: &Question<'_>) -> Cause {
    let error = last_error(question);
    let text = format!("This workflow was rolled back and can't run again.{error}");
    Cause::new(Reason::RolledBack, text)
        .advise("Start a new workflow if the work is still needed.", None)
}

pub(super) async fn explain(question: &Question<'_>) -> Result<Cause> {
    let Question { store, job, .. } = *question;
    let queue = label::queue(store, &job.queue)?;
    let saga = DeadSaga::read(&queue, job).await?;
    let mut cause = match saga.and_then(|saga| unusual_saga(question, saga)) {
        Some(cause) => cause,
        None => {
            let parent = fan_ins::former_parent(store, job).await?;
            match saga {
                Some(DeadSaga::CalledChild { .. }) => abandoned_child(question, parent),
                None if parent.is_some() => abandoned_child(question, parent),
                _ => failure(question).await?,
            }
        }
    };
    if cause.action == Some(Action::Requeue(job.id)) && job.unique_key.is_some() {
        if let Some(holder) = key_holder(&queue, job).await? {
            cause = cause.naming(
                "It can't be requeued until the live job with its unique key has finished",
                &[holder],
            );
            cause.action = Some(Action::Ask(holder));
        } else if saga.is_none() {
            cause.explanation +=
                " If other jobs have had its unique key, a requeue may run them out of order.";
        }
    }
    let may_be_child = cause.reason == Reason::Dead && saga.is_none() && cause.jobs.is_empty();
    if may_be_child && children::queues(store).await?.contains(&job.queue) {
        cause.explanation += " Workflows send their children to this queue. If this job was one, its parent has moved on, \
            and won't see the result of a requeue.";
    }
    if repair::has_death_handler(store, &job.queue).await? {
        cause.explanation += &format!(" {}", repair::DEATH_HANDLER);
    }
    Ok(cause)
}

/// Explains the sagas and children for which a requeue wouldn't simply carry on.
fn unusual_saga(question: &Question<'_>, saga: DeadSaga) -> Option<Cause> {
    let job = question.job;
    let (fact, advice, action) = match saga {
        DeadSaga::CancelledChild if !sagas::is_in_doubt(job) => (
            "Its parent was rolled back or is being cancelled, so it could now take effect after the compensations.",
            "Delete it, unless it has clean-up to do.",
            Some(Action::Purge),
        ),
        DeadSaga::CancelledChild => (
            "Its parent was rolled back or is being cancelled, and its own point of no return may have taken effect.",
            "Check that step. If it had no effect, delete this job to run its compensations. Otherwise requeue it.",
            None,
        ),
        DeadSaga::CalledChild { .. } if sagas::is_in_doubt(job) => (
            "Its parent gets this failure and moves on, and its own point of no return may have taken effect.",
            "Check that step. If it had no effect, delete this job to run its compensations. Otherwise requeue it.",
            None,
        ),
        DeadSaga::Requested => (
            "It owes compensations, and has a cancellation request.",
            "Requeue it, which rolls it back without calling its handler.",
            Some(Action::Requeue(job.id)),
        ),
        DeadSaga::RefusedSuccess { has_request } => (
            "Its handler returned `Ok` without a point of no return, so it may have done its work. A reverted deploy can cause this.",
            if has_request {
                "Check that first. It has a cancellation request, so both a requeue and a deletion run its compensations."
            } else {
                "Check that first. Only requeue it once a handler is deployed that ends with a point of no return and won't repeat \
                 the work. An empty one with a new name will do. Deleting the workflow runs its compensations."
            },
            (!has_request).then_some(Action::Requeue(job.id)),
        ),
        DeadSaga::Owing
        | DeadSaga::InDoubt
        | DeadSaga::RolledBack
        | DeadSaga::CalledChild { .. } => return None,
    };
    let age = question.since(job.died_at.unwrap_or(question.now));
    let text = format!("The job died {age} ago. {fact}{}", last_error(question));
    Some(Cause::new(Reason::Dead, text).advise(advice, action))
}

fn abandoned_child(question: &Question<'_>, parent: Option<i64>) -> Cause {
    let text = format!(
        "The job died {} ago.{} Its parent gets this failure and moves on, so it would never see the result of a requeue.",
        question.since(question.job.died_at.unwrap_or(question.now)),
        last_error(question)
    );
    let advice = "Delete it. Only requeue it if you still need its side effects.";
    let cause = Cause::new(Reason::Dead, text).advise(advice, Some(Action::Purge));
    match parent {
        Some(parent) => cause.naming("Parent", &[parent]),
        None => cause,
    }
}

async fn failure(question: &Question<'_>) -> Result<Cause> {
    if let Some(cause) = super::wrong_signal::explain(question).await? {
        return Ok(cause);
    }
    let job = question.job;
    let age = question.since(job.died_at.unwrap_or(question.now));
    let error = last_error(question);
    if outages::is_refused_change(&outages::cause_of_death(job)) {
        let text = format!(
            "The workflow died {age} ago, because its handler didn't replay exactly the stored steps.{error}"
        );
        let advice = "Deploy a handler that matches them, guarding the change with `is_new` or `will_replay`, and then requeue the workflow. \
             If the code hasn't changed, look for steps that depend on hash order, the time or data that a restart replaced, \
             or for a branch that fails outside its steps. \
             Don't send the workflow again, which would repeat its effects.";
        return Ok(Cause::new(Reason::Dead, text).advise(advice, Some(Action::Requeue(job.id))));
    }
    let failed = outages::failed_step(job, &question.workflow.steps);
    if let Some(step) = failed
        && restart_only_retries(question, step).await?
    {
        let text = format!(
            "The workflow died {age} ago because the step {} failed. That failure is stored, so a \
             requeue would only replay it.{error}",
            quoted(&outages::blamed_step(job, &question.workflow.steps, step).name)
        );
        return Ok(Cause::new(Reason::FailedStep, text).advise(
            "Fix the cause, then restart from that step. Earlier steps won't repeat.",
            Some(Action::Restart(step.number)),
        ));
    }
    let (reason, mut text) = if job.last_error.as_deref() == Some(EXPIRED) {
        let mut text = format!("The job expired before it finished, and has been dead for {age}.");
        if let Some((_, error)) = outages::cause_of_death(job).split_once(": ") {
            text += &format!(" Last error: {}.", question.data(error));
        }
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
    let own_error = outages::cause_of_death(job);
    let stored_failures =
        (question.workflow.steps.iter()).filter(|step| step.kind == StepKind::Failed);
    let without = |error: String, step: &Step| error.replace(&format!("step {:?}", step.name), "");
    let names_other_step = stored_failures
        .fold(own_error.to_string(), without)
        .contains("step \"");
    if !sagas::is_in_doubt(job) && failed.is_some() && !names_other_step {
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
    if failed.is_none() {
        text += &stored_failure::suspicion(question).unwrap_or_default();
        let replayed = outages::replayed_failure(job, &question.workflow.steps);
        if replayed.is_some_and(|step| step.kind == StepKind::Join) {
            return Ok(Cause::new(reason, text).advise(stored_failure::FAILED_CHILDREN, None));
        }
    }
    let advice = if sagas::is_in_doubt(job) {
        "Check whether the point of no return took effect. A requeue retries that step."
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
    if !store.engine().has_runs() {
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
