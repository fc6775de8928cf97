//! Measures how much consumers and limited queues wait for Postgres. See "Waiting" in the README.
//!
//! The program is one folder, so that it can be copied into an earlier checkout for comparison.
//! Delete `waiting.rs` there if it exists.

#![forbid(unsafe_code)]

mod proxy;

use std::process::ExitCode;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use alkstore::worker::Failure;
use alkstore::{Policy, QueueOpts, StopToken, Store, TypedQueue, TypedStream};
use alkstore_postgres::Postgres;
use alkstore_postgres::sqlx::postgres::{PgConnectOptions, PgConnection};
use alkstore_postgres::sqlx::{
    AssertSqlSafe, ConnectOptions as _, Connection as _, query_scalar, raw_sql,
};
use peer_harness::Result;
use tokio::time::sleep;

const USAGE: &str = "usage: waiting URL [WORKLOAD...] [--seconds S]";

/// The pause between sending the backlog and starting the workers.
const SETTLE: Duration = Duration::from_millis(1200);

/// Lets new sessions connect and plan their statements before the measurement.
const WARM_UP: Duration = Duration::from_secs(1);

/// Analyzes the tables with a backlog. Statistics of an empty table would mislead the planner.
const ANALYZE: &str = "DO $$ DECLARE t regclass; BEGIN
    FOR t IN SELECT relid FROM pg_stat_user_tables WHERE pg_relation_size(relid) > 100000 LOOP
        EXECUTE format('ANALYZE %s', t);
    END LOOP; END $$";

const OTHER_SESSIONS: &str = "SELECT count(*) FROM pg_stat_activity
    WHERE datname = current_database() AND backend_type = 'client backend'
        AND pid <> pg_backend_pid()";

const CLAIMS: &str = "SELECT coalesce(sum(calls), 0)::float8 FROM pg_stat_user_functions
    WHERE funcname = 'claim_bounded'";

#[derive(Clone, Copy)]
enum Source {
    Stream,
    /// A queue with this concurrency limit.
    Limit(i64),
    /// A queue with this many ordered groups, whose jobs are sent round-robin.
    Groups(usize),
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Metric {
    RoundTripsPerEvent,
    /// The average number of running handlers, divided by the number that may run.
    BusyShare {
        allowed: u32,
    },
    ClaimsPerJob,
    JobsPerSecond,
}

#[derive(Clone, Copy)]
struct Workload {
    name: &'static str,
    source: Source,
    metric: Metric,
    is_hosted: bool,
    /// Each store has its own connections and worker, as a separate process would.
    stores: usize,
    slots: usize,
    handler_time: Duration,
    /// An upper bound on the jobs or events per second, which sizes the backlog.
    max_rate: f64,
}

const LIMIT: Workload = Workload {
    name: "limit",
    source: Source::Limit(8),
    metric: Metric::BusyShare { allowed: 8 },
    is_hosted: true,
    stores: 1,
    slots: 16,
    handler_time: Duration::from_millis(10),
    max_rate: 2000.0,
};

const LOCAL_LIMIT: Workload = Workload {
    name: "local-limit",
    metric: Metric::JobsPerSecond,
    is_hosted: false,
    slots: 8,
    handler_time: Duration::ZERO,
    max_rate: 25_000.0,
    ..LIMIT
};

const WORKLOADS: [Workload; 7] = [
    Workload {
        name: "consumer",
        source: Source::Stream,
        metric: Metric::RoundTripsPerEvent,
        handler_time: Duration::ZERO,
        ..LIMIT
    },
    LIMIT,
    Workload {
        name: "groups",
        source: Source::Groups(8),
        ..LIMIT
    },
    Workload {
        name: "group",
        source: Source::Groups(1),
        metric: Metric::BusyShare { allowed: 1 },
        ..LIMIT
    },
    Workload {
        name: "claims",
        metric: Metric::ClaimsPerJob,
        stores: 4,
        handler_time: Duration::from_millis(100),
        ..LIMIT
    },
    Workload {
        name: "local-groups",
        source: Source::Groups(1000),
        ..LOCAL_LIMIT
    },
    LOCAL_LIMIT,
];

struct Arguments {
    server: PgConnectOptions,
    workloads: Vec<Workload>,
    time: Duration,
}

impl Arguments {
    fn from_command_line() -> Result<Self> {
        let mut words = std::env::args().skip(1);
        let url = words.next().filter(|url| url.contains("://"));
        let server: PgConnectOptions = url.ok_or(USAGE)?.parse()?;
        if server.get_socket().is_some() || !matches!(server.get_host(), "127.0.0.1" | "localhost")
        {
            return Err("the URL's host must be 127.0.0.1 or localhost".into());
        }
        let mut workloads = Vec::new();
        let mut time = Duration::from_secs(3);
        while let Some(word) = words.next() {
            if word == "--seconds" {
                time = Duration::try_from_secs_f64(words.next().ok_or(USAGE)?.parse()?)?;
            } else {
                let workload = WORKLOADS.into_iter().find(|workload| workload.name == word);
                workloads.push(workload.ok_or_else(|| format!("unknown workload {word}"))?);
            }
        }
        if time.is_zero() {
            return Err("--seconds must be positive".into());
        }
        if workloads.is_empty() {
            workloads = WORKLOADS.to_vec();
        }
        Ok(Self {
            server: server.host("127.0.0.1"),
            workloads,
            time,
        })
    }
}

/// What the handlers have done up to an instant.
#[derive(Clone, Copy)]
struct Totals {
    at: Instant,
    running: u32,
    finished: u32,
    /// Time spent in handlers, including those that are still running.
    busy: Duration,
}

#[derive(Clone)]
struct Handlers(Arc<Mutex<Totals>>);

impl Handlers {
    fn new() -> Self {
        Self(Arc::new(Mutex::new(Totals {
            at: Instant::now(),
            running: 0,
            finished: 0,
            busy: Duration::ZERO,
        })))
    }

