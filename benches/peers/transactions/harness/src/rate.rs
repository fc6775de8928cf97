//! Measures operations per second.

use std::time::{Duration, Instant};

use tokio::task::{JoinHandle, JoinSet};

use crate::{Arguments, Kind, Library, Result, Totals, Window, progress, wait_for_start};

/// Returns the time before a rate is measured for `time`. New Postgres sessions plan their statements
/// during it.
#[must_use]
pub fn warm_up(time: Duration) -> Duration {
    time * 2 / 3
}

/// Measures tasks that commit one transaction after the other.
pub(crate) async fn of_writers(
    library: &'static impl Library,
    arguments: &Arguments,
) -> Result<(f64, Totals)> {
    let (workload, tasks) = (arguments.workload, arguments.tasks);
    let write = move || async move { library.write(workload).await.map(|_| 1) };
    // The first transactions open the connections.
    let first: JoinSet<_> = (0..tasks).map(|_| write()).collect();
    for written in first.join_all().await {
        progress::add(written?);
    }
    wait_for_start()?;
    observe(
        tokio::spawn(progress::repeat(tasks, write)),
        arguments.time,
        usize::MAX,
    )
    .await
}

/// Measures a worker or consumer with a backlog.
pub(crate) async fn of_worker(
    library: &'static impl Library,
    arguments: &Arguments,
) -> Result<(f64, Totals)> {
    wait_for_start()?;
    let work = tokio::spawn(library.work(arguments.workload, arguments.tasks));
    while progress::count() < arguments.tasks && !work.is_finished() {
        std::thread::sleep(Duration::from_millis(1));
    }
    let limit = match arguments.workload.kind() {
        Kind::Reads => usize::MAX,
        _ => arguments.backlog,
    };
    observe(work, arguments.time, limit).await
}

/// Returns the rate and the totals after a warm-up. Stops before the backlog is empty.
async fn observe(
    work: JoinHandle<Result<()>>,
    time: Duration,
    backlog: usize,
) -> Result<(f64, Totals)> {
    wait(warm_up(time), backlog / 3);
    let window = Window::open();
    wait(time, backlog / 10 * 9);
    let totals = window.close();
    progress::stop();
    work.await??;
    Ok((totals.operations as f64 / totals.time.as_secs_f64(), totals))
}

/// Blocks the main thread for a time, or until the counter reaches a limit. A timer of the busy
/// runtime could be late.
fn wait(time: Duration, limit: usize) {
    let start = Instant::now();
    while start.elapsed() < time && progress::count() < limit {
        std::thread::sleep(Duration::from_millis(5));
    }
}
