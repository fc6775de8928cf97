//! Inserts, removes or renames a step of a random saga with the guide's guard, and later deletes the guard.
//!
//! Releases overlap and are reverted. Orders keep arriving and calls fail, so each deploy meets
//! workflows that are new, waiting, retrying, dead or just repaired. Only the original code may be
//! refused, no effect may repeat, and every order must ship.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use alkstore::engine::locked;
use alkstore::testing::Clock;
use alkstore::worker::{Attempt, StepRetry};
use alkstore::{BoxedStore, DAY, HOUR, JobError, JobState, MINUTE, QueueOpts, SignalName};
use fastrand::Rng;

use super::{Jobs, repair};
use crate::Result;
use crate::databases::SqliteDatabase;
use crate::world::Api;

/// The saga's stages, which are followed by the pivot.
const NAMES: [&str; 4] = ["a", "b", "c", "d"];
const PIVOT: &str = "ship";
const NEW_NAME: &str = "renamed";
const LOST_RESPONSE: &str = "the response was lost";
/// Without faults, a workflow ends well within this many ticks.
const MAX_TICKS: usize = 10;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    Step,
    TryStep,
    Branches,
    Sleep,
    Signal,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Change {
    Insert,
    Remove,
    Rename,
    /// The negative control: release 1 removes a step by emptying its body.
    EmptyBody,
}

#[derive(Debug, Clone, Copy)]
struct Plan {
    stages: [Stage; NAMES.len()],
    change: Change,
    /// The index of the stage that changes.
    target: usize,
}

impl Plan {
    /// Returns the names that a stage stores, if it is called `name`.
    fn steps(&self, index: usize, name: &str) -> Vec<String> {
        match self.stages.get(index) {
            Some(Stage::Branches) => vec![format!("{name} 0"), format!("{name} 1")],
            _ => vec![name.to_owned()],
        }
    }

    fn original_steps(&self, index: usize) -> Vec<String> {
        self.steps(index, NAMES.get(index).unwrap_or(&PIVOT))
    }
}

#[derive(Default)]
struct Provider {
    /// The idempotency key of each order's effects, and whether the caller got a response.
    effects: BTreeMap<(u64, String), (String, bool)>,
    repeats: Vec<String>,
}

/// The workers' state during one tick.
#[derive(Clone)]
struct Fleet {
    plan: Plan,
    /// Each attempt runs on one of these. Release 0 is the original code, 1 has the guard, and 2 no longer has it.
    releases: [u8; 2],
    has_faults: bool,
    seed: u64,
    refunds: Jobs,
    provider: Arc<Mutex<Provider>>,
}

fn call(run: &Attempt<Fleet>, order: u64, effect: &str) -> Result<u64> {
    // The order in which branches run must not affect which call fails.
    let seed = effect
        .bytes()
        .fold(order, |hash, byte| hash * 256 + u64::from(byte));
    let is_lost = run.state.has_faults && Rng::with_seed(run.state.seed ^ seed).u8(..5) < 2;
    let (mut provider, key) = (locked(&run.state.provider), run.step_key(effect));
    let earlier = provider
        .effects
        .insert((order, effect.to_owned()), (key.clone(), !is_lost));
    if earlier.is_some_and(|(first_key, was_answered)| was_answered || first_key != key) {
        provider
            .repeats
            .push(format!("order {order} repeated {effect:?}"));
    }
    if is_lost {
        Err(LOST_RESPONSE.into())
    } else {
        Ok(order)
    }
}

async fn run_stage(
    run: &mut Attempt<Fleet>,
    order: u64,
    index: usize,
    name: &'static str,
) -> Result {
    let effect = NAMES[index];
    match run.state.plan.stages[index] {
        Stage::Step => _ = run.step(name, async || call(run, order, effect)).await?,
        Stage::TryStep => {
            let retry = StepRetry::attempts(2).backoff(MINUTE);
            run.try_step(name, retry, async || call(run, order, effect))
                .await??;
        }
        Stage::Branches => {
            let branches = (0..2).map(async |item| {
                run.step(&format!("{name} {item}"), async || {
                    call(run, order, &format!("{effect} {item}"))
                })
                .await
            });
            run.all_of(2, branches).await?;
        }
        Stage::Sleep => run.sleep(name, 2 * HOUR).await?,
        Stage::Signal => {
            _ = run
                .receive(SignalName::<bool>::new(name), 9 * DAY)
                .await?
                .ok_or("no signal")?
        }
    }
    Ok(())
}

