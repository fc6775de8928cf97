//! A seeded simulation of a shop that follows the guide, through outages, cancellations and deploys.
//!
//! Other tests check that the books balance in the end. This one also checks when work starts, and
//! whether the CLI's answers are true and its advice helps. `ALKSTORE_SEED` sets the first seed, and
//! `ALKSTORE_SIZE` their number. If only `ALKSTORE_SEED` is set, just that seed runs, and its whole
//! history is printed.

// The tests' Postgres server only runs on Unix.
#![cfg(unix)]
#![forbid(unsafe_code)]
#![allow(
    clippy::expect_used,
    clippy::panic,
    reason = "a test fails with a panic, in its helpers too"
)]
#![allow(
    clippy::duplicate_mod,
    reason = "the service contains SQL, so it is compiled once per engine"
)]

mod advice;
mod aging;
#[path = "../../../../docs/examples/recipes/signals/databases.rs"]
mod databases;
mod delays;
mod incidents;
mod operator;
mod scenario;
mod simulation;
mod workflows;
mod world;

#[path = "."]
mod sqlite {
    use alkstore_sqlite::{Sqlite as Db, sqlx};

    use crate::databases::SqliteDatabase as Database;
    use crate::world::Api;

    #[rustfmt::skip]
    #[path = "../../../../docs/examples/recipes/payment.rs"]
    #[expect(dead_code, reason = "the service has a longer checkout")]
    mod payment;
    mod service;
}

#[path = "."]
mod postgres {
    use alkstore_postgres::{Postgres as Db, sqlx};

    use crate::databases::PostgresDatabase as Database;
    use crate::world::Api;

    #[rustfmt::skip]
    #[path = "../../../../docs/examples/recipes/payment.rs"]
    #[expect(dead_code, reason = "the service has a longer checkout")]
    mod payment;
    mod service;
}

use std::ops::Range;
use std::sync::Mutex;

use alkstore::worker::Failure;
use alkstore_contract_tests::dials;

type Result<T = (), E = Failure> = std::result::Result<T, E>;

const THREADS: usize = 2;

fn seeds(default: Range<u64>) -> Range<u64> {
    let small = dials::seed().map_or(default.end - default.start, |_| 1);
    dials::seeds(default.start, small, 200)
}

/// Runs every seed, and fails with all their violations. Each thread reuses one database.
fn run_seeds<D>(
    default_seeds: Range<u64>,
    create_database: impl AsyncFn() -> Result<D> + Sync,
    simulate: impl AsyncFn(&D, u64, &world::Api) -> Result + Sync,
) {
    let seeds = seeds(default_seeds);
    assert!(!seeds.is_empty(), "no seeds");
    let is_single = seeds.end - seeds.start == 1;
    let (seeds, failed) = (Mutex::new(seeds), Mutex::new(Vec::new()));
    let next_seed = || seeds.lock().expect("no panic").next();
    let work = async || {
        let database = create_database().await.expect("a database");
        while let Some(seed) = next_seed() {
            let api = world::Api::new(is_single);
            if let Err(error) = Box::pin(simulate(&database, seed, &api)).await {
                api.world()
                    .violation("error", "the simulation", &String::from(error));
            }
            let violations = api.world().violations.join("\n  ");
            if !violations.is_empty() {
                let report = format!("seed {seed}:\n  {violations}");
                failed.lock().expect("no panic").push(report);
            }
        }
    };
    std::thread::scope(|scope| {
        for _ in 0..THREADS {
            scope.spawn(|| {
                // Backoff jitter comes from a thread-local generator, so handlers must run on this thread.
                let runtime = tokio::runtime::Builder::new_current_thread()
                    .enable_all()
                    .build();
                runtime.expect("a runtime").block_on(work());
            });
        }
    });
    let failed = failed.into_inner().expect("no panic");
    assert!(
        failed.is_empty(),
        "{} seeds failed\n{}",
        failed.len(),
        failed.join("\n")
    );
}