    /// Brings the totals up to date, and then applies a change.
    fn update(&self, change: impl FnOnce(&mut Totals)) -> Totals {
        let mut totals = self.0.lock().expect("no update panics");
        let now = Instant::now();
        let busy = (now - totals.at) * totals.running;
        totals.busy += busy;
        totals.at = now;
        change(&mut totals);
        *totals
    }

    fn totals(&self) -> Totals {
        self.update(|_| {})
    }

    async fn run(self, time: Duration) -> Result<(), Failure> {
        self.update(|totals| totals.running += 1);
        // Even a sleep of zero would wait for the timer's next tick.
        if !time.is_zero() {
            sleep(time).await;
        }
        self.update(|totals| {
            totals.running -= 1;
            totals.finished += 1;
        });
        Ok(())
    }
}

fn main() -> ExitCode {
    match run() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("waiting: {error}");
            ExitCode::FAILURE
        }
    }
}

fn run() -> Result<()> {
    let arguments = Arguments::from_command_line()?;
    // Two threads, as in the other benchmarks.
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()?;
    runtime.block_on(measure_all(&arguments))
}

async fn measure_all(arguments: &Arguments) -> Result<()> {
    let mut admin = arguments.server.connect().await?;
    let fsync: String = query_scalar("SHOW fsync").fetch_one(&mut admin).await?;
    if fsync != "on" {
        return Err("the server needs fsync=on, or it ignores commit_delay".into());
    }
    let name = format!("waiting_{}", std::process::id());
    let database = arguments.server.clone().database(&name);
    for &workload in &arguments.workloads {
        execute(&mut admin, format!("CREATE DATABASE {name}")).await?;
        let value = measure(workload, &database, &name, arguments.time).await;
        execute(&mut admin, format!("DROP DATABASE {name} WITH (FORCE)")).await?;
        let value = value.map_err(|error| format!("{}: {error}", workload.name))?;
        println!("{} {value:.3}", workload.name);
    }
    Ok(admin.close().await?)
}

async fn execute(connection: &mut PgConnection, sql: String) -> Result<()> {
    raw_sql(AssertSqlSafe(sql)).execute(connection).await?;
    Ok(())
}

