//! Ending an attempt from inside a step.
//!
//! A handler could catch an error and carry on. So the step records a [`Halt`] and stays pending,
//! and [`ReplayState::run`] stops polling the handler.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;

use super::{ReplayState, State};
use crate::engine::locked;
use crate::error::truncated;
use crate::name::MAX_NAME_BYTES;
use crate::operate::restart::stored_failure::with_unfinished_step;
use crate::saga::STILL_OWES;
use crate::saga::rollback::Cause;
use crate::saga::rules::{Ending, OnEnding};
use crate::worker::jobs::claimed::Continuation;
use crate::worker::jobs::claimed::Verdict;
use crate::worker::jobs::executor::transaction::NOT_RUN;
use crate::worker::jobs::refusal::Refusal;
use crate::worker::{AttemptResult, Failure, Outcome};

/// Why a step ended the attempt.
#[derive(Debug, Clone)]
pub(crate) enum Halt {
    /// Suspend the job at the wait with this step number, for roughly this long.
    Suspend {
        step: i64,
        duration: Duration,
    },
    /// The worker is shutting down, so the job is released before its next step.
    Shutdown,
    /// `all` has dropped its branches to look for a renamed step. It found none, so the handler is called again.
    Checked,
    /// The handler doesn't match the stored steps.
    Refuse(Failure),
    Continue(Arc<Continuation>),
    RollBack(Cause),
    End(AttemptResult),
}

/// Why a step returned no value.
pub(crate) enum StepError {
    /// The failure is returned to the handler.
    Failed(Failure),
    /// The handler is dropped, or the branch if the step is in one.
    Halted,
}

impl<X: Into<Failure>> From<X> for StepError {
    fn from(failure: X) -> Self {
        Self::Failed(failure.into())
    }
}

impl ReplayState {
    /// Tells the worker to drop the handler. The first halt wins.
    pub(crate) fn halt(&self, halt: Halt) -> StepError {
        let state = &mut *locked(&self.state);
        state.halt.get_or_insert(halt);
        // `all` notifies the worker itself, once the other branches' steps have ended.
        if state.branches.current().is_none() {
            self.halted.notify_one();
        }
        StepError::Halted
    }

    pub(crate) fn has_halted(&self) -> bool {
        locked(&self.state).halt.is_some()
    }

    /// Returns a channel that closes when the attempt is over.
    pub(crate) fn alive(&self) -> watch::Receiver<()> {
        let alive = &mut locked(&self.state).alive;
        alive.get_or_insert_default().subscribe()
    }

    /// Closes the channel from [`ReplayState::alive`].
    pub(crate) fn end_attempt(&self) {
        locked(&self.state).alive = None;
    }

    /// Runs a handler until it returns or a step halts it. A halt overrides the handler's result.
    pub(crate) async fn run(&self, handler: impl Future<Output = AttemptResult>) -> AttemptResult {
        let result = tokio::select! {
            biased;
            result = handler => Some(result),
            () = self.halted.notified() => None,
        };
        self.attempt_result(result)
    }

    /// Returns the result of the halt if there is one, and otherwise checks the handler's.
    pub(crate) fn attempt_result(&self, result: Option<AttemptResult>) -> AttemptResult {
        let state = &mut *locked(&self.state);
        match state.halt.clone() {
            Some(Halt::Suspend { duration, .. }) => Ok(Outcome::Snooze(duration)),
            Some(Halt::Shutdown | Halt::Checked | Halt::Continue(_)) => NOT_RUN,
            Some(Halt::RollBack(Cause::Cancelled | Cause::CancelledWhileAdding { .. })) => {
                Err(Failure::from("the workflow was cancelled").into_cancelled())
            }
            Some(Halt::RollBack(Cause::Failed(error))) => Err(Failure::permanent(error)),
            Some(Halt::Refuse(failure)) => Err(failure),
            Some(Halt::End(result)) => result,
            None => {
                let result = result.ok_or("the attempt was halted")?;
                if let Ok(Outcome::Done) = result {
                    state.check_can_succeed()?;
                }
                result
            }
        }
    }

