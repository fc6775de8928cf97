//! Random sequences of operations, compared with the reference engine.
//!
//! The reference and the engine run the same sequence, each on two stores that act as two
//! processes. After each operation their results must be equal: every field of a job, every event,
//! every `bool` and the variant of every error. At the end all stored data must be equal.
//! `proptest` generates the sequences, and reduces one that fails to the operations that matter.
//!
//! Ids and tokens may differ between engines, so only their order is compared. Both clocks are the
//! host's plus the seconds that the operations have added. A sequence is repeated if a second has
//! ended during an operation, so that deadlines are met and missed exactly. Wakes and the
//! scheduler's loop are not compared.
//!
//! ```no_run
//! use alkstore_contract_tests::model;
//! use alkstore_contract_tests::reference::ReferenceHarness;
//!
//! # fn test() {
//! model::run::<ReferenceHarness>();
//! # }
//! ```
//!
//! `ALKSTORE_SIZE` sets the number of sequences, and `ALKSTORE_SEED` selects others. By default, each run has
//! the same sequences: 25 in [`run`], 100 in [`compare`], and a tenth more with rewinds.

mod claim;
mod engine;
mod lock;
mod observation;
mod operation;
mod outbox;
mod policy;
mod queue;
mod scheduler;
mod step;
mod stored;
mod stream;
mod tx;
mod values;

use std::time::Duration;

use proptest::strategy::{BoxedStrategy, Strategy as _, ValueTree as _};
use proptest::test_runner::{Config, RngSeed, TestCaseError, TestError, TestRunner};
use tokio::time::{sleep, timeout};

use crate::Harness;
use crate::reference::ReferenceHarness;
use crate::run::multi_thread;
use crate::support::since_epoch;
use engine::EngineUnderTest;
use observation::Observation;
use operation::Operation;

const SEQUENCES: u32 = 100;
const QUICK_SEQUENCES: u32 = 25;
/// The limit for attempts to shorten a sequence that fails.
const MAX_SHRINK_STEPS: u32 = 1000;
/// The time limit of a sequence.
const DEADLINE: Duration = Duration::from_secs(60);
/// The time before the end of a second in which no operation starts. It grows with each attempt,
/// because operations take longer on a busy machine.
const MARGIN: Duration = Duration::from_millis(80);
const MAX_MARGIN: Duration = Duration::from_millis(640);
/// The number of attempts to run a sequence without an operation that exceeds its second.
const MAX_ATTEMPTS: u32 = 50;

/// Compares an engine with the reference over random sequences of operations.
///
/// It creates its own runtime, so call it outside of any.
///
/// # Panics
///
/// If the results differ. The message has the shortest sequence found, and both results.
pub fn run<H: Harness>() {
    if let Err(difference) = compare_some(QUICK_SEQUENCES, ReferenceHarness::new, H::new) {
        panic!("{difference}");
    }
}

/// Does the same as [`run`] for an engine with [`Extension::Policies`](crate::Extension::Policies), with sequences
/// of policies and grouped jobs.
///
/// # Panics
///
/// If the engine differs from the reference.
pub fn run_policies<H: Harness>() {
    if let Err(difference) = compare_over(
        config(QUICK_SEQUENCES),
        policy::sequence().boxed(),
        ReferenceHarness::new,
        H::new,
    ) {
        panic!("{difference}");
    }
}

/// Compares two engines over random sequences of operations, each on new databases.
///
/// # Errors
///
/// The shortest sequence found with different results, and both results.
pub fn compare<M: Harness, H: Harness>(
    model: impl AsyncFn() -> M,
    tested: impl AsyncFn() -> H,
) -> Result<(), String> {
    compare_some(SEQUENCES, model, tested)
}

fn compare_some<M: Harness, H: Harness>(
    sequences: u32,
    model: impl AsyncFn() -> M,
    tested: impl AsyncFn() -> H,
) -> Result<(), String> {
    compare_over(
        config(sequences),
        operation::sequence().boxed(),
        &model,
        &tested,
    )?;
    let mut fewer = config(sequences);
    fewer.cases = fewer.cases.div_ceil(10);
    compare_over(
        fewer,
        stream::sequence_with_rewinds().boxed(),
        &model,
        &tested,
    )
}

