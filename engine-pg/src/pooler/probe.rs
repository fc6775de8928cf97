//! Looking for signs of a pooler's mode, without leaving any state in its sessions.
//!
//! A store that doesn't listen loses the payloads of notifications, so we don't want to give up
//! `LISTEN` behind every undeclared session pooler. Such a pooler resets a session when its client
//! disconnects, while a transaction pooler does nothing at that point. We therefore close one
//! connection, and watch its backend from another. It doesn't matter whether both reach the same
//! pooler.
//!
//! A reset isn't proof: another client could have sent it, or a session pooler could be in front of
//! a transaction pooler. That is why it only enables `LISTEN`, and lets a `Tx` keep its lease mark and
//! read-only default in the session.

use std::time::Duration;

use sqlx::{AssertSqlSafe, PgConnection, Row as _};
use tokio::time::{Instant, sleep, timeout};

use super::{Mapping, PROBE_TIMEOUT};
use crate::pool::disconnect;

/// Returns the backend's pid and its transaction counter, as `slot/counter`. The text is shorter
/// than the smallest `track_activity_query_size`, so `pg_stat_activity` shows all of it.
const IDENTIFY: &str = "SELECT pid, virtualtransaction FROM pg_locks WHERE pid = pg_backend_pid()";

/// How often the watched connection runs [`IDENTIFY`]. Twice isn't enough, because a backend
/// occasionally runs a transaction of its own to process cache invalidations.
const SAMPLES: usize = 4;

/// PgBouncer's default `server_reset_query`.
const RESET: &str = "DISCARD ALL";

/// A reset takes about a millisecond, so this allows for a very busy server. It delays opening only
/// if the pooler shows no sign of either mode.
const RESET_TIMEOUT: Duration = Duration::from_secs(1);
const MAX_PAUSE: Duration = Duration::from_millis(50);

/// Closes `watched`, and reports what `observer` sees happen to its backend.
pub(super) async fn run(
    observer: &mut PgConnection,
    mut watched: PgConnection,
) -> sqlx::Result<Mapping> {
    let Ok(Ok(backend)) = timeout(PROBE_TIMEOUT, exclusive_backend(&mut watched)).await else {
        return Ok(Mapping::Unknown);
    };
    let Some(pid) = backend else {
        disconnect(watched).await;
        return Ok(Mapping::Shared);
    };
    let before = last_query(observer, pid).await;
    disconnect(watched).await;
    // The role may not be allowed to read `pg_stat_activity`.
    match before.unwrap_or_default().as_deref() {
        Some(IDENTIFY) => await_reset(observer, pid).await,
        Some(_) => Ok(Mapping::Shared),
        None => Ok(Mapping::Unknown),
    }
}

/// Returns the pid of the connection's backend. Returns `None` if the backend changes, or always
/// runs something else between our transactions, as with PgBouncer's `server_reset_query_always`.
async fn exclusive_backend(connection: &mut PgConnection) -> sqlx::Result<Option<i32>> {
    let mut samples = Vec::new();
    for _ in 0..SAMPLES {
        let row = sqlx::raw_sql(IDENTIFY).fetch_one(&mut *connection).await?;
        let pid: i32 = row.try_get(0)?;
        let counter = row.try_get::<&str, _>(1)?.rsplit('/').next();
        let counter: u64 = counter.and_then(|text| text.parse().ok()).unwrap_or(0);
        samples.push((pid, counter));
    }
    let pid = samples[0].0;
    let is_stable = samples.iter().all(|sample| sample.0 == pid);
    let has_consecutive = samples.windows(2).any(|pair| pair[0].1 + 1 == pair[1].1);
    Ok((is_stable && has_consecutive).then_some(pid))
}

async fn await_reset(observer: &mut PgConnection, pid: i32) -> sqlx::Result<Mapping> {
    let began = Instant::now();
    while began.elapsed() < RESET_TIMEOUT {
        match last_query(observer, pid).await?.as_deref() {
            // Look often at first, because the next client's statement would hide the reset.
            Some(IDENTIFY) => sleep((began.elapsed() / 4).min(MAX_PAUSE)).await,
            Some(query) if query.contains(RESET) => return Ok(Mapping::ProbablyOwn),
            _ => break,
        }
    }
    Ok(Mapping::Unknown)
}

/// Returns a backend's current or latest statement, if the server shows it to us.
async fn last_query(observer: &mut PgConnection, pid: i32) -> sqlx::Result<Option<String>> {
    let text = format!(
        "SELECT (SELECT query FROM pg_stat_activity WHERE pid = {pid} AND state <> 'disabled')"
    );
    let row = sqlx::raw_sql(AssertSqlSafe(text)).fetch_one(observer);
    row.await?.try_get(0)
}
