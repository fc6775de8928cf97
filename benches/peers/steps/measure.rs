//! One measurement, which is the same in both programs.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

pub(crate) type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

/// Steps of each run.
pub(crate) const STEPS: u64 = 10;

const TIME_LIMIT: Duration = Duration::from_secs(20);

static EXECUTED: AtomicU64 = AtomicU64::new(0);
static FIRST_STEP: OnceLock<Instant> = OnceLock::new();

/// The arguments `LIBRARY STORE RUNS SLOTS CONNECTIONS`, after the first.
pub(crate) struct Case {
    /// URL of an empty database, or path of a new file.
    pub(crate) store: String,
    pub(crate) runs: u64,
    pub(crate) slots: u16,
    pub(crate) connections: u32,
}

impl Case {
    pub(crate) fn from_command_line() -> Result<(String, Self)> {
        let [library, store, runs, slots, connections] = Vec::from_iter(std::env::args().skip(1))
            .try_into()
            .map_err(|_| "expected LIBRARY STORE RUNS SLOTS CONNECTIONS")?;
        let case = Self {
            store,
            runs: runs.parse()?,
            slots: slots.parse()?,
            connections: connections.parse()?,
        };
        Ok((library, case))
    }

    pub(crate) fn is_postgres(&self) -> bool {
        self.store.starts_with("postgres://")
    }

    /// Waits until the database shows all runs as successful, prints runs per second and exits.
    pub(crate) async fn finish(&self, all_done: impl AsyncFn() -> Result<bool>) -> Result<()> {
        let (expected, begun) = (self.runs * STEPS, Instant::now());
        let executed = || EXECUTED.load(Ordering::Relaxed);
        // No query disturbs the library before its last step.
        while executed() < expected || !all_done().await? {
            if begun.elapsed() > TIME_LIMIT {
                return Err(format!("timed out after {} of {expected} steps", executed()).into());
            }
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
        let time = FIRST_STEP.get().ok_or("no step has run")?.elapsed();
        if executed() != expected {
            return Err(format!("{} steps ran instead of {expected}", executed()).into());
        }
        println!("{}", self.runs as f64 / time.as_secs_f64());
        std::process::exit(0)
    }
}

/// The body of each step.
pub(crate) fn step() -> u64 {
    FIRST_STEP.get_or_init(Instant::now);
    EXECUTED.fetch_add(1, Ordering::Relaxed);
    7
}
