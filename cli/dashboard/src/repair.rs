//! The explanations that the CLI and the dashboard give for a repair.

use alkstore::{RunNowOutcome, Step, StepKind};

pub const RESTART_WARNING: &str = "Nothing is undone first. Steps keep their step keys, so a service that checks the key can \
     ignore the repeat, but database writes happen again.";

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
