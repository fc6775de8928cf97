//! One attempt in the model: the handler, and what the runner does for it.

use serde_json::{Value, json};

use super::{CLEAN_UP, MAX_TRIES, Method, Spec, Stage, World};
use crate::engine::{BranchId, Step, StepKind};
use crate::operate::restart::stored_failure::with_unfinished_step;
use crate::worker::Failure;
use crate::worker::workflow::in_step;
use crate::worker::workflow::rules::order::renumbered;
use crate::worker::workflow::rules::strict::{Novelty, Unreplayed};
use crate::worker::workflow::rules::{AllEnding, Call, NextTry, Sequences};

#[derive(Debug, Clone)]
pub(super) enum Halt {
    Suspend,
    Shutdown,
    RollBack,
    Crash,
    Checked,
    Error(&'static str),
    Violation(String),
}

/// What a call returns to the handler, unless it halts.
type Returned = Result<Result<(), Failure>, Halt>;

/// How far a step has got.
enum Progress {
    Running,
    Returned(Result<(), Failure>),
    /// Its branch, or the handler, is dropped.
    Stopped,
}

pub(super) struct Attempt<'w> {
    world: &'w mut World,
    sequences: Sequences,
    unreplayed: Unreplayed,
    halt: Option<Halt>,
    checks_branches: bool,
    has_unstored_failure: bool,
}

fn violation<T>(text: &str) -> Result<T, Halt> {
    Err(Halt::Violation(text.to_owned()))
}

impl<'w> Attempt<'w> {
    pub(super) fn new(world: &'w mut World, checks_branches: bool) -> Self {
        let mut unreplayed = Unreplayed::default();
        for step in world.steps.values() {
            unreplayed.add(step.number, step.name.clone(), step.kind);
        }
        Self {
            world,
            sequences: Sequences::default(),
            unreplayed,
            halt: None,
            checks_branches,
            has_unstored_failure: false,
        }
    }

    pub(super) fn run(mut self) -> Returned {
        let Err(failure) = self.handler()? else {
            self.check_strict(Novelty::Other)?;
            return Ok(Ok(()));
        };
        let failure = self.sequences.failure_of_handler(failure);
        Ok(Err(match self.sequences.unfinished().first() {
            Some(name) => failure.map_message(|error| with_unfinished_step(error, name)),
            None => failure,
        }))
    }

    /// Tries to clean up after any error, so it relies on the rules to refuse that when a replay could differ.
    fn handler(&mut self) -> Returned {
        for (position, stage) in self.world.stages.clone().into_iter().enumerate() {
            let result = match stage {
                Stage::Step(spec) => self.step(&spec)?.or_else(|error| {
                    if spec.ignores_error {
                        Ok(())
                    } else {
                        Err(error)
                    }
                }),
                Stage::Child(name) => self.marker(&name, Call::Join)?,
                Stage::Compensation(name) => self.marker(&name, Call::Compensation)?,
                Stage::All { limit, branches } => self.all(position, limit, &branches)?,
            };
            if let Err(error) = result {
                let cleaned_up = match self.world.is_saga {
                    true => self
                        .sequences
                        .check_handler_is_free(None)
                        .map_err(|_| error.clone()),
                    false => self.step(&Spec {
                        name: CLEAN_UP.into(),
                        method: Method::Step,
                        ignores_error: false,
                    })?,
                };
                return Ok(cleaned_up.and(Err(Failure::permanent(error))));
            }
        }
        match self.world.is_saga {
            true => self.marker("pivot", Call::Pivot),
            false => Ok(self
                .sequences
                .check_handler_is_free(None)
                .map_err(Failure::from)),
        }
    }

    fn step(&mut self, spec: &Spec) -> Returned {
        let mut progress = self.begin(None, spec)?;
        if matches!(progress, Progress::Running) {
            progress = self.complete(None, spec)?;
        }
        match progress {
            Progress::Returned(result) => Ok(result),
            _ => Err(self.halt.clone().unwrap_or(Halt::Suspend)),
        }
    }

