//! Worker processes that are killed or suspended while they work.
//!
//! A parent starts worker processes, enqueues jobs and publishes events, and sends signals to the
//! workers at random. Each handler inserts a business row in its transaction. At the end each job and
//! each event must have had its effect exactly once. A job whose worker was killed must run elsewhere
//! within its lease and a second.
//!
//! The engine's tests start this program again as a worker process, see [`process`]: a test that is
//! ignored calls [`open`] and [`work`].
//!
//! [`run_unique`] does the same with processes that enqueue and run the jobs of one unique key, of which no two
//! may ever be live.
//!
//! In [`run`], `ALKSTORE_SIZE` is the number of kills and suspensions. In [`run_unique`], it is each
//! process's number of enqueues.

pub mod capture;
pub mod consumer;
pub mod fan_ins;
pub mod keyed;
pub mod limits;

use std::process::{Child, Command, Stdio};
use std::time::Duration;

use alkstore::engine::{Queues as _, Scope};
use alkstore::worker::{Attempt, Done, Failure, Received};
use alkstore::{
    Engine, JobState, OnConflict, Open, Queue, QueueOpts, Result, StopToken, Store, Tx, TypedQueue,
};
use tokio::time::{Instant, sleep, timeout};

use crate::support::count_rows;
use crate::{Harness, dials};

const DATABASE: &str = "ALKSTORE_CRASH_DATABASE";
const PROCESSES: usize = 8;
/// Number of jobs and of events for each signal.
const PER_ROUND: i64 = 25;
const LEASE: Duration = Duration::from_secs(2);
/// How long no job may change after a kill: the rest of the lease up to its last second, one second
/// more, and the claim that takes the job over.
const TAKEN_OVER: Duration = Duration::from_secs(5);
/// The stream in which each process reports that it has connected.
const STARTS: &str = "starts";

/// Returns the command that runs an ignored test of this program on a database, given by its path or
/// URL.
///
/// # Panics
///
/// If the path of this program is unknown.
#[must_use]
pub fn process(test: &str, database: &str) -> Command {
    let mut command = Command::new(std::env::current_exe().expect("this program"));
    command
        .args(["--exact", test, "--ignored", "--nocapture"])
        .env(DATABASE, database)
        .stdout(Stdio::null());
    command
}

/// Opens the database of [`process`] in the process that it starts.
///
/// # Panics
///
/// If this process was started in another way, or the database does not open.
pub async fn open<E: Open>() -> Store<E> {
    let database = std::env::var(DATABASE).expect("a database");
    Store::open(&database).await.expect("it opens")
}

fn queue<E: Engine>(store: &Store<E>) -> TypedQueue<E, i64> {
    let opts = QueueOpts::default().lease(LEASE).max_attempts(1000);
    store.queue("work", opts).unwrap().typed()
}

async fn run_job<H: Harness>(
    tx: &mut Tx<H::Engine>,
    job: Attempt<()>,
    n: i64,
) -> Result<Done, Failure> {
    // Some jobs are slow enough to be interrupted.
    sleep(Duration::from_millis(u64::from(job.id % 3 == 0) * 5)).await;
    H::insert_row(tx.connection(), &format!("job {n}")).await?;
    Ok(Done)
}

async fn project<H: Harness>(
    tx: &mut Tx<H::Engine>,
    _: Received<()>,
    n: i64,
) -> Result<Done, Failure> {
    H::insert_row(tx.connection(), &format!("event {n}")).await?;
    Ok(Done)
}

/// Works as a process of [`run`] until it is killed.
///
/// # Panics
///
/// If the worker ends.
pub async fn work<H: Harness>(store: Store<H::Engine>) {
    store.stream(STARTS).unwrap().publish(&()).await.unwrap();
    let worker = store
        .worker("process", ())
        .handle_tx(queue(&store).slots(4), run_job::<H>)
        .handle_tx(
            store.stream("events").unwrap().typed().consumer("rows"),
            project::<H>,
        );
    let ended = worker.run(StopToken::new()).await;
    panic!("a worker process ends: {ended:?}");
}

/// Kills and suspends worker processes, which `command` starts, and checks the effects of their work.
///
/// # Panics
///
/// If an effect is missing or happened twice, or if a job of a killed worker is late.
pub async fn run<H: Harness>(h: &H, command: impl Fn() -> Command) {
    let rounds = rounds();
    let store = h.open().await;
    let (jobs, events) = (queue(&store), store.stream("events").unwrap());
    let start = || Process(command().spawn().expect("a worker process starts"));
    let mut processes: Vec<_> = (0..PROCESSES).map(|_| start()).collect();
    let mut starts = store
        .stream(STARTS)
        .unwrap()
        .subscribe("parent")
        .await
        .unwrap();
    for _ in 0..PROCESSES {
        let started = timeout(Duration::from_secs(60), starts.recv()).await;
        started.expect("a process starts").unwrap().unwrap();
    }
    for round in 0..rounds {
        let numbers = i64::from(round) * PER_ROUND..i64::from(round + 1) * PER_ROUND;
        let payloads: Vec<_> = numbers.collect();
        let ids = jobs.each(&payloads).send().await;
        events.clone().typed().each(&payloads).send().await.unwrap();
        sleep(Duration::from_millis(fastrand::u64(0..60))).await;
        let process = fastrand::usize(..PROCESSES);
        if round % 4 == 3 {
            // It may have a transaction open, which holds up the others on an engine with one writer.
            processes[process].signal("STOP");
            sleep(LEASE + Duration::from_millis(1500)).await;
            processes[process].signal("CONT");
        } else {
            processes[process] = start();
        }
        all_done(&jobs, &ids.unwrap()).await;
    }
    let expected = 2 * PER_ROUND * i64::from(rounds);
    let begun = Instant::now();
    while count_rows::<H>(&store).await != expected {
        assert!(
            begun.elapsed() < Duration::from_secs(20),
            "effects are missing"
        );
        sleep(Duration::from_millis(20)).await;
    }
}

