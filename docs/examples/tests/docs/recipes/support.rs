//! The application state that the recipes assume, and the setup of their crash tests.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use alkstore::testing::{Clock, Effects, Explorer, Finding};
use alkstore::worker::{Failure, Worker};
use alkstore::{DAY, Job, Policy, QueueOpts, Store, TypedQueue};
use alkstore_sqlite::{Sqlite, SqliteOptions};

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
    failures_left: Arc<Mutex<HashMap<&'static str, u32>>>,
}

impl Api {
    pub(super) async fn get(&self, path: &str) -> Result<String, Failure> {
        let mut failures_left = self.failures_left.lock().expect("no panic");
        if let Some(left @ 1..) = failures_left.get_mut(path) {
            *left -= 1;
            return Err("unavailable".into());
        }
        Ok(format!("reply to {path}"))
    }

    pub(super) async fn post(&self, path: &str, key: &str) -> Result<String, Failure> {
        let reply = self.get(path).await?;
        self.effects.record(path, key).await?;
        Ok(reply)
    }

    /// Makes the next requests for `path` fail without any effect.
    pub(super) fn fail(&self, path: &'static str, times: u32) {
        let mut failures_left = self.failures_left.lock().expect("no panic");
        failures_left.insert(path, times);
    }

    /// Returns how many posts to each path took effect.
    pub(super) fn counts<const N: usize>(&self, paths: [&str; N]) -> [usize; N] {
        paths.map(|path| self.effects.count(path))
    }
}

pub(super) fn queue<T>(app: &App, name: &str) -> TypedQueue<Sqlite, T> {
    let queue = app.store.queue(name, QueueOpts::default());
    queue.expect("a valid name").typed()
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

pub(super) fn worker(app: &App) -> Worker<Sqlite, App> {
    app.store.worker("test", app.clone())
}

/// Runs every trial.
pub(super) fn all_faults() -> Explorer {
    Explorer::new().lasting(100 * DAY)
}

/// Only tests replays, which keeps the tests of a recipe's simpler branches quick.
pub(super) fn restarts() -> Explorer {
    all_faults().only("a restart after each step")
}

/// Explores a scenario. `check` gets the final state of the first job.
pub(super) async fn explore(
    explorer: Explorer,
    set_up: impl AsyncFn(&App) -> Result<(), Failure>,
    build_worker: fn(&App) -> Worker<Sqlite, App>,
    check: impl Fn(&Api, Job),
) -> Result<(), Finding> {
    let open = async |clock: Clock, effects| {
        let store = Store::new(SqliteOptions::new().clock(&clock).open(":memory:").await?);
        let api = Api {
            effects,
            failures_left: Arc::default(),
        };
        let app = App { store, api };
        let keep = Policy::default().keep_done(1000 * DAY);
        workflows::<()>(&app).set_policy(keep).await?;
        set_up(&app).await?;
        Ok((app.store.clone(), app))
    };
    let start = |store: &Store<Sqlite>, app: &App| {
        Ok(build_worker(&App {
            store: store.clone(),
            api: app.api.clone(),
        }))
    };
    let check = async |_: &Store<Sqlite>, app: &App| {
        let job = workflows::<()>(app).workflow(FIRST).get().await?;
        check(&app.api, job.ok_or("the workflow is gone")?);
        Ok(())
    };
    explorer.explore(open, start, check).await.map(drop)
}
