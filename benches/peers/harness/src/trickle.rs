//! CPU time and latency when single jobs arrive steadily at mostly idle worker processes.
//!
//! The sender doesn't wait for jobs to start, so every library gets the same load. Each payload
//! carries its send time, which the worker prints along with the start time. A job that is delayed
//! or runs twice therefore can't be mistaken for another.

use std::collections::HashMap;
use std::hash::{BuildHasher as _, RandomState};
use std::io::{BufRead as _, BufReader, Write as _};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use serde_json::json;

use crate::arguments::Measurement;
use crate::handler::{Handler, Workers, start_workers};
use crate::reports::{Report, WakeReporter, unix_nanos};
use crate::wake::exit_at_end_of_input;
use crate::{Caller, Engine, Outcome, PAYLOAD, Peer, Result, cpu, statements};

/// How long jobs are sent before the measurement. Workers open connections, prepare statements and learn of each other.
const WARM_UP: Duration = Duration::from_secs(10);

/// Time limit for the workers to start their first job.
const READY_TIMEOUT: Duration = Duration::from_secs(20);

/// How long the trickle continues while measured jobs haven't started.
const START_TIMEOUT: Duration = Duration::from_secs(2);

/// How often a worker process prints its [`UNPRINTED`] starts.
const PRINT_EVERY: Duration = Duration::from_millis(250);

/// Buffered start times. Printing wakes the sender, which can preempt a handler for tens of milliseconds.
static UNPRINTED: Mutex<String> = Mutex::new(String::new());

/// Surrounds the send time in a payload, so that it can be found in raw JSON too.
const DELIMITER: char = '#';

/// A job's send and start times, in nanoseconds since 1970.
struct Start {
    sent: u64,
    started: u64,
}

pub(crate) async fn measure<P: Peer>(peer: &P, measurement: &Measurement) -> Result<Outcome> {
    let server = measurement.server_pid;
    if server.is_none() && Engine::of_store(&measurement.store) == Engine::Postgres {
        return Err("on Postgres, this workload needs --server-pid".into());
    }
    // Some libraries only create their schema with the first caller.
    let caller = peer.caller(0).await?;
    let (report, starts) = channel();
    // Opening may run DDL, which could deadlock with other processes. So they open one at a time,
    // before any worker starts.
    let mut processes = Vec::new();
    for _ in 0..measurement.processes {
        processes.push(Process::open(measurement, report.clone())?);
    }
    processes.iter_mut().try_for_each(Process::start)?;
    let mut trickle = Trickle {
        caller,
        interval: Duration::from_secs(1) / measurement.per_second,
        due: Instant::now(),
        starts,
        latencies: HashMap::new(),
    };
    trickle.warm_up().await?;

    if measurement.count_statements {
        statements::reset(&measurement.store)?;
    }

    // Reading `/proc` takes our own CPU time, so the clients' readings are the inner ones.
    let server_before = server.map(cpu::with_children).transpose()?;
    let clients_before = cpu::with_children(std::process::id())?;
    let start = Instant::now();
    let mut sent = vec![trickle.send().await?];
    while sent.len() < measurement.operations && start.elapsed() < measurement.time {
        sent.push(trickle.send().await?);
    }
    let outcome = Outcome::new(sent.len(), start.elapsed());
    let clients_after = cpu::with_children(std::process::id())?;
    let server_after = server.map(cpu::with_children).transpose()?;
    let calls = measurement
        .count_statements
        .then(|| statements::read(&measurement.store))
        .transpose()?;

    let (latencies, lost) = trickle.finish(&sent).await?;
    processes.iter_mut().try_for_each(Process::check)?;
    let jobs = u32::try_from(sent.len())?;
    let millis = |time: Duration| time.as_secs_f64() * 1000.0;
    let per_job =
        |(before, after): (Duration, Duration)| millis(after.saturating_sub(before) / jobs);
    let percentile = |percent: usize| millis(latencies[latencies.len() * percent / 100]);
    let total = calls
        .as_ref()
        .map(|all| all.iter().map(|(calls, _)| calls).sum::<u32>());
    Ok(outcome
        .with(
            "statements_per_job",
            json!(total.map(|total| f64::from(total) / f64::from(jobs))),
        )
        .with("statements", json!(calls))
        .with("processes", json!(measurement.processes))
        .with(
            "server_cpu_ms",
            json!(server_before.zip(server_after).map(per_job)),
        )
        .with(
            "client_cpu_ms",
            json!(per_job((clients_before, clients_after))),
        )
        .with("median_ms", json!(percentile(50)))
        .with("p99_ms", json!(percentile(99)))
        .with("lost", json!(lost)))
}

struct Trickle<C> {
    caller: C,
    /// The average time between jobs.
    interval: Duration,
    due: Instant,
    starts: Receiver<Start>,
    /// The time until each job's first start, by its send time.
    latencies: HashMap<u64, Duration>,
}

