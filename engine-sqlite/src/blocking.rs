//! Running work that may wait for the disk on a thread of its own.
//!
//! Tokio's blocking pool would need a runtime, and could queue the work while it holds the writer lock.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::{Arc, Mutex};
use std::thread;

use alkstore::engine::locked;
use tokio::sync::oneshot;
use tracing::dispatcher;

/// Runs `work` on a new thread, or on this one if the system has none to spare. It continues if the
/// future is dropped.
pub(crate) async fn on_thread<T: Send + 'static>(
    name: &str,
    work: impl FnOnce() -> T + Send + 'static,
) -> T {
    let (sender, result) = oneshot::channel();
    let (subscriber, span) = (
        dispatcher::get_default(Clone::clone),
        tracing::Span::current(),
    );
    let task = Arc::new(Mutex::new(Some((work, sender))));
    let run = move || {
        if let Some((work, sender)) = locked(&task).take() {
            let work = || dispatcher::with_default(&subscriber, || span.in_scope(work));
            sender.send(catch_unwind(AssertUnwindSafe(work))).ok();
        }
    };
    let thread = thread::Builder::new().name(format!("alkstore-sqlite-{name}"));
    if thread.spawn(run.clone()).is_err() {
        run();
    }
    match result.await {
        Ok(result) => result.unwrap_or_else(|panic| resume_unwind(panic)),
        Err(_) => unreachable!("the work always sends its result"),
    }
}
