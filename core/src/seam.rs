//! The points at which the [crash explorer](crate::testing::Explorer) strikes.
//!
//! A store that is explored has a [`Seam`], which its writes pass. That names each by its job and step, and lets one of them meet a
//! [`Crash`]. Other stores only find that they have none.

use std::collections::HashMap;
use std::fmt;
use std::future::pending;
use std::sync::{Arc, Mutex};

use tokio::sync::Notify;

use crate::error::{Error, Result};
use crate::runtime::locked;

/// A write that commits, or an outside effect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Write<'a> {
    /// Only a pause meets it, which inside a transaction would hold up the second worker.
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

/// The mishap at a point.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Crash {
    DeathBefore,
    DeathAfter,
    LostAnswer,
    Pause,
}

/// A crash at a point.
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

/// The points of one trial, for all its stores and mocks.
#[derive(Debug, Default)]
pub(crate) struct Seam {
    state: Mutex<State>,
    /// Each open transaction has a clone.
    transactions: Arc<()>,
    /// A process has died or paused.
    pub(crate) halted: Notify,
    pub(crate) resumed: Notify,
}

#[derive(Debug, Default)]
struct State {
    is_armed: bool,
    /// The strike that has not happened yet.
    planned: Option<Strike>,
    /// Number of steps after which handlers are still restarted.
    restarts: usize,
    /// The job or event, and the step, that run. The explorer's workers run one at a time.
    work: Option<String>,
    step: Option<String>,
    passed: HashMap<String, usize>,
    possible: Vec<Strike>,
}

impl Seam {
    /// Makes writes points from now on.
    pub(crate) fn arm(&self, planned: Option<Strike>, restarts: usize) {
        *locked(&self.state) = State {
            is_armed: true,
            planned,
            restarts,
            ..State::default()
        };
    }

    /// Ends that. Returns whether the planned strike has happened, and all that could have.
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

    /// Returns `true` if the handler starts again after the step that has just ended.
    pub(crate) fn restarts(&self) -> bool {
        let restarts = &mut locked(&self.state).restarts;
        std::mem::replace(restarts, restarts.saturating_sub(1)) > 0
    }

    pub(crate) fn open_transaction(&self) -> Arc<()> {
        Arc::clone(&self.transactions)
    }

    /// Passes the point before a write. The result is for [`Seam::leave`].
    pub(crate) async fn enter(&self, write: Write<'_>) -> Option<Crash> {
        let crash = self.meet(write)?;
        if matches!(crash, Crash::DeathBefore | Crash::Pause) {
            self.halted.notify_one();
            // A process that has died is dropped here.
            self.resumed.notified().await;
        }
        Some(crash)
    }

    /// Passes the point after a write.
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
