//! Reading the instruction counts of running Postgres sessions.
//!
//! Callgrind can write a process's count to a file and reset it whenever a given function is
//! called. We have it do so before each reply and after each delivery of notifications. Once the
//! sessions are idle, these dumps hold all of their work.

use std::collections::{BTreeMap, HashMap};
use std::fs;
use std::process::Command;
use std::time::Duration;

use alkstore_test_postgres::{PostgresServer, Stop};
use sqlx::PgPool;
use sqlx::postgres::PgPoolOptions;
use tokio::time::{sleep, timeout};

use crate::Result;

/// A function that only the engine's surveys of dead tuples call. Slow claims trigger surveys, so
/// under callgrind they run far more often than usual, and would make counts depend on timing.
const SURVEY_FUNCTION: &str = "pg_stat_get_dead_tuples";

/// The search for frozen sessions calls this. It runs every five seconds, however many jobs there are.
const SEARCH_FUNCTION: &str = "pg_stat_get_activity";

/// Generous, because callgrind makes the server about fifty times slower.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(120);

/// How long all sessions must be idle before the work counts as finished. This is well above the
/// few milliseconds that a worker waits between related statements.
const QUIET_TIME: Duration = Duration::from_millis(50);

const IS_BUSY: &str = "SELECT EXISTS (SELECT FROM pg_stat_get_activity(NULL)
    WHERE backend_type = 'client backend' AND pid <> pg_backend_pid()
    AND (state <> 'idle' OR state_change > now() - $1))";

const SESSIONS: &str = "SELECT pid, application_name FROM pg_stat_get_activity(NULL)
    WHERE backend_type = 'client backend' AND pid <> pg_backend_pid()";

/// The `application_name` of sessions that are counted in [`Count::sender`].
pub(crate) const SENDER: &str = "sender";

/// Instructions executed on behalf of each side of a queue.
#[derive(Default)]
pub(crate) struct Count {
    pub(crate) sender: i64,
    pub(crate) workers: i64,
    /// The part of `workers` from each `BEGIN` to its `COMMIT`.
    pub(crate) transactions: i64,
}

pub(crate) fn require_valgrind() -> Result {
    match Command::new("valgrind").arg("--version").output() {
        Ok(_) => Ok(()),
        Err(error) => {
            Err(format!("can't run valgrind: {error}; try `apt-get install valgrind`").into())
        }
    }
}

pub(crate) struct Counter {
    monitor: PgPool,
    /// Holds the dumps, which are named `callgrind.{pid}.{number}`.
    folder: String,
}

impl Counter {
    /// Restarts the server under callgrind.
    pub(crate) async fn attach(server: &PostgresServer) -> Result<Self> {
        // The server may run as another user, who can always write here.
        let folder = server.sql("postgres", "SHOW data_directory");
        server.stop(Stop::Fast);
        server.restart_under(&[
            "valgrind",
            "--tool=callgrind",
            "--vgdb=no",
            "--dump-line=no",
            "--dump-before=ReadyForQuery",
            "--dump-after=ProcessNotifyInterrupt",
            &format!("--callgrind-out-file={folder}/callgrind.%p"),
        ]);
        let options = PgPoolOptions::new()
            .max_connections(1)
            .acquire_timeout(TIMEOUT);
        Ok(Self {
            monitor: options.connect(&server.url("postgres")).await?,
            folder,
        })
    }

    async fn wait_until_idle(&self) -> Result {
        let poll = async {
            loop {
                sleep(QUIET_TIME).await;
                let is_busy = sqlx::query_scalar::<_, bool>(IS_BUSY).bind(QUIET_TIME);
                if !is_busy.fetch_one(&self.monitor).await? {
                    return Ok(());
                }
            }
        };
        timeout(TIMEOUT, poll)
            .await
            .map_err(|_| "the server never became idle")?
    }

    /// Returns what the open sessions have executed since the previous call.
    pub(crate) async fn take(&self) -> Result<Count> {
        self.wait_until_idle().await?;
        let sessions = sqlx::query_as(SESSIONS).fetch_all(&self.monitor).await?;
        let applications = HashMap::<i32, String>::from_iter(sessions);
        let mut count = Count::default();
        let mut session_in_tx = None;
        for ((pid, _), dump) in self.take_dumps()? {
            if dump.calls(SURVEY_FUNCTION) || dump.calls(SEARCH_FUNCTION) {
                continue;
            }
            match applications.get(&pid).map(String::as_str) {
                Some(SENDER) => count.sender += dump.instructions,
                Some(_) => {
                    count.workers += dump.instructions;
                    // The engine begins a transaction with `COMMIT AND CHAIN`, so ignore a commit in
                    // the first round trip.
                    if session_in_tx == Some(pid) {
                        count.transactions += dump.instructions;
                        if dump.calls("EndTransactionBlock") {
                            session_in_tx = None;
                        }
                    } else if dump.calls("BeginTransactionBlock") {
                        count.transactions += dump.instructions;
                        session_in_tx = Some(pid);
                    }
                }
                // Our own monitor, or a session of the previous workload.
                None => {}
            }
        }
        if count.sender + count.workers == 0 {
            return Err(
                "callgrind wrote no counts; does this Postgres build export its symbols?".into(),
            );
        }
        Ok(count)
    }

    /// Reads and deletes the complete dumps. They are ordered by process and then by time.
    fn take_dumps(&self) -> Result<BTreeMap<(i32, u32), Dump>> {
        let mut dumps = BTreeMap::new();
        for entry in fs::read_dir(&self.folder)? {
            let entry = entry?;
            let name = entry.file_name().to_string_lossy().into_owned();
            let ["callgrind", pid, number] = Vec::from_iter(name.split('.'))[..] else {
                continue;
            };
            let text = fs::read_to_string(entry.path())?;
            // A dump without a total is still being written.
            if let Some((_, total)) = text.rsplit_once("\ntotals: ") {
                let instructions = total.trim().parse()?;
                dumps.insert((pid.parse()?, number.parse()?), Dump { instructions, text });
                fs::remove_file(entry.path())?;
            }
        }
        Ok(dumps)
    }
}

/// The profile of one round trip.
struct Dump {
    instructions: i64,
    text: String,
}

impl Dump {
    fn calls(&self, function: &str) -> bool {
        self.text.contains(&format!(" {function}\n"))
    }
}
