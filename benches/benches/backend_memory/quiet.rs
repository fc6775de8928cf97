//! What an almost idle service costs the Postgres server. Each instance has 20 queues, 10 schedules that aren't due
//! and 3 stream consumers, and is a store on its own runtime. The service gets one job every three seconds.
//!
//! ```sh
//! cargo bench -p alkstore-benches --bench backend_memory -- quiet
//! ```
//!
//! Connections and their private memory are peaks since the instances started, sampled four times a second.
//! Statements are counted after a warm-up, in the server's log (`log_statement = all`). It has one entry for each
//! Query or Execute message from a client, and none for statements inside functions or for pings.
//!
//! The row without `LISTEN` polls as a store does behind a transaction pooler, but it connects directly. So it
//! includes neither the pooler's sharing of connections nor the extra statements that a pooler requires.

use std::convert::Infallible;
use std::fs::File;
use std::io::{BufRead as _, BufReader, Read as _, Seek as _, SeekFrom};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use alkstore::{
    BoxedEngine, BoxedStore, MINUTE, Policy, QueueOpts, SECOND, StopToken, Store, TypedQueue,
};
use alkstore_benches::Arguments;
use alkstore_benches::table::{print_header, print_row};
use alkstore_postgres::PostgresOptions;
use alkstore_test_postgres::{PostgresServer, ServerOptions};
use futures::future::try_join_all;
use tokio::runtime::Runtime;
use tokio::task::JoinHandle;
use tokio::time::{interval, sleep};

use crate::{Result, private_kilobytes};

/// Only the instances use this role, which tells their connections and statements from all others.
const ROLE: &str = "service";
const JOB_INTERVAL: Duration = Duration::from_secs(3);
const SAMPLE_INTERVAL: Duration = Duration::from_millis(250);
/// The store's default behind a transaction pooler.
const POOLER_POLL_INTERVAL: Duration = Duration::from_millis(250);

struct Service {
    instances: usize,
    queues: usize,
    options: PostgresOptions,
    /// Whether an unmeasured store sends all jobs to one queue. Otherwise the instances take turns, and vary the queue.
    has_outside_sender: bool,
    has_rates: bool,
}

struct Instance {
    runtime: &'static Runtime,
    store: BoxedStore,
    worker: JoinHandle<alkstore::Result<()>>,
}

async fn open(
    options: PostgresOptions,
    url: String,
    queues: usize,
    jobs_run: Arc<AtomicU64>,
    stop: StopToken,
) -> alkstore::Result<(BoxedStore, JoinHandle<alkstore::Result<()>>)> {
    let store = Store::new(options.open(&url).await?).boxed();
    let mut worker = store.worker("service", ()).schedules();
    for number in 0..queues {
        let jobs_run = Arc::clone(&jobs_run);
        worker = worker.handle(queue(&store, number)?.slots(4), async move |_, _| {
            jobs_run.fetch_add(1, Ordering::Relaxed);
            Ok(())
        });
    }
    for number in 0..10 {
        let name = format!("leap-day-{number}");
        queue(&store, 0)?
            .job(&0)
            .cron(&name, "0 0 29 2 *", "UTC")
            .await?;
    }
    for name in ["totals", "audit", "search"] {
        let consumer = store.stream("payments")?.typed::<u32>().consumer(name);
        worker = worker.handle(consumer, async |_, _| Ok(()));
    }
    let worker = tokio::spawn(async move { worker.run(stop).await.map(drop) });
    Ok((store, worker))
}

fn queue(store: &BoxedStore, number: usize) -> alkstore::Result<TypedQueue<BoxedEngine, u32>> {
    Ok(store
        .queue(&format!("queue-{number}"), QueueOpts::default())?
        .typed())
}

/// Sends jobs until the future is dropped.
async fn send_jobs(
    instances: &[Instance],
    queues: usize,
    outside: Option<&BoxedStore>,
) -> Result<()> {
    let mut random = fastrand::Rng::with_seed(1);
    let mut ticks = interval(JOB_INTERVAL);
    for instance in instances.iter().cycle() {
        ticks.tick().await;
        if let Some(store) = outside {
            queue(store, 0)?.job(&0).send().await?;
        } else {
            let queue = queue(&instance.store, random.usize(..queues))?;
            let send = async move { queue.job(&0).send().await };
            instance.runtime.spawn(send).await??;
        }
    }
    Ok(())
}

#[derive(Default)]
struct Peaks {
    connections: usize,
    kilobytes: u64,
}

impl Peaks {
    /// Samples until the future is dropped.
    async fn watch(&mut self, server: &PostgresServer, database: &str) -> Infallible {
        let query = format!(
            "SELECT pid FROM pg_stat_activity WHERE usename = '{ROLE}' AND datname = '{database}'"
        );
        loop {
            let pids = server.sql("postgres", &query);
            let sizes = Vec::from_iter(pids.lines().filter_map(private_kilobytes));
            self.connections = self.connections.max(sizes.len());
            self.kilobytes = self.kilobytes.max(sizes.iter().sum());
            sleep(SAMPLE_INTERVAL).await;
        }
    }
}