async fn will_replay_any(run: &Attempt<Fleet>, names: &[String]) -> Result<bool> {
    for name in names {
        if run.will_replay(name).await? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns the name under which a release runs the changed stage, if it does.
async fn guard(run: &Attempt<Fleet>, release: u8) -> Result<Option<&'static str>> {
    let plan = run.state.plan;
    let (name, own) = (NAMES[plan.target], plan.original_steps(plan.target));
    let is_inserted = plan.change == Change::Insert;
    Ok(match (plan.change, release) {
        (_, 0) => (!is_inserted).then_some(name),
        (Change::Insert, _) => {
            // `all` doesn't always store the same step first, so an empty one precedes it.
            let has_branches = plan.stages[plan.target] == Stage::Branches;
            let is_new = release == 2 || run.is_new(name).await?;
            if is_new && has_branches {
                run.step(name, async || Ok(())).await?;
            }
            is_new.then_some(name)
        }
        (Change::EmptyBody, 1) => {
            run.step(name, async || Ok(serde_json::Value::Null)).await?;
            None
        }
        (_, 1) if will_replay_any(run, &own).await? => Some(name),
        (Change::Rename, _) => Some(NEW_NAME),
        _ => None,
    })
}

async fn checkout(mut run: Attempt<Fleet>, order: u64) -> Result {
    let release = run.state.releases[Rng::with_seed(run.state.seed ^ order).usize(..2)];
    run.add_compensation("refund", run.state.refunds.job(&order))
        .await?;
    for (index, name) in NAMES.into_iter().enumerate() {
        let name = if index == run.state.plan.target {
            guard(&run, release).await?
        } else {
            Some(name)
        };
        if let Some(name) = name {
            run_stage(&mut run, order, index, name).await?;
        }
    }
    run.point_of_no_return(PIVOT, async || call(&run, order, PIVOT))
        .await
        .map(drop)
}

struct Rollout<'a> {
    store: &'a BoxedStore,
    clock: &'a Clock,
    rng: &'a mut Rng,
    orders: Jobs,
    fleet: Fleet,
    /// The orders' workflow ids, oldest first.
    sent: Vec<i64>,
    /// How many of those have been sent their signals.
    signalled: usize,
    problems: Vec<String>,
}

impl Rollout<'_> {
    /// Lets an hour pass, which ends every backoff.
    async fn tick(&mut self, releases: [u8; 2], has_new_order: bool) -> Result {
        let plan = self.fleet.plan;
        self.clock.advance(HOUR);
        if !self.fleet.has_faults || self.rng.u8(..3) == 0 {
            for dead in self.orders.jobs(JobState::Dead, None, 100).await?.jobs {
                repair(&self.orders, &dead).await?;
            }
            self.send_signals(plan).await?;
        }
        if has_new_order {
            self.sent
                .push(self.orders.job(&(self.sent.len() as u64)).send().await?);
        }
        let fleet = Fleet {
            releases,
            seed: self.rng.u64(..),
            ..self.fleet.clone()
        };
        let slots = self.orders.slots(4).run_limit(MINUTE);
        let worker = self.store.worker("shop", fleet).handle(slots, checkout);
        for failure in worker.drain_now().await?.failures {
            let is_outdated =
                releases.contains(&0) && failure.error.contains(JobError::REFUSED_CHANGE);
            if !(is_outdated || failure.error.contains(LOST_RESPONSE)) {
                self.problems
                    .push(format!("releases {releases:?}: {failure:?}"));
            }
        }
        Ok(())
    }

    async fn send_signals(&mut self, plan: Plan) -> Result {
        let renamed =
            (plan.change == Change::Rename).then_some((plan.stages[plan.target], NEW_NAME));
        let stages = plan.stages.into_iter().zip(NAMES).chain(renamed);
        for (_, name) in stages.filter(|(stage, _)| *stage == Stage::Signal) {
            for &id in &self.sent[self.signalled..] {
                self.orders.workflow(id).signal_untyped(name, &true).await?;
            }
        }
        self.signalled = self.sent.len();
        Ok(())
    }

    /// Deploys a release, reverts it and deploys it again.
    async fn deploy(&mut self, new: u8) -> Result {
        let old = new - 1;
        self.fleet.has_faults = true;
        for releases in [[old, old], [old, new], [new, new], [old, old], [old, new]] {
            self.tick(releases, true).await?;
        }
        self.fleet.has_faults = false;
        Ok(())
    }

    /// Ticks until no live or dead workflow has stored steps that match, and returns whether that happened.
    async fn wait_for_none(
        &mut self,
        release: u8,
        matches: impl Fn(&[String]) -> bool,
    ) -> Result<bool> {
        for _ in 0..MAX_TICKS {
            let mut is_found = false;
            for state in [JobState::Pending, JobState::Waiting, JobState::Dead] {
                for job in self.orders.jobs(state, None, 100).await?.jobs {
                    let steps = self.store.steps(&job).await?;
                    is_found |= matches(&Vec::from_iter(steps.into_iter().map(|step| step.name)));
                }
            }
            if !is_found {
                return Ok(true);
            }
            self.tick([release; 2], release < 2).await?;
        }
        Ok(false)
    }

    async fn run(&mut self) -> Result {
        let plan = self.fleet.plan;
        self.deploy(1).await?;
        let is_old = |stored: &[String]| {
            let has = |index| {
                plan.original_steps(index)
                    .iter()
                    .any(|name| stored.contains(name))
            };
            match plan.change {
                Change::Insert => has(plan.target + 1) && !has(plan.target),
                _ => has(plan.target),
            }
        };
        if !self.wait_for_none(1, is_old).await? {
            self.problems.push("the guard can never be deleted".into());
            return Ok(());
        }
        self.deploy(2).await?;
        if !self.wait_for_none(2, |_| true).await? {
            self.problems.push("a workflow is stranded".into());
        }
        let mut provider = locked(&self.fleet.provider);
        self.problems.append(&mut provider.repeats);
        for order in 0..self.sent.len() as u64 {
            if !provider.effects.contains_key(&(order, PIVOT.to_owned())) {
                self.problems.push(format!("order {order} never shipped"));
            }
        }
        Ok(())
    }
}

