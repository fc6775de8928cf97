//! A workflow's in-memory state during one attempt, and the checks on step names and limits.

mod branches;
mod cancellation;
mod guards;
mod halt;
mod output;
mod refusal;
mod unfinished;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt::Display;
use std::sync::Mutex;
use std::time::Instant;

use tokio::sync::{Notify, watch};

use super::decode;
use super::retry::FailedTries;
use super::rules::strict::{Novelty, Unreplayed};
use super::rules::{Call, REPEATED_NAME, Sequences};
use crate::engine::{BranchId, Step, StepKind, locked};
use crate::faults::FaultInjector;
use crate::name;
use crate::saga::children::unsettled_joins;
use crate::saga::compensation::Compensation;
use crate::saga::rules::{Phase, StoredPivot};
use crate::worker::Failure;
pub(super) use branches::AllGuard;
pub(super) use halt::Halt;
pub(crate) use halt::StepError;
pub(super) use refusal::GUARD;

/// Limits a workflow's steps and waits, because every attempt loads all of them.
pub(super) const MAX_STEPS: i64 = 10_000;
/// No new step starts once the workflow's stored values reach this total size.
const MAX_BYTES: usize = 16 << 20;

/// The workflow state for one claim.
#[derive(Debug, Default)]
pub(crate) struct ReplayState {
    state: Mutex<State>,
    halted: Notify,
    /// Notified whenever `all` has polled its branches as far as they can go.
    branches_polled: Notify,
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
    names: BTreeMap<String, NameEntry>,
    sequences: Sequences,
    branches: branches::Branches,
    other_tasks: output::OtherTasks,
    unreplayed: Unreplayed,
    /// The first answer of `is_new` for each name. It would otherwise change as steps are replayed.
    guards: BTreeMap<String, bool>,
    /// The unstored steps for which `is_new` has returned `true`, until the handler calls them.
    announced: BTreeSet<String>,
    /// Whether a restart has forgotten steps, which must run again before the compensations that it kept.
    has_gap: bool,
    /// Whether `will_replay` has found a block that a deploy may once have inserted.
    has_kept_block: bool,
    unfinished: unfinished::Unfinished,
    /// When the latest stored wait began.
    suspended_at: Option<i64>,
    /// Whether the first unfinished step has handed out a checkpoint, which may commit at any time.
    has_open_checkpoint: bool,
    last_number: i64,
    /// How many new steps have begun, but have no number yet.
    unnumbered: i64,
    bytes: usize,
    halt: Option<Halt>,
    /// Whether the handler has tried to complete or continue the workflow, even if that was refused.
    has_reported_success: bool,
    /// Whether a stored step has failed or timed out, or one of its children has.
    has_failed_step: bool,
    /// Whether a wait is stored as cancelled.
    has_cancelled_wait: bool,
    /// The error that the cancelled wait has returned in this attempt.
    returned_cancellation: Option<Failure>,
    /// Assumes that a compensation or the start of a pivot was stored, unless it is known not to be.
    phase: Phase,
    /// The name of the pivot, if an earlier attempt has stored it.
    pivot: Option<String>,
    /// The fan-ins of the joins that may still have live or dead children.
    fan_ins: Vec<i64>,
    /// Dropped when the attempt ends, which wakes any task still waiting in a halted step.
    alive: Option<watch::Sender<()>>,
}

#[derive(Debug)]
struct NameEntry {
    kind: StepKind,
    /// Stored steps with this name that haven't been replayed yet. Only signal waits can repeat.
    stored: VecDeque<Step>,
    is_used: bool,
}

/// The result of looking a step up among the stored ones.
pub(crate) enum Lookup<'s> {
    /// The step completed earlier, with this value.
    Completed(Option<Vec<u8>>),
    /// The step failed for good or was cancelled, and every replay gets this error.
    Failed(Failure),
    /// The step is new, or is a wait that hasn't finished.
    Open(StepGuard<'s>),
}

