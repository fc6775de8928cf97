//! A seeded search over random workflows and the orders in which their branches advance.
//!
//! Calls and saves can fail, be throttled, fail permanently or lose their replies. The worker can
//! crash or shut down, children can die, and an operator can request a cancellation, delete the
//! workflow, requeue it, restart it or deploy a renamed step. The model stands in for the runner
//! and the engine, but uses the real rules, including those of restarts.
//!
//! `ALKSTORE_SEED` sets the first seed, and `ALKSTORE_SIZE` the number of workflows.

mod attempt;

use std::collections::{BTreeMap, BTreeSet, HashMap};

use fastrand::Rng;

use crate::engine::{Job, JobError, JobState, Step, StepKind};
use crate::operate::restart::compensation;
use crate::worker::Failure;
use attempt::{Attempt, Halt};

const DEFAULT_SEEDS: u64 = 3_000;
/// From this attempt on nothing goes wrong, so the workflow must end.
const CALM_FROM: i64 = 30;
const MAX_TRIES: i64 = 3;
/// The step in which a handler that isn't a saga undoes its completed steps.
const CLEAN_UP: &str = "undo";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Method {
    Step,
    TryStep,
    StepTx,
}

#[derive(Debug, Clone)]
struct Spec {
    name: String,
    method: Method,
    /// Whether the handler carries on after this step's error.
    ignores_error: bool,
}

#[derive(Debug, Clone)]
enum Stage {
    Step(Spec),
    Child(String),
    Compensation(String),
    All {
        limit: usize,
        branches: Vec<Vec<Spec>>,
    },
}

#[derive(Debug, Default)]
struct World {
    rng: Rng,
    stages: Vec<Stage>,
    is_saga: bool,
    now: i64,
    steps: BTreeMap<i64, Step>,
    errors: Vec<JobError>,
    has_request: bool,
    is_deleted: bool,
    /// The steps that the clean-up has undone. A repeat has no effect, because providers ignore a repeated key.
    undone: BTreeSet<String>,
    /// What each `all` has returned since the last restart.
    results: HashMap<usize, Result<(), Failure>>,
    has_cleaned_up: bool,
    /// The new name of a stored step that a deploy has renamed, and the code before that.
    renamed: Option<(String, Vec<Stage>)>,
    /// The interesting things that have happened.
    seen: BTreeSet<&'static str>,
}

#[test]
fn search() {
    let seeds = crate::dials::seeds(0, DEFAULT_SEEDS, 200_000);
    let mut seen = BTreeSet::new();
    for seed in seeds.clone() {
        let mut world = World::new(seed);
        if let Err(violation) = world.run() {
            panic!("seed {seed}: {violation}\n{world:?}");
        }
        seen.append(&mut world.seen);
    }
    let expected = [
        "a check found no rename",
        "a failure was moved",
        "a halt waited for a step",
        "a rename was refused",
        "a restart had no risk",
        "a rollback",
        "a saga's restart",
        "a success",
        "a throttled branch kept its place",
        "the clean-up ran",
        "the workflow was deleted",
    ];
    // Other seeds may miss a rare situation.
    if seeds.start == 0 && seeds.end >= DEFAULT_SEEDS {
        assert_eq!(Vec::from_iter(seen), expected);
    }
}

impl World {
    fn new(seed: u64) -> Self {
        let mut rng = Rng::with_seed(seed);
        let is_saga = rng.bool();
        let mut names = (0..).map(|number| format!("s{number}"));
        let mut spec = |rng: &mut Rng| Spec {
            name: names.next().unwrap(),
            method: [
                Method::Step,
                Method::TryStep,
                Method::TryStep,
                Method::StepTx,
            ][rng.usize(..4)],
            ignores_error: rng.u8(..4) == 0,
        };
        let mut stages = Vec::new();
        for number in 0..rng.usize(1..4) {
            stages.extend(is_saga.then(|| Stage::Compensation(format!("undo {number}"))));
            stages.push(match rng.u8(..5) {
                0 => Stage::Step(spec(&mut rng)),
                1 => Stage::Child(format!("child {number}")),
                _ => {
                    let mut branches = vec![Vec::new(); rng.usize(2..5)];
                    for branch in &mut branches {
                        branch.resize_with(rng.usize(1..3), || spec(&mut rng));
                    }
                    let limit = rng.usize(1..5);
                    Stage::All { limit, branches }
                }
            });
        }
        Self {
            rng,
            stages,
            is_saga,
            ..Self::default()
        }
    }

