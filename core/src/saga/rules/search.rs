//! An exhaustive search over one order, which is charged, reserved by a child job and shipped.
//!
//! Any number of crashes, lost replies, deaths, requests, requeues, restarts, deletions and deploys can
//! happen at any point. The model assumes that a handler stops when its lease ends, and that providers
//! honour idempotency keys.

use std::collections::hash_map::{Entry, HashMap};
use std::collections::{HashSet, VecDeque};

use super::{Deletion, Ending, OnClaim, OnCompensation, OnDeletion, OnEnding, Phase, StoredPivot};

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Call {
    AddRefund,
    Charge,
    AddRelease,
    Reserve,
    Sleep,
    LateSleep,
    Pivot,
    RenamedPivot,
    ShipInStep,
    FailForGood,
}
use Call::*;

/// The handler's versions. Each returns `Ok` after its last call.
const HANDLERS: &[&[Call]] = &[
    &[AddRefund, Charge, AddRelease, Reserve, Sleep, Pivot],
    &[LateSleep, AddRefund, Charge, AddRelease, Reserve, Pivot],
    &[AddRefund, Charge, AddRelease, Reserve, Pivot, LateSleep],
    &[AddRefund, Charge, Pivot, AddRelease],
    &[AddRefund, Charge, AddRelease, Reserve, RenamedPivot],
    &[AddRefund, Charge, AddRelease, Reserve, ShipInStep],
    &[AddRefund, Charge, FailForGood],
    &[FailForGood],
    &[],
];

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
enum Job {
    #[default]
    Pending,
    Leased,
    Dead,
    Gone,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct Attempt {
    handler: usize,
    position: usize,
    /// Whether the call's body has passed the check of its claim.
    is_in_body: bool,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Child {
    job: Job,
    is_running: bool,
    has_request: bool,
    /// Whether it has begun a workflow, which a request doesn't keep from running.
    has_steps: bool,
    /// Whether it ended its join, and how.
    succeeded: Option<bool>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Effect {
    is_done: bool,
    is_undone: bool,
    is_compensation_queued: bool,
    is_compensation_dead: bool,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
struct World {
    job: Job,
    phase: Phase,
    /// One bit for each completed [`Call`].
    stored: u16,
    begun_pivot: Option<Call>,
    has_request: bool,
    /// Outlives the job after a deletion.
    is_lease_valid: bool,
    attempt: Option<Attempt>,
    child: Option<Child>,
    compensations_await_child: bool,
    charge: Effect,
    reservation: Effect,
    is_shipped: bool,
    /// Whether one of the two documented mistakes was made.
    is_excused: bool,
}

type Moves = Vec<(&'static str, World)>;

impl World {
    fn has(self, call: Call) -> bool {
        self.stored & 1 << call as u16 != 0
    }

    fn with(mut self, change: impl FnOnce(&mut Self)) -> Self {
        change(&mut self);
        self
    }

    /// Only the job's header and steps survive between attempts.
    fn set_phase(&mut self, phase: Phase) {
        self.phase = Phase::of(phase.state(), self.begun_pivot.is_some());
    }

    fn upcoming_pivot(self, attempt: Attempt) -> Option<StoredPivot> {
        let passed = &HANDLERS[attempt.handler][..attempt.position];
        let pivot = self.begun_pivot.filter(|pivot| !passed.contains(pivot))?;
        Some(match self.has(pivot) {
            true => StoredPivot::Succeeded,
            false => StoredPivot::Unfinished,
        })
    }

    fn is_request_pending(self) -> bool {
        self.has_request && self.phase.hears_requests()
    }

    fn is_child_live(self) -> bool {
        (self.child).is_some_and(|child| matches!(child.job, Job::Pending | Job::Leased))
    }

    fn forward_request(&mut self) {
        if let Some(child) = &mut self.child {
            child.has_request = true;
        }
    }

    fn roll_back(&mut self) {
        self.forward_request();
        self.compensations_await_child = self.is_child_live();
        if self.phase.owes() {
            self.charge.is_compensation_queued = self.has(AddRefund);
            self.reservation.is_compensation_queued = self.has(AddRelease);
        }
        self.set_phase(Phase::RolledBack);
    }

    fn end_attempt(mut self, job: Job) -> Self {
        (self.job, self.attempt, self.is_lease_valid) = (job, None, false);
        self
    }

    fn fail(self, moves: &mut Moves) {
        // Before a death the worker looks for a request, but one can arrive just after that.
        if self.has_request && self.phase.on_ending(Ending::Cancellation) == OnEnding::RollBack {
            self.end(Ending::Cancellation, moves);
        }
        moves.push(("retry", self.end_attempt(Job::Pending)));
        moves.push(("die", self.end_attempt(Job::Dead)));
    }

    fn end(self, ending: Ending, moves: &mut Moves) {
        let job = match ending {
            Ending::Success | Ending::Cancellation => Job::Gone,
            Ending::PermanentFailure | Ending::PivotRefused => Job::Dead,
        };
        match self.phase.on_ending(ending) {
            OnEnding::Accept => moves.push(("end", self.end_attempt(job))),
            OnEnding::Refuse => self.fail(moves),
            OnEnding::RollBack => {
                moves.push(("roll back", self.with(Self::roll_back).end_attempt(job)))
            }
        }
    }

    fn advance(mut self, attempt: Attempt, call: Call) -> Self {
        self.stored |= 1 << call as u16;
        self.attempt = Some(Attempt {
            position: attempt.position + 1,
            is_in_body: false,
            ..attempt
        });
        self
    }

    fn enter_body(mut self, attempt: Attempt) -> Self {
        self.attempt = Some(Attempt {
            is_in_body: true,
            ..attempt
        });
        self
    }

    /// A body can take effect after its job was deleted. Its result is then discarded.
    fn run_body(self, attempt: Attempt, call: Call, moves: &mut Moves) {
        let affected = self.with(|world| match call {
            Charge => world.charge.is_done = true,
            _ => {
                world.is_shipped = true;
                world.is_excused |= call == ShipInStep;
            }
        });
        moves.push(("take effect", affected));
        if self.job != Job::Leased {
            return;
        }
        let mut saved = affected.advance(attempt, call);
        if self.begun_pivot == Some(call) {
            saved.set_phase(Phase::Committed);
        }
        moves.push(("save", saved));
        self.fail(moves);
        match call {
            Pivot | RenamedPivot if !self.is_shipped => self.end(Ending::PivotRefused, moves),
            Charge => self.end(Ending::PermanentFailure, moves),
            _ => {}
        }
    }

    fn run_handler(self, attempt: Attempt, moves: &mut Moves) {
        let call = HANDLERS[attempt.handler].get(attempt.position).copied();
        let call = match call {
            Some(call) if attempt.is_in_body => return self.run_body(attempt, call, moves),
            _ if self.job != Job::Leased => return,
            Some(call) if self.has(call) => {
                return moves.push(("replay", self.advance(attempt, call)));
            }
            Some(call) => call,
            None => return self.end(Ending::Success, moves),
        };
        let is_new_saga_step = match call {
            AddRefund | AddRelease => {
                match self.phase.on_compensation(self.upcoming_pivot(attempt)) {
                    OnCompensation::Store(phase) => Some(Some(phase)),
                    OnCompensation::Refuse => Some(None),
                    OnCompensation::Skip => {
                        let skipped = Self {
                            stored: self.stored,
                            ..self.advance(attempt, call)
                        };
                        return moves.push(("skip", skipped));
                    }
                }
            }
            Pivot | RenamedPivot if self.begun_pivot != Some(call) => {
                Some(self.phase.begin_pivot())
            }
            _ => None,
        };
        match (call, is_new_saga_step) {
            (_, Some(None)) => self.fail(moves),
            (_, Some(_)) if self.is_request_pending() => {
                let mut ended = self.with(Self::roll_back).end_attempt(Job::Gone);
                ended.charge.is_compensation_queued |= call == AddRefund;
                ended.reservation.is_compensation_queued |= call == AddRelease;
                moves.push(("roll back", ended));
            }
            (AddRefund | AddRelease, Some(Some(phase))) => {
                let added = self.with(|world| world.set_phase(phase));
                moves.push(("add", added.advance(attempt, call)));
            }
            (_, Some(Some(phase))) => {
                let mut begun = self.enter_body(attempt);
                begun.begun_pivot = Some(call);
                begun.set_phase(phase);
                moves.push(("begin the pivot", begun));
            }
            (Reserve | Sleep | LateSleep, _) if self.is_request_pending() => {
                self.end(Ending::Cancellation, moves);
            }
            (Sleep | LateSleep, _) => moves.push(("sleep", self.advance(attempt, call))),
            (Reserve, _) => match self.child.map(|child| child.succeeded) {
                None => moves.push((
                    "call",
                    self.with(|world| world.child = Some(Child::default())),
                )),
                Some(Some(true)) => moves.push(("join", self.advance(attempt, call))),
                // The child has failed, or the call has timed out.
                Some(_) => self.end(Ending::PermanentFailure, moves),
            },
            (FailForGood, _) => {
                self.end(Ending::PermanentFailure, moves);
                // Older clean-up code may still return a cancellation that it received long ago.
                if self.phase.owes() {
                    self.end(Ending::Cancellation, moves);
                }
            }
            _ => moves.push(("begin a step", self.enter_body(attempt))),
        }
    }

    fn claim(self, moves: &mut Moves) {
        match self.phase.on_claim(self.has_request) {
            OnClaim::Cancel => moves.push(("dismiss", self.end_attempt(Job::Gone))),
            OnClaim::RollBack => {
                moves.push((
                    "roll back",
                    self.with(Self::roll_back).end_attempt(Job::Gone),
                ));
            }
            OnClaim::Run => moves.extend((0..HANDLERS.len()).map(|handler| {
                let attempt = Attempt {
                    handler,
                    position: 0,
                    is_in_body: false,
                };
                let claimed = Self {
                    job: Job::Leased,
                    is_lease_valid: true,
                    attempt: Some(attempt),
                    ..self
                };
                ("claim", claimed)
            })),
        }
    }

    fn delete(mut self, deletion: Deletion, moves: &mut Moves) {
        match self.phase.on_deletion(deletion) {
            OnDeletion::Keep => return,
            OnDeletion::Delete => {}
            OnDeletion::RollBackFirst => {
                let is_deliberate = deletion == Deletion::Purge;
                self.is_excused |= self.phase == Phase::InDoubt && self.is_shipped && is_deliberate;
                self.roll_back();
            }
        }
        self.job = Job::Gone;
        moves.push(("delete", self));
    }

    /// Restarts from the charge, or from the sleep after the pivot.
    fn restart(self, moves: &mut Moves) {
        let has_child = self.child.is_some_and(|child| child.job != Job::Gone);
        if !has_child && self.phase.may_restart(self.begun_pivot.is_some()) {
            let kept = 1 << AddRefund as u16 | 1 << AddRelease as u16;
            let mut restarted = Self {
                job: Job::Pending,
                begun_pivot: None,
                child: None,
                ..self
            };
            restarted.stored &= kept;
            restarted.set_phase(self.phase);
            moves.push(("restart", restarted));
        }
        if self.has(LateSleep) && self.phase.may_restart(false) {
            let stored = self.stored & !(1 << LateSleep as u16);
            moves.push((
                "restart late",
                Self {
                    job: Job::Pending,
                    stored,
                    ..self
                },
            ));
        }
    }

    fn run_child(self, child: Child, moves: &mut Moves) {
        let to = |job, succeeded: Option<bool>| {
            let succeeded = child.succeeded.or(succeeded);
            let is_running = job == Job::Leased;
            let mut next = self;
            next.child = Some(Child {
                job,
                is_running,
                succeeded,
                ..child
            });
            next.compensations_await_child &= next.is_child_live();
            next
        };
        match child.job {
            Job::Pending if child.has_request && !child.has_steps => {
                moves.push(("cancel the child", to(Job::Gone, Some(false))))
            }
            Job::Pending => moves.push(("claim the child", to(Job::Leased, None))),
            Job::Leased => {
                let reserve = |world: &mut Self| world.reservation.is_done = true;
                let begun = Some(Child {
                    has_steps: true,
                    ..child
                });
                moves.push((
                    "begin the child's steps",
                    self.with(|world| world.child = begun),
                ));
                moves.push(("reserve", self.with(reserve)));
                moves.push(("finish the child", to(Job::Gone, Some(true)).with(reserve)));
                moves.push(("retry the child", to(Job::Pending, None)));
                moves.push(("kill the child", to(Job::Dead, Some(false))));
            }
            Job::Dead if !child.has_steps || Phase::Plain.may_requeue_child(child.has_request) => {
                moves.push(("requeue the child", to(Job::Pending, None)))
            }
            Job::Dead | Job::Gone => {}
        }
    }

    fn compensate(self, moves: &mut Moves) {
        let effects: [fn(&mut Self) -> &mut Effect; 2] =
            [|world| &mut world.reservation, |world| &mut world.charge];
        let mut may_run = !self.is_lease_valid && !self.compensations_await_child;
        for effect in effects {
            let Effect {
                is_done,
                is_compensation_queued,
                is_compensation_dead,
                ..
            } = *effect(&mut self.with(|_| ()));
            let finished = |is_dead: bool| {
                self.with(|world| {
                    let effect = effect(world);
                    effect.is_undone |= is_done && !is_dead;
                    (effect.is_compensation_queued, effect.is_compensation_dead) = (false, is_dead);
                })
            };
            if (is_compensation_queued && may_run) || is_compensation_dead {
                moves.extend([
                    ("compensate", finished(false)),
                    ("kill a compensation", finished(true)),
                ]);
            }
            may_run &= !is_compensation_queued;
        }
    }

    fn moves(self) -> Moves {
        let mut moves = Moves::new();
        if let Some(attempt) = self.attempt {
            self.run_handler(attempt, &mut moves);
            // This also covers a save whose reply is lost.
            moves.push((
                "crash",
                Self {
                    attempt: None,
                    ..self
                },
            ));
        }
        match self.job {
            Job::Pending => {
                self.claim(&mut moves);
                moves.push(("expire", self.end_attempt(Job::Dead)));
                self.delete(Deletion::Cancel, &mut moves);
            }
            Job::Leased => {
                self.fail(&mut moves);
                self.delete(Deletion::Cancel, &mut moves);
            }
            Job::Dead => {
                moves.push(("requeue", self.end_attempt(Job::Pending)));
                self.restart(&mut moves);
                self.delete(Deletion::Purge, &mut moves);
            }
            Job::Gone => moves.push(("end the lease", self.end_attempt(Job::Gone))),
        }
        if self.job != Job::Gone {
            let mut requested = Self {
                has_request: true,
                ..self
            };
            if self.phase.hears_requests() && !self.has(Reserve) {
                requested.forward_request();
            }
            moves.push(("request", requested));
        }
        if let Some(child) = self.child {
            self.run_child(child, &mut moves);
        }
        self.compensate(&mut moves);
        moves
    }

    fn check(self) -> Result<(), &'static str> {
        if self.is_excused {
            return Ok(());
        }
        if self.phase == Phase::RolledBack && self.job == Job::Leased {
            return Err("the handler runs after a rollback");
        }
        for effect in [self.charge, self.reservation] {
            let will_be_undone = effect.is_compensation_queued || effect.is_compensation_dead;
            if self.is_shipped && (effect.is_undone || will_be_undone) {
                return Err("a shipped order is compensated");
            }
            let is_owed = self.job != Job::Gone && self.phase.owes();
            if effect.is_done && !(self.is_shipped || effect.is_undone || will_be_undone || is_owed)
            {
                return Err("an effect is forgotten");
            }
        }
        Ok(())
    }
}

/// Returns every reachable state, and panics with a trace if one is wrong.
fn search() -> HashSet<World> {
    let mut parents = HashMap::from([(World::default(), None)]);
    let mut open = VecDeque::from([World::default()]);
    while let Some(world) = open.pop_front() {
        if let Err(fault) = world.check() {
            let steps = std::iter::successors(parents[&world], |(_, parent)| parents[parent]);
            let mut trace = Vec::from_iter(steps.map(|(name, _): (&str, World)| name));
            trace.reverse();
            panic!("{fault} after {trace:?}: {world:#?}");
        }
        for (name, next) in world.moves() {
            if let Entry::Vacant(entry) = parents.entry(next) {
                entry.insert(Some((name, world)));
                open.push_back(next);
            }
        }
    }
    parents.into_keys().collect()
}

#[test]
fn every_charge_ends_in_a_shipment_or_a_refund() {
    let worlds = search();
    println!("{} states", worlds.len());
    // Rules that refuse everything would be safe too.
    let ended = || (worlds.iter()).filter(|world| world.job == Job::Gone && !world.is_excused);
    assert!(ended().any(|world| world.is_shipped && world.reservation.is_done));
    assert!(ended().any(|world| world.charge.is_undone && world.reservation.is_undone));
    assert!(
        (worlds.iter()).any(|world| world.is_excused && world.is_shipped && world.charge.is_undone)
    );
}

/// The search only finds rules that are unsafe, not those that keep a workflow from ending.
#[test]
fn workflows_end_when_they_safely_can() {
    use Phase::*;

    assert_eq!(Owing.on_claim(true), OnClaim::RollBack);
    assert_eq!(Owing.on_claim(false), OnClaim::Run);
    for ending in [Ending::Cancellation, Ending::PermanentFailure] {
        assert_eq!(Owing.on_ending(ending), OnEnding::RollBack);
    }
    assert_eq!(InDoubt.on_ending(Ending::PivotRefused), OnEnding::RollBack);
    assert_eq!(Committed.on_ending(Ending::Success), OnEnding::Accept);
    assert_eq!(
        Owing.on_deletion(Deletion::Cancel),
        OnDeletion::RollBackFirst
    );
    assert_eq!(
        InDoubt.on_deletion(Deletion::Purge),
        OnDeletion::RollBackFirst
    );
    assert_eq!(RolledBack.on_deletion(Deletion::Purge), OnDeletion::Delete);
    assert_eq!(
        Committed.on_compensation(Some(StoredPivot::Succeeded)),
        OnCompensation::Skip
    );
    assert_eq!(
        InDoubt.on_compensation(Some(StoredPivot::Unfinished)),
        OnCompensation::Store(InDoubt)
    );
    assert!(Owing.may_requeue_child(true) && Plain.may_requeue_child(false));
    assert_eq!(Plain.begin_pivot(), Some(Committed));
    assert_eq!(
        (Phase::of(None, true), Phase::of(None, false)),
        (Committed, Plain)
    );
    assert!(Owing.may_restart(false) && !RolledBack.may_restart(false));
}
