//! The database, thread and runtime of each trial.

use std::fmt;
use std::io::Write as _;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{LazyLock, Mutex};

use alkstore_contract_tests::postgres_server::{Database, PostgresServer, ServerOptions};
use alkstore_postgres::PostgresOptions;
use sqlx::postgres::PgConnectOptions;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::task::LocalSet;

use super::app::TABLES;
use crate::bouncer::Bouncer;

/// Trials that run at once, in all tests. Each needs about ten connections.
const MAX_TRIALS: usize = 48;

/// Opening stores takes most of a trial's CPU time. If all trials did so at once, they would make
/// each other miss their deadlines.
const MAX_STARTING: usize = 3;

/// The shared server has too few connections, and its tests would suffer from old transactions.
static SERVER: LazyLock<Option<PostgresServer>> = LazyLock::new(|| {
    let options = ServerOptions::new()
        .setting("max_connections", "900")
        .setting("autovacuum", "off");
    PostgresServer::start_or_skip(&options)
});

static TEMPLATE: LazyLock<Option<Database<'static>>> = LazyLock::new(|| {
    let database = SERVER.as_ref()?.create_database();
    database.sql(&PostgresOptions::new().install_sql().unwrap());
    database.sql(TABLES);
    Some(database)
});

/// How both instances connect.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Setup {
    Url,
    /// With `over_pool`.
    Pool,
    /// By URL, to a PgBouncer in transaction mode.
    Pooler,
}

impl fmt::Display for Setup {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&format!("{self:?}").to_lowercase())
    }
}

/// A trial's database.
pub(super) struct Site {
    pub(super) setup: Setup,
    /// The port of the server or the pooler.
    pub(super) port: u16,
    _bouncer: Option<Bouncer>,
    pub(super) database: Database<'static>,
    starting: Mutex<Option<SemaphorePermit<'static>>>,
}

impl Site {
    /// Runs a trial on a new database and runtime.
    pub(super) fn run<T>(setup: Setup, trial: impl AsyncFnOnce(&Self) -> T) -> T {
        static RUNNING: Semaphore = Semaphore::const_new(MAX_TRIALS);
        static STARTING: Semaphore = Semaphore::const_new(MAX_STARTING);
        let [_running, starting] =
            [&RUNNING, &STARTING].map(|permits| runtime().block_on(permits.acquire()).unwrap());
        let database = TEMPLATE.as_ref().unwrap().duplicate();
        let bouncer = (setup == Setup::Pooler)
            .then(|| Bouncer::before(&database, "transaction\ndefault_pool_size = 20"));
        let port = match &bouncer {
            Some(bouncer) => bouncer.url.parse::<PgConnectOptions>().unwrap().get_port(),
            None => database.server().address().1,
        };
        let site = Self {
            setup,
            port,
            _bouncer: bouncer,
            database,
            starting: Mutex::new(Some(starting)),
        };
        let runtime = runtime();
        let tasks = LocalSet::new();
        tasks.block_on(&runtime, Box::pin(trial(&site)))
    }

    /// Lets the next trial start, because this one will mostly wait from now on.
    pub(super) fn has_started(&self) {
        self.starting.lock().unwrap().take();
    }

    pub(super) fn url(&self, port: u16) -> String {
        let name = self.database.name();
        format!("postgres://postgres@127.0.0.1:{port}/{name}?sslmode=disable")
    }
}

pub(super) fn runtime() -> Runtime {
    Builder::new_current_thread().enable_all().build().unwrap()
}

/// Runs trials concurrently, and then panics if any has failed. `--nocapture` shows each result
/// as it arrives.
pub(super) fn run_all<T: fmt::Display + Send>(
    trials: Vec<T>,
    run: impl Fn(&T) -> Result<String, String> + Sync,
) {
    if trials.is_empty() || TEMPLATE.is_none() {
        return;
    }
    let is_verbose = std::env::args().any(|argument| argument == "--nocapture");
    let count = trials.len();
    let (trials, failures) = (Mutex::new(trials.into_iter()), Mutex::new(Vec::new()));
    let next = || trials.lock().unwrap().next();
    let work = || {
        while let Some(trial) = next() {
            let result = catch_unwind(AssertUnwindSafe(|| run(&trial)));
            let result = result.unwrap_or_else(|panic| {
                let message = panic.downcast_ref::<String>();
                Err(format!("panicked: {}", message.map_or("", String::as_str)))
            });
            let line = match &result {
                Ok(note) => format!("ok {trial}: {note}"),
                Err(error) => format!("FAILED {trial}: {error}"),
            };
            if is_verbose {
                writeln!(std::io::stderr(), "{line}").ok();
            }
            if result.is_err() {
                failures.lock().unwrap().push(line);
            }
        }
    };
    std::thread::scope(|scope| {
        for _ in 0..count.min(MAX_TRIALS) {
            scope.spawn(work);
        }
    });
    let failures = failures.into_inner().unwrap();
    assert!(
        failures.is_empty(),
        "{} of {count} trials failed:\n{}",
        failures.len(),
        failures.join("\n")
    );
}
