//! Runs the steps of one measurement.

use std::io::{BufRead as _, BufReader, Write as _};
use std::path::Path;
use std::process::{Child, ChildStdout, Command, Stdio};
use std::time::Duration;

use transactions_harness::{FILL, GROUP_SIZE, GROUPS, Kind, Workload};

use super::rows::Run;
use super::setup::{Databases, Setup, Store};
use crate::Result;
use crate::peers::Engine;

const MIN_BACKLOG: usize = 5_000;
/// Lasts for the warm-up and 1.4 seconds at 400,000 items a second.
const MAX_BACKLOG: usize = 1_000_000;
/// Size of a backlog, as a multiple of the items in the measured time. The warm-up may use a third of
/// it, and a tenth stays. That is enough for a round that is a fifth faster than expected.
const BACKLOG_FACTOR: f64 = 2.4;
/// Time multiplier for interleaved groups. The warm-up must cover Postgres's slow first claims, which delete
/// one `group_checks` row per job in the backlog.
pub(super) const INTERLEAVED_FACTOR: u32 = 3;

/// A lone durable writer needs a flush for each commit. The margin is for the edges of the measured time.
const MIN_LONE_FLUSHES: f64 = 0.9;

/// The result of one round.
#[derive(Debug, Clone, Copy)]
pub(super) struct Round {
    /// The rate or the latency.
    pub(super) value: f64,
    /// Flushes per operation in the measuring processes.
    pub(super) flushes: f64,
    /// Mean milliseconds of a flush, or NaN without any.
    pub(super) flush_millis: f64,
}

/// The results of one run in all rounds.
#[derive(Debug, Default)]
pub(super) struct Series {
    /// Sorted by value.
    pub(super) rounds: Vec<Round>,
    pub(super) error: Option<String>,
}

impl Series {
    /// Returns the median round, unless a round failed.
    pub(super) fn median(&self) -> Option<Round> {
        let last = self.rounds.len().checked_sub(1)?;
        self.error.is_none().then(|| self.rounds[last / 2])
    }

    /// Measures one more round. Repeats it with a larger backlog if that runs out early, except
    /// with groups, whose number is fixed.
    pub(super) fn measure(
        &mut self,
        program: &Path,
        run: Run,
        time: Duration,
        setup: Setup,
        databases: &Databases,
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
            Kind::Reads => FILL,
            _ if run.workload.has_groups() => GROUPS * GROUP_SIZE,
            _ => size(self.median().map_or(10_000.0, |round| round.value)),
        };
        loop {
            let (round, measured) = databases
                .create(setup)
                .and_then(|store| once(program, run, time, setup, &store, backlog))
                .inspect_err(|error| self.error = Some(error.to_string()))?;
            let is_largest = backlog == MAX_BACKLOG || run.workload.has_groups();
            if measured >= time.mul_f64(0.7) || is_largest {
                self.rounds.push(round);
                self.rounds
                    .sort_by(|one, other| one.value.total_cmp(&other.value));
                return Ok(round.value);
            }
            backlog = size(round.value).max(backlog * 2).min(MAX_BACKLOG);
        }
    }
}

/// Prepares, measures and verifies. Returns the sum of all processes, and the measured time.
fn once(
    program: &Path,
    run: Run,
    time: Duration,
    setup: Setup,
    store: &Store<'_>,
    backlog: usize,
) -> Result<(Round, Duration)> {
    let start = |step: &'static str, store: &str| {
        let mut command = Command::new(program);
        command
            .args([run.library, step, &format!("{:?}", run.workload), store])
            .args([run.tasks.to_string(), backlog.to_string()])
            .arg(time.as_secs_f64().to_string());
        if step == "measure" {
            setup.disk().select_for(&mut command);
        }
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
    let (mut timed_operations, mut flushes, mut flush_seconds) = (0.0, 0.0, 0.0);
    for mut process in processes {
        let line = process.read()?;
        process.finish()?;
        let [value, seconds, count, timed, flush_count, flush_time] =
            line.split_whitespace().collect::<Vec<_>>()[..]
        else {
            return Err(format!("unexpected output: {line}").into());
        };
        sum += value.parse::<f64>()?;
        timed_operations += timed.parse::<f64>()?;
        flushes += flush_count.parse::<f64>()?;
        flush_seconds += flush_time.parse::<f64>()?;
        measured = measured.min(Duration::try_from_secs_f64(seconds.parse()?)?);
        operations += count.parse::<u64>()?;
    }
    let round = Round {
        value: sum,
        flushes: flushes / timed_operations,
        flush_millis: flush_seconds * 1000.0 / flushes,
    };
    let is_lone_writer = run.workload.kind() == Kind::Writes && run.processes * run.tasks == 1;
    let counts_flushes = cfg!(target_os = "linux") && setup.engine() == Engine::Sqlite;
    if is_lone_writer && counts_flushes && round.flushes < MIN_LONE_FLUSHES {
        return Err(format!("commits aren't durable: {:.2} flushes each", round.flushes).into());
    }
    let mut verify = start("verify", &store.direct())?;
    verify.send(&operations.to_string())?;
    verify.finish()?;
    Ok((round, measured))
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
