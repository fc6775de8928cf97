//! A workflow's in-memory state during one attempt, and the checks on step names and limits.

use std::collections::{BTreeMap, VecDeque};
use std::fmt::Display;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use tokio::sync::{Notify, watch};

use crate::engine::{Step, StepKind, locked};
use crate::name;
use crate::seam::Seam;
use crate::worker::jobs::claimed::Verdict;
use crate::worker::jobs::executor::transaction::NOT_RUN;
use crate::worker::{AttemptResult, Failure, Outcome};

/// Limits a workflow's steps and waits, because every attempt loads all of them.
const MAX_STEPS: i64 = 10_000;
/// No new step starts once the workflow's stored values reach this total size.
const MAX_BYTES: usize = 16 << 20;

/// The workflow state for one claim.
#[derive(Debug, Default)]
pub(crate) struct Memory {
    state: Mutex<State>,
    is_running: AtomicBool,
    halted: Notify,
}

#[derive(Debug, Default)]
struct State {
    is_loaded: bool,
    /// Whether the job is known to be marked as a workflow in the database.
    has_begun: bool,
    /// Whether a step completed during this attempt, which resets the job's attempt count to 1.
    has_progressed: bool,
    /// When the last successful write was sent. The claim was still valid at that time.
    confirmed_at: Option<Instant>,
    names: BTreeMap<String, Name>,
    /// Steps that were called but haven't completed. Only the first may run. Failures aren't
    /// stored, so that step might succeed on replay, and no other step may depend on its failure.
    unfinished: Vec<String>,
    last_number: i64,
    bytes: usize,
    halt: Option<Halt>,
    /// Why the unfinished step's value couldn't be stored. Kept here because a handler that adds
    /// context to the failure turns it into an ordinary one.
    unstorable: Option<Failure>,
    /// Dropped when the attempt ends, which wakes any task still waiting in a halted step.
    alive: Option<watch::Sender<()>>,
}

#[derive(Debug)]
struct Name {
    kind: StepKind,
    /// Stored steps with this name that haven't been replayed yet. Only signal waits can repeat.
    stored: VecDeque<Step>,
    is_used: bool,
}

/// Why a step ended the attempt.
#[derive(Debug, Clone)]
pub(super) enum Halt {
    /// Suspend the job at the wait with this step number, for roughly this long.
    Suspend(i64, Duration),
    /// The worker is shutting down, so the job is released before its next step.
    Shutdown,
    End(AttemptResult),
}

/// Why a step returned no value.
pub(crate) enum Stop {
    /// The failure is returned to the handler.
    Failed(Failure),
    /// The handler is dropped.
    Halted,
}

impl<X: Into<Failure>> From<X> for Stop {
    fn from(failure: X) -> Self {
        Self::Failed(failure.into())
    }
}

pub(crate) enum Found<'s> {
    Ended(Option<Vec<u8>>),
    Open(Running<'s>),
}

/// A guard for the step in progress. An attempt has at most one.
pub(crate) struct Running<'s> {
    memory: &'s Memory,
    seam: Option<&'s Seam>,
    pub(super) name: &'s str,
    pub(super) kind: StepKind,
    /// False if an earlier call with this name was left unfinished.
    is_first_call: bool,
    /// The fan-in's id, if this is a join whose children have been enqueued.
    pub(super) fan_in: Option<i64>,
    number: Option<i64>,
}

pub(super) fn failure(name: &str, reason: &impl Display) -> Failure {
    in_step(name, format!("{reason:#}").into())
}

pub(crate) fn in_step(name: &str, failure: Failure) -> Failure {
    let name = crate::error::truncated(name, name::MAX_NAME_BYTES);
    failure.after_text(&format!("step {name:?}: "))
}

