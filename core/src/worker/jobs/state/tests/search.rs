//! Tries every order of events for two slots and three jobs.
//!
//! The search drives the real [`State`](super::State) inside a simulated [`World`]. Ordinary events
//! and shutdown can happen at any time. Disturbances, such as a cancel or a lost reply, can too,
//! but only `ALKSTORE_SIZE` of them per path. A debug build is too slow for any, so the
//! default is 0; `.ci/worker-state search` runs the full search in an optimized build.

use std::collections::HashSet;
use std::hash::{DefaultHasher, Hash, Hasher};

use super::Prefetch;
use super::world::{Event, Scenario, World};

/// No correct path comes close to this, so a longer one is a livelock.
const MAX_PATH: usize = 200;

#[derive(Default)]
struct Search {
    /// Hashes of the worlds whose successors have all been explored. A cycle never gets here, so
    /// it runs into [`MAX_PATH`].
    explored: HashSet<u64>,
    path: Vec<Event>,
}

impl Search {
    fn explore(&mut self, world: &World) {
        let mut hasher = DefaultHasher::new();
        world.hash(&mut hasher);
        let hash = hasher.finish();
        if self.explored.contains(&hash) {
            return;
        }
        assert!(self.path.len() < MAX_PATH, "the worker never comes to rest");
        let events = world.events();
        world.check(&events);
        for event in events {
            self.path.push(event);
            let mut next = world.clone();
            next.apply(event);
            self.explore(&next);
            self.path.pop();
        }
        self.explored.insert(hash);
    }
}

impl Drop for Search {
    #[allow(clippy::print_stdout, reason = "this is the test's report")]
    fn drop(&mut self) {
        if std::thread::panicking() {
            println!("events before the failure: {:?}", self.path);
        } else {
            println!("explored {} states", self.explored.len());
        }
    }
}

fn search(prefetch: Prefetch, configure: impl FnOnce(&mut Scenario)) {
    let disturbances = crate::dials::size(0, 1);
    let mut scenario = Scenario::default();
    configure(&mut scenario);
    Search::default().explore(&World::new(scenario, prefetch, disturbances));
}

#[test]
fn without_prefetch() {
    search(Prefetch::Jobs(0), |_| {});
}

#[test]
fn with_fixed_prefetch() {
    search(Prefetch::Jobs(1), |_| {});
}

#[test]
fn with_automatic_prefetch() {
    search(Prefetch::Auto, |_| {});
}

#[test]
fn in_transactions() {
    search(Prefetch::Jobs(1), |scenario| scenario.in_tx = true);
}

#[test]
fn in_transactions_that_share_flushes() {
    search(Prefetch::Jobs(1), |scenario| {
        scenario.in_tx = true;
        scenario.shares_flushes = true;
    });
}

#[test]
fn in_shared_transactions() {
    search(Prefetch::Jobs(1), |scenario| scenario.shares_commits = true);
}

#[test]
fn in_batches() {
    search(Prefetch::Jobs(0), |scenario| scenario.has_batches = true);
}

#[test]
fn with_last_attempts() {
    search(Prefetch::Jobs(1), |scenario| {
        scenario.has_last_attempts = true
    });
}

#[test]
fn with_an_engine_that_prefetches_last_attempts() {
    search(Prefetch::Jobs(1), |scenario| {
        scenario.has_last_attempts = true;
        scenario.ignores_free_slots = true;
    });
}
