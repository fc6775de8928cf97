//! An attempt's knowledge of its run, and the rules for names and limits.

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

/// Maximum number of steps and waits of a run. Each of its attempts reads all.
const MAX_STEPS: i64 = 10_000;
/// Size of its values from which a run begins no further step.
const MAX_BYTES: usize = 16 << 20;

/// The run of a claim.
#[derive(Debug, Default)]
pub(crate) struct Memory {
    state: Mutex<State>,
    is_running: AtomicBool,
    halted: Notify,
}

#[derive(Debug, Default)]
struct State {
    is_loaded: bool,
    /// The job is known to have begun its run.
    has_begun: bool,
    /// A step has ended in this attempt, so that the job has one attempt.
    has_progressed: bool,
    /// Time of the request of the last write, which has shown that the claim holds.
    confirmed_at: Option<Instant>,
    names: BTreeMap<String, Name>,
    /// The steps that were called and have not ended. They would run after a restart, so no other may build on their failure: only
    /// the first may run.
    unfinished: Vec<String>,
    last_number: i64,
    bytes: usize,
    halt: Option<Halt>,
    /// Closes with the claim.
    alive: Option<watch::Sender<()>>,
}

#[derive(Debug)]
struct Name {
    kind: StepKind,
    /// The steps that the handler has not passed. Only the waits for a signal can be several.
    stored: VecDeque<Step>,
    is_used: bool,
}

/// The end of an attempt by one of its steps.
#[derive(Debug, Clone)]
pub(super) enum Halt {
    /// At the wait with this number, for about this time.
    Suspend(i64, Duration),
    /// The worker is shutting down, so the job is released before its next step.
    Shutdown,
    End(AttemptResult),
}

/// The reason why a step has no value.
pub(crate) enum Stop {
    /// The handler gets this.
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

/// The one step of an attempt that is running.
pub(crate) struct Running<'s> {
    memory: &'s Memory,
    seam: Option<&'s Seam>,
    pub(super) name: &'s str,
    pub(super) kind: StepKind,
    /// No earlier call has left it unfinished.
    is_first_call: bool,
    /// The fan-in of a join that is stored.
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

    /// Takes the stored steps. Unless they are some, and from one snapshot, the run may have ended elsewhere and lost them: then a
    /// write must show that the claim holds before a step runs.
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
        state.unfinished.retain(|other| other != name);
        state.bytes += bytes;
    }

    pub(crate) fn has_progressed(&self) -> bool {
        locked(&self.state).has_progressed
    }

    /// Has the worker drop the handler.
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

    /// Runs a handler until it ends or a step halts it. It cannot turn a halt into another result.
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
        Verdict::Returned(result)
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
        // A refusal here is the same after a restart.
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

    /// Returns the number of the step. From now on it may be stored, so its name is used.
    pub(super) fn number(&mut self) -> i64 {
        *self.number.get_or_insert_with(|| {
            let state = &mut *locked(&self.memory.state);
            state.name(self.name, self.kind).is_used = true;
            state.last_number += 1;
            state.last_number
        })
    }

    /// Keeps the step in the name of the points that follow.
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
