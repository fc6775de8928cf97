//! Getting a migration's table locks on a busy database.
//!
//! While a migration waits for an exclusive lock, all new users of that table queue behind it. A
//! long wait would therefore stall clients behind a `pg_dump` or a forgotten transaction. But if
//! transactions overlap, short waits never succeed.
//!
//! So the first try is short. If it fails, we release the tables and poll until the transactions
//! that were using them have ended, which blocks nobody. Each further try waits twice as
//! long as the previous one, until it outlasts the overlapping transactions.
//!
//! A try also blocks heartbeats, so `lock_tables.sql` cuts it short to fit the leases that are held.
//! Extending those leases instead wouldn't help, because workers also time them on their own clocks.
//!
//! Each try is a savepoint in the transaction that holds the migration lock. Other starting
//! processes therefore wait for us, instead of taking turns to stall the clients.
//!
//! Changing a table's statistics or storage parameters needs no exclusive lock. Such a statement
//! only waits for vacuums, so we don't lock its table beforehand.

use std::sync::Mutex;
use std::time::Duration;

use alkstore::engine::locked;
use alkstore::{Error, Result};
use sqlx::{AssertSqlSafe, Executor as _, PgConnection};
use tokio::time::{Instant, sleep, timeout_at};

use super::migrate::MIGRATING;
use super::{NEWEST, Schema};
use crate::error::{failed, was_blocked};
use crate::statement::{Sql, arguments};
use crate::template::fill;

/// The first try's lock timeout, which is also what the printed migrations use.
const FIRST_WAIT: Duration = Duration::from_secs(1);

/// How often we check whether the blocking transactions have ended. We sleep this long at least once
/// between tries, which exceeds a blocked statement's backoff, so waiting clients get to run.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Selects the transactions that use the given tables. It omits vacuums, which `lock_tables.sql`
/// waits for without blocking clients, and predicate locks, which block nothing.
const HOLDERS: &str = "SELECT DISTINCT virtualtransaction, pid FROM pg_locks JOIN pg_class ON pg_class.oid = relation
    WHERE database = (SELECT oid FROM pg_database WHERE datname = current_database())
        AND relnamespace = (SELECT oid FROM pg_namespace WHERE nspname = $schema) AND relkind = 'r' AND relname::text = ANY ($tables)
        AND granted AND mode NOT IN ('ShareUpdateExclusiveLock', 'SIReadLock') AND pid IS DISTINCT FROM pg_backend_pid()";

const ALLOW_MORE_TIME: &str =
    "allow more time with `operation_timeout` or `alkstore migrate --timeout`";

/// A virtual transaction id and its backend's pid. A prepared transaction has no pid.
type Holder = (String, Option<i32>);

/// The time limit for one of an upgrade's transactions.
#[derive(Debug)]
pub(super) struct Deadline {
    end: Instant,
    limit: Duration,
    /// The latest result of [`Schema::describe_maintenance`].
    maintenance: Mutex<Option<String>>,
}

impl Deadline {
    pub(super) fn after(limit: Duration) -> Self {
        // End just before the caller's own timeout, whose error doesn't mention the migration.
        let margin = (limit / 20).min(Duration::from_secs(1));
        Self {
            end: Instant::now() + limit.saturating_sub(margin),
            limit,
            maintenance: Mutex::default(),
        }
    }

    pub(super) fn note_maintenance(&self, description: Option<String>) {
        *locked(&self.maintenance) = description;
    }

    /// Returns the end of a timeout's message.
    fn advice(&self) -> String {
        match &*locked(&self.maintenance) {
            Some(sessions) => format!("{ALLOW_MORE_TIME}; before the wait, {sessions}"),
            None => ALLOW_MORE_TIME.to_owned(),
        }
    }

    /// Runs a migration. If the deadline passes, the error names `revision` and says how to allow more time.
    pub(super) async fn enforce<T>(
        &self,
        revision: i64,
        migrating: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        let context = || {
            let advice = self.advice();
            format!("{MIGRATING} from revision {revision} to {NEWEST} timed out: {advice}")
        };
        match timeout_at(self.end, migrating).await {
            // The server's statement timeout can fire before our timer.
            Ok(Err(error)) if error.is_transient() && Instant::now() >= self.end => {
                Err(Error::transient(context(), error))
            }
            Ok(result) => result,
            Err(elapsed) => Err(Error::transient(context(), elapsed)),
        }
    }

    /// Returns SQL that keeps the server from working on after the caller has timed out.
    pub(super) fn statement_timeout(&self) -> String {
        let left = self.end.saturating_duration_since(Instant::now());
        // Round up, so that the server doesn't cancel before the deadline.
        let left = left + Duration::from_millis(1);
        format!("SET LOCAL statement_timeout = {}", timeout_ms(left))
    }

    /// Returns the time left to wait for locks. The last tenth is kept for running the migration, or
    /// for reporting what blocked it.
    fn left_for_locks(&self) -> Duration {
        (self.end - self.limit / 10).saturating_duration_since(Instant::now())
    }

    /// Returns how long one try may wait for all of its locks. The default of 7.5 seconds is less
    /// than the time that clients wait for a pooled connection.
    fn longest_wait(&self) -> Duration {
        (self.limit / 4).max(FIRST_WAIT)
    }
}

