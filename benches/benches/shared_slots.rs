//! 30 kinds of job on 5 shared slots, against one queue with 5 slots. Arguments select engines (`sqlite`,
//! `postgres`) and workloads (`slow`, `empty`, `urgent`). Postgres is slowed down like a hosted database.
//!
//! ```sh
//! TMPDIR=/dev/shm cargo bench -p alkstore-benches --bench shared_slots
//! ```
//!
//! `slow` and `empty` drain a backlog with each setup in turn, and compare the medians. Timing starts after a warm-up
//! of one job per kind. `slow` jobs take 200 ms, and their target is 0.95 of the single queue's throughput.
//!
//! `urgent` sends jobs to a source with a higher priority while `slow` jobs fill the pool. The
//! target is that each starts within 300 ms of the call to `send`.
//!
//! A debug build with `--quick`, on two cores with Postgres 15:
//!
//! | | SQLite | Postgres |
//! |---|---:|---:|
//! | `slow` / `empty`, relative to one queue | 1.00 / 0.13 | 1.00 / 0.10 |
//! | `urgent`, worst delay | 197 ms | 204 ms |

use std::time::{Duration, Instant};

use alkstore::worker::SharedSlots;
use alkstore::{BoxedEngine, BoxedStore, MINUTE, QueueOpts, StopToken, Store, TypedQueue};
use alkstore_benches::Arguments;
use alkstore_benches::table::{millis, print_header, print_row, quantile};
use alkstore_postgres::Postgres;
use alkstore_sqlite::Sqlite;
use alkstore_test_postgres::{PostgresServer, Proxy, ServerOptions};
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

const KINDS: usize = 30;
const SLOTS: usize = 5;
const SLOW: Duration = Duration::from_millis(200);

/// The payload says whether the job is urgent.
type Jobs = TypedQueue<BoxedEngine, bool>;

/// When each handler call began, and whether its job was urgent.
struct Starts(mpsc::UnboundedReceiver<(Instant, bool)>);

impl Starts {
    /// Waits for `count` more urgent or ordinary jobs, and returns when the last one started.
    async fn wait(&mut self, mut count: usize, urgent: bool) -> Result<Instant> {
        while let Some((at, is_urgent)) = self.0.recv().await {
            count -= usize::from(is_urgent == urgent);
            if count == 0 {
                return Ok(at);
            }
        }
        Err("the worker has stopped".into())
    }
}

fn queue(store: &BoxedStore, name: &str) -> Result<Jobs> {
    Ok(store.queue(name, QueueOpts::default())?.typed())
}

/// Spreads `count` jobs over `kinds` queues, and runs a worker until `measure` returns. Several kinds share a pool.
async fn with_backlog<T>(
    store: &BoxedStore,
    kinds: usize,
    count: usize,
    work: Duration,
    measure: impl AsyncFnOnce(Starts) -> Result<T>,
) -> Result<T> {
    let pool = (kinds > 1).then(|| SharedSlots::new(SLOTS));
    let mut sources = Vec::new();
    for kind in 0..kinds {
        let jobs = queue(store, &format!("kind {kind}"))?;
        jobs.each(&vec![false; count / kinds]).send().await?;
        sources.push(match &pool {
            Some(pool) => jobs.slots(SLOTS).within(pool),
            None => jobs.slots(SLOTS),
        });
    }
    if let Some(pool) = &pool {
        let urgent = queue(store, "urgent")?;
        sources.push(urgent.slots(SLOTS).within(&pool.priority(1)));
    }
    let (started, starts) = mpsc::unbounded_channel();
    let mut worker = store.worker("bench", started);
    for source in sources {
        worker = worker.handle(source, async move |job, is_urgent| {
            job.state.send((Instant::now(), is_urgent)).ok();
            if !work.is_zero() {
                sleep(work).await;
            }
            Ok(())
        });
    }
    let stop = StopToken::new();
    let run = tokio::spawn(worker.run(stop.clone()));
    let measured = timeout(5 * MINUTE, measure(Starts(starts))).await;
    stop.cancel();
    run.await??;
    measured?
}