async fn measure(
    workload: Workload,
    database: &PgConnectOptions,
    name: &str,
    time: Duration,
) -> Result<f64> {
    let backlog = (workload.max_rate * (WARM_UP + time).as_secs_f64()) as usize;
    send_backlog(workload.source, database, backlog).await?;
    configure(workload, database, name).await?;
    sleep(SETTLE).await;

    let port = if workload.is_hosted {
        proxy::start(database.get_port())?
    } else {
        database.get_port()
    };
    let mut stores = Vec::new();
    for _ in 0..workload.stores {
        stores.push(open(&database.clone().port(port)).await?);
    }
    let (handlers, stop) = (Handlers::new(), StopToken::new());
    let mut workers = Vec::new();
    for store in &stores {
        let (handlers, worker) = (handlers.clone(), store.worker("bench", ()));
        let handler_time = workload.handler_time;
        let worker = match workload.source {
            Source::Stream => worker.handle(stream(store)?.consumer("billing"), move |_, _| {
                handlers.run(handler_time)
            }),
            Source::Limit(_) | Source::Groups(_) => {
                let jobs = queue(store)?.slots(workload.slots);
                worker.handle(jobs, move |_, _| handlers.run(handler_time))
            }
        };
        workers.push(tokio::spawn(worker.run(stop.clone())));
    }

    sleep(WARM_UP).await;
    let (start, earlier_round_trips) = (handlers.totals(), proxy::round_trips());
    sleep(time).await;
    let end = handlers.totals();
    let round_trips = proxy::round_trips() - earlier_round_trips;

    stop.cancel();
    for worker in workers {
        worker.await??;
    }
    for store in stores {
        store.close().await;
    }
    if end.finished == start.finished {
        return Err("no handler finished".into());
    }
    if end.finished as usize >= backlog {
        return Err("the backlog ran out; raise the workload's `max_rate`".into());
    }

    let finished = f64::from(end.finished - start.finished);
    let elapsed = end.at - start.at;
    Ok(match workload.metric {
        Metric::RoundTripsPerEvent => f64::from(round_trips) / finished,
        Metric::BusyShare { allowed } => {
            (end.busy - start.busy).div_duration_f64(elapsed * allowed)
        }
        // Sessions report their statistics late, so both counts cover the workers' whole lifetime.
        Metric::ClaimsPerJob => {
            count_claims(database).await? / f64::from(handlers.totals().finished)
        }
        Metric::JobsPerSecond => finished / elapsed.as_secs_f64(),
    })
}

async fn open(database: &PgConnectOptions) -> Result<Store<Postgres>> {
    Ok(Store::<Postgres>::open(database.to_url_lossy().as_str()).await?)
}

fn queue(store: &Store<Postgres>) -> Result<TypedQueue<Postgres, usize>> {
    Ok(store.queue("mail", QueueOpts::default())?.typed())
}

fn stream(store: &Store<Postgres>) -> Result<TypedStream<Postgres, usize>> {
    Ok(store.stream("orders")?.typed())
}

async fn send_backlog(source: Source, database: &PgConnectOptions, backlog: usize) -> Result<()> {
    let store = open(database).await?;
    let (queue, stream) = (queue(&store)?, stream(&store)?);
    let policy = match source {
        Source::Stream => None,
        Source::Limit(limit) => Some(Policy::default().limit(limit)),
        Source::Groups(_) => Some(Policy::default().group_limit(1)),
    };
    if let Some(policy) = policy {
        queue.set_policy(policy).await?;
    }
    let numbers: Vec<usize> = (0..backlog).collect();
    for batch in numbers.chunks(peer_harness::BATCH) {
        match source {
            Source::Stream => {
                stream.each(batch).send().await?;
            }
            Source::Limit(_) => {
                queue.each(batch).send().await?;
            }
            Source::Groups(groups) => {
                let jobs = queue.each(batch);
                let jobs = jobs.group_by(|number| (*number % groups).to_string());
                jobs.send().await?;
            }
        }
    }
    store.close().await;
    Ok(())
}

/// Analyzes the backlog, and applies the workload's settings to sessions that start later.
async fn configure(workload: Workload, database: &PgConnectOptions, name: &str) -> Result<()> {
    let mut settings = Vec::new();
    if workload.is_hosted {
        settings.extend(["commit_delay = 2000", "commit_siblings = 0"]);
    }
    if workload.metric == Metric::ClaimsPerJob {
        settings.push("track_functions = 'pl'");
    }
    let mut connection = database.connect().await?;
    raw_sql(ANALYZE).execute(&mut connection).await?;
    for setting in settings {
        let sql = format!("ALTER DATABASE {name} SET {setting}");
        execute(&mut connection, sql).await?;
    }
    Ok(connection.close().await?)
}

/// Counts the calls of `claim_bounded`, once the closed stores' sessions have reported them.
async fn count_claims(database: &PgConnectOptions) -> Result<f64> {
    let mut connection = database.connect().await?;
    let deadline = Instant::now() + Duration::from_secs(10);
    loop {
        let sessions: i64 = query_scalar(OTHER_SESSIONS)
            .fetch_one(&mut connection)
            .await?;
        if sessions == 0 {
            break;
        }
        if Instant::now() > deadline {
            return Err("the stores' sessions did not end".into());
        }
        sleep(Duration::from_millis(20)).await;
    }
    let claims: f64 = query_scalar(CLAIMS).fetch_one(&mut connection).await?;
    connection.close().await?;
    if claims == 0.0 {
        return Err("the server counted no calls of claim_bounded".into());
    }
    Ok(claims)
}
