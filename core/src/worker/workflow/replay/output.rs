//! Ending a workflow whose step sets the job's output. A replay would skip that step, and succeed without the output.

use std::cell::Cell;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use pin_project::pin_project;
use tokio::task;

use super::{Halt, ReplayState, StepError};
use crate::engine::locked;
use crate::worker::Failure;

const OUTPUT_IN_STEP: &str = "`output` was called inside a step, which a replay skips; \
    return the value from the step, and call `output` afterwards";

thread_local! {
    /// Only meaningful during one poll of a [`Body`].
    static HAS_SET_OUTPUT: Cell<bool> = const { Cell::new(false) };
}

/// Notices an output from another task or thread, such as one that a step has passed to `spawn_blocking`.
#[derive(Debug, Default)]
pub(super) struct OtherTasks {
    /// The task that began the latest step.
    own: Option<task::Id>,
    have_set_output: bool,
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
    pub(crate) fn body<F>(&self, start: impl FnOnce() -> F) -> Body<'_, F> {
        locked(&self.state).other_tasks.own = task::try_id();
        // A closure that isn't `async` does some of its work here.
        HAS_SET_OUTPUT.set(false);
        let future = start();
        Body {
            future,
            replay: self,
            has_set_output: HAS_SET_OUTPUT.get(),
        }
    }

    pub(crate) fn note_output(&self) {
        HAS_SET_OUTPUT.set(true);
        let state = &mut *locked(&self.state);
        state.other_tasks.have_set_output |=
            state.sequences.has_running_step() && task::try_id() != state.other_tasks.own;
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
        let mut state = locked(&this.replay.state);
        if !(*this.has_set_output || state.other_tasks.have_set_output) {
            return Poll::Ready(Ok(result));
        }
        // If a sibling's shutdown won, the job would be released, and repeat this step.
        state.halt.take_if(|halt| matches!(halt, Halt::Shutdown));
        drop(state);
        let failure = Failure::permanent(OUTPUT_IN_STEP);
        Poll::Ready(Err(this.replay.halt(Halt::End(Err(failure)))))
    }
}
