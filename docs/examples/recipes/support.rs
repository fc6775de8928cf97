//! The application state that the recipes assume, and the setup of their crash tests.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use alkstore::testing::{Clock, Effects, Explorer, Finding};
use alkstore::worker::{Attempt, Failure, Worker};
use alkstore::{CancelOutcome, DAY, Job, JobState, Policy, QueueDef, Store, Tx, TypedQueue};
use alkstore_sqlite::{Sqlite, SqliteOptions};

use super::strict::{assert_none_refused, restart_from_each_step};

/// The id of the first job that a test sends.
pub(super) const FIRST: i64 = 1;

#[derive(Clone)]
pub(super) struct App {
    pub(super) store: Store<Sqlite>,
    pub(super) api: Api,
}

/// A mock HTTP client.
#[derive(Clone)]
pub(super) struct Api {
    effects: Effects,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    failures_left: HashMap<&'static str, u32>,
    /// How many more times `find` returns `None`, by path.
    misses_left: HashMap<&'static str, u32>,
    /// The key of the latest post to each path.
    keys: HashMap<String, String>,
    /// How many calls the explorer has failed, by effect.
    injected_errors: HashMap<String, u32>,
    has_user_cancelled: bool,
}

impl Api {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("no panic")
    }

    pub(super) async fn get(&self, path: &str) -> Result<String, Failure> {
        let mut state = self.state();
        if let Some(left @ 1..) = state.failures_left.get_mut(path) {
            *left -= 1;
            return Err("unavailable".into());
        }
        Ok(format!("reply to {path}"))
    }

    /// Like `get`, but returns `None` if the resource doesn't exist yet.
    pub(super) async fn find(&self, path: &str) -> Result<Option<String>, Failure> {
        let reply = self.get(path).await?;
        let mut state = self.state();
        if let Some(left @ 1..) = state.misses_left.get_mut(path) {
            *left -= 1;
            return Ok(None);
        }
        Ok(Some(reply))
    }

    pub(super) async fn post(&self, path: &str, key: &str) -> Result<String, Failure> {
        self.state().keys.insert(path.to_owned(), key.to_owned());
        let reply = self.get(path).await?;
        self.record(path, key).await?;
        Ok(reply)
    }

    /// Records the effect `undo {path}`, unless `key` isn't the one that was posted.
    pub(super) async fn undo(&self, path: &str, key: &str) -> Result<(), Failure> {
        let posted = self.state().keys.get(path).cloned();
        if posted.is_some_and(|posted| posted != key) {
            return Ok(());
        }
        self.record(&format!("undo {path}"), key).await
    }

    async fn record(&self, effect: &str, key: &str) -> Result<(), Failure> {
        if let Err(error) = self.effects.record(effect, key).await {
            let mut state = self.state();
            *state.injected_errors.entry(effect.to_owned()).or_default() += 1;
            return Err(error.into());
        }
        Ok(())
    }

    /// Makes the next requests for `path` fail without any effect.
    pub(super) fn fail(&self, path: &'static str, times: u32) {
        self.state().failures_left.insert(path, times);
    }

    /// Makes the next calls of `find` for `path` return `None`.
    pub(super) fn withhold(&self, path: &'static str, times: u32) {
        self.state().misses_left.insert(path, times);
    }

    /// Returns whether the explorer failed every try of an effect. A crash trial fails one at most.
    pub(super) fn kept_failing(&self, effect: &str) -> bool {
        let errors = self.state().injected_errors.get(effect).copied();
        errors.is_some_and(|errors| errors > 1)
    }

    /// Returns whether the trial took an unhappy path, which may change the outcome. A crash must not.
    pub(super) fn was_unhappy(&self, job: &Job) -> bool {
        let state = self.state();
        state.injected_errors.values().any(|errors| *errors > 1)
            || (job.state == JobState::Cancelled && !state.has_user_cancelled)
    }

    /// Returns whether a post was undone, or the explorer kept its compensation from succeeding.
    pub(super) fn was_compensated(&self, path: &str) -> bool {
        let undo = format!("undo {path}");
        self.effects.count(&undo) == 1 || self.kept_failing(&undo)
    }

    /// Returns how many posts to each path took effect.
    pub(super) fn counts<const N: usize>(&self, paths: [&str; N]) -> [usize; N] {
        paths.map(|path| self.effects.count(path))
    }
}

