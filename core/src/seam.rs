//! Fault injection for the [crash explorer](crate::testing::Explorer).
//!
//! A store under test calls [`Seam::enter`] before each write and [`Seam::leave`] after it. Each
//! such *point* is named after the write, job and step, so that a later trial can find it again.
//! The [`Seam`] records the faults that are possible at every point, and injects at most one per
//! trial. Ordinary stores have no `Seam`, and pay only for checking that.

use std::collections::HashMap;
use std::fmt;
use std::future::pending;
use std::sync::{Arc, Mutex};

use tokio::sync::Notify;

use crate::error::{Error, Result};
use crate::runtime::locked;

/// An operation at which a fault can be injected: a committing write or an external side effect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Write<'a> {
    /// The start of a transaction, where only pauses are injected. Pausing inside the transaction
    /// would block the second worker.
    Begin,
    Commit,
    Enqueue,
    Publish,
    Cancel,
    Offset,
    Signal,
    Start,
    Save,
    Suspend,
    End,
    Effect(&'a str),
}

impl fmt::Display for Write<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Begin => "the transaction",
            Self::Commit => "the commit",
            Self::Enqueue => "the enqueue",
            Self::Publish => "the publish",
            Self::Cancel => "the cancel",
            Self::Offset => "the save of an offset",
            Self::Signal => "the signal",
            Self::Start => "the start of the run",
            Self::Save => "the save",
            Self::Suspend => "the suspension",
            Self::End => "the end of the attempt",
            Self::Effect(name) => return write!(f, "the effect {name:?}"),
        })
    }
}

/// The kind of fault to inject.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Crash {
    DeathBefore,
    DeathAfter,
    LostAnswer,
    Pause,
}

/// A fault and the point at which to inject it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Strike {
    pub(crate) crash: Crash,
    point: String,
}

impl fmt::Display for Strike {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let crash = match self.crash {
            Crash::DeathBefore => "death before",
            Crash::DeathAfter => "death after",
            Crash::LostAnswer => "a lost answer to",
            Crash::Pause => "a pause before",
        };
        write!(f, "{crash} {}", self.point)
    }
}

/// The fault injector for one trial, shared by all its stores and mocks.
#[derive(Debug, Default)]
pub(crate) struct Seam {
    state: Mutex<State>,
    /// Counts open transactions, each of which holds a clone.
    transactions: Arc<()>,
    /// Notified when the simulated process crashes or pauses.
    pub(crate) halted: Notify,
    pub(crate) resumed: Notify,
}

#[derive(Debug, Default)]
struct State {
    is_armed: bool,
    /// The fault to inject. Cleared once it has been injected.
    planned: Option<Strike>,
    /// How many more times to restart a handler after it completes a step.
    restarts: usize,
    /// The current job or event. One is enough, since the explorer's workers run one at a time.
    work: Option<String>,
    step: Option<String>,
    passed: HashMap<String, usize>,
    possible: Vec<Strike>,
}

impl Seam {
    /// Starts recording points, and plans the fault to inject, if any.
    pub(crate) fn arm(&self, planned: Option<Strike>, restarts: usize) {
        *locked(&self.state) = State {
            is_armed: true,
            planned,
            restarts,
            ..State::default()
        };
    }

    /// Stops recording. Returns whether the planned fault was injected, and all possible faults.
    pub(crate) fn disarm(&self) -> (bool, Vec<Strike>) {
        let state = std::mem::take(&mut *locked(&self.state));
        (state.planned.is_none(), state.possible)
    }

    pub(crate) fn set_work(&self, work: Option<(&str, i64, &str)>) {
        let mut state = locked(&self.state);
        state.work = work.map(|(kind, id, place)| format!("{kind} {id} in {place:?}"));
        state.step = None;
    }

    pub(crate) fn set_step(&self, step: Option<&str>) {
        locked(&self.state).step = step.map(str::to_owned);
    }

    /// Returns `true` if the handler should be restarted after the step that it just completed.
    pub(crate) fn restarts(&self) -> bool {
        let restarts = &mut locked(&self.state).restarts;
        std::mem::replace(restarts, restarts.saturating_sub(1)) > 0
    }

    pub(crate) fn open_transaction(&self) -> Arc<()> {
        Arc::clone(&self.transactions)
    }

    /// Injects any fault that is due before a write. Pass the result to [`Seam::leave`].
    pub(crate) async fn enter(&self, write: Write<'_>) -> Option<Crash> {
        let crash = self.meet(write)?;
        if matches!(crash, Crash::DeathBefore | Crash::Pause) {
            self.halted.notify_one();
            // To simulate a crash, the explorer drops this future instead of resuming it.
            self.resumed.notified().await;
        }
        Some(crash)
    }

    /// Injects any fault that is due after a write.
    pub(crate) async fn leave(&self, crash: Option<Crash>) -> Result<()> {
        match crash {
            Some(Crash::DeathAfter) => {
                self.halted.notify_one();
                pending().await
            }
            Some(Crash::LostAnswer) => Err(Error::transient(
                "the outcome of the operation is unknown",
                "the explorer has dropped its answer",
            )),
            _ => Ok(()),
        }
    }

    fn meet(&self, write: Write<'_>) -> Option<Crash> {
        let state = &mut *locked(&self.state);
        if !state.is_armed {
            return None;
        }
        let mut point = match (&state.step, &state.work) {
            (Some(step), Some(work)) => format!("{write} in step {step:?} of {work}"),
            (None, Some(work)) => format!("{write} of {work}"),
            (_, None) => format!("{write} outside of handlers"),
        };
        let times = state.passed.entry(point.clone()).or_default();
        *times += 1;
        if *times > 1 {
            point = format!("{point}, time {times}");
        }
        let crashes = [Crash::DeathBefore, Crash::DeathAfter, Crash::LostAnswer];
        let crashes = crashes.into_iter().filter(|_| write != Write::Begin);
        let pause = (Arc::strong_count(&self.transactions) == 1).then_some(Crash::Pause);
        state
            .possible
            .extend(crashes.chain(pause).map(|crash| Strike {
                crash,
                point: point.clone(),
            }));
        let strike = state.planned.take_if(|strike| strike.point == point)?;
        Some(strike.crash)
    }
}