    pub(crate) fn has_only_checked(&self) -> bool {
        matches!(locked(&self.state).halt, Some(Halt::Checked))
    }

    /// Decides what to write for an attempt. The `around` wrapper sees a suspension, continuation
    /// or shutdown as a snooze, and overrides it by returning anything else. It can't override a rollback
    /// or a refusal.
    pub(crate) fn verdict(&self, result: AttemptResult) -> Verdict {
        let state = &mut *locked(&self.state);
        match (&state.halt, &result) {
            (Some(Halt::RollBack(cause)), _) => return Verdict::RolledBack(cause.clone()),
            (Some(Halt::Refuse(cause)), _) => {
                return Verdict::Refused(Refusal {
                    cause: cause.clone(),
                    suspended_at: state.suspended_at,
                });
            }
            (Some(Halt::Suspend { step, .. }), Ok(Outcome::Snooze(_))) => {
                return Verdict::Suspended { step: *step };
            }
            (Some(Halt::Shutdown), Ok(Outcome::Snooze(_))) => {
                return Verdict::Released { delay_s: 0 };
            }
            (Some(Halt::Continue(next)), Ok(Outcome::Snooze(_))) => {
                return Verdict::Continued(Arc::clone(next));
            }
            _ => {}
        }
        let verdict = match result {
            Err(failure) => state.verdict_for_failure(failure),
            result => Verdict::Returned(result),
        };
        let verdict = match verdict {
            Verdict::Returned(result) => Verdict::Returned(state.name_unfinished_step(result)),
            verdict => verdict,
        };
        state.account_for_compensations(verdict)
    }
}

impl State {
    /// Fails if the workflow must not be acked or continued.
    pub(super) fn check_can_succeed(&mut self) -> Result<(), String> {
        self.has_reported_success = true;
        if self.phase.on_ending(Ending::Success) != OnEnding::Accept {
            return Err(STILL_OWES.to_owned());
        }
        Ok(())
    }

    fn verdict_for_failure(&mut self, failure: Failure) -> Verdict {
        let returned = self.returned_cancellation.as_ref();
        if returned.is_some_and(|cancellation| failure.passes_on(cancellation)) {
            return Verdict::Cancelled;
        }
        Verdict::Returned(Err(self.sequences.failure_of_handler(failure)))
    }

    /// Makes sure that the error names a step which began after a stored failure. That step may have undone
    /// earlier ones, and only the error can tell a restart so.
    fn name_unfinished_step(&self, result: AttemptResult) -> AttemptResult {
        let Some(name) = self
            .sequences
            .unfinished()
            .first()
            .filter(|_| self.has_failed_step)
        else {
            return result;
        };
        let name = truncated(name, MAX_NAME_BYTES);
        match result {
            Err(failure) => Err(failure.map_message(|error| with_unfinished_step(error, name))),
            Ok(Outcome::Fail { error }) => Ok(Outcome::Fail {
                error: with_unfinished_step(error, name),
            }),
            Ok(Outcome::Retry { after, error }) => Ok(Outcome::Retry {
                after,
                error: with_unfinished_step(error, name),
            }),
            result => result,
        }
    }

    fn account_for_compensations(&self, verdict: Verdict) -> Verdict {
        let (ending, error) = match &verdict {
            Verdict::Returned(Ok(Outcome::Done)) => (Ending::Success, None),
            Verdict::Cancelled => (Ending::Cancellation, None),
            Verdict::Returned(Ok(Outcome::Fail { error })) => {
                (Ending::PermanentFailure, Some(&**error))
            }
            Verdict::Returned(Err(failure)) if failure.is_permanent() => {
                (Ending::PermanentFailure, Some(failure.message()))
            }
            _ => return verdict,
        };
        match self.phase.on_ending(ending) {
            OnEnding::Accept => verdict,
            OnEnding::Refuse => Verdict::Returned(Err(STILL_OWES.into())),
            OnEnding::RollBack => {
                Verdict::RolledBack(error.map_or(Cause::Cancelled, Cause::failed))
            }
        }
    }
}