/// A guard for a step in progress. The handler and each of its branches have at most one.
pub(crate) struct StepGuard<'s> {
    replay: &'s ReplayState,
    injector: Option<&'s FaultInjector>,
    pub(super) name: &'s str,
    pub(super) kind: StepKind,
    pub(super) branch: Option<BranchId>,
    /// False if an earlier call with this name was left unfinished.
    is_first_call: bool,
    /// The fan-in's id, if this is a join whose children have been enqueued.
    pub(super) fan_in: Option<i64>,
    pub(super) failed_tries: i64,
    /// When the latest tries with the same kind of result began, and whether that was "not yet".
    pub(super) streak: Option<(i64, bool)>,
    /// Set if the step is stored as a [`StepKind::Retry`].
    pub(super) next_try_at: Option<i64>,
    /// Whether a request ends the delay before that try.
    pub(super) is_cancellable: bool,
    /// Whether its branch keeps its place until that try.
    pub(super) is_throttled: bool,
    number: Option<i64>,
    /// Whether the step counts in [`State::unnumbered`].
    is_unnumbered: bool,
}

pub(crate) fn failure(name: &str, reason: &impl Display) -> Failure {
    in_step(name, format!("{reason:#}").into())
}

pub(crate) fn in_step(name: &str, failure: Failure) -> Failure {
    let name = crate::error::truncated(name, name::MAX_NAME_BYTES);
    failure.with_prefix(&format!("step {name:?}: "))
}

impl ReplayState {
    pub(super) fn new(phase: Phase) -> Self {
        let replay = Self::default();
        replay.set_phase(phase);
        replay
    }

    pub(super) fn phase(&self) -> Phase {
        locked(&self.state).phase
    }

    pub(super) fn set_phase(&self, phase: Phase) {
        locked(&self.state).phase = phase;
    }

    /// Returns the stored pivot, unless the handler has reached it in this attempt.
    pub(super) fn upcoming_pivot(&self) -> Option<StoredPivot> {
        let state = locked(&self.state);
        let entry = state.names.get(state.pivot.as_ref()?)?;
        Some(match entry.stored.front()?.ended_at {
            Some(_) => StoredPivot::Succeeded,
            None => StoredPivot::Unfinished,
        })
    }

