//! Runs the same list of calls as a loop and in `all_of`, against identical providers, and compares the outcomes.

use std::sync::{Arc, Mutex};

use alkstore::engine::locked;
use alkstore::testing::Clock;
use alkstore::worker::{Attempt, Failure, StepRetry};
use alkstore::{BoxedStore, DAY, HOUR, JobState, MINUTE, QueueOpts, SECOND, SagaState, StepKind};
use fastrand::Rng;

use super::{Jobs, repair};
use crate::Result;
use crate::databases::SqliteDatabase;
use crate::world::Api;

const ITEMS: usize = 12;
/// An outage of this many minutes outlasts the job's attempts.
const LONG_OUTAGE: i64 = 1200;
const MAX_REPAIRS: usize = 3;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    /// The provider answers `limit` calls an hour, and sends `Retry-After`.
    Quota,
    /// Calls hang. Each try's timeout is within the run limit, but their sum isn't.
    Hang,
    Outage,
    /// During an outage, a deploy renames the steps and is then reverted.
    Rename,
    /// The workflow is a saga, and this item is refused permanently.
    Refusal(usize),
}

#[derive(Debug, Clone, Copy)]
struct Plan {
    fault: Fault,
    limit: usize,
    /// Which items use `step` instead of `try_step`.
    is_plain: [bool; ITEMS],
    minutes_down: [i64; ITEMS],
}

impl Plan {
    fn new(fault: Fault, rng: &mut Rng) -> Self {
        let mut minutes_down = [0; ITEMS];
        match fault {
            Fault::Hang => minutes_down[..8].fill(10),
            // These end before a step's last try, before the job's last attempt, and after both.
            Fault::Outage | Fault::Rename => {
                minutes_down[..4].fill_with(|| [10, 150, 150, LONG_OUTAGE][rng.usize(..4)])
            }
            Fault::Quota | Fault::Refusal(_) => {}
        }
        rng.shuffle(&mut minutes_down);
        let plain_thirds = match fault {
            Fault::Hang => 0,
            Fault::Refusal(_) => 3,
            _ => rng.u8(..3),
        };
        Self {
            fault,
            limit: if fault == Fault::Hang {
                2
            } else {
                rng.usize(2..4)
            },
            is_plain: std::array::from_fn(|_| rng.u8(..3) < plain_thirds),
            minutes_down,
        }
    }

    fn queue_opts(&self) -> QueueOpts {
        let (attempts, backoff) = match self.fault {
            Fault::Quota => (8, MINUTE),
            Fault::Hang => (2, MINUTE),
            _ => (3, 4 * HOUR),
        };
        QueueOpts::default()
            .max_attempts(attempts)
            .backoff_base(backoff)
            .backoff_max(backoff)
    }
}

#[derive(Debug, Default)]
struct Outcome {
    /// The item and the hour of each successful call.
    effects: Vec<(usize, i64)>,
    throttled: usize,
    /// The error before each repair.
    repairs: Vec<String>,
    /// Whether the workflow died of a plain step after a `try_step` had given up.
    has_two_causes: bool,
    has_ended: bool,
}

impl Outcome {
    fn counts(&self) -> [usize; ITEMS] {
        std::array::from_fn(|item| {
            self.effects
                .iter()
                .filter(|effect| effect.0 == item)
                .count()
        })
    }
}

struct Provider {
    plan: Plan,
    clock: Clock,
    started_at: i64,
    outcome: Mutex<Outcome>,
}

impl Provider {
    async fn call(&self, item: usize) -> Result<usize> {
        let Plan { fault, limit, .. } = self.plan;
        let minute = (self.clock.offset_seconds() - self.started_at) / 60;
        if minute < self.plan.minutes_down[item] {
            if fault == Fault::Hang {
                std::future::pending::<()>().await;
            }
            return Err("503".into());
        }
        if fault == Fault::Refusal(item) {
            return Err(Failure::permanent("sold out"));
        }
        let (mut outcome, hour) = (locked(&self.outcome), minute / 60);
        let used = outcome.effects.iter().filter(|effect| effect.1 == hour);
        if fault == Fault::Quota && used.count() == limit {
            outcome.throttled += 1;
            return Err(Failure::retry_after(HOUR, "429"));
        }
        outcome.effects.push((item, hour));
        Ok(item)
    }
}

async fn call_each(run: &Attempt<Arc<Provider>>, prefix: &str, is_loop: bool) -> Result {
    let retry = StepRetry::attempts(3)
        .backoff(HOUR)
        .backoff_max(HOUR)
        .timeout(SECOND);
    let calls = (0..ITEMS).map(async |item| {
        let (name, call) = (format!("{prefix} {item}"), async || {
            run.state.call(item).await
        });
        if run.state.plan.is_plain[item] {
            run.step(&name, call).await
        } else {
            run.try_step(&name, retry, call).await?
        }
    });
    let mut answers = Vec::new();
    if is_loop {
        for call in calls {
            answers.push(call.await?);
        }
    } else {
        answers = run.all_of(run.state.plan.limit, calls).await?;
    }
    assert_eq!(answers, Vec::from_iter(0..ITEMS));
    Ok(())
}