    /// Calls a join, a compensation or the pivot.
    fn marker(&mut self, name: &str, call: Call) -> Returned {
        if let Err(reason) = self.sequences.start(None, name, call) {
            return Ok(Err(reason.into()));
        }
        let mut step = self.look_up(name, None, call)?;
        self.check_not_renamed(name)?;
        if step.number == 0 && call != Call::Join && self.world.has_request {
            return Err(Halt::RollBack);
        }
        if step.ended_at.is_none() {
            if call == Call::Join && (step.number == 0 || self.world.happens(2)) {
                self.save(step);
                return Err(self.halt.clone().unwrap_or(Halt::Suspend));
            }
            let has_died = call == Call::Join && self.world.happens(3);
            step.value = Some(
                if has_died {
                    &br#"{"Err":0}"#[..]
                } else {
                    br#"{"Ok":0}"#
                }
                .to_vec(),
            );
            step.ended_at = Some(self.world.now);
            self.save(step.clone());
        }
        self.sequences.finish(None, name);
        self.sequences.stop(None);
        self.halt.clone().map_or(Ok(()), Err)?;
        Ok(if step.was_unsuccessful() {
            Err("the child job died".into())
        } else {
            Ok(())
        })
    }

    /// Advances a random branch until none is left, or the attempt has halted and no step is running.
    fn all(&mut self, stage: usize, limit: usize, branches: &[Vec<Spec>]) -> Returned {
        let number = match self.sequences.begin_all(None, branches.len()) {
            Ok(number) => number,
            Err(reason) => return Ok(Err(reason.into())),
        };
        let mut is_refused = false;
        let mut queued = 0..branches.len();
        // Each branch's position, its current step, and whether that is running.
        let mut started: Vec<(usize, usize, bool)> = Vec::new();
        while self.halt.is_none() || self.sequences.has_running_branch() {
            let places = self
                .sequences
                .places(limit, self.world.is_saga, &self.unreplayed);
            let next = queued.by_ref().take(places.saturating_sub(started.len()));
            if is_refused && next.len() > 0 {
                return violation("a saga started a branch after a refusal");
            }
            started.extend(next.map(|position| (position, 0, false)));
            if started.is_empty() {
                break;
            }
            let (position, index, is_running) =
                started.swap_remove(self.world.rng.usize(..started.len()));
            let branch = BranchId(number, position);
            let Some(spec) = branches[position].get(index) else {
                self.sequences.end_branch(branch, Ok(()));
                continue;
            };
            if is_running && self.halt.is_some() {
                self.world.seen.insert("a halt waited for a step");
            }
            let advance = if is_running {
                Self::complete
            } else {
                Self::begin
            };
            match advance(self, Some(branch), spec)? {
                Progress::Running => started.push((position, index, true)),
                Progress::Returned(Err(error)) if !spec.ignores_error => {
                    is_refused |= self.world.is_saga && error.is_permanent();
                    self.sequences.end_branch(branch, Err(error));
                }
                Progress::Returned(_) => started.push((position, index + 1, false)),
                Progress::Stopped => {}
            }
        }
        if started.iter().any(|(_, _, is_running)| *is_running) {
            return violation("a running body was dropped");
        }
        if self.halt.is_none() {
            self.move_failures_last()?;
        }
        let returned = self.end_all(stage, &branches[..queued.start]);
        match returned {
            _ if queued.is_empty() => {}
            Ok(_) if !self.has_unstored_failure => return violation("a branch never ran"),
            Err(Halt::Suspend) => _ = self.world.seen.insert("a throttled branch kept its place"),
            _ => {}
        }
        returned
    }

    fn move_failures_last(&mut self) -> Result<(), Halt> {
        // The write can fail.
        let positions = self.sequences.steps_to_sort(&self.unreplayed);
        let Some(positions) = positions.filter(|_| !self.world.happens(8)) else {
            return Ok(());
        };
        let history = |world: &World| Vec::from_iter(world.steps.values().cloned());
        let by_branch = |mut steps: Vec<Step>| {
            steps.sort_by_key(|step| positions.get(&step.name));
            Vec::from_iter(steps.into_iter().map(|step| step.name))
        };
        let before = history(self.world);
        for step in renumbered(before.clone(), positions) {
            self.world.seen.insert("a failure was moved");
            self.world.steps.insert(step.number, step);
        }
        if by_branch(before) != by_branch(history(self.world)) {
            return violation("a branch's steps were lost or reordered");
        } else if !renumbered(history(self.world), positions).is_empty() {
            return violation("a replay would move steps again");
        }
        Ok(())
    }

