//! Fault injection for the [crash explorer](crate::testing::Explorer).
//!
//! A store under test calls [`FaultInjector::before_write`] before each write and
//! [`FaultInjector::after_write`] after it. Each such *point* is named after the write, job and
//! step, so that a later trial can find it again. The injector records the faults that are possible
//! at every point, and injects at most one per trial. Ordinary stores have no injector, and pay
//! only for checking that.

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
    StartWorkflow,
    SaveStep,
    /// A `step_sql` checkpoint. The application commits it with its own driver, so we can't inject
    /// a crash around that commit. The only fault is to make the database refuse the checkpoint.
    Checkpoint,
    /// The start of a sleep, signal wait or join. The only fault is a cancellation request.
    Wait,
    Suspend,
    Settle,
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
            Self::StartWorkflow => "the start of the run",
            Self::SaveStep => "the save",
            Self::Checkpoint => "the checkpoint",
            Self::Wait => "the wait",
            Self::Suspend => "the suspension",
            Self::Settle => "the end of the attempt",
            Self::Effect(name) => return write!(f, "the effect {name:?}"),
        })
    }
}

/// The kind of fault to inject.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FaultKind {
    CrashBefore,
    CrashAfter,
    LostResponse,
    Pause,
    Refusal,
    /// From this point on, every try of the effect fails without taking effect.
    Outage,
    /// From this point on, every try of the effect loses its response.
    AllResponsesLost,
    CancelBefore,
    CancelAfter,
}

impl FaultKind {
    /// Returns whether this fault belongs to
    /// [`with_unhappy_paths`](crate::testing::Explorer::with_unhappy_paths).
    pub(crate) fn is_unhappy_path(self) -> bool {
        self.is_persistent() || matches!(self, Self::CancelBefore | Self::CancelAfter)
    }

    fn is_persistent(self) -> bool {
        matches!(self, Self::Outage | Self::AllResponsesLost)
    }
}

/// A fault and the point at which to inject it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Fault {
    pub(crate) kind: FaultKind,
    point: String,
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = match self.kind {
            FaultKind::CrashBefore => "death before",
            FaultKind::CrashAfter => "death after",
            FaultKind::LostResponse => "a lost answer to",
            FaultKind::Pause => "a pause before",
            FaultKind::Refusal => "a refusal of",
            FaultKind::Outage => "a failure of every try of",
            FaultKind::AllResponsesLost => "a lost answer to every try of",
            FaultKind::CancelBefore => "a cancellation before",
            FaultKind::CancelAfter => "a cancellation after",
        };
        write!(f, "{kind} {}", self.point)
    }
}

/// The fault injector for one trial, shared by all its stores and mocks.
#[derive(Debug, Default)]
pub(crate) struct FaultInjector {
    state: Mutex<State>,
    /// Counts open transactions, each of which holds a clone.
    transactions: Arc<()>,
    /// Notified when the simulated process crashes, pauses, or is due a cancellation request.
    pub(crate) halted: Notify,
    pub(crate) resumed: Notify,
}

#[derive(Debug, Default)]
struct State {
    is_armed: bool,
    /// The fault to inject. Cleared once it has been injected.
    planned: Option<Fault>,
    /// A persistent fault that has begun. Its point has no visit number, so it matches every retry.
    ongoing: Option<Fault>,
    /// How many more times to restart a handler after it completes a step.
    restarts: usize,
    /// The current job or event. One is enough, since the explorer's workers run one at a time.
    work: Option<String>,
    step: Option<String>,
    /// The queue and workflow id of the current job, if the explorer may cancel it.
    cancel_target: Option<(String, i64)>,
    /// How often each point was reached, so that repeats get distinct names.
    visits: HashMap<String, usize>,
    possible: Vec<Fault>,
    mistake: Option<String>,
}

/// What the injector saw during one trial.
pub(crate) struct Recording {
    /// Whether the trial never reached the point of its planned fault.
    pub(crate) missed_fault: bool,
    pub(crate) possible_faults: Vec<Fault>,
    /// The first misuse of the API, which fails the trial whatever its final state.
    pub(crate) mistake: Option<String>,
}

impl FaultInjector {
    /// Starts recording points, and plans the fault to inject, if any.
    pub(crate) fn arm(&self, planned: Option<Fault>, restarts: usize) {
        *locked(&self.state) = State {
            is_armed: true,
            planned,
            restarts,
            ..State::default()
        };
    }

    /// Stops recording.
    pub(crate) fn disarm(&self) -> Recording {
        let state = std::mem::take(&mut *locked(&self.state));
        Recording {
            missed_fault: state.planned.is_some(),
            possible_faults: state.possible,
            mistake: state.mistake,
        }
    }