async fn run_list(store: &BoxedStore, clock: &Clock, plan: Plan, is_loop: bool) -> Result<Outcome> {
    let queue: Jobs = store
        .queue(&format!("{:?}-{is_loop}", plan.fault), plan.queue_opts())?
        .typed();
    let refunds: Jobs = store.queue("refunds", QueueOpts::default())?.typed();
    let provider = Arc::new(Provider {
        plan,
        clock: clock.clone(),
        started_at: clock.offset_seconds(),
        outcome: Mutex::default(),
    });
    let deploy = |prefix: &'static str, run_limit| {
        let (slots, refunds) = (queue.slots(1).run_limit(run_limit), refunds.clone());
        store
            .worker("lists", Arc::clone(&provider))
            .abort_after(SECOND / 10)
            .handle(slots, async move |run, order| {
                if matches!(plan.fault, Fault::Refusal(_)) {
                    run.add_compensation("refund", refunds.job(&order)).await?;
                }
                call_each(&run, prefix, is_loop).await
            })
    };
    let (workflow, worker) = (
        queue.workflow(queue.job(&0).send().await?),
        deploy("pay", MINUTE),
    );
    if plan.fault == Fault::Hang {
        // The run limit uses real time, so it is only short while calls hang. It ends in the middle of a try.
        deploy("pay", 7 * SECOND / 2)
            .drain_for(clock, 5 * MINUTE)
            .await?;
    }
    worker.drain_now().await?;
    // A workflow without steps would adopt the new names, and then need a guard for the revert.
    if plan.fault == Fault::Rename && !workflow.steps().await?.is_empty() {
        deploy("transfer", MINUTE)
            .drain_for(clock, 5 * HOUR)
            .await?;
    }
    loop {
        worker.drain_for(clock, 2 * DAY).await?;
        let job = workflow
            .get()
            .await?
            .filter(|job| job.saga_state() != Some(SagaState::RolledBack));
        let may_repair = locked(&provider.outcome).repairs.len() < MAX_REPAIRS;
        match job {
            Some(job) if job.state == JobState::Dead && may_repair => {
                let has_failure = workflow
                    .steps()
                    .await?
                    .iter()
                    .any(|step| step.kind == StepKind::Failed);
                repair(&queue, &job).await?;
                let error = job.last_error.unwrap_or_default();
                let is_plain = (0..ITEMS).any(|item| {
                    plan.is_plain[item] && error == format!("step \"pay {item}\": 503")
                });
                let mut outcome = locked(&provider.outcome);
                outcome.has_two_causes |= has_failure && is_plain;
                outcome.repairs.push(error);
            }
            _ => {
                return Ok(Outcome {
                    has_ended: job.is_none(),
                    ..std::mem::take(&mut *locked(&provider.outcome))
                });
            }
        }
    }
}

/// Returns how an outcome falls short, given that of the loop.
fn judge(plan: &Plan, outcome: &Outcome, looped: &Outcome) -> Option<&'static str> {
    // Branches use up their tries together, so they may need a repair after an outage that the loop outlasts.
    let allowed_repairs = match plan.fault {
        // A known limit: see `a_step_and_a_try_step_that_both_give_up_need_a_repair_each`.
        Fault::Outage | Fault::Rename if outcome.has_two_causes => 2,
        Fault::Outage | Fault::Rename => looped.repairs.len().max(1),
        _ => 0,
    };
    let is_refused = matches!(plan.fault, Fault::Refusal(_));
    let checks = [
        (
            "repeated effect",
            outcome.counts().iter().any(|&count| count > 1),
        ),
        ("stranded", !outcome.has_ended),
        ("lost work", !is_refused && outcome.counts().contains(&0)),
        ("too many repairs", outcome.repairs.len() > allowed_repairs),
        (
            "flooded provider",
            outcome.throttled > looped.throttled * plan.limit,
        ),
        (
            "calls after a refusal",
            outcome.effects.len() > looped.effects.len() + 2 * plan.limit,
        ),
    ];
    checks
        .into_iter()
        .find_map(|(kind, has_failed)| has_failed.then_some(kind))
}

async fn compare(store: &BoxedStore, seed: u64, api: &Api) -> Result {
    let (mut rng, clock) = (Rng::with_seed(seed), api.world().clock.clone());
    fastrand::seed(seed);
    for fault in [
        Fault::Quota,
        Fault::Hang,
        Fault::Outage,
        Fault::Rename,
        Fault::Refusal(rng.usize(..4)),
    ] {
        let plan = Plan::new(fault, &mut rng);
        let looped = run_list(store, &clock, plan, true).await?;
        let branched = run_list(store, &clock, plan, false).await?;
        let detail = format!("{plan:?}\n    loop: {looped:?}\n    all_of: {branched:?}");
        api.world().log(&detail);
        for (form, outcome) in [("a loop", &looped), ("all_of", &branched)] {
            if let Some(kind) = judge(&plan, outcome, &looped) {
                api.world()
                    .violation(kind, &format!("{fault:?} in {form}"), &detail);
            }
        }
    }
    Ok(())
}

/// Here `all_of` is worse than the loop. A requeue must finish the plain step before a restart can
/// retry the stored failure.
#[tokio::test]
async fn a_step_and_a_try_step_that_both_give_up_need_a_repair_each() -> Result {
    let (database, clock) = (SqliteDatabase::with_tables("").await?, Clock::stopped());
    let store = database.reset(&clock).await?.boxed();
    let plan = Plan {
        fault: Fault::Outage,
        limit: 2,
        is_plain: std::array::from_fn(|item| item > 0),
        minutes_down: std::array::from_fn(|item| if item < 2 { LONG_OUTAGE } else { 0 }),
    };
    for (is_loop, repairs) in [(true, 1), (false, 2)] {
        let outcome = run_list(&store, &clock, plan, is_loop).await?;
        assert_eq!(
            (outcome.counts(), outcome.repairs.len()),
            ([1; ITEMS], repairs),
            "{outcome:?}"
        );
    }
    store.close().await;
    Ok(())
}

#[test]
fn branches_are_as_safe_as_a_loop_on_sqlite() {
    super::on_sqlite(compare);
}

#[test]
fn branches_are_as_safe_as_a_loop_on_postgres() {
    super::on_postgres(compare);
}
