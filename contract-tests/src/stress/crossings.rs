//! Workers and overlapping transactions on few keys, with a random mix of features.
//!
//! A round has its own database and its own seed, which selects the features. Requests run for a
//! few seconds, the workers finish what is left, and the records are compared with the guarantees.
//!
//! To add a feature, implement [`feature::Feature`] in a file of `features`, and list it there.

mod attempts;
mod events;
mod feature;
mod features;
mod pace;
mod process;
mod request;
mod round;
mod work;

use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::dials::{self, SEED};
use crate::run::multi_thread;
use crate::{Boxed, Extension, Harness};
use round::Round;

/// The number of failed rounds that ends a run early.
const MAX_FAILED: usize = 20;

const EXTENSIONS: [Extension; 10] = [
    Extension::CancelInTx,
    Extension::ConsumerState,
    Extension::DeathNotices,
    Extension::Debounce,
    Extension::FanIns,
    Extension::GroupRates,
    Extension::Policies,
    Extension::Runs,
    Extension::SqlProducers,
    Extension::Upkeep,
];

/// Runs workers and overlapping transactions with random mixes of features, and checks order,
/// effects, progress and leftover rows.
///
/// It starts rounds for `ALKSTORE_SIZE` seconds, 5 by default. The first has the seed
/// `ALKSTORE_SEED`, 1 by default, and each further one the next number. It creates its own
/// runtimes, so call it outside of any. An engine that lacks an extension of the features is skipped.
///
/// # Panics
///
/// If a guarantee is broken. The message has the seed and the features of each failed round.
pub fn crossings<H: Harness>() {
    let seconds = dials::size(5_u64, 900);
    let mut seed: u64 = dials::seed().unwrap_or(1);
    let (began, mut failed) = (Instant::now(), Vec::new());
    loop {
        let runtime = multi_thread();
        let harness = Arc::new(runtime.block_on(Boxed::<H>::new()));
        let is_skipped = EXTENSIONS.iter().any(|needed| needed.skips(&*harness));
        if !is_skipped && let Err(findings) = runtime.block_on(Round::run(harness.clone(), seed)) {
            failed.push(format!("{SEED}={seed} {findings}"));
        }
        runtime.block_on(async { drop(harness) });
        runtime.shutdown_timeout(Duration::from_secs(1));
        seed = seed.wrapping_add(1);
        if is_skipped || failed.len() == MAX_FAILED || began.elapsed().as_secs() >= seconds {
            break;
        }
    }
    let report = failed.join("\n");
    assert!(failed.is_empty(), "of the seeds before {seed}:\n{report}");
}