/// Waits until jobs are done. None may be dead: a second effect would violate the key of its row.
async fn all_done<E: Engine>(jobs: &TypedQueue<E, i64>, ids: &[i64]) {
    const POLL: Duration = Duration::from_millis(20);
    let begun = Instant::now();
    let mut previous = Vec::new();
    // Counts our sleeps rather than wall time, so that the bound stretches on a busy machine.
    let mut unchanged_for = Duration::ZERO;
    loop {
        let mut live = Vec::new();
        for id in ids {
            live.extend(jobs.get_job(*id).await.unwrap());
        }
        let Some(first) = live.first() else { return };
        for job in &live {
            assert_ne!(job.state, JobState::Dead, "{job:?}");
            assert_eq!(job.last_error, None, "{job:?}");
        }
        assert!(unchanged_for < TAKEN_OVER, "nobody takes over {first:?}");
        assert!(
            begun.elapsed() < alkstore::MINUTE,
            "{first:?} never finishes"
        );
        if live != previous {
            previous = live;
            unchanged_for = Duration::ZERO;
        }
        sleep(POLL).await;
        unchanged_for += POLL;
    }
}

const ENQUEUING_PROCESSES: usize = 16;

fn unique_queue<E: Engine>(store: &Store<E>) -> Queue<E> {
    let opts = QueueOpts::default()
        .lease(Duration::from_secs(1))
        .max_attempts(i64::MAX);
    store.queue("unique", opts).unwrap()
}

/// Enqueues and runs jobs of one key as a process of [`run_unique`].
///
/// # Panics
///
/// If the database fails.
pub async fn enqueue_unique<E: Engine>(store: Store<E>) {
    let enqueues = dials::size(40_u32, 400);
    let queue = unique_queue(&store);
    for n in 0..enqueues {
        let policies = [OnConflict::Keep, OnConflict::Replace, OnConflict::RunAgain];
        let policy = policies[fastrand::usize(..policies.len())];
        unless_busy(
            queue
                .clone()
                .typed()
                .job(&n)
                .unique("k", policy)
                .send()
                .await,
        );
        if fastrand::u8(..) < 64
            && let Some(Some(claim)) = unless_busy(queue.claim_one("w").await)
        {
            unless_busy(match fastrand::u8(..3) {
                0 => claim.retry("once more", Some(0)).await,
                1 => claim.fail(None).await,
                _ => claim.ack().await,
            });
        }
    }
}

/// Returns the result of a call, or `None` if too many processes wrote at once.
fn unless_busy<T>(result: Result<T>) -> Option<T> {
    match result {
        Ok(value) => Some(value),
        Err(error) if error.is_transient() => None,
        Err(error) => panic!("{error}"),
    }
}

/// Runs processes that enqueue jobs of one key, and kills some of them. The killed ones start again.
///
/// # Panics
///
/// If the key ever has two live jobs, or if a process fails.
pub async fn run_unique<H: Harness>(h: &H, command: impl Fn() -> Command) {
    let store = h.open().await;
    let start = || Process(command().spawn().expect("a process starts"));
    let mut processes: Vec<_> = (0..ENQUEUING_PROCESSES).map(|_| start()).collect();
    let (mut killed, mut next_kill) = (0, Instant::now());
    while !processes.is_empty() {
        let live = store.engine().read_jobs(Scope::AutoCommit, "unique", 0, 10);
        let live = live.await.unwrap();
        assert!(live.len() <= 1, "{live:?}");
        let mut running = Vec::new();
        for mut process in processes {
            match process.0.try_wait().expect("its state") {
                None => running.push(process),
                Some(status) => assert!(status.success(), "a process failed: {status}"),
            }
        }
        processes = running;
        if next_kill <= Instant::now() && killed < ENQUEUING_PROCESSES && !processes.is_empty() {
            let process = fastrand::usize(..processes.len());
            processes[process] = start();
            killed += 1;
            next_kill = Instant::now() + Duration::from_millis(fastrand::u64(20..200));
        }
        sleep(Duration::from_millis(1)).await;
    }
}

/// A worker process, which is killed when it is dropped.
struct Process(Child);

impl Process {
    fn signal(&self, signal: &str) {
        let kill = format!("kill -{signal} {}", self.0.id());
        let sent = Command::new("sh").args(["-c", &kill]).status();
        assert!(sent.expect("a shell").success(), "{kill}");
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // On Unix this is SIGKILL.
        self.0.kill().ok();
        self.0.wait().ok();
    }
}

/// Returns the number of signals or kills.
fn rounds() -> u32 {
    dials::size(4, 40)
}