    fn end_all(&mut self, stage: usize, branches: &[Vec<Spec>]) -> Returned {
        let stored = (branches.iter().flatten()).filter_map(|spec| self.world.step(&spec.name));
        let retries = stored.filter(|step| step.kind == StepKind::Retry);
        let earliest = retries.filter_map(|step| step.deadline).min();
        match self.sequences.end_all(self.halt.is_some()) {
            AllEnding::Halted => Err(self.halt.clone().unwrap()),
            AllEnding::Checked(_) => self.check_strict(Novelty::Other).and(Err(Halt::Checked)),
            AllEnding::Unfinished(failure) => Ok(Err(failure)),
            _ if self.has_unstored_failure => violation("a failed step was ignored"),
            AllEnding::Suspend(next) if Some(next.at) == earliest => Err(Halt::Suspend),
            _ if earliest.is_some() => violation("a try was forgotten"),
            AllEnding::Suspend(_) => violation("it was suspended without a try"),
            AllEnding::Finished(result) => match self.world.results.insert(stage, result.clone()) {
                Some(earlier) if earlier != result => violation("a replay got another result"),
                _ => Ok(result),
            },
        }
    }

    fn begin(&mut self, branch: Option<BranchId>, spec: &Spec) -> Result<Progress, Halt> {
        self.disturb()?;
        if self.halt.is_some() {
            return Ok(Progress::Stopped);
        }
        if let Err(reason) = self.sequences.start(branch, &spec.name, Call::Step) {
            return Ok(Progress::Returned(Err(in_step(&spec.name, reason.into()))));
        }
        let step = self.look_up(&spec.name, branch, Call::Step)?;
        let progress = if step.ended_at.is_some() {
            self.returned(branch, &step)
        } else if self.checks_branches
            && self
                .sequences
                .must_await_check(step.number != 0, &self.unreplayed)
        {
            Progress::Stopped
        } else if step.kind == StepKind::Retry && self.world.must_roll_back() {
            self.stop(Halt::RollBack)
        } else if step.deadline > Some(self.world.now) {
            self.await_try(branch, &step);
            Progress::Stopped
        } else if self.world.happens(25) {
            self.stop(Halt::Shutdown)
        } else {
            self.check_not_renamed(&spec.name)?;
            return Ok(Progress::Running);
        };
        self.sequences.stop(branch);
        Ok(progress)
    }

    /// Runs a step's body, and stores its result.
    fn complete(&mut self, branch: Option<BranchId>, spec: &Spec) -> Result<Progress, Halt> {
        let mut step = self.stored_or_new(&spec.name, Call::Step);
        let has_failed = self.world.happens(3);
        let is_permanent = has_failed && self.world.happens(5);
        let is_throttled = has_failed && self.world.happens(3);
        let has_lost_reply =
            has_failed && !is_permanent && spec.method != Method::StepTx && self.world.happens(2);
        if !has_failed || has_lost_reply {
            self.take_effect(&spec.name)?;
        }
        self.disturb()?;
        let tries = 1 + step
            .value_as::<Value>()
            .unwrap()
            .map_or(0, |value| value["tries"].as_i64().unwrap());
        step.value = Some(
            json!({ "tries": tries, "branch": branch, "is_throttled": is_throttled })
                .to_string()
                .into_bytes(),
        );
        let progress = if has_failed && spec.method != Method::TryStep {
            let failure = in_step(&spec.name, "503".into());
            let failure = if is_permanent {
                Failure::permanent(failure)
            } else if is_throttled {
                Failure::retry_after(crate::times::SECOND, failure)
            } else {
                failure
            };
            self.sequences.fail(branch, &spec.name, &failure);
            self.has_unstored_failure = true;
            Progress::Returned(Err(failure))
        } else if has_failed && !is_permanent && tries < MAX_TRIES {
            (step.kind, step.deadline) = (
                StepKind::Retry,
                Some(self.world.now + self.world.rng.i64(1..4)),
            );
            let step = self.save(step);
            self.await_try(branch, &step);
            Progress::Stopped
        } else {
            step.kind = if has_failed {
                StepKind::Failed
            } else {
                StepKind::Step
            };
            step.ended_at = Some(self.world.now);
            let step = self.save(step);
            match self.halt {
                Some(Halt::Error(_)) => Progress::Stopped,
                _ => self.returned(branch, &step),
            }
        };
        self.sequences.stop(branch);
        Ok(progress)
    }

