//! Ending an attempt from inside a step.
//!
//! A handler could catch an error and carry on. So the step records a [`Halt`] and stays pending,
//! and [`ReplayState::run`] stops polling the handler.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;

use super::ReplayState;
use crate::engine::locked;
use crate::worker::jobs::claimed::Verdict;
use crate::worker::jobs::executor::transaction::NOT_RUN;
use crate::worker::steps::continuation::Continuation;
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
    Continue(Arc<Continuation>),
    End(AttemptResult),
}

/// Why a step returned no value.
pub(crate) enum StepError {
    /// The failure is returned to the handler.
    Failed(Failure),
    /// The handler is dropped.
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
        locked(&self.state).halt.get_or_insert(halt);
        self.halted.notify_one();
        StepError::Halted
    }

    /// Returns a channel that closes when the attempt is over.
    pub(crate) fn alive(&self) -> watch::Receiver<()> {
        let alive = &mut locked(&self.state).alive;
        alive.get_or_insert_default().subscribe()
    }

    /// Runs a handler until it returns or a step halts it. A halt overrides the handler's result.
    pub(crate) async fn run(
        &self,
        handler: impl Future<Output = Option<AttemptResult>>,
    ) -> AttemptResult {
        let result = tokio::select! {
            biased;
            result = handler => result,
            () = self.halted.notified() => None,
        };
        let state = &*locked(&self.state);
        match state.halt.clone() {
            Some(Halt::Suspend { duration, .. }) => Ok(Outcome::Snooze(duration)),
            Some(Halt::Shutdown | Halt::Continue(_)) => NOT_RUN,
            Some(Halt::End(result)) => result,
            None => {
                let result = result.ok_or("the attempt was halted")?;
                if let Ok(Outcome::Done) = result {
                    state.check_cancellation_reached()?;
                }
                result
            }
        }
    }

    pub(crate) fn is_suspending(&self) -> bool {
        matches!(locked(&self.state).halt, Some(Halt::Suspend { .. }))
    }

    /// Decides what to write for an attempt. The `around` wrapper sees a suspension, continuation
    /// or shutdown as a snooze, and overrides it by returning anything else.
    pub(crate) fn verdict(&self, result: AttemptResult) -> Verdict {
        if let Ok(Outcome::Snooze(_)) = result {
            match locked(&self.state).halt {
                Some(Halt::Suspend { step, .. }) => return Verdict::Suspended { step },
                Some(Halt::Shutdown) => return Verdict::Released { delay_s: 0 },
                Some(Halt::Continue(ref next)) => return Verdict::Continued(Arc::clone(next)),
                _ => {}
            }
        }
        match result {
            Err(failure) => self.verdict_for_failure(failure),
            result => Verdict::Returned(result),
        }
    }

    fn verdict_for_failure(&self, failure: Failure) -> Verdict {
        let state = &mut *locked(&self.state);
        // An error that merely quotes the cancellation may be about a failed clean-up.
        if failure.is_cancelled() && state.has_returned_cancellation {
            return Verdict::Cancelled;
        }
        // Adding context turns a permanent failure into an ordinary one with a longer text.
        let wraps = |cause: &Failure| failure.message().contains(cause.message());
        Verdict::Returned(Err(
            match state.blocking_failure.take().filter(Failure::is_permanent) {
                Some(cause) if wraps(&cause) => Failure::permanent(failure),
                Some(cause) => cause,
                None => failure,
            },
        ))
    }
}