async fn compare(store: &BoxedStore, work: Duration, per_kind: usize, rounds: usize) -> Result<()> {
    let count = KINDS * per_kind;
    let mut times = [Vec::new(), Vec::new()];
    for _ in 0..rounds {
        for (kinds, times) in [1, KINDS].into_iter().zip(&mut times) {
            let drain = async |mut starts: Starts| {
                let warm = starts.wait(KINDS, false).await?;
                Ok(starts.wait(count, false).await? - warm)
            };
            times.push(with_backlog(store, kinds, KINDS + count, work, drain).await?);
        }
    }
    let [single, shared] =
        times.map(|mut times| count as f64 / quantile(&mut times, 0.5).as_secs_f64());
    print_row(&[
        format!("{} ms jobs per second", work.as_millis()),
        format!("{single:.1}"),
        format!("{shared:.1}"),
        format!("{:.3}", shared / single),
    ]);
    Ok(())
}

async fn urgent_delay(store: &BoxedStore, samples: usize) -> Result<()> {
    let urgent = queue(store, "urgent")?;
    let send = async |mut starts: Starts| {
        starts.wait(KINDS, false).await?;
        let mut delays = Vec::new();
        // The slots become free at about the same time, so the worst moment is soon after a job has started.
        for pause_ms in [0, 5, 10, 20, 100].into_iter().cycle().take(samples) {
            sleep(Duration::from_millis(pause_ms)).await;
            let sent = Instant::now();
            urgent.job(&true).send().await?;
            delays.push(starts.wait(1, true).await? - sent);
        }
        Ok(delays)
    };
    // One job of each kind keeps the pool full for 1.2 s, which is far longer than a sample takes.
    let mut delays = with_backlog(store, KINDS, KINDS * (samples + 2), SLOW, send).await?;
    for (name, share) in [("median", 0.5), ("worst", 1.0)] {
        print_row(&[
            format!("{name} delay of an urgent job, ms"),
            String::new(),
            millis(quantile(&mut delays, share)),
            String::new(),
        ]);
    }
    Ok(())
}

async fn measure(engine: &str, store: BoxedStore, arguments: &Arguments) -> Result<()> {
    print_header(engine, &["", "one queue", "shared slots", "ratio"]);
    let length = arguments.length;
    let rounds = length.pick(1, 3, 5);
    // `urgent` comes last, because it leaves jobs behind.
    for workload in arguments.selected(&["slow", "empty", "urgent"]) {
        match workload {
            "slow" => compare(&store, SLOW, length.pick(1, 2, 10), rounds).await?,
            "empty" => compare(&store, Duration::ZERO, length.pick(1, 30, 200), rounds).await?,
            _ => urgent_delay(&store, length.pick(2, 20, 100)).await?,
        }
    }
    store.close().await;
    Ok(())
}

#[tokio::main]
async fn main() -> Result<()> {
    let arguments = Arguments::from_command_line();
    let engines = arguments.selected(&["sqlite", "postgres"]);
    if engines.contains(&"sqlite") {
        let folder = tempfile::tempdir()?;
        let file = folder.path().join("app.db").display().to_string();
        let store = Store::<Sqlite>::open(&file).await?;
        measure("sqlite", store.boxed(), &arguments).await?;
    }
    if engines.contains(&"postgres") {
        // Postgres ignores `commit_delay` unless it syncs.
        let options = ServerOptions::new()
            .durable(true)
            .setting("commit_delay", "2000")
            .setting("commit_siblings", "0");
        let server = PostgresServer::start(&options);
        let database = server.create_database();
        let proxy = Proxy::to(server.address());
        proxy.set_delay(Duration::from_micros(400));
        let (port, name) = (proxy.port(), database.name());
        let url = format!("postgres://postgres@127.0.0.1:{port}/{name}");
        let store = Store::<Postgres>::open(&url).await?;
        measure("hosted postgres", store.boxed(), &arguments).await?;
    }
    Ok(())
}
