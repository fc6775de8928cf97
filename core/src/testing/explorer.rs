//! The crash explorer: systematic fault injection for an application's handlers.
//!
//! A *trial* sets up a fresh database, drains a worker and runs the application's check. The first
//! trial has no fault and collects the [fault injection points](crate::faults). Later trials each
//! inject a fault at one point, so handlers must be deterministic for it to be reached again.
//!
//! Each simulated process has its own store. That lets us disconnect a crashed worker before
//! dropping it, so that it can't clean up. See `docs/decisions/workflows.md`.

use std::fmt;
use std::sync::Mutex;
use std::time::Duration;

use tokio::time::timeout;

use super::finding::{Finding, describe_leftovers};
use super::{Clock, Effects};
use crate::engine::{Engine, locked};
use crate::faults::{Fault, FaultInjector, FaultKind, Recording};
use crate::options::QueueOpts;
use crate::queue::Queue;
use crate::store::Store;
use crate::times::{DAY, HOUR, MINUTE};
use crate::user_code::with_first_panic;
use crate::worker::{FailedAttempt, Failure, Worker, catch_panic};

/// Time limit for one trial, in real time rather than on the test clock.
const TIME_LIMIT: Duration = MINUTE;

/// Tests that your handlers survive a crash at any write or external call.
///
/// The explorer first drains your worker once, recording each store write and each [mock
/// call](Effects) as a *point*. For every point, it then starts over with each of these faults:
///
/// - **death before**: the process crashes just before the operation.
/// - **death after**: the process crashes just after the operation.
/// - **lost answer**: the operation succeeds but returns an error.
/// - **pause before**: the process freezes until a second worker has finished, then continues.
///
/// Each such execution is a *trial*. One extra trial restarts handlers after every workflow step.
/// Your check runs at the end of each trial. To also reach the code that handles failed steps and
/// cancellations, use [`Explorer::with_unhappy_paths`].
///
/// The replays also expose steps that depend on hash order or on [`Store::now`], if you check each item's
/// effect and that no job is dead. The system's clock isn't simulated.
///
/// # Writing a scenario
///
/// - Be deterministic. Points are identified by job id and step name.
/// - Keep the scenario small, because each trial opens a new database. Trials are logged at `debug` level.
/// - Use any engine with a stopped clock. In-memory SQLite is fastest, but won't reveal Postgres-specific
///   behaviour.
/// - Simulate outside events in the setup or a handler. For example, a delayed job can send a webhook's
///   signal.
/// - A crash costs one lease period and one attempt, so short timeouts elapse and single-attempt jobs die.
/// - To expose a dependence on hash order, use ten or more items, because a small set can repeat its order
///   by chance. A [refused](crate::worker::Attempt::is_new) workflow is a finding.
///
/// Each `step_sql` also gets a trial in which the database refuses its checkpoint. This catches writes that
/// you committed separately before the checkpoint, but not writes after it. Propagate the refusal with `?`,
/// not as a permanent failure, so that the job is retried.
///
/// # Faults that aren't simulated
///
/// Nothing freezes inside a transaction, and a workflow's branches aren't reordered. The explorer can't crash
/// exactly at a claim, a lock, a notification, or a write through your own pool or a joined transaction. The
/// closest trial is "death before" at the next point.
///
/// It also can't find problems caused by providers forgetting keys, databases losing commits, or spawned
/// tasks, which outlive the simulated crash.
///
/// # Examples
///
/// ```
/// use alkstore::testing::{Clock, Explorer, Finding};
/// use alkstore::{Engine, QueueDef, Store};
///
/// const CHECKOUTS: QueueDef<u64> = QueueDef::new("checkouts");
///
/// // `open` is `async |clock| Store::new(SqliteOptions::new().clock(clock).open(":memory:").await.unwrap())`.
/// async fn a_card_is_charged_once<E: Engine>(open: impl AsyncFn(&Clock) -> Store<E>) -> Result<(), Finding> {
///     let explored = Explorer::new().explore(
///         async |clock, effects| {
///             let store = open(&clock).await;
///             store.queue_of(CHECKOUTS).job(&250).send().await?;
///             Ok((store, effects))
///         },
///         |store, effects| Ok(store.worker("shop", effects.clone()).handle(store.queue_of(CHECKOUTS).slots(8), async |run, _cents| {
///             run.step("charge", async || Ok(run.state.record("charge", &run.step_key("charge")).await?)).await?;
///             Ok(())
///         })),
///         async |_store, effects| {
///             assert_eq!(effects.count("charge"), 1);
///             Ok(())
///         },
///     );
///     explored.await.map(drop)
/// }
/// ```
#[doc(alias = "fault injection")]
#[derive(Debug, Clone)]
#[must_use = "an explorer does nothing until `explore` is awaited"]
pub struct Explorer {
    time: Duration,
    only: Option<String>,
    has_unhappy_paths: bool,
}

/// The result of an exploration in which every trial passed.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Explored {
    /// The names of the trials, in the order they ran.
    pub trials: Vec<String>,
}

