//! The answer about a workflow that has received a signal of the wrong type.

use alkstore::RestartError;

use super::{Action, Cause, Question, Reason, quoted};
use crate::{Result, label, repair};

pub(super) async fn explain(question: &Question<'_>) -> Result<Option<Cause>> {
    let Question {
        store,
        job,
        workflow,
        ..
    } = *question;
    let error = job.last_error.as_deref().unwrap_or_default();
    let mut received = workflow
        .steps
        .iter()
        .filter(|step| repair::has_consumed_signal(step));
    let step = received
        .rfind(|step| error.contains(&format!("step {:?}: {}", step.name, repair::WRONG_VALUE)));
    let Some(step) = step else { return Ok(None) };
    let text = format!(
        "The workflow has received the signal {} with a value of the wrong type, and gets that value again whenever it runs. Last error: {}.",
        quoted(&step.name),
        question.data(error)
    );
    let cause = Cause::new(Reason::FailedStep, text);
    let plan = label::queue(store, &job.queue)?
        .workflow(job.id)
        .plan_restart(step.number)
        .await?;
    Ok(Some(match plan {
        Ok(_) => cause.advise(
            "Restart from that wait and discard its signal, and then send the right value.",
            Some(Action::DiscardSignal(step.number)),
        ),
        Err(RestartError::NotDead) => cause.advise(
            "Deploy a handler that accepts the value. Or once the workflow has died, restart from that wait and discard its signal.",
            None,
        ),
        Err(_) => cause.advise("Deploy a handler that accepts the value. If the workflow is dead by then, requeue it.", None),
    }))
}
