//! The operation counter and the stop signal. A process runs only one measurement.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::time::{Duration, UNIX_EPOCH};

use crate::Result;

static COUNT: AtomicUsize = AtomicUsize::new(0);
static STOPPED: AtomicBool = AtomicBool::new(false);

/// Counts operations.
pub fn add(operations: usize) {
    COUNT.fetch_add(operations, Relaxed);
}

/// Reports the start of a job to the process that enqueued it.
pub fn print_start() {
    println!("{}", UNIX_EPOCH.elapsed().unwrap_or_default().as_nanos());
}

/// Waits for the end of the measurement.
pub async fn stopped() {
    while !STOPPED.load(Relaxed) {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Repeats a call in several tasks until the measurement ends. It returns a number of operations.
pub async fn repeat<F>(tasks: usize, call: impl Fn() -> F + Copy + Send + 'static) -> Result<()>
where
    F: Future<Output = Result<usize>> + Send,
{
    let mut running = tokio::task::JoinSet::new();
    for _ in 0..tasks {
        running.spawn(async move {
            while !STOPPED.load(Relaxed) {
                add(call().await?);
            }
            Ok(())
        });
    }
    running.join_all().await.into_iter().collect()
}

pub(crate) fn count() -> usize {
    COUNT.load(Relaxed)
}

pub(crate) fn stop() {
    STOPPED.store(true, Relaxed);
}