#[derive(Debug, Clone)]
enum Trial {
    Clean,
    /// Restarts handlers after each step, at most this many times. Without the limit, a workflow
    /// that generates new step names on every replay would never finish.
    Restarts(usize),
    Fault(Fault),
}

impl fmt::Display for Trial {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Clean => f.write_str("no crash"),
            Self::Restarts(_) => f.write_str("a restart after each step"),
            Self::Fault(fault) => fault.fmt(f),
        }
    }
}

impl Default for Explorer {
    fn default() -> Self {
        Self::new()
    }
}

impl Explorer {
    /// Creates an explorer that runs every crash trial.
    pub fn new() -> Self {
        Self {
            time: 30 * DAY,
            only: None,
            has_unhappy_paths: false,
        }
    }

    /// Sets how much simulated time each worker in a trial runs for. The default is 30 days.
    ///
    /// Allow enough for your handlers' waits, one lease expiry and a few retries. Use less if the
    /// worker has frequent schedules, and more if workflows sleep for a long time.
    pub fn lasting(mut self, time: Duration) -> Self {
        self.time = time;
        self
    }

    /// Adds trials that reach your compensations and clean-up code. A single crash or lost response
    /// rarely does, because the next try succeeds.
    ///
    /// Each [mock call](Effects) gets two more trials:
    ///
    /// - **a failure of every try**: the call and all its retries fail without any effect.
    /// - **a lost answer to every try**: the call and all its retries take effect, but return errors.
    ///
    /// Both affect all later calls with the same name in the same step of the same job.
    ///
    /// Workflows other than compensations get a [cancellation request](crate::Workflow::request_cancel):
    ///
    /// - **before the wait**, for each sleep, signal wait, join and call;
    /// - **after the suspension**, each time they suspend, which includes the delay between tries.
    ///
    /// Your check must accept every legitimate outcome of these trials, including cancelled and dead
    /// jobs. A dead saga may still owe its compensations.
    ///
    /// These trials contain no crash. To crash the rollback and the compensations, write a second
    /// scenario that rolls back by itself, for example because a mock refuses to ship.
    ///
    /// ```
    /// let explorer = alkstore::testing::Explorer::new().with_unhappy_paths();
    /// ```
    pub fn with_unhappy_paths(mut self) -> Self {
        self.has_unhappy_paths = true;
        self
    }

    /// Runs only the initial crash-free trial and the trial with this [name](Finding::trial), which
    /// may be one of the [unhappy paths](Explorer::with_unhappy_paths).
    pub fn only(mut self, trial: impl Into<String>) -> Self {
        self.only = Some(trial.into());
        self
    }

    /// Runs the trials, one job at a time.
    ///
    /// - `set_up` opens a new database using the given clock and sends the initial jobs. It returns
    ///   the store and any state that `worker` and `check` need. It must be deterministic.
    /// - `worker` builds the worker for each simulated process, using that process's store. Create
    ///   caches and other in-memory state here, so that a crash loses them.
    /// - `check` verifies the final state, and returns an error or panics if it is wrong.
    ///
    /// # Errors
    ///
    /// Returns a [`Finding`]:
    ///
    /// - for the first trial that fails or takes longer than a minute of real time;
    /// - if a handler panics;
    /// - if no trial fails but one never reached its point, which means that the handlers aren't
    ///   deterministic;
    /// - if no trial has the name given to [`Explorer::only`].
    ///
    /// # Cancel safety
    ///
    /// Dropping the future drops the current trial's workers and stores.
    pub async fn explore<E, W, S>(
        self,
        set_up: impl AsyncFn(Clock, Effects) -> Result<(Store<E>, W), Failure>,
        worker: impl Fn(&Store<E>, &W) -> Result<Worker<E, S>, Failure>,
        check: impl AsyncFn(&Store<E>, &W) -> Result<(), Failure>,
    ) -> Result<Explored, Finding>
    where
        E: Engine,
        S: Clone + Send + Sync + 'static,
    {
        let run = async |trial: &Trial| {
            let clock = Clock::stopped();
            let effects = Effects::default();
            let failures = Mutex::default();
            tracing::debug!(%trial, "starting a trial");
            let mut leftovers = Vec::new();
            let work = async {
                let (store, world) = set_up(clock.clone(), effects.clone()).await?;
                if !store.set_fault_injector(&effects.injector) {
                    return Err("the setup function must open a new store for each trial".into());
                }
                let processes = Processes {
                    store: &store,
                    worker: &|store| worker(store, &world),
                    clock: &clock,
                    time: self.time,
                    failures: &failures,
                };
                let checked = catch_panic(async {
                    let recording = processes.run(trial, &effects.injector).await?;
                    check(&store, &world).await.map(|()| recording)
                });
                let checked = checked.await;
                if checked.is_err() {
                    leftovers = Box::pin(describe_leftovers(&store)).await;
                }
                store.close().await;
                checked
            };
            let result = timeout(TIME_LIMIT, Box::pin(catch_panic(work))).await;
            let result =
                result.unwrap_or_else(|_| Err("the trial did not end within a minute".into()));
            result.map_err(|failure| Finding {
                failures: std::mem::take(&mut locked(&failures)),
                notes: [effects.notes(), leftovers].concat(),
                ..Finding::new(trial.to_string(), failure.message())
            })
        };
        let faults = run(&Trial::Clean).await?.possible_faults;
        let (unhappy_paths, faults): (Vec<_>, Vec<_>) = faults
            .into_iter()
            .partition(|fault| fault.kind.is_unhappy_path());
        let restarts = Trial::Restarts(faults.len());
        let mut trials = Vec::from_iter(faults.into_iter().map(Trial::Fault).chain([restarts]));
        if self.has_unhappy_paths || self.only.is_some() {
            trials.extend(unhappy_paths.into_iter().map(Trial::Fault));
        }
        let mut missed = None;
        if let Some(only) = &self.only {
            trials.retain(|trial| trial.to_string() == *only);
            if trials.is_empty() && *only != Trial::Clean.to_string() {
                return Err(Finding::new(only.clone(), "no trial has this name"));
            }
        }
        for trial in &trials {
            if run(trial).await?.missed_fault {
                missed.get_or_insert(trial.to_string());
            }
        }
        match missed {
            Some(trial) => Err(Finding::new(
                trial,
                "this crash point was not reached: check whether step names or the handlers' \
                 control flow depend on randomness or the system clock",
            )),
            None => Ok(Explored {
                trials: [Trial::Clean]
                    .iter()
                    .chain(&trials)
                    .map(Trial::to_string)
                    .collect(),
            }),
        }
    }
}