    /// Begins a step, if the [rules](super::rules) allow it.
    pub(super) fn start<'s>(
        &'s self,
        name: &'s str,
        call: Call,
        injector: Option<&'s FaultInjector>,
    ) -> Result<StepGuard<'s>, StepError> {
        let state = &mut *locked(&self.state);
        if state.halt.is_some() {
            return Err(StepError::Halted);
        }
        name::check_local(name).map_err(|error| failure(name, &error))?;
        let branch = state.branches.current();
        let is_first_call =
            (state.sequences.start(branch, name, call)).map_err(|reason| failure(name, &reason))?;
        let mut step = StepGuard::new(self, injector, name, call.kind());
        (step.branch, step.is_first_call) = (branch, is_first_call);
        Ok(step)
    }

    pub(super) fn check_can_continue(&self) -> Result<(), String> {
        let state = &mut *locked(&self.state);
        state.check_can_succeed()?;
        state.sequences.check_handler_is_free(None)
    }

    /// Returns the first stored step that unchanged code would have replayed by now.
    pub(super) fn skipped(&self, novelty: Novelty) -> Option<String> {
        let state = locked(&self.state);
        let skipped = state.unreplayed.skipped_by(novelty);
        let compensation = || {
            (state.unreplayed.first_compensation()).filter(|_| state.must_replay_compensations())
        };
        Some(skipped.or_else(compensation)?.1.to_owned())
    }

    pub(super) fn has_reported_success(&self) -> bool {
        locked(&self.state).has_reported_success
    }

    pub(super) fn is_loaded(&self) -> bool {
        locked(&self.state).is_loaded
    }

    /// Loads the stored steps.
    ///
    /// If the list is empty or wasn't read in one snapshot, another worker may have finished the
    /// workflow and deleted its steps. `has_begun` then stays false, which forces a write to verify
    /// the claim before any step runs.
    pub(super) fn load(&self, mut steps: Vec<Step>, is_snapshot: bool) {
        let state = &mut *locked(&self.state);
        // `will_replay` can be called concurrently with a step.
        if std::mem::replace(&mut state.is_loaded, true) {
            return;
        }
        state.has_begun = is_snapshot && !steps.is_empty();
        state.load_unfinished(&mut steps);
        state.fan_ins.extend(unsettled_joins(&steps));
        let pivot = steps.iter().find(|step| step.kind == StepKind::Pivot);
        state.pivot = pivot.map(|step| step.name.clone());
        state.phase = Phase::of(state.phase.state(), pivot.is_some());
        for mut step in steps {
            state.has_gap |= step.number != state.last_number + 1;
            state.last_number = step.number;
            state.suspended_at = state.suspended_at.max(step.suspended_at);
            state.bytes += step.page_bytes();
            state.has_failed_step |= step.ended_at.is_some() && step.was_unsuccessful();
            state.has_cancelled_wait |= step.kind == StepKind::Cancelled;
            // Older code mustn't go on from an inserted compensation, which the step that it undoes has yet to
            // follow. But a gap means that a restart has forgotten steps, which must run before it again.
            let kind = match step.kind {
                StepKind::Compensation if !state.has_gap && is_inserted(&step) => StepKind::Step,
                kind => kind,
            };
            let (number, name) = (step.number, std::mem::take(&mut step.name));
            state.name(&name, called_as(&step)).stored.push_back(step);
            state.unreplayed.add(number, name, kind);
        }
    }

    pub(super) fn has_begun(&self) -> bool {
        locked(&self.state).has_begun
    }

    pub(super) fn confirmed_at(&self) -> Option<Instant> {
        locked(&self.state).confirmed_at
    }

    pub(crate) fn record_write(&self, requested: Instant) {
        let state = &mut *locked(&self.state);
        state.has_begun = true;
        state.confirmed_at = Some(requested);
    }

    pub(super) fn record_completion(&self, step: &StepGuard<'_>, value: Option<&[u8]>) {
        let state = &mut *locked(&self.state);
        state.has_failed_step |= step.kind.is_unsuccessful(value);
        state.has_progressed = true;
        state.unfinished.complete(step.name);
        state.has_open_checkpoint = false;
        state.sequences.finish(step.branch, step.name);
        state.bytes += value.map_or(0, <[u8]>::len);
    }

    pub(super) fn record_final_try(&self, step: &StepGuard<'_>) {
        let state = &mut *locked(&self.state);
        state.has_failed_step = true;
        state.sequences.fail_for_good(step.branch);
    }

    /// Remembers a step's failure if that step now blocks the others.
    pub(super) fn record_failure(&self, name: &str, failure: &Failure) {
        let state = &mut *locked(&self.state);
        state
            .sequences
            .fail(state.branches.current(), name, failure);
    }

    pub(super) fn add_fan_in(&self, id: i64) {
        locked(&self.state).fan_ins.push(id);
    }

    pub(super) fn fan_ins(&self) -> Vec<i64> {
        locked(&self.state).fan_ins.clone()
    }

    pub(crate) fn has_progressed(&self) -> bool {
        locked(&self.state).has_progressed
    }
}

/// Returns the kind that a stored step had before it failed or was cancelled.
fn called_as(step: &Step) -> StepKind {
    match step.kind {
        StepKind::Retry | StepKind::Failed => StepKind::Step,
        StepKind::Cancelled => step.value_as().ok().flatten().unwrap_or(step.kind),
        kind => kind,
    }
}

fn is_inserted(compensation: &Step) -> bool {
    matches!(
        compensation.value_as(),
        Ok(Some(Compensation {
            is_inserted: true,
            ..
        }))
    )
}