/// Returns what went wrong.
async fn roll_out(
    store: &BoxedStore,
    clock: &Clock,
    rng: &mut Rng,
    plan: Plan,
) -> Result<Vec<String>> {
    let opts = QueueOpts::default().max_attempts(2).backoff_base(MINUTE);
    let refunds = store.queue("refunds", opts.clone())?.typed();
    let mut rollout = Rollout {
        store,
        clock,
        rng,
        orders: store.queue(&format!("{:?}", plan.change), opts)?.typed(),
        fleet: Fleet {
            plan,
            releases: [0; 2],
            has_faults: false,
            seed: 0,
            refunds,
            provider: Arc::default(),
        },
        sent: Vec::new(),
        signalled: 0,
        problems: Vec::new(),
    };
    rollout.run().await?;
    Ok(rollout.problems)
}

async fn make_each_change(store: &BoxedStore, seed: u64, api: &Api) -> Result {
    let (mut rng, clock) = (Rng::with_seed(seed), api.world().clock.clone());
    for change in [Change::Insert, Change::Remove, Change::Rename] {
        let mut stages = [
            Stage::Step,
            Stage::TryStep,
            Stage::Branches,
            Stage::Sleep,
            Stage::Signal,
        ];
        rng.shuffle(&mut stages);
        let [stages @ .., _] = stages;
        let plan = Plan {
            stages,
            change,
            target: rng.usize(..NAMES.len()),
        };
        api.world().log(&format!("{plan:?}"));
        for problem in roll_out(store, &clock, &mut rng, plan).await? {
            api.world()
                .violation("unsafe change", &format!("{plan:?}"), &problem);
        }
    }
    Ok(())
}

#[test]
fn guarded_changes_are_safe_on_sqlite() {
    super::on_sqlite(make_each_change);
}

#[test]
fn guarded_changes_are_safe_on_postgres() {
    super::on_postgres(make_each_change);
}

#[tokio::test]
async fn an_emptied_step_can_never_be_removed() -> Result {
    let (database, clock) = (SqliteDatabase::with_tables("").await?, Clock::stopped());
    let store = database.reset(&clock).await?.boxed();
    let plan = Plan {
        stages: [Stage::Step, Stage::Step, Stage::Sleep, Stage::Step],
        change: Change::EmptyBody,
        target: 0,
    };
    let problems = roll_out(&store, &clock, &mut Rng::with_seed(1), plan)
        .await?
        .join("\n");
    store.close().await;
    assert!(problems.contains("can never be deleted"), "{problems}");
    Ok(())
}
