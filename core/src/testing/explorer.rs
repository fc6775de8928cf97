//! The crash explorer.
//!
//! A *trial* is a set-up, a drain and a check. The first has no crash, and lists the [points](crate::seam). Each further one
//! strikes at one of them. Its workers have stores of their own, so that a dead one can be cut off before it is dropped.

use std::fmt;
use std::sync::Mutex;
use std::time::Duration;

use tokio::time::timeout;

use super::finding::{Finding, left_in};
use super::{Clock, Effects};
use crate::engine::{Engine, locked};
use crate::seam::{Crash, Seam, Strike};
use crate::store::Store;
use crate::times::{DAY, HOUR, MINUTE};
use crate::worker::{FailedAttempt, Failure, Worker, catch_panic};

/// Limit for one trial, in real time.
const TIME_LIMIT: Duration = MINUTE;

/// Tests an application's handlers under crashes.
///
/// It runs a worker once until nothing is left, and notes each write of its store and each [effect](Effects) of its mocks. Then
/// it starts afresh for each of these *points* and each crash: a death before it, a death after it, a lost answer, and a pause before
/// it while a second worker finishes. One more trial restarts the handlers after each step. The application's check follows each trial.
///
/// ```
/// use alkstore::testing::{Clock, Explorer, Finding};
/// use alkstore::{Engine, QueueOpts, Store};
///
/// // `open` is `async |clock| Store::new(SqliteOptions::new().clock(clock).open(":memory:").await.unwrap())`.
/// async fn a_card_is_charged_once<E: Engine>(open: impl AsyncFn(&Clock) -> Store<E>) -> Result<(), Finding> {
///     let checkouts = |store: &Store<E>| store.queue("checkouts", QueueOpts::default()).map(|queue| queue.typed::<u64>());
///     let explored = Explorer::new().explore(
///         async |clock, effects| {
///             let store = open(&clock).await;
///             checkouts(&store)?.job(&250).send().await?;
///             Ok((store, effects))
///         },
///         |store, effects| Ok(store.worker("shop", effects.clone()).handle(checkouts(store)?.slots(8), async |run, _cents| {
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
#[derive(Debug, Clone)]
#[must_use = "an explorer does nothing until `explore` is awaited"]
pub struct Explorer {
    time: Duration,
    only: Option<String>,
}

/// The trials of an exploration that has found nothing.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Explored {
    /// Their names, in their order.
    pub trials: Vec<String>,
}

#[derive(Debug, Clone)]
enum Trial {
    Clean,
    /// Restarts handlers up to this number of times, which bounds a run whose names are new each time.
    Restarts(usize),
    Strike(Strike),
}

impl fmt::Display for Trial {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Clean => f.write_str("no crash"),
            Self::Restarts(_) => f.write_str("a restart after each step"),
            Self::Strike(strike) => strike.fmt(f),
        }
    }
}

impl Default for Explorer {
    fn default() -> Self {
        Self::new()
    }
}

impl Explorer {
    /// Creates an explorer for all trials.
    pub fn new() -> Self {
        Self {
            time: 30 * DAY,
            only: None,
        }
    }

    /// Sets the time that passes on the clock for each worker of a trial; 30 days by default. It must cover the waits, a lease and
    /// some retries. Shorten it for a worker with frequent schedules, and raise it for one with long sleeps.
    pub fn lasting(mut self, time: Duration) -> Self {
        self.time = time;
        self
    }

    /// Runs only the trial with this [name](Finding::trial), after the one without a crash.
    pub fn only(mut self, trial: impl Into<String>) -> Self {
        self.only = Some(trial.into());
        self
    }