/// Waits for `duration`, and counts the instances' statements in that time.
async fn count_statements(server: &PostgresServer, duration: Duration) -> Result<usize> {
    let path = "SELECT current_setting('data_directory') || '/' || pg_current_logfile()";
    let mut log = File::open(server.sql("postgres", path))?;
    let start = log.seek(SeekFrom::End(0))?;
    sleep(duration).await;
    let length = log.metadata()?.len() - start;

    let prefixes = ["statement: ", "execute "].map(|kind| format!("{ROLE} LOG:  {kind}"));
    let mut statements = 0;
    for line in BufReader::new(log.take(length)).split(b'\n') {
        let line = line?;
        statements += usize::from(
            prefixes
                .iter()
                .any(|prefix| line.starts_with(prefix.as_bytes())),
        );
    }
    Ok(statements)
}

async fn measure(
    server: &PostgresServer,
    name: &str,
    service: Service,
    warm_up: Duration,
    duration: Duration,
) -> Result<()> {
    let database = server.create_database();
    // Migrating isn't part of a usual start.
    let outside = Store::new(PostgresOptions::new().open(&database.url()).await?).boxed();
    for number in (0..service.queues).filter(|_| service.has_rates) {
        queue(&outside, number)?
            .set_policy(Policy::default().rate(50, SECOND))
            .await?;
    }
    if !service.has_outside_sender {
        outside.close().await;
    }
    let url = server.url_of_role(ROLE, ROLE, database.name());
    let (stop, jobs_run) = (StopToken::new(), Arc::new(AtomicU64::new(0)));

    let start = async |_| -> Result<Instance> {
        // Dropping a runtime inside another one panics, which would hide any error.
        let runtime: &Runtime = Box::leak(Box::new(Runtime::new()?));
        let opening = open(
            service.options.clone(),
            url.clone(),
            service.queues,
            Arc::clone(&jobs_run),
            stop.clone(),
        );
        let (store, worker) = runtime.spawn(opening).await??;
        Ok(Instance {
            runtime,
            store,
            worker,
        })
    };
    let count = async {
        sleep(warm_up).await;
        let before = jobs_run.load(Ordering::Relaxed);
        let statements = count_statements(server, duration).await?;
        Result::Ok((statements, jobs_run.load(Ordering::Relaxed) - before))
    };
    let work = async {
        let instances = try_join_all((0..service.instances).map(start)).await?;
        let outside = service.has_outside_sender.then_some(&outside);
        let counts = tokio::select! {
            Err(error) = send_jobs(&instances, service.queues, outside) => Err(error),
            counts = count => counts,
        };
        Result::Ok((instances, counts))
    };
    let mut peaks = Peaks::default();
    let (instances, counts) = tokio::select! {
        never = peaks.watch(server, database.name()) => match never {},
        result = work => result?,
    };

    stop.cancel();
    for instance in instances {
        instance.worker.await??;
        instance.store.close().await;
    }
    outside.close().await;
    let (statements, jobs) = counts?;
    print_row(&[
        name.to_owned(),
        peaks.connections.to_string(),
        (peaks.kilobytes / 1024).to_string(),
        statements.to_string(),
        jobs.to_string(),
    ]);
    Ok(())
}

pub(crate) async fn run(arguments: &Arguments) -> Result<()> {
    // Other servers keep their heap in huge pages, which inflates every backend.
    let options = ServerOptions::new()
        .durable(true)
        .setting("logging_collector", "on")
        .setting("log_rotation_age", "0")
        .setting("log_rotation_size", "0")
        .setting("log_statement", "all")
        .setting("log_line_prefix", "%u ")
        .setting("lc_messages", "C");
    let server = PostgresServer::start(&options);
    server.sql(
        "postgres",
        &format!("CREATE ROLE {ROLE} SUPERUSER LOGIN PASSWORD '{ROLE}'"),
    );

    // The count starts and ends midway between two jobs, and after the workers' first sweeps.
    let warm_up = arguments
        .length
        .pick(Duration::ZERO, Duration::ZERO, JOB_INTERVAL * 9 / 2);
    let duration = arguments.duration(arguments.length.pick(SECOND / 4, SECOND / 2, MINUTE));
    let header = |title, duration: Duration| {
        let statements = format!("statements in {duration:?}");
        print_header(
            title,
            &[
                "case",
                "connections",
                "private MiB",
                &statements,
                "jobs run",
            ],
        );
    };

    header("quiet: three instances together", duration);
    let polling = PostgresOptions::new()
        .listen(false)
        .reread_interval(POOLER_POLL_INTERVAL);
    for (name, options) in [
        ("default options", PostgresOptions::new()),
        ("without LISTEN", polling),
    ] {
        let service = Service {
            instances: 3,
            queues: 20,
            options,
            has_outside_sender: false,
            has_rates: false,
        };
        measure(&server, name, service, warm_up, duration).await?;
    }

    header(
        "quiet: one instance, with jobs from another store",
        duration / 2,
    );
    for (name, queues, has_rates) in [
        ("1 queue", 1, false),
        ("20 queues", 20, false),
        ("20 queues with rates", 20, true),
    ] {
        let service = Service {
            instances: 1,
            queues,
            options: PostgresOptions::new(),
            has_outside_sender: true,
            has_rates,
        };
        measure(&server, name, service, warm_up, duration / 2).await?;
    }
    Ok(())
}