impl State {
    fn name(&mut self, name: &str, kind: StepKind) -> &mut NameEntry {
        self.names.entry(name.to_owned()).or_insert(NameEntry {
            kind,
            stored: VecDeque::new(),
            is_used: false,
        })
    }
}

impl<'s> StepGuard<'s> {
    fn new(
        replay: &'s ReplayState,
        injector: Option<&'s FaultInjector>,
        name: &'s str,
        kind: StepKind,
    ) -> Self {
        injector.inspect(|injector| injector.set_step(Some(name)));
        Self {
            replay,
            injector,
            name,
            kind,
            branch: None,
            is_first_call: true,
            fan_in: None,
            failed_tries: 0,
            streak: None,
            next_try_at: None,
            is_cancellable: false,
            is_throttled: false,
            number: None,
            is_unnumbered: false,
        }
    }

    /// Returns what this call would do for the first time, or `None` if it is stored or repeats a name.
    pub(super) fn novelty(&self) -> Option<Novelty> {
        let state = locked(&self.replay.state);
        let is_new = state.names.get(self.name).is_none_or(|known| {
            [known.kind, self.kind] == [StepKind::Signal; 2] && known.stored.is_empty()
        });
        is_new.then_some(match self.kind {
            // A handler that has asked `is_new` hasn't renamed a stored compensation by mistake.
            StepKind::Compensation if !state.is_inserted(self.name) => Novelty::Compensation,
            _ => state.sequences.novelty_of_step(),
        })
    }

    /// Returns the kind of the stored step that this call would replay, if the call has another.
    pub(super) fn former_kind(&self) -> Option<StepKind> {
        let state = locked(&self.replay.state);
        let known = state.names.get(self.name)?;
        (!known.is_used && !known.stored.is_empty() && known.kind != self.kind)
            .then_some(known.kind)
    }