type MakeWorker<'p, E, S> = dyn Fn(&Store<E>) -> Result<Worker<E, S>, Failure> + 'p;

/// The simulated worker processes in one trial.
struct Processes<'p, E: Engine, S> {
    store: &'p Store<E>,
    worker: &'p MakeWorker<'p, E, S>,
    clock: &'p Clock,
    time: Duration,
    failures: &'p Mutex<Vec<FailedAttempt>>,
}

impl<E: Engine, S: Clone + Send + Sync + 'static> Processes<'_, E, S> {
    /// Runs the trial. Returns whether its fault was injected, and every fault that could have
    /// been.
    async fn run(self, trial: &Trial, injector: &FaultInjector) -> Result<Recording, Failure> {
        let (fault, restarts) = match trial {
            Trial::Clean => (None, 0),
            Trial::Restarts(max_restarts) => (None, *max_restarts),
            Trial::Fault(fault) => (Some(fault.clone()), 0),
        };
        let kind = fault.as_ref().map(|fault| fault.kind);
        injector.arm(fault, restarts);
        let store = self.store.as_another_process();
        let mut first = Box::pin(self.drain(&store));
        let ended = tokio::select! {
            biased;
            () = injector.halted.notified() => None,
            ended = &mut first => Some(ended),
        };
        let another = async || self.drain(&self.store.as_another_process()).await;
        let failures = match (ended, kind) {
            // A drain returns on an error that a real worker would retry, so drain again.
            (Some(Err(_)), Some(FaultKind::LostResponse)) => another().await?,
            (Some(ended), _) => ended?,
            (None, Some(FaultKind::Pause)) => {
                let second = another().await;
                injector.resumed.notify_one();
                // Ignore an error from the second worker. The paused one may have blocked it with a
                // transaction on the application's own pool.
                [second.unwrap_or_default(), first.await?].concat()
            }
            (None, Some(FaultKind::CancelBefore | FaultKind::CancelAfter)) => {
                self.request_cancel(injector).await?;
                injector.resumed.notify_one();
                first.await?
            }
            (None, _) => {
                // Disconnect first. A dropped worker releases its jobs, which a crashed one can't
                // do.
                store.reject_new_calls();
                drop(first);
                another().await?
            }
        };
        *locked(self.failures) = failures;
        let recording = injector.disarm();
        match recording.mistake {
            Some(mistake) => Err(mistake.into()),
            None => Ok(recording),
        }
    }

    /// Sends a cancellation request to the workflow that the halted worker is running.
    async fn request_cancel(&self, injector: &FaultInjector) -> Result<(), Failure> {
        let (queue, id) = injector.cancel_target().ok_or("no workflow is running")?;
        // `Store::queue` would refuse the reserved names of outboxes and death notices.
        let queue = Queue::new(self.store.clone(), &queue, QueueOpts::default().settings()?);
        Box::pin(queue.workflow(id).request_cancel()).await?;
        Ok(())
    }

    async fn drain(&self, store: &Store<E>) -> Result<Vec<FailedAttempt>, Failure> {
        let worker = (self.worker)(store)?;
        let mut failures = Vec::new();
        // Drain twice, because a failed consumer isn't retried until the clock has advanced.
        let first = self.time.min(HOUR);
        for time in [first, self.time - first] {
            let drain = Box::pin(worker.drain_past_panics(self.clock, time));
            let (drained, panic) = with_first_panic(drain).await;
            // Some trials ignore a drain's error, so report the panic separately.
            if let (Some(panic), Some(injector)) = (panic, store.fault_injector()) {
                injector.report_mistake(format!("a panic: {panic}"));
            }
            failures.extend(drained?.failures);
        }
        Ok(failures)
    }
}
