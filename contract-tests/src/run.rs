//! Running a case.

use std::future::Future;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::time::Duration;

use futures::future::BoxFuture;
use tokio::runtime::{Builder, Runtime};
use tokio::time::timeout;
#[cfg(all(feature = "__quick-build", not(clippy)))]
use {futures::future::LocalBoxFuture, send_wrapper::SendWrapper};

use crate::Harness;

/// A case for the harness `H`. It panics if the engine breaks the guarantee.
pub type CaseFn<H> = for<'h> fn(&'h H) -> BoxFuture<'h, ()>;

/// The time limit of a case, which only ends cases that hang.
pub(crate) const DEADLINE: Duration = Duration::from_secs(60);

/// Runs one case with a new harness, as each test of the matrix does.
///
/// # Panics
///
/// If the case panics or takes a minute.
pub fn run<H: Harness>(name: &'static str, case: CaseFn<H>) {
    run_on(name, DEADLINE, H::new(), case);
}

/// Runs one case with the harness that `setup` creates.
///
/// # Panics
///
/// If the case panics or takes longer than `deadline`.
pub fn run_on<H: Harness>(
    name: &str,
    deadline: Duration,
    setup: impl Future<Output = H>,
    case: CaseFn<H>,
) {
    let runtime = multi_thread();
    // The harness is dropped inside the runtime, because it may need it to clean up.
    let whole = async {
        let harness = timeout(DEADLINE, setup).await.unwrap_or_else(|_| {
            panic!("{name}: the harness was not ready within {DEADLINE:?}");
        });
        timeout(deadline, case(&harness)).await.unwrap_or_else(|_| {
            panic!("{name}: the case did not end within {deadline:?}");
        });
    };
    let outcome = catch_unwind(AssertUnwindSafe(|| runtime.block_on(whole)));
    // Dropping the runtime would wait for all tasks that the case has left.
    runtime.shutdown_timeout(Duration::from_secs(1));
    outcome.unwrap_or_else(|panic| {
        crate::explain::print(name);
        resume_unwind(panic)
    });
}

/// Skips the compiler's `Send` check, which takes half a minute for all cases. The future panics if
/// another thread polls or drops it, which [`run_on`] never does.
#[cfg(all(feature = "__quick-build", not(clippy)))]
pub(crate) fn sendable<'h>(
    case: impl Future<Output = ()> + 'h,
) -> SendWrapper<LocalBoxFuture<'h, ()>> {
    SendWrapper::new(Box::pin(case))
}

/// Requires `Send`, so that Clippy checks that the library's futures are `Send` on any engine.
#[cfg(any(not(feature = "__quick-build"), clippy))]
pub(crate) fn sendable<F: Future + Send>(case: F) -> F {
    case
}

/// Creates a runtime whose threads have the name of the test, so that panics in them show it.
pub(crate) fn multi_thread() -> Runtime {
    let name = std::thread::current().name().unwrap_or("test").to_owned();
    let mut builder = Builder::new_multi_thread();
    let runtime = builder
        .worker_threads(2)
        .thread_name(name)
        .on_thread_start(crate::erased::inherit())
        .enable_all()
        .build();
    runtime.expect("the system has resources to spare")
}

/// Creates a runtime that makes progress only inside `block_on`.
pub(crate) fn current_thread() -> Runtime {
    let runtime = Builder::new_current_thread().enable_all().build();
    runtime.expect("the system has resources to spare")
}