    /// Looks the step up by its name.
    pub(super) fn find(self) -> Result<Lookup<'s>, Failure> {
        let (replay, name, branch) = (self.replay, self.name, self.branch);
        let is_first_call = self.is_first_call;
        let found = self.look_up();
        let is_finished = match &found {
            Ok(Lookup::Completed(_) | Lookup::Failed(_)) => true,
            Ok(Lookup::Open(_)) => false,
            // An error such as a duplicate name recurs on replay, so it needn't block later steps. But
            // which branch gets it can depend on timing.
            Err(_) => is_first_call && branch.is_none(),
        };
        if is_finished {
            locked(&replay.state).sequences.finish(branch, name);
        }
        found
    }

    fn look_up(mut self) -> Result<Lookup<'s>, Failure> {
        let state = &mut *locked(&self.replay.state);
        let refuse = |reason: &str| Err(failure(self.name, &reason));
        let stored = match state.names.get_mut(self.name) {
            Some(known) if known.kind != self.kind => {
                return refuse(&format!(
                    "the run has a {} of this name; steps and waits share their names",
                    known.kind
                ));
            }
            Some(known) if known.is_used && self.kind != StepKind::Signal => {
                return refuse(REPEATED_NAME);
            }
            Some(known) => {
                known.is_used = true;
                known.stored.pop_front()
            }
            None => None,
        };
        if let Some(step) = &stored {
            state.unreplayed.remove(step.number);
        }
        if self.branch.is_some() {
            let number = stored.as_ref().map(|step| step.number);
            (state.branches).note_step(number.unwrap_or(state.last_number + 1));
        }
        let failed_tries = |step: &Step| decode::<FailedTries>(self.name, step.value.as_deref());
        match stored {
            Some(step) if step.kind == StepKind::Cancelled => {
                return Ok(Lookup::Failed(state.cancel(self.name)));
            }
            Some(step) if step.kind == StepKind::Failed => {
                state.sequences.fail_for_good(self.branch);
                return Ok(Lookup::Failed(failed_tries(&step)?.into_failure(self.name)));
            }
            Some(step) if step.kind == StepKind::Retry => {
                self.number = Some(step.number);
                let failed = failed_tries(&step)?;
                self.failed_tries = failed.tries;
                self.streak = failed.since.map(|since| (since, failed.is_polling));
                self.is_cancellable = failed.is_cancellable;
                self.is_throttled = failed.is_throttled;
                self.next_try_at = step.deadline;
                self.branch
                    .inspect(|branch| state.sequences.catch_up(*branch));
            }
            Some(step) if step.ended_at.is_some() => return Ok(Lookup::Completed(step.value)),
            Some(wait) => {
                self.number = Some(wait.number);
                self.fan_in = wait.fan_in;
            }
            None if state.last_number + state.unnumbered >= MAX_STEPS => {
                return refuse(&format!(
                    "a run has at most {MAX_STEPS} steps; use `continue_with` in long loops"
                ));
            }
            None if state.bytes >= MAX_BYTES => {
                return refuse("the values of the run have reached 16 MiB");
            }
            None => {
                state.unnumbered += 1;
                self.is_unnumbered = true;
            }
        }
        Ok(Lookup::Open(self))
    }

    /// Returns whether an earlier call has stored the step as unfinished.
    pub(super) fn is_stored(&self) -> bool {
        self.number.is_some()
    }

    /// Lets the handler call a stored step again in this attempt, after its body has failed.
    pub(super) fn allow_another_call(mut self) {
        let unfinished = Step {
            number: self.number(),
            kind: self.kind,
            ..Step::default()
        };
        let state = &mut *locked(&self.replay.state);
        let entry = state.name(self.name, self.kind);
        entry.is_used = false;
        entry.stored.push_back(unfinished);
    }

    /// Finishes the step without storing it.
    pub(super) fn skip(self) {
        let state = &mut *locked(&self.replay.state);
        state.name(self.name, self.kind).is_used = true;
        state.sequences.finish(self.branch, self.name);
    }

    pub(super) fn open_checkpoint(&self) {
        locked(&self.replay.state).has_open_checkpoint = true;
    }

    /// Fails if an earlier `step_sql` call may still store this step. The engines accept a repeated
    /// save, so any other kind of step would commit its effects on top of that call's.
    pub(super) fn check_no_open_checkpoint(&self) -> Result<(), Failure> {
        if locked(&self.replay.state).has_open_checkpoint {
            let reason = "an earlier `step_sql` call with this name may still commit, so only \
                `step_sql` can repeat it";
            return Err(failure(self.name, &reason));
        }
        Ok(())
    }

    /// Returns the number that the step will get. No other step can start until this one completes,
    /// so a repeated call gets the same number, and only one call's checkpoint can commit.
    pub(super) fn expected_number(&self) -> i64 {
        self.number
            .unwrap_or_else(|| locked(&self.replay.state).last_number + 1)
    }

    /// Returns the step's number, assigning one if needed. The step may be saved from this point
    /// on, so its name is marked as used.
    pub(super) fn number(&mut self) -> i64 {
        *self.number.get_or_insert_with(|| {
            let state = &mut *locked(&self.replay.state);
            state.name(self.name, self.kind).is_used = true;
            state.unnumbered -= i64::from(std::mem::take(&mut self.is_unnumbered));
            state.last_number += 1;
            state.last_number
        })
    }

    /// Drops the guard, but keeps the step's name on subsequent fault injection points.
    pub(super) fn drop_keeping_fault_label(mut self) {
        self.injector = None;
    }
}

impl Drop for StepGuard<'_> {
    fn drop(&mut self) {
        self.injector.inspect(|injector| injector.set_step(None));
        let state = &mut *locked(&self.replay.state);
        state.unnumbered -= i64::from(self.is_unnumbered);
        state.sequences.stop(self.branch);
    }
}
