//! Calls on runtimes that begin and end, compared with a ledger of their results.
//!
//! Threads run rounds. Each round has some tasks that enqueue, publish, claim, end claims and run
//! transactions, on a runtime of its own or on a shared one. Futures are dropped or not polled for
//! a while, and runtimes are dropped during calls. After some rounds the stored data is compared
//! with the ledger:
//!
//! - Everything that was acknowledged is stored exactly once.
//! - Nothing that was rolled back is stored, and each transaction is complete.
//! - Jobs that were claimed by dropped calls can be claimed again, with all their attempts.
//!
//! No call on a live runtime may fail, or take longer than [`LIMIT`].
//!
//! ```no_run
//! use alkstore_contract_tests::reference::ReferenceHarness;
//! use alkstore_contract_tests::stress;
//!
//! # fn test() {
//! stress::run::<ReferenceHarness>();
//! # }
//! ```
//!
//! `ALKSTORE_SIZE` sets the number of rounds, as a number or as `large`. `ALKSTORE_SEED` repeats the
//! random choices of an earlier run, but not the order in which its threads ran.
//!
//! [`crossings()`] is the second part: workers and overlapping transactions, with any mix of features.

mod audit;
mod call;
mod crossings;
mod ledger;
mod task;

use std::fmt::Debug;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use alkstore::{Engine, Store};
use fastrand::Rng;
use futures::future::join_all;
use tokio::runtime::Handle;
use tokio::time::sleep;

use crate::Harness;
use crate::dials::{self, SEED};
use crate::run::{current_thread, multi_thread};
use audit::Audit;
pub use crossings::crossings;
use ledger::Ledger;
use task::{Lifetime, Task};

/// alkstore's own tests run fewer rounds, to stay quick.
const DEFAULT_ROUNDS: u64 = if cfg!(feature = "__quick-build") {
    250
} else {
    1000
};
/// The number of rounds between two comparisons.
const ROUNDS_PER_COMPARISON: u64 = 250;
const THREADS: usize = 4;
/// The time limit of a call, longer than any timeout of an engine.
pub const LIMIT: Duration = Duration::from_secs(40);

/// Runs the stress test on a new database.
///
/// It creates its own runtimes, so call it outside of any.
///
/// # Panics
///
/// If a call fails or hangs, or if the database differs from the ledger. The message has the seed.
pub fn run<H: Harness>() {
    let rounds = dials::size(DEFAULT_ROUNDS, 10_000);
    let seed = dials::seed().unwrap_or_else(|| fastrand::u64(..));
    let long_lived = multi_thread();
    let harness = long_lived.block_on(H::new());
    let stores = long_lived.block_on(async { [harness.open().await, harness.open().await] });
    let mut audit = Audit::new(harness.event_timeout());
    let ledger = Arc::new(Ledger::default());
    let next = AtomicU64::new(0);
    let mut last = 0;
    while last < rounds {
        last = rounds.min(last + ROUNDS_PER_COMPARISON);
        thread::scope(|scope| {
            for _ in 0..THREADS {
                scope.spawn(|| {
                    let relaxed = Ordering::Relaxed;
                    let below = |round| (round < last).then_some(round + 1);
                    while let Ok(round) = next.fetch_update(relaxed, relaxed, below) {
                        // One store gets most of the rounds, and another process the others.
                        let store = &stores[usize::from(round % 5 == 4)];
                        let rng = Rng::with_seed(seed ^ round.wrapping_mul(0x9e37_79b9_7f4a_7c15));
                        run_round(store, &ledger, rng, long_lived.handle());
                    }
                });
            }
        });
        wait_for_tasks(&ledger);
        let compared = long_lived.block_on(audit.compare(&stores[0], &ledger));
        if let Err(difference) = compared {
            panic!("after {last} rounds: {difference}\n{SEED}={seed} makes the same choices");
        }
    }
    long_lived.block_on(async { join_all(stores.iter().map(Store::close)).await });
    long_lived.block_on(async { drop(harness) });
}

/// Runs some tasks on a runtime, which may end before them.
fn run_round<E: Engine>(
    store: &Store<E>,
    ledger: &Arc<Ledger<E>>,
    mut rng: Rng,
    long_lived: &Handle,
) {
    let own = match rng.u8(..3) {
        0 => None,
        1 => Some(current_thread()),
        _ => Some(multi_thread()),
    };
    let ends = Arc::new(AtomicBool::new(false));
    let lifetime = match own {
        None => Lifetime::Permanent,
        Some(_) => Lifetime::MayEnd(Arc::clone(&ends)),
    };
    let tasks: Vec<_> = (0..rng.usize(1..=4))
        .map(|_| {
            Task::new(
                store.clone(),
                Arc::clone(ledger),
                rng.fork(),
                lifetime.clone(),
            )
        })
        .collect();
    let Some(own) = own else {
        let tasks: Vec<_> = tasks
            .into_iter()
            .map(|task| long_lived.spawn(task.run()))
            .collect();
        return finish(ledger, long_lived.block_on(join_all(tasks)));
    };
    let tasks: Vec<_> = tasks
        .into_iter()
        .map(|task| own.spawn(task.run()))
        .collect();
    if rng.bool() {
        finish(ledger, own.block_on(join_all(tasks)));
    } else {
        let moment = Duration::from_micros(rng.u64(..4000));
        own.block_on(async { sleep(moment).await });
    }
    ends.store(true, Ordering::SeqCst);
    if rng.bool() {
        own.shutdown_background();
    }
}

/// Waits until all tasks are dropped. A runtime that ends in the background may still be polling
/// one, which would record a claim after the comparison has cancelled its job.
fn wait_for_tasks<E: Engine>(ledger: &Arc<Ledger<E>>) {
    let started = Instant::now();
    while Arc::strong_count(ledger) > 1 {
        assert!(started.elapsed() < LIMIT, "a task outlives its runtime");
        thread::sleep(Duration::from_millis(1));
    }
}

/// Reports tasks that panicked.
fn finish<E: Engine, T, X: Debug>(ledger: &Ledger<E>, tasks: Vec<Result<T, X>>) {
    for error in tasks.into_iter().filter_map(Result::err) {
        ledger.report(format!("a task ended before its time: {error:?}"));
    }
}