    fn happens(&mut self, one_in: u32) -> bool {
        self.now < CALM_FROM && self.rng.u32(..one_in) == 0
    }

    fn step(&self, name: &str) -> Option<&Step> {
        self.steps.values().find(|step| step.name == name)
    }

    fn must_roll_back(&self) -> bool {
        let has = |kind| self.steps.values().any(|step| step.kind == kind);
        self.has_request && has(StepKind::Compensation) && !has(StepKind::Pivot)
    }

    /// Runs attempts, one each second, until the workflow has ended.
    fn run(&mut self) -> Result<(), String> {
        while self.now < 4 * CALM_FROM {
            self.now += 1;
            self.deploy();
            let mut result = match self.must_roll_back() {
                true => Err(Halt::RollBack),
                false => Attempt::new(self, true).run(),
            };
            if matches!(result, Err(Halt::Checked)) {
                self.seen.insert("a check found no rename");
                result = Attempt::new(self, false).run();
            }
            let error = match result {
                Err(Halt::Violation(violation)) => return Err(violation),
                Err(Halt::Checked) => return Err("the check was repeated".into()),
                _ if self.is_deleted => return self.end("the workflow was deleted"),
                Ok(Ok(())) if !self.undone.is_empty() => {
                    return Err("it succeeded after its clean-up".into());
                }
                Ok(Ok(())) => return self.end("a success"),
                Err(Halt::RollBack) => return self.end("a rollback"),
                Ok(Err(failure)) if failure.is_permanent() && self.is_saga => {
                    return self.end("a rollback");
                }
                Err(Halt::Suspend | Halt::Shutdown) => continue,
                Err(Halt::Crash) => JobError::LEASE_EXPIRED.into(),
                Err(Halt::Error(error)) => error.into(),
                Ok(Err(failure)) => failure,
            };
            let (at, message) = (self.now, error.to_string());
            self.errors.push(JobError {
                at,
                message,
                ..JobError::default()
            });
            // A dead workflow is requeued, unless that would only replay its failure.
            let has_died = error.is_permanent() || self.happens(4);
            if has_died && !self.restart() && error.is_permanent() {
                return Ok(());
            }
        }
        Err("the workflow never ends".into())
    }

    fn end(&mut self, how: &'static str) -> Result<(), String> {
        self.seen.insert(how);
        Ok(())
    }

    /// Reverts a rename, or renames a stored step.
    fn deploy(&mut self) {
        if let Some((_, stages)) = self.renamed.take() {
            self.stages = stages;
        } else if self.happens(6) {
            let (before, position) = (self.stages.clone(), self.rng.usize(..self.stages.len()));
            let name = match &mut self.stages[position] {
                Stage::Step(Spec { name, .. }) | Stage::Child(name) | Stage::Compensation(name) => {
                    name
                }
                Stage::All { branches, .. } => {
                    let branch = self.rng.choice(branches).unwrap();
                    &mut self.rng.choice(branch).unwrap().name
                }
            };
            if self.steps.values().any(|step| step.name == *name) {
                name.push('\'');
                self.renamed = Some((name.clone(), before));
            }
        }
    }

    /// Restarts from a random step, unless the plan warns that steps may have been undone.
    fn restart(&mut self) -> bool {
        if self.steps.is_empty() || !self.happens(1) {
            return false;
        }
        let mut kept = Vec::from_iter(self.steps.values().cloned());
        let mut forgotten = kept.split_off(self.rng.usize(..kept.len()));
        forgotten.retain(|step| step.kind != StepKind::Compensation);
        let mut job = Job::new(1, "queue", Vec::new());
        (job.state, job.errors) = (JobState::Dead, self.errors.clone());
        job.last_error = self.errors.last().map(|last| last.message.clone());
        let forgets_pivot = forgotten.iter().any(|step| step.kind == StepKind::Pivot);
        if forgets_pivot || compensation(&job, &kept, &forgotten).is_some() {
            return false;
        }
        self.steps.retain(|_, step| !forgotten.contains(step));
        self.results.clear();
        self.has_cleaned_up = false;
        self.seen.insert(if self.is_saga {
            "a saga's restart"
        } else {
            "a restart had no risk"
        });
        true
    }
}