/// Returns a queue with few attempts, so that the trials in which a job dies stay quick.
pub(super) fn queue<T>(app: &App, name: &'static str) -> TypedQueue<Sqlite, T> {
    app.store.queue_of(QueueDef::new(name).max_attempts(3))
}

/// Returns the queue of the workflow under test.
pub(super) fn workflows<T>(app: &App) -> TypedQueue<Sqlite, T> {
    queue(app, "workflows")
}

/// Returns the queue whose delayed jobs act as the user.
pub(super) fn user(app: &App) -> TypedQueue<Sqlite, ()> {
    queue(app, "user")
}

pub(super) async fn user_acts_after(app: &App, delay: Duration) -> Result<(), Failure> {
    user(app).job(&()).delay(delay).send().await?;
    Ok(())
}

/// A handler for the user's queue.
pub(super) async fn user_cancels(
    tx: &mut Tx<Sqlite>,
    attempt: Attempt<App>,
    (): (),
) -> Result<(), Failure> {
    let workflow = workflows::<()>(&attempt.state).workflow(FIRST);
    if workflow.request_cancel_tx(tx).await? == CancelOutcome::Requested {
        attempt.state.api.state().has_user_cancelled = true;
    }
    Ok(())
}

pub(super) fn worker(app: &App) -> Worker<Sqlite, App> {
    app.store.worker("test", app.clone())
}

async fn open_with(clock: &Clock, effects: Effects) -> Result<App, Failure> {
    let store = Store::new(SqliteOptions::new().clock(clock).open(":memory:").await?);
    let api = Api {
        effects,
        state: Arc::default(),
    };
    let app = App { store, api };
    let keep = Policy::default().keep_done(1000 * DAY);
    workflows::<()>(&app).set_policy(keep).await?;
    Ok(app)
}

/// Sets up a test that doesn't use the explorer.
pub(super) async fn open() -> Result<(App, Clock), Failure> {
    let clock = Clock::stopped();
    Ok((open_with(&clock, Effects::default()).await?, clock))
}

pub(super) async fn state_of(app: &App, id: i64) -> Result<JobState, Failure> {
    let job = workflows::<()>(app).workflow(id).get().await?;
    Ok(job.ok_or("the workflow is gone")?.state)
}

/// Runs every trial.
pub(super) fn all_faults() -> Explorer {
    Explorer::new().lasting(100 * DAY).with_unhappy_paths()
}

/// Only tests replays, which keeps the tests of a recipe's simpler branches quick.
pub(super) fn restarts() -> Explorer {
    all_faults().only("a restart after each step")
}

/// Explores a scenario, and then restarts it from each step. `check` gets the final state of the first job.
pub(super) async fn explore(
    explorer: Explorer,
    set_up: impl AsyncFn(&App) -> Result<(), Failure>,
    build_worker: fn(&App) -> Worker<Sqlite, App>,
    check: impl Fn(&Api, Job),
) -> Result<(), Finding> {
    let open = async |clock: Clock, effects| {
        let app = open_with(&clock, effects).await?;
        set_up(&app).await?;
        Ok((app.store.clone(), app))
    };
    let start = |store: &Store<Sqlite>, app: &App| {
        Ok(build_worker(&App {
            store: store.clone(),
            api: app.api.clone(),
        }))
    };
    let check = async |store: &Store<Sqlite>, app: &App| {
        assert_none_refused(store, "workflows").await?;
        assert_none_refused(store, "shipments").await?;
        let job = workflows::<()>(app).workflow(FIRST).get().await?;
        check(&app.api, job.ok_or("the workflow is gone")?);
        Ok(())
    };
    explorer.explore(&open, start, check).await?;
    restart_from_each_step("workflows", open, start).await
}
