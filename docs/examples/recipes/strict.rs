//! Checks that the worker doesn't refuse a handler that hasn't changed.

use std::collections::HashSet;
use std::sync::{Arc, Mutex};

use alkstore::testing::{Clock, Effects, Explorer, Finding};
use alkstore::worker::{Failure, Worker};
use alkstore::{DAY, Engine, Job, JobError, JobState, QueueDef, Step, StepKind, Store, TypedQueue};
use alkstore_sqlite::SqliteOptions;
use serde_json::Value;

const KILLED: &str = "killed by the test";

/// Fails if a job's error history has a refusal. Unchanged code would be refused on every retry, so
/// a refused job dies, unless it is cancelled first.
pub(super) async fn assert_none_refused<E: Engine>(
    store: &Store<E>,
    queue: &'static str,
) -> Result<(), Failure> {
    let queue = store.queue_of(QueueDef::<Value>::new(queue));
    for state in [
        JobState::Pending,
        JobState::Dead,
        JobState::Cancelled,
        JobState::Done,
    ] {
        for job in queue.jobs(state, None, 500).await?.jobs {
            let mut errors = job
                .errors
                .iter()
                .map(|error| &error.message)
                .chain(&job.last_error);
            if let Some(error) = errors.find(|error| error.contains(JobError::REFUSED_CHANGE)) {
                return Err(error.clone().into());
            }
        }
    }
    Ok(())
}

/// Whenever a workflow in `queue` has stored another step, kills it and restarts it from each of its steps in turn.
///
/// The explorer's replay trial interrupts the handler after every step, which lets a middleware fail
/// the attempts until the job is dead. A death handler then restarts it.
pub(super) async fn restart_from_each_step<E: Engine, W, S: Clone + Send + Sync + 'static>(
    queue: &'static str,
    set_up: impl AsyncFn(Clock, Effects) -> Result<(Store<E>, W), Failure>,
    worker: impl Fn(&Store<E>, &W) -> Result<Worker<E, S>, Failure>,
) -> Result<(), Finding> {
    let explorer = Explorer::new().lasting(2000 * DAY);
    let explored = explorer.only("a restart after each step").explore(
        async |clock, effects| {
            let (store, world) = set_up(clock, effects).await?;
            Ok((store, (world, Arc::<Mutex<Restarts>>::default())))
        },
        |store, (world, restarts)| {
            let operator = Operator {
                store: store.clone(),
                queue: store.queue_of(QueueDef::new(queue)),
                restarts: Arc::clone(restarts),
            };
            Ok(operator.add_to(worker(store, world)?))
        },
        async |store, (_, restarts)| {
            assert_none_refused(store, queue).await?;
            let restarts = restarts.lock().expect("no panic");
            assert_eq!(restarts.next, None, "a killed workflow wasn't restarted");
            Ok(())
        },
    );
    explored.await.map(drop)
}

#[derive(Default)]
struct Restarts {
    /// The workflow's payload, its number of steps, and the number of the step that it was restarted from.
    tried: HashSet<(Vec<u8>, usize, i64)>,
    /// The step to restart from, while the workflow is being killed.
    next: Option<i64>,
}

#[derive(Clone)]
struct Operator<E: Engine> {
    store: Store<E>,
    queue: TypedQueue<E, Value>,
    restarts: Arc<Mutex<Restarts>>,
}

impl<E: Engine> Operator<E> {
    fn add_to<S: Clone + Send + Sync + 'static>(self, worker: Worker<E, S>) -> Worker<E, S> {
        let (killer, deaths) = (self.clone(), self.queue.deaths());
        worker
            .handle(deaths, async move |_, dead| match dead.error.as_str() {
                KILLED => self.restart(dead.id).await,
                _ => Ok(()),
            })
            .around(move |job, attempt| {
                let killer = killer.clone();
                async move {
                    // An ordinary failure, because a permanent one would roll a saga back.
                    if killer.should_kill(&job).await? {
                        return Err(KILLED.into());
                    }
                    attempt.await
                }
            })
    }

    async fn should_kill(&self, job: &Job) -> Result<bool, Failure> {
        if job.queue != self.queue.name() {
            return Ok(false);
        }
        let steps = self.store.steps(job).await?;
        let restarts = &mut *self.restarts.lock().expect("no panic");
        // Latest first, because an earlier restart can take another path. No restart forgets a compensation.
        let mut starts = steps
            .iter()
            .rev()
            .filter(|step| step.kind != StepKind::Compensation);
        if restarts.next.is_none() {
            let case = |step: &Step| (job.payload.to_vec(), steps.len(), step.number);
            let untried = starts.find(|step| restarts.tried.insert(case(step)));
            restarts.next = untried.map(|step| step.number);
        }
        Ok(restarts.next.is_some())
    }

    async fn restart(&self, id: i64) -> Result<(), Failure> {
        let from = self.restarts.lock().expect("no panic").next.take();
        let workflow = self.queue.workflow(id);
        match workflow.plan_restart(from.ok_or("not killed")?).await? {
            Ok(restart) => _ = restart.accept_risks().run().await??,
            // For example, the workflow has live children or is past its point of no return.
            Err(_) => _ = self.queue.requeue(id).await?,
        }
        Ok(())
    }
}

#[tokio::test]
async fn the_check_finds_a_step_whose_name_changes() {
    const ORDERS: QueueDef<()> = QueueDef::new("orders").max_attempts(3);
    let checked = restart_from_each_step(
        "orders",
        async |clock, _| {
            let store = Store::new(SqliteOptions::new().clock(&clock).open(":memory:").await?);
            store.queue_of(ORDERS).job(&()).send().await?;
            Ok((store, ()))
        },
        |store, ()| {
            let orders = store.queue_of(ORDERS).slots(1);
            Ok(store
                .worker("test", ())
                .handle(orders, async |mut run, ()| {
                    // Unlike a replay, a restart changes the job's id.
                    run.step(&format!("charge {}", run.id), async || Ok(()))
                        .await?;
                    run.sleep("wait", DAY).await
                }))
        },
    );
    let finding = checked.await.expect_err("a refusal");
    assert!(
        finding.error.contains(JobError::REFUSED_CHANGE),
        "{finding}"
    );
}
