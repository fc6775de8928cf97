//! Ending a workflow whose step sets the job's output. A replay would skip that step, and succeed without the output.

use std::cell::Cell;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use pin_project::pin_project;

use super::{Halt, ReplayState, StepError};
use crate::engine::locked;
use crate::worker::Failure;

const OUTPUT_IN_STEP: &str = "`output` was called inside a step, which a replay skips; \
    return the value from the step, and call `output` afterwards";

thread_local! {
    /// Only meaningful during one poll of a [`Body`].
    static HAS_SET_OUTPUT: Cell<bool> = const { Cell::new(false) };
}

pub(crate) fn note_output() {
    HAS_SET_OUTPUT.set(true);
}

/// A step's body, which halts the attempt at its end if it has set the output.
///
/// An error from `output` wouldn't do, because it would make the step repeat its effect, or the handler fall back.
#[pin_project]
pub(crate) struct Body<'s, F> {
    #[pin]
    future: F,
    replay: &'s ReplayState,
    has_set_output: bool,
}

impl ReplayState {
    pub(crate) fn body<F>(&self, future: F) -> Body<'_, F> {
        Body {
            future,
            replay: self,
            has_set_output: false,
        }
    }
}

impl<F: Future> Future for Body<'_, F> {
    type Output = Result<F::Output, StepError>;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let this = self.project();
        HAS_SET_OUTPUT.set(false);
        let polled = this.future.poll(context);
        *this.has_set_output |= HAS_SET_OUTPUT.get();
        let result = ready!(polled);
        if !*this.has_set_output {
            return Poll::Ready(Ok(result));
        }
        // If a sibling's shutdown won, the job would be released, and repeat this step.
        (locked(&this.replay.state).halt).take_if(|halt| matches!(halt, Halt::Shutdown));
        let failure = Failure::permanent(OUTPUT_IN_STEP);
        Poll::Ready(Err(this.replay.halt(Halt::End(Err(failure)))))
    }
}
