//! Measures the time from a commit until an idle worker in another process starts the job.

use std::io::{BufRead as _, BufReader};
use std::process::{Command, Stdio};
use std::time::{Duration, UNIX_EPOCH};

use crate::{Arguments, Library, Result, Totals, Window, progress, read_line, wait_for_start};

/// Step of the worker's process.
pub(crate) const WORKER_STEP: &str = "work";
/// Pause in which the worker becomes idle again.
const PAUSE: Duration = Duration::from_millis(15);
/// Number of jobs that are not measured.
const WARM_UP: usize = 4;
/// Minimum number of measured jobs.
const MIN_JOBS: usize = 15;

/// Returns the median in milliseconds, and the totals of this process.
pub(crate) async fn measure(
    library: &'static impl Library,
    arguments: &Arguments,
) -> Result<(f64, Totals)> {
    wait_for_start()?;
    let mut worker = Command::new(std::env::current_exe()?)
        .args([&arguments.library, WORKER_STEP])
        .args(std::env::args().skip(3))
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()?;
    let mut starts = BufReader::new(worker.stdout.take().ok_or("no output pipe")?).lines();
    let (window, mut times) = (Window::open(), Vec::new());
    while times.len() < WARM_UP + MIN_JOBS || window.start.elapsed() < arguments.time {
        let commit = tokio::spawn(library.write(arguments.workload)).await??;
        let nanos = starts.next().ok_or("the worker ended")??.parse()?;
        times.push((UNIX_EPOCH + Duration::from_nanos(nanos)).duration_since(commit)?);
        progress::add(1);
        std::thread::sleep(PAUSE);
    }
    // `wait` closes the worker's input, which stops it.
    if !worker.wait()?.success() {
        return Err("the worker failed".into());
    }
    let times = &mut times[WARM_UP..];
    times.sort();
    Ok((
        times[times.len() / 2].as_secs_f64() * 1000.0,
        window.close(),
    ))
}

/// Runs the worker until the input ends.
pub(crate) async fn work(library: &'static impl Library, arguments: &Arguments) -> Result<()> {
    std::thread::spawn(|| {
        read_line().ok();
        progress::stop();
    });
    tokio::spawn(library.work(arguments.workload, arguments.tasks)).await?
}