impl Memory {
    /// Begins a step, unless another is running.
    pub(super) fn start<'s>(
        &'s self,
        name: &'s str,
        kind: StepKind,
        seam: Option<&'s Seam>,
    ) -> Result<Running<'s>, Stop> {
        let state = &mut *locked(&self.state);
        if state.halt.is_some() {
            return Err(Stop::Halted);
        }
        name::check_local(name).map_err(|error| failure(name, &error))?;
        let is_first_call = !state.unfinished.iter().any(|other| other == name);
        if is_first_call {
            state.unfinished.push(name.to_owned());
        }
        if self.is_running.load(Ordering::Acquire) {
            let reason = "another step is running; steps run one after the other";
            return Err(failure(name, &reason).into());
        }
        if let Some(other) = state.unfinished.first().filter(|other| *other != name) {
            let reason = format!(
                "step {other:?} has failed or was dropped, and would run again after a restart; to go on without it, let its body return a value"
            );
            return Err(failure(name, &reason).into());
        }
        self.is_running.store(true, Ordering::Release);
        seam.inspect(|seam| seam.set_step(Some(name)));
        Ok(Running {
            memory: self,
            seam,
            name,
            kind,
            is_first_call,
            fan_in: None,
            number: None,
        })
    }

    pub(super) fn is_loaded(&self) -> bool {
        locked(&self.state).is_loaded
    }

    /// Loads the stored steps.
    ///
    /// If the list is empty or wasn't read in one snapshot, another worker may have finished the
    /// workflow and deleted its steps. `has_begun` then stays false, which forces a write to verify
    /// the claim before any step runs.
    pub(super) fn load(&self, steps: Vec<Step>, is_snapshot: bool) {
        let state = &mut *locked(&self.state);
        (state.is_loaded, state.has_begun) = (true, is_snapshot && !steps.is_empty());
        for step in steps {
            state.last_number = step.number;
            state.bytes += step.page_bytes();
            let name = state.name(&step.name, step.kind);
            name.stored.push_back(step);
        }
    }

    pub(super) fn has_begun(&self) -> bool {
        locked(&self.state).has_begun
    }

    pub(super) fn confirmed_at(&self) -> Option<Instant> {
        locked(&self.state).confirmed_at
    }

    pub(crate) fn note_write(&self, requested: Instant) {
        let state = &mut *locked(&self.state);
        (state.has_begun, state.confirmed_at) = (true, Some(requested));
    }

    pub(super) fn note_end(&self, name: &str, bytes: usize) {
        let state = &mut *locked(&self.state);
        state.has_progressed = true;
        state.unstorable = None;
        state.unfinished.retain(|other| other != name);
        state.bytes += bytes;
    }

    pub(super) fn note_unstorable(&self, failure: &Failure) {
        locked(&self.state).unstorable = Some(failure.clone());
    }

    pub(crate) fn has_progressed(&self) -> bool {
        locked(&self.state).has_progressed
    }

    /// Tells the worker to drop the handler. The first halt wins.
    pub(super) fn halt(&self, halt: Halt) -> Stop {
        locked(&self.state).halt.get_or_insert(halt);
        self.halted.notify_one();
        Stop::Halted
    }

    /// Returns a channel that closes when the attempt is over.
    pub(super) fn alive(&self) -> watch::Receiver<()> {
        let alive = &mut locked(&self.state).alive;
        alive.get_or_insert_default().subscribe()
    }

    /// Runs a handler until it returns or a step halts it. A halt overrides the handler's result.
    pub(crate) async fn run(&self, handler: impl Future<Output = AttemptResult>) -> AttemptResult {
        let result = tokio::select! {
            biased;
            result = handler => Some(result),
            () = self.halted.notified() => None,
        };
        match locked(&self.state).halt.clone() {
            Some(Halt::Suspend(_, time)) => Ok(Outcome::Snooze(time)),
            Some(Halt::Shutdown) => NOT_RUN,
            Some(Halt::End(result)) => result,
            None => result.unwrap_or_else(|| Err("the attempt was halted".into())),
        }
    }

    /// Decides what to write for an attempt. The `around` wrapper sees a suspension or a shutdown
    /// as a snooze, and overrides it by returning anything else.
    pub(super) fn verdict(&self, result: AttemptResult) -> Verdict {
        if let Ok(Outcome::Snooze(_)) = result {
            match locked(&self.state).halt {
                Some(Halt::Suspend(step, _)) => return Verdict::Suspended { step },
                Some(Halt::Shutdown) => return Verdict::Released { delay_s: 0 },
                _ => {}
            }
        }
        let root_cause = |failure| locked(&self.state).unstorable.take().unwrap_or(failure);
        Verdict::Returned(result.map_err(root_cause))
    }
}

impl State {
    fn name(&mut self, name: &str, kind: StepKind) -> &mut Name {
        self.names.entry(name.to_owned()).or_insert(Name {
            kind,
            stored: VecDeque::new(),
            is_used: false,
        })
    }
}

impl<'s> Running<'s> {
    /// Looks the step up by its name.
    pub(super) fn find(self) -> Result<Found<'s>, Failure> {
        let (memory, name, is_first_call) = (self.memory, self.name, self.is_first_call);
        let found = self.look_up();
        // A rejected lookup would be rejected on replay too, so it needn't block later steps.
        if matches!(
            (&found, is_first_call),
            (Ok(Found::Ended(_)), _) | (Err(_), true)
        ) {
            locked(&memory.state)
                .unfinished
                .retain(|other| other != name);
        }
        found
    }

    fn look_up(mut self) -> Result<Found<'s>, Failure> {
        let state = &mut *locked(&self.memory.state);
        let refuse = |reason: &str| Err(failure(self.name, &reason));
        let stored = match state.names.get_mut(self.name) {
            Some(known) if known.kind != self.kind => {
                return refuse(&format!(
                    "the run has a {} of this name; steps and waits share their names",
                    known.kind
                ));
            }
            Some(known) if known.is_used && self.kind != StepKind::Signal => {
                return refuse("the name is repeated; in a loop, add a number to it");
            }
            Some(known) => {
                known.is_used = true;
                known.stored.pop_front()
            }
            None => None,
        };
        match stored {
            Some(step) if step.ended_at.is_some() => return Ok(Found::Ended(step.value)),
            Some(wait) => (self.number, self.fan_in) = (Some(wait.number), wait.fan_in),
            None if state.last_number >= MAX_STEPS => {
                return refuse(&format!("a run has at most {MAX_STEPS} steps"));
            }
            None if state.bytes >= MAX_BYTES => {
                return refuse("the values of the run have reached 16 MiB");
            }
            None => {}
        }
        Ok(Found::Open(self))
    }

    /// Returns the step's number, assigning one if needed. The step may be saved from this point
    /// on, so its name is marked as used.
    pub(super) fn number(&mut self) -> i64 {
        *self.number.get_or_insert_with(|| {
            let state = &mut *locked(&self.memory.state);
            state.name(self.name, self.kind).is_used = true;
            state.last_number += 1;
            state.last_number
        })
    }

    /// Drops the guard, but keeps the step's name on subsequent fault injection points.
    pub(super) fn stay(mut self) {
        self.seam = None;
    }
}

impl Drop for Running<'_> {
    fn drop(&mut self) {
        self.seam.inspect(|seam| seam.set_step(None));
        self.memory.is_running.store(false, Ordering::Release);
    }
}