impl Schema {
    /// Like [`Schema::apply`], but tries again if other transactions block it.
    pub(super) async fn apply_with_retries(
        &self,
        connection: &mut PgConnection,
        sql: &str,
        deadline: &Deadline,
    ) -> Result<()> {
        let tables = altered_tables(sql);
        let mut wait = FIRST_WAIT;
        loop {
            let start = format!(
                "SAVEPOINT migration; {}; SET LOCAL alkstore.lock_wait_ms = {}; SET LOCAL alkstore.lock_total_ms = {}",
                deadline.statement_timeout(),
                timeout_ms(wait),
                timeout_ms(deadline.longest_wait().min(deadline.left_for_locks()))
            );
            execute(connection, start).await?;
            let blocked = match self.apply(connection, sql).await {
                Err(error) if was_blocked(&error) => error,
                result => return result,
            };
            let undo = "ROLLBACK TO migration; RELEASE migration";
            execute(connection, undo.to_owned()).await?;
            let mut holders = self.holders(connection, &tables).await?;
            tracing::info!(
                schema = self.name,
                pids = pids(&holders),
                "the migration is waiting for other transactions"
            );
            loop {
                deadline.note_maintenance(self.describe_maintenance(connection).await?);
                if deadline.left_for_locks() <= POLL_INTERVAL {
                    return Err(gave_up(&holders, deadline, blocked));
                }
                sleep(POLL_INTERVAL).await;
                let current = self.holders(connection, &tables).await?;
                holders.retain(|holder| current.contains(holder));
                if holders.is_empty() {
                    break;
                }
            }
            wait = (wait * 2).min(deadline.longest_wait());
        }
    }

    async fn holders(
        &self,
        connection: &mut PgConnection,
        tables: &[String],
    ) -> Result<Vec<Holder>> {
        let fail = |error| failed(MIGRATING, error);
        let query =
            Sql::new("schema, tables", HOLDERS).query_as(arguments![schema = &self.name, tables]);
        let query = query.map_err(fail)?.persistent(false);
        query.fetch_all(connection).await.map_err(fail)
    }
}

/// Returns a statement that takes the exclusive locks that `sql` needs. `sql` may combine several
/// migrations, each of which only locks the tables it needs.
pub(super) fn lock_tables(sql: &str) -> String {
    let tables = altered_tables(sql).join(" ");
    fill(include_str!("lock_tables.sql"), &[("tables", tables)])
}

/// Returns the tables that `sql` alters in a way that blocks clients.
pub(super) fn altered_tables(sql: &str) -> Vec<String> {
    let altered = sql.split("ALTER TABLE {schema}.").skip(1);
    let mut tables: Vec<_> = altered
        .filter(|rest| !only_changes_settings(rest))
        .chain(sql.split(" ON {schema}.").skip(1))
        .filter_map(|rest| rest.split([' ', '\r', '\n', '(', ';']).next())
        .map(str::to_owned)
        .collect();
    tables.sort_unstable();
    tables.dedup();
    tables
}

/// Returns whether an `ALTER TABLE` only has `SET STATISTICS` and `SET (...)` actions, which take
/// `SHARE UPDATE EXCLUSIVE`. `rest` starts at the table's name, and may go on after the statement.
fn only_changes_settings(rest: &str) -> bool {
    let statement = rest.split(';').next().unwrap_or_default();
    let actions = statement.trim_start_matches(|c: char| !c.is_whitespace());
    actions.split(',').all(|action| {
        let words = Vec::from_iter(action.split_whitespace());
        match words[..] {
            ["SET", parameter, ..] => parameter.starts_with('('),
            // The second pattern is a further parameter in the list of a `SET`.
            ["ALTER", .., "SET", "STATISTICS", _] | [_, "=", ..] => true,
            _ => false,
        }
    })
}

async fn execute(connection: &mut PgConnection, sql: String) -> Result<()> {
    let executed = connection.execute(AssertSqlSafe(sql)).await;
    executed.map(drop).map_err(|error| failed(MIGRATING, error))
}

/// Converts a timeout to a setting's value, in which zero would mean no limit.
fn timeout_ms(timeout: Duration) -> i32 {
    i32::try_from(timeout.as_millis())
        .unwrap_or(i32::MAX)
        .max(1)
}

fn pids(holders: &[Holder]) -> String {
    let pids = holders.iter().filter_map(|(_, pid)| *pid);
    Vec::from_iter(pids.map(|pid| pid.to_string())).join(", ")
}

fn gave_up(holders: &[Holder], deadline: &Deadline, blocked: Error) -> Error {
    let pids = pids(holders);
    let which = if pids.is_empty() {
        String::new()
    } else {
        format!(" (pid {pids})")
    };
    let context = format!(
        "{MIGRATING} timed out waiting for other transactions{which}: end them, or {}",
        deadline.advice()
    );
    Error::locked(context, blocked)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_need_no_exclusive_lock() {
        let sql = "ALTER TABLE {schema}.a ALTER x SET STATISTICS 0, ALTER y SET STATISTICS 0;
            ALTER TABLE {schema}.b SET (
                fillfactor = 50, toast.autovacuum_enabled = true
            );
            ALTER TABLE {schema}.c SET (fillfactor = 50), ADD COLUMN x bigint;
            ALTER TABLE {schema}.d ALTER x SET DEFAULT 0;
            ALTER TABLE {schema}.e SET LOGGED;
            CREATE INDEX i ON {schema}.f (x);";
        assert_eq!(altered_tables(sql), ["c", "d", "e", "f"]);
    }
}