fn compare_over<M: Harness, H: Harness>(
    config: Config,
    sequences: BoxedStrategy<Vec<Operation>>,
    model: impl AsyncFn() -> M,
    tested: impl AsyncFn() -> H,
) -> Result<(), String> {
    let runtime = multi_thread();
    let run = async |operations: &[Operation]| {
        for attempt in 1..=MAX_ATTEMPTS {
            let (model, tested) = (model().await, tested().await);
            let margin = (MARGIN * attempt).min(MAX_MARGIN);
            let outcome = timeout(DEADLINE, run_both(&model, &tested, operations, margin)).await;
            match outcome.map_err(|_| TestCaseError::fail("the sequence does not end"))? {
                Outcome::Equal => return Ok(()),
                Outcome::Different(results) => return Err(TestCaseError::fail(results)),
                Outcome::TooSlow => {}
            }
        }
        Err(TestCaseError::fail("the host is too slow for the sequence"))
    };
    let tested =
        TestRunner::new(config).run(&sequences, |operations| runtime.block_on(run(&operations)));
    runtime.shutdown_timeout(Duration::from_secs(1));
    tested.map_err(|error| match error {
        TestError::Fail(results, operations) => {
            let operations = operations
                .iter()
                .map(|operation| format!("  {operation:?}\n"));
            format!("after\n{}{results}", operations.collect::<String>())
        }
        TestError::Abort(reason) => reason.to_string(),
    })
}

/// Runs random sequences of operations on one database, whatever their results are.
pub(crate) async fn fill<H: Harness>(h: &H, sequences: usize) {
    let mut runner = TestRunner::new(config(SEQUENCES));
    for _ in 0..sequences {
        let operations = operation::sequence().new_tree(&mut runner);
        let operations = operations.expect("a sequence").current();
        let mut tested = EngineUnderTest::new(h).await;
        for operation in &operations {
            tested.run(operation).await;
        }
        for store in &tested.stores {
            store.close().await;
        }
    }
}

/// Returns the configuration of a search that runs `sequences` at the small size.
fn config(sequences: u32) -> Config {
    Config {
        cases: crate::dials::size(sequences, 10 * sequences),
        rng_seed: RngSeed::Fixed(crate::dials::seed().unwrap_or(0)),
        failure_persistence: None,
        max_shrink_iters: MAX_SHRINK_STEPS,
        ..Config::default()
    }
}

/// The comparison of one sequence.
enum Outcome {
    Equal,
    /// The different results.
    Different(String),
    /// A second ended during an operation, so the engines may have read different times.
    TooSlow,
}

async fn run_both<M: Harness, H: Harness>(
    model: &M,
    tested: &H,
    operations: &[Operation],
    margin: Duration,
) -> Outcome {
    let operations = operations
        .iter()
        .filter(|one| one.runs_on(model) && one.runs_on(tested));
    let compares_errors = model.has(crate::Extension::Runs) && tested.has(crate::Extension::Runs);
    let mut model = EngineUnderTest::new(model).await;
    let mut tested = EngineUnderTest::new(tested).await;
    model.known.compares_errors = compares_errors;
    tested.known.compares_errors = compares_errors;
    for operation in operations.chain([&Operation::ReadStoredData]) {
        let second = early_second(margin).await;
        let (expected, actual) = (model.run(operation).await, tested.run(operation).await);
        if since_epoch().as_secs() != second {
            return Outcome::TooSlow;
        }
        if let Some((expected, actual)) = Observation::difference(&expected, &actual) {
            let results =
                format!("the model returned  {expected:?}\nthe engine returned {actual:?}");
            return Outcome::Different(results);
        }
    }
    // An engine may have work to finish at its close, which must not slow down the next sequence.
    for store in &tested.stores {
        store.close().await;
    }
    Outcome::Equal
}

/// Returns the host's second, once enough of it is left for an operation.
async fn early_second(margin: Duration) -> u64 {
    loop {
        let now = since_epoch();
        let left = Duration::from_secs(1) - Duration::from_nanos(now.subsec_nanos().into());
        if left > margin {
            return now.as_secs();
        }
        sleep(left).await;
    }
}