    pub(crate) fn set_work(&self, work: Option<(&str, i64, &str)>) {
        let mut state = locked(&self.state);
        state.work = work.map(|(kind, id, place)| format!("{kind} {id} in {place:?}"));
        state.step = None;
        state.cancel_target = None;
    }

    /// Allows cancellation requests for the current job, until the next [`Self::set_work`].
    pub(crate) fn set_cancel_target(&self, queue: &str, run_id: i64) {
        locked(&self.state).cancel_target = Some((queue.to_owned(), run_id));
    }

    pub(crate) fn cancel_target(&self) -> Option<(String, i64)> {
        locked(&self.state).cancel_target.clone()
    }

    pub(crate) fn report_mistake(&self, mistake: String) {
        locked(&self.state).mistake.get_or_insert(mistake);
    }

    pub(crate) fn set_step(&self, step: Option<&str>) {
        locked(&self.state).step = step.map(str::to_owned);
    }

    /// Returns `true` if the handler should be restarted after the step that it just completed.
    pub(crate) fn take_restart(&self) -> bool {
        let restarts = &mut locked(&self.state).restarts;
        std::mem::replace(restarts, restarts.saturating_sub(1)) > 0
    }

    /// Returns `true` if the database should refuse the current step's checkpoint.
    pub(crate) fn refuses_checkpoint(&self) -> bool {
        self.visit_point(Write::Checkpoint).is_some()
    }

    pub(crate) fn open_transaction(&self) -> Arc<()> {
        Arc::clone(&self.transactions)
    }

    /// Injects any fault that is due before a write. Pass the result to [`Self::after_write`].
    pub(crate) async fn before_write(&self, write: Write<'_>) -> Option<FaultKind> {
        let kind = self.visit_point(write)?;
        if matches!(
            kind,
            FaultKind::CrashBefore | FaultKind::Pause | FaultKind::CancelBefore
        ) {
            self.halted.notify_one();
            // To simulate a crash, the explorer drops this future instead of resuming it.
            self.resumed.notified().await;
        }
        Some(kind)
    }

    /// Injects any fault that is due after a write.
    pub(crate) async fn after_write(&self, kind: Option<FaultKind>) -> Result<()> {
        match kind {
            Some(FaultKind::CrashAfter) => {
                self.halted.notify_one();
                pending().await
            }
            Some(FaultKind::CancelAfter) => {
                self.halted.notify_one();
                self.resumed.notified().await;
                Ok(())
            }
            Some(FaultKind::LostResponse | FaultKind::AllResponsesLost) => Err(Error::transient(
                "the outcome of the operation is unknown",
                "the explorer has dropped its answer",
            )),
            _ => Ok(()),
        }
    }

    /// Records the faults that are possible at this point, and returns the planned one if it is
    /// due.
    fn visit_point(&self, write: Write<'_>) -> Option<FaultKind> {
        let state = &mut *locked(&self.state);
        if !state.is_armed {
            return None;
        }
        let place = match (&state.step, &state.work) {
            (Some(step), Some(work)) => format!("{write} in step {step:?} of {work}"),
            (None, Some(work)) => format!("{write} of {work}"),
            (_, None) => format!("{write} outside of handlers"),
        };
        if let Some(fault) = state.ongoing.as_ref().filter(|fault| fault.point == place) {
            return Some(fault.kind);
        }
        let times = state.visits.entry(place.clone()).or_default();
        *times += 1;
        let point = match *times {
            1 => place.clone(),
            times => format!("{place}, time {times}"),
        };
        let kinds: &[_] = match write {
            Write::Begin | Write::Wait => &[],
            Write::Checkpoint => &[FaultKind::Refusal],
            _ => &[
                FaultKind::CrashBefore,
                FaultKind::CrashAfter,
                FaultKind::LostResponse,
            ],
        };
        let can_cancel = state.cancel_target.is_some();
        let unhappy_paths: &[_] = match write {
            Write::Effect(_) => &[FaultKind::Outage, FaultKind::AllResponsesLost],
            Write::Wait if can_cancel => &[FaultKind::CancelBefore],
            Write::Suspend if can_cancel => &[FaultKind::CancelAfter],
            _ => &[],
        };
        let kinds = kinds.iter().chain(unhappy_paths).copied();
        let in_transaction = Arc::strong_count(&self.transactions) > 1;
        let can_pause = !in_transaction && !matches!(write, Write::Checkpoint | Write::Wait);
        let pause = can_pause.then_some(FaultKind::Pause);
        state.possible.extend(kinds.chain(pause).map(|kind| Fault {
            kind,
            point: point.clone(),
        }));
        let kind = state.planned.take_if(|fault| fault.point == point)?.kind;
        state.ongoing = kind.is_persistent().then_some(Fault { kind, point: place });
        Some(kind)
    }
}