impl<C: Caller> Trickle<C> {
    /// Sends the next job when it is due, and returns its send time.
    async fn send(&mut self) -> Result<u64> {
        // Jitter keeps the sends out of phase with a library that polls.
        let percent = 50 + u32::try_from(RandomState::new().hash_one(()) % 101)?;
        // Catching up after a slow send would cause a burst.
        self.due = (self.due + self.interval * percent / 100).max(Instant::now());
        tokio::time::sleep_until(self.due.into()).await;
        for Start { sent, started } in self.starts.try_iter() {
            let latency = Duration::from_nanos(started.saturating_sub(sent));
            self.latencies.entry(sent).or_insert(latency);
        }
        let sent = unix_nanos();
        let mut payload = format!("{DELIMITER}{sent}{DELIMITER}{PAYLOAD}");
        payload.truncate(PAYLOAD.len());
        self.caller.enqueue_for_idle_worker(payload).await?;
        Ok(sent)
    }

    async fn warm_up(&mut self) -> Result<()> {
        let deadline = Instant::now() + READY_TIMEOUT;
        while self.latencies.is_empty() {
            if Instant::now() > deadline {
                return Err("the workers didn't start any job".into());
            }
            self.send().await?;
        }
        let end = Instant::now() + WARM_UP;
        while Instant::now() < end {
            self.send().await?;
        }
        Ok(())
    }

    /// Returns the sorted latencies of the given jobs, and how many of them didn't start in time.
    /// Those are included with the time that they have waited so far.
    async fn finish(mut self, jobs: &[u64]) -> Result<(Vec<Duration>, usize)> {
        let deadline = Instant::now() + START_TIMEOUT + PRINT_EVERY;
        let mut waiting = jobs.to_vec();
        while !waiting.is_empty() && Instant::now() < deadline {
            self.send().await?;
            waiting.retain(|sent| !self.latencies.contains_key(sent));
        }
        for &sent in &waiting {
            let waited = Duration::from_nanos(unix_nanos().saturating_sub(sent));
            self.latencies.insert(sent, waited);
        }
        let mut latencies = Vec::from_iter(jobs.iter().map(|sent| self.latencies[sent]));
        latencies.sort_unstable();
        Ok((latencies, waiting.len()))
    }
}

/// A child process that runs [`work`].
struct Process(Child);

impl Process {
    /// Spawns the process and waits until it has opened the database.
    fn open(measurement: &Measurement, report: Sender<Start>) -> Result<Self> {
        let mut command = Command::new(std::env::current_exe()?);
        command
            .args(["work", "--store", &measurement.store])
            .args(["--slots", &measurement.tasks.to_string()])
            .args(["--durability", measurement.durability.name()]);
        let mut process = Self(
            command
                .stdin(Stdio::piped())
                .stdout(Stdio::piped())
                .spawn()?,
        );
        let output = process.0.stdout.take().ok_or("no output pipe")?;
        let mut lines = BufReader::new(output).lines().map_while(Result::ok);
        lines
            .find(|line| line == "ready")
            .ok_or("a worker process couldn't open the database")?;
        std::thread::spawn(move || {
            for line in lines {
                if let Some((sent, started)) = line.split_once(' ')
                    && let (Ok(sent), Ok(started)) = (sent.parse(), started.parse())
                {
                    report.send(Start { sent, started }).ok();
                }
            }
        });
        Ok(process)
    }

    fn start(&mut self) -> Result<()> {
        let input = self.0.stdin.as_mut().ok_or("no input pipe")?;
        Ok(writeln!(input, "start")?)
    }

    /// Fails if the process has exited, since fewer workers would make the library look cheaper.
    fn check(&mut self) -> Result<()> {
        match self.0.try_wait()? {
            Some(status) => Err(format!("a worker process ended early ({status})").into()),
            None => Ok(()),
        }
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.0.kill().ok();
        self.0.wait().ok();
    }
}

/// Runs a worker from the first line of standard input until that input ends.
pub(crate) async fn work<P: Peer>(peer: P, slots: usize) -> Result<()> {
    println!("ready");
    std::io::stdin().read_line(&mut String::new())?;
    exit_at_end_of_input();
    std::thread::spawn(|| {
        loop {
            std::thread::sleep(PRINT_EVERY);
            let lines = std::mem::take(&mut *UNPRINTED.lock().unwrap());
            print!("{lines}");
        }
    });
    let (reporter, mut reports) = WakeReporter::new();
    let workers = Workers { slots, queues: 1 };
    start_workers(
        &Arc::new(peer),
        workers,
        Handler::printing_starts(),
        reporter,
    );
    match reports.next().await {
        Some(Report::Failed(error)) => Err(error.into()),
        _ => Err("the worker stopped".into()),
    }
}

/// Buffers this job's start time for the sending process.
pub(crate) fn record_start(payload: &[u8]) {
    let started = unix_nanos();
    if let Some(sent) = String::from_utf8_lossy(payload).split(DELIMITER).nth(1) {
        let line = format!("{sent} {started}\n");
        UNPRINTED.lock().unwrap().push_str(&line);
    }
}