    fn take_effect(&mut self, name: &str) -> Result<(), Halt> {
        let world = &mut *self.world;
        if name == CLEAN_UP {
            let is_undone = |step: &&Step| step.kind == StepKind::Step;
            world.undone.extend(
                world
                    .steps
                    .values()
                    .filter(is_undone)
                    .map(|step| step.name.clone()),
            );
            world.has_cleaned_up = true;
            world.seen.insert("the clean-up ran");
        } else if world.has_cleaned_up {
            return violation("a step took effect after the clean-up");
        }
        Ok(())
    }

    fn disturb(&mut self) -> Result<(), Halt> {
        self.world.has_request |= self.world.is_saga && self.world.happens(60);
        self.world.is_deleted |= self.world.happens(200);
        if self.world.happens(40) {
            Err(Halt::Crash)
        } else {
            Ok(())
        }
    }

    fn stop(&mut self, halt: Halt) -> Progress {
        self.halt.get_or_insert(halt);
        Progress::Stopped
    }

    fn returned(&mut self, branch: Option<BranchId>, step: &Step) -> Progress {
        self.sequences.finish(branch, &step.name);
        Progress::Returned(match step.kind {
            StepKind::Failed => {
                self.sequences.fail_for_good(branch);
                Err(in_step(&step.name, "503".into()))
            }
            _ => Ok(()),
        })
    }

    fn await_try(&mut self, branch: Option<BranchId>, step: &Step) {
        let (at, number, name) = (step.deadline.unwrap(), step.number, step.name.clone());
        let is_throttled = step.value_as::<Value>().unwrap().unwrap()["is_throttled"] == true;
        if let Some(branch) = branch {
            self.sequences
                .await_try(branch, NextTry { at, number, name }, is_throttled);
        }
    }

    /// A new step has the number 0.
    fn stored_or_new(&self, name: &str, call: Call) -> Step {
        let new = || Step {
            name: name.into(),
            kind: call.kind(),
            ..Step::default()
        };
        self.world.step(name).cloned().unwrap_or_else(new)
    }

    fn look_up(&mut self, name: &str, branch: Option<BranchId>, call: Call) -> Result<Step, Halt> {
        let step = self.stored_or_new(name, call);
        self.unreplayed.remove(step.number);
        if let Some(branch) = branch.filter(|_| step.ended_at.is_none()) {
            self.sequences.catch_up(branch);
        }
        if step.number == 0 {
            self.check_strict(match call {
                Call::Compensation => Novelty::Compensation,
                _ => self.sequences.novelty_of_step(),
            })?;
        }
        Ok(step)
    }

    fn check_not_renamed(&self, name: &str) -> Result<(), Halt> {
        match &self.world.renamed {
            Some((new, _)) if new == name => violation("a renamed step ran again"),
            _ => Ok(()),
        }
    }

    fn check_strict(&mut self, novelty: Novelty) -> Result<(), Halt> {
        match (self.unreplayed.skipped_by(novelty), &self.world.renamed) {
            (None, _) => Ok(()),
            (Some(_), None) => violation("unchanged code was refused"),
            (Some(_), Some(_)) => {
                self.world.seen.insert("a rename was refused");
                Err(Halt::Error("the handler has changed"))
            }
        }
    }

    /// Numbers and stores a step. The write can fail, before or after it has committed.
    fn save(&mut self, mut step: Step) -> Step {
        let world = &mut *self.world;
        if step.number == 0 {
            step.number = world.steps.last_key_value().map_or(1, |(last, _)| last + 1);
        }
        let has_failed = world.is_deleted || world.happens(25);
        if !has_failed || !world.is_deleted && world.rng.bool() {
            world.steps.insert(step.number, step.clone());
        }
        if has_failed {
            self.stop(Halt::Error("the database failed"));
        }
        step
    }
}