    /// Runs the trials, one job at a time.
    ///
    /// - `set_up` opens a new database with the clock, sends the first jobs, and returns its store and whatever the other two need.
    ///   It must do the same each time.
    /// - `worker` is called for each process of a trial, with that process's store. It should create all that a process would lose.
    /// - `check` returns a failure, or panics, if the books are wrong.
    ///
    /// # Errors
    ///
    /// The first trial that fails, or that takes a minute. Otherwise one whose point was not reached again, since the handlers do not
    /// repeat themselves, or a name for [`Explorer::only`] that no trial has.
    ///
    /// # Cancel safety
    ///
    /// A dropped call drops its workers and stores.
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
            let (clock, effects, failures) =
                (Clock::stopped(), Effects::default(), Mutex::default());
            tracing::debug!(%trial, "a trial begins");
            let mut left = Vec::new();
            let work = async {
                let (store, world) = set_up(clock.clone(), effects.clone()).await?;
                if !store.set_seam(&effects.seam) {
                    return Err("the set-up must open a new store each time".into());
                }
                let processes = Processes {
                    store: &store,
                    worker: &|store| worker(store, &world),
                    clock: &clock,
                    time: self.time,
                    failures: &failures,
                };
                let checked = catch_panic(async {
                    let points = processes.run(trial, &effects.seam).await?;
                    check(&store, &world).await.map(|()| points)
                });
                let checked = checked.await;
                if checked.is_err() {
                    left = Box::pin(left_in(&store)).await;
                }
                store.close().await;
                checked
            };
            let result = timeout(TIME_LIMIT, Box::pin(catch_panic(work))).await;
            let result =
                result.unwrap_or_else(|_| Err("the trial did not end within a minute".into()));
            result.map_err(|failure| Finding {
                failures: std::mem::take(&mut locked(&failures)),
                notes: [effects.notes(), left].concat(),
                ..Finding::new(trial.to_string(), failure.message())
            })
        };
        let (_, strikes) = run(&Trial::Clean).await?;
        let restarts = Trial::Restarts(strikes.len());
        let mut trials = Vec::from_iter(strikes.into_iter().map(Trial::Strike).chain([restarts]));
        let mut missed = None;
        if let Some(only) = &self.only {
            trials.retain(|trial| trial.to_string() == *only);
            if trials.is_empty() && *only != Trial::Clean.to_string() {
                return Err(Finding::new(only.clone(), "no trial has this name"));
            }
        }
        for trial in &trials {
            if let (false, _) = run(trial).await? {
                missed.get_or_insert(trial.to_string());
            }
        }
        match missed {
            Some(trial) => Err(Finding::new(
                trial,
                "this point was not reached: do names of steps, or the handlers' ways, depend on chance or on the real time?",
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

/// The workers of a trial.
struct Processes<'p, E: Engine, S> {
    store: &'p Store<E>,
    worker: &'p MakeWorker<'p, E, S>,
    clock: &'p Clock,
    time: Duration,
    failures: &'p Mutex<Vec<FailedAttempt>>,
}

impl<E: Engine, S: Clone + Send + Sync + 'static> Processes<'_, E, S> {
    /// Returns whether the trial has struck, and all strikes that were possible.
    async fn run(self, trial: &Trial, seam: &Seam) -> Result<(bool, Vec<Strike>), Failure> {
        let (strike, restarts) = match trial {
            Trial::Clean => (None, 0),
            Trial::Restarts(most) => (None, *most),
            Trial::Strike(strike) => (Some(strike.clone()), 0),
        };
        let crash = strike.as_ref().map(|strike| strike.crash);
        seam.arm(strike, restarts);
        let store = self.store.as_another_process();
        let mut first = Box::pin(self.drain(&store));
        let ended = tokio::select! {
            biased;
            () = seam.halted.notified() => None,
            ended = &mut first => Some(ended),
        };
        let another = async || self.drain(&self.store.as_another_process()).await;
        let failures = match (ended, crash) {
            // A drain gives up at an error after which a worker would try again.
            (Some(Err(_)), Some(Crash::LostAnswer)) => another().await?,
            (Some(ended), _) => ended?,
            (None, Some(Crash::Pause)) => {
                let second = another().await;
                seam.resumed.notify_one();
                // A transaction of the application's own pool may have held up the second.
                [second.unwrap_or_default(), first.await?].concat()
            }
            (None, _) => {
                // Otherwise it would release its claims.
                store.refuse_calls();
                drop(first);
                another().await?
            }
        };
        *locked(self.failures) = failures;
        Ok(seam.disarm())
    }

    async fn drain(&self, store: &Store<E>) -> Result<Vec<FailedAttempt>, Failure> {
        let (worker, mut failures) = ((self.worker)(store)?, Vec::new());
        // A consumer that has failed gets no further turn before the clock moves.
        let first = self.time.min(HOUR);
        for time in [first, self.time - first] {
            failures.extend(worker.drain_for(self.clock, time).await?.failures);
        }
        Ok(failures)
    }
}
