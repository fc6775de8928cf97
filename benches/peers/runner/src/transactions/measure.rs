//! Runs the steps of one measurement.

use std::io::{BufRead as _, BufReader, Write as _};
use std::path::Path;
use std::process::{Child, ChildStdout, Command, Stdio};
use std::time::Duration;

use transactions_harness::{GROUP_SIZE, GROUPS, Kind, Workload};

use super::rows::Run;
use super::setup::Store;
use crate::Result;

const MIN_BACKLOG: usize = 5_000;
/// Lasts for the warm-up and 1.4 seconds at 400,000 items a second.
const MAX_BACKLOG: usize = 1_000_000;
/// Size of a backlog, as a multiple of the items in the measured time. The warm-up may use a third of
/// it, and a tenth stays. That is enough for a round that is a fifth faster than expected.
const BACKLOG_FACTOR: f64 = 2.4;
/// Time multiplier for interleaved groups. The warm-up must cover Postgres's slow first claims, which delete
/// one `group_checks` row per job in the backlog.
pub(super) const INTERLEAVED_FACTOR: u32 = 3;

/// The results of one run in all rounds.
#[derive(Debug, Default)]
pub(super) struct Series {
    /// Sorted values.
    pub(super) values: Vec<f64>,
    pub(super) error: Option<String>,
}

impl Series {
    /// Returns the median, unless a round failed.
    pub(super) fn median(&self) -> Option<f64> {
        let last = self.values.len().checked_sub(1)?;
        self.error.is_none().then(|| self.values[last / 2])
    }

    /// Measures one more round. Repeats it with a larger backlog if that runs out early, except
    /// with groups, whose number is fixed.
    pub(super) fn measure<'s>(
        &mut self,
        program: &Path,
        run: Run,
        time: Duration,
        create: impl Fn() -> Result<Store<'s>>,
    ) -> Result<f64> {
        let time = match run.workload {
            Workload::QueueTxInterleaved | Workload::WorkerInterleaved => time * INTERLEAVED_FACTOR,
            _ => time,
        };
        let size = |rate: f64| {
            ((rate * time.as_secs_f64() * BACKLOG_FACTOR) as usize).clamp(MIN_BACKLOG, MAX_BACKLOG)
        };
        let mut backlog = match run.workload.kind() {
            Kind::Writes | Kind::Latency => 0,
            _ if run.workload.has_groups() => GROUPS * GROUP_SIZE,
            _ => size(self.median().unwrap_or(10_000.0)),
        };
        loop {
            let (value, measured) = create()
                .and_then(|store| once(program, run, time, &store, backlog))
                .inspect_err(|error| self.error = Some(error.to_string()))?;
            let is_largest = backlog == MAX_BACKLOG || run.workload.has_groups();
            if measured >= time.mul_f64(0.7) || is_largest {
                self.values.push(value);
                self.values.sort_by(f64::total_cmp);
                return Ok(value);
            }
            backlog = size(value).max(backlog * 2).min(MAX_BACKLOG);
        }
    }
}

/// Prepares, measures and verifies. Returns the sum of all processes, and the measured time.
fn once(
    program: &Path,
    run: Run,
    time: Duration,
    store: &Store<'_>,
    backlog: usize,
) -> Result<(f64, Duration)> {
    let start = |step: &'static str, store: &str| {
        let mut command = Command::new(program);
        command
            .args([run.library, step, &format!("{:?}", run.workload), store])
            .args([run.tasks.to_string(), backlog.to_string()])
            .arg(time.as_secs_f64().to_string());
        Step::start(step, &mut command)
    };
    start("prepare", &store.direct())?.finish()?;
    let url = store.configure()?;
    let mut processes = Vec::new();
    for _ in 0..run.processes {
        let mut process = start("measure", &url)?;
        process.read()?;
        processes.push(process);
    }
    for process in &mut processes {
        process.send("start")?;
    }
    let (mut sum, mut measured, mut operations) = (0.0, time, 0);
    for mut process in processes {
        let line = process.read()?;
        process.finish()?;
        let [value, seconds, count] = line.split_whitespace().collect::<Vec<_>>()[..] else {
            return Err(format!("unexpected output: {line}").into());
        };
        sum += value.parse::<f64>()?;
        measured = measured.min(Duration::try_from_secs_f64(seconds.parse()?)?);
        operations += count.parse::<u64>()?;
    }
    let mut verify = start("verify", &store.direct())?;
    verify.send(&operations.to_string())?;
    verify.finish()?;
    Ok((sum, measured))
}

/// The process of a step. It has its own time limit, and prints its errors to stderr.
struct Step {
    name: &'static str,
    child: Child,
    output: BufReader<ChildStdout>,
}

impl Step {
    fn start(name: &'static str, command: &mut Command) -> Result<Self> {
        let mut child = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()?;
        let output = BufReader::new(child.stdout.take().ok_or("no output pipe")?);
        Ok(Self {
            name,
            child,
            output,
        })
    }

    fn send(&mut self, line: &str) -> Result<()> {
        let input = self.child.stdin.as_mut().ok_or("no input pipe")?;
        Ok(writeln!(input, "{line}")?)
    }

    fn read(&mut self) -> Result<String> {
        let mut line = String::new();
        match self.output.read_line(&mut line)? {
            0 => Err(format!("the step `{}` ended without a result", self.name).into()),
            _ => Ok(line),
        }
    }

    fn finish(mut self) -> Result<()> {
        match self.child.wait()?.success() {
            true => Ok(()),
            false => Err(format!("the step `{}` failed", self.name).into()),
        }
    }
}

impl Drop for Step {
    fn drop(&mut self) {
        self.child.kill().ok();
        self.child.wait().ok();
    }
}
