//! The explanations that the CLI and the dashboard give for a repair.

use alkstore::engine::Operate as _;
use alkstore::{
    BoxedEngine, BoxedStore, Restart, RestartError, RestartRisk, RunNowOutcome, Step, StepKind,
};

use crate::label;

pub const DEATH_HANDLER: &str = "This queue has a death handler, which may already have acted on a dead job, for example with \
     a refund. Running the job again doesn't undo that.";

pub const RESTART_WARNING: &str = "Nothing is undone first. Steps keep their step keys, so a service that checks the key can \
     ignore the repeat, but database writes happen again.";

/// Part of the error of a workflow that can't decode a step's value or a signal.
pub(crate) const WRONG_VALUE: &str = "its value or signal does not decode";

pub async fn has_death_handler(store: &BoxedStore, label: &str) -> alkstore::Result<bool> {
    let stored = label::to_stored(label);
    let notices = store.engine().list_death_notices().await?;
    Ok(notices.iter().any(|notices| notices.queue == stored))
}

pub async fn death_handler_warning(
    store: &BoxedStore,
    label: &str,
) -> alkstore::Result<Option<&'static str>> {
    Ok(has_death_handler(store, label)
        .await?
        .then_some(DEATH_HANDLER))
}

/// Replacing a signal is harmless unless a compensation uses its value, so scripts may do it without `--accept-risks`.
pub fn needs_acceptance(risk: &RestartRisk) -> bool {
    !matches!(risk, RestartRisk::ReplacedSignal { .. })
}

pub fn has_consumed_signal(step: &Step) -> bool {
    step.kind == StepKind::Signal && step.value.is_some()
}

/// Says what happens to a step that a restart forgets.
pub fn restart_effect(step: &Step) -> &'static str {
    match step.kind {
        _ if has_consumed_signal(step) => "receives the same signal again, unless you discard it",
        StepKind::Signal => "waits again, with a new timeout",
        StepKind::Sleep => "sleeps again from the start",
        StepKind::Join => "sends all its children again, with new step keys",
        _ => "runs again and repeats its effects",
    }
}

/// Refuses a restart with a risk that the operator hasn't accepted, as `Restart::run` would, but without running it.
pub fn confirm_risks(
    plan: Restart<BoxedEngine>,
    are_accepted: bool,
) -> Result<Restart<BoxedEngine>, RestartError> {
    match plan
        .risks()
        .iter()
        .find(|risk| needs_acceptance(risk))
        .cloned()
    {
        _ if are_accepted => Ok(plan.accept_risks()),
        Some(risk) => Err(RestartError::Unconfirmed(risk)),
        None => Ok(plan),
    }
}

/// Explains why a saga can't be restarted.
pub fn saga_refusal(error: &RestartError) -> Option<&'static str> {
    match error {
        RestartError::RolledBack => {
            Some("Its compensations have been enqueued, so its handler can never run again.")
        }
        RestartError::PointOfNoReturn(_) => Some(
            "That step may have taken effect, so a restart must not forget it. A requeue retries \
             it with the same step key, unless it has succeeded.",
        ),
        _ => None,
    }
}

pub fn run_now_message(outcome: RunNowOutcome) -> &'static str {
    match outcome {
        RunNowOutcome::Ready => "The job is due now. Pauses, limits and group order still apply.",
        RunNowOutcome::NotDelayed => "The job was already due or running.",
        RunNowOutcome::Waiting => {
            "The workflow is waiting for a signal or for its children, so nothing was changed. \
             Send the signal or finish the children instead."
        }
        _ => "There is no such live job in this queue. If it is dead, requeue it.",
    }
}
