//! Finding and ending the sessions of unresponsive processes.

use std::collections::HashMap;
use std::sync::Weak;
use std::time::Duration;

use alkstore::Result;
use alkstore::engine::locked;
use sqlx::postgres::PgRow;
use tokio::time::{Instant, sleep};

use super::lease;
use crate::database::Inner;
use crate::error::lacks_privilege;
use crate::mark::Mark;
use crate::sql::{get, literal};
use crate::tag;

/// The longest pause between searches. No lease is shorter, so we learn of each in time to look again
/// when it expires.
const INTERVAL: Duration = Duration::from_secs(5);

/// A session must be overdue in two searches this far apart. If the server or a pooler has held
/// everyone up, the first search may have overtaken a renewal that was waiting too.
const CONFIRM_AFTER: Duration = Duration::from_secs(1);

/// The average pause while a silent transaction blocks nobody. Clients with a short lock timeout only
/// wait now and then, so we look often, and at random times so as not to fall into step with them.
const WAITER_INTERVAL: Duration = Duration::from_millis(400);

/// Sessions belong to the role that logged in, which another current role might not see or signal.
const AS_LOGIN_ROLE: &str = "SET LOCAL ROLE NONE";

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct TransactionId {
    pid: i32,
    /// Tells this transaction from the session's later ones.
    virtual_id: String,
}

/// Another session's open transaction.
struct OpenTransaction {
    id: TransactionId,
    mark: Option<Mark>,
    /// `None` if the server hides the session's details from our role.
    age: Option<Duration>,
    /// The time left for its auto-commit write, if the server is waiting for the client to read the
    /// reply or to send the rest of the request.
    statement_left: Option<Duration>,
}

/// What earlier searches have seen of a transaction.
struct Sighting {
    first_seen: Instant,
    overdue_since: Option<Instant>,
    /// Whether it has blocked someone since its process went silent.
    has_blocked: bool,
    has_warned: bool,
}

pub(super) async fn search_forever(store: &Weak<Inner>) {
    let mut sightings = HashMap::new();
    let mut pause = INTERVAL;
    loop {
        sleep(pause).await;
        let Some(inner) = store.upgrade() else { return };
        if inner.check_accepting_work().is_err() {
            pause = INTERVAL;
            continue;
        }
        pause = search(&inner, &mut sightings).await.unwrap_or_else(|error| {
            if lacks_privilege(&error) {
                inner.features.watchdog.grants_warning.call_once(|| {
                    tracing::warn!(
                        error = %format_args!("{error:#}"),
                        impact = "without pg_locks, streams and queues with a limit can also stall",
                        "cannot look for frozen processes: grant this role SELECT on pg_stat_activity and pg_locks"
                    );
                });
            }
            // The store's other calls report an outage.
            tracing::debug!(error = %format_args!("{error:#}"), "the search for frozen sessions failed");
            sightings.clear();
            INTERVAL
        });
    }
}

/// Ends the overdue sessions, and returns how long to wait before the next search.
async fn search(
    inner: &Inner,
    sightings: &mut HashMap<TransactionId, Sighting>,
) -> Result<Duration> {
    let started_at = Instant::now();
    let mut open = list(inner).await?;
    // Our own leases may be overdue because this process has only just woken up.
    open.retain(|tx| {
        !tx.mark
            .is_some_and(|mark| inner.features.watchdog.leases.renews(mark))
    });
    sightings.retain(|id, _| open.iter().any(|tx| tx.id == *id));
    let marks = Vec::from_iter(open.iter().filter_map(|tx| tx.mark));
    let since_renewal = lease::since_renewal(inner, &marks).await?;

    let mut pause = INTERVAL;
    for tx in open {
        let sighting = sightings.entry(tx.id.clone()).or_insert(Sighting {
            first_seen: Instant::now(),
            overdue_since: None,
            has_blocked: false,
            has_warned: false,
        });
        let age = tx.age.unwrap_or_else(|| sighting.first_seen.elapsed());
        let mut time_left = tx.statement_left;
        if let Some(mark) = tx.mark {
            let silence = since_renewal
                .get(&mark)
                .map_or(age, |since| age.min(*since));
            let mut lease = mark.lease_while_blocking();
            if silence < lease {
                sighting.has_blocked = false;
            } else if silence < mark.lease() && !sighting.has_blocked {
                sighting.has_blocked = is_blocking(inner, &tx.id).await?;
                if !sighting.has_blocked {
                    lease = mark.lease();
                    pause = pause.min(WAITER_INTERVAL.mul_f32(0.5 + fastrand::f32()));
                }
            }
            time_left = Some(lease.saturating_sub(silence));
        }

        if time_left != Some(Duration::ZERO) {
            sighting.overdue_since = None;
            pause = pause.min(time_left.unwrap_or(INTERVAL));
        } else if started_at
            < *sighting.overdue_since.get_or_insert_with(Instant::now) + CONFIRM_AFTER
        {
            pause = pause.min(CONFIRM_AFTER);
        } else {
            end_session(inner, &tx.id, sighting).await;
        }
    }
    Ok(pause)
}

/// Lists the transactions that have a lease or a stalled statement, and are waiting for their client or
/// for a lock. Those that are running a statement will be listed when it ends.
async fn list(inner: &Inner) -> Result<Vec<OpenTransaction>> {
    let class = inner.features.watchdog.leases.class;
    let (has_tag, limit) = (tag::is_present(), tag::limit());
    // A dedicated session keeps its mark between transactions, so ignore it during a tagged statement.
    //
    // Reading `pg_locks` briefly blocks the server's lock manager, so `EXISTS` skips that while all
    // transactions are young.
    let text = format!(
        "{AS_LOGIN_ROLE};
        WITH waiting AS MATERIALIZED (
            SELECT pid, now() - xact_start AS age, {has_tag} IS TRUE AS has_tag,
                CASE WHEN {has_tag} AND state = 'active' AND wait_event_type = 'Client'
                    THEN query_start + {limit} - now() END AS statement_left
            FROM pg_stat_activity
            WHERE datname = current_database() AND CASE
                WHEN coalesce(state, 'disabled') = 'disabled' THEN backend_xid IS NOT NULL
                ELSE wait_event_type IN ('Client', 'Lock') AND xact_start < now() - interval '1 second' END
        )
        SELECT * FROM (
            SELECT pid, virtualtransaction,
                max(objid::bigint) FILTER (
                    WHERE locktype = 'advisory' AND classid = {class} AND objsubid = 2 AND mode = 'ShareLock' AND NOT has_tag
                ) AS mark,
                (extract(epoch FROM max(age)) * 1000)::bigint AS age_ms,
                (extract(epoch FROM max(statement_left)) * 1000)::bigint AS statement_left_ms
            FROM waiting JOIN pg_locks USING (pid)
            WHERE mode <> 'SIReadLock' AND EXISTS (SELECT FROM waiting)
            GROUP BY pid, virtualtransaction
        ) AS transactions WHERE mark IS NOT NULL OR statement_left_ms IS NOT NULL"
    );
    let rows = inner.query_reserved("listing open transactions", text);
    rows.await?.iter().map(read).collect()
}

fn read(row: &PgRow) -> Result<OpenTransaction> {
    let number = |column| -> Result<Option<u64>> {
        let value: Option<i64> = get(row, column)?;
        Ok(value.map(|value| value.max(0).unsigned_abs()))
    };
    Ok(OpenTransaction {
        id: TransactionId {
            pid: get(row, "pid")?,
            virtual_id: get(row, "virtualtransaction")?,
        },
        mark: number("mark")?.map(Mark),
        age: number("age_ms")?.map(Duration::from_millis),
        statement_left: number("statement_left_ms")?.map(Duration::from_millis),
    })
}

/// Returns whether another session is waiting for the transaction.
///
/// Our own statements wait only briefly before they back off, so the server rarely shows them. If one
/// was blocked just now, we suspect any transaction that has changed or locked rows of our tables.
async fn is_blocking(inner: &Inner, id: &TransactionId) -> Result<bool> {
    let pid = id.pid;
    let was_blocked =
        locked(&inner.features.watchdog.blocked_at).is_some_and(|at| at.elapsed() < INTERVAL);
    let text = format!(
        "{AS_LOGIN_ROLE}; SELECT EXISTS (SELECT FROM pg_locks WHERE CASE
            WHEN NOT granted THEN {pid} = ANY (pg_blocking_pids(pid))
            ELSE {was_blocked} AND pid = {pid} AND mode IN ('RowShareLock', 'RowExclusiveLock')
                AND relation IN (SELECT oid FROM pg_class WHERE relnamespace = {}::regnamespace) END
        ) AS is_blocking, to_regclass('pg_catalog.citus_lock_waits') IS NOT NULL AS has_citus",
        literal(&inner.features.watchdog.schema)
    );
    let waiting = inner.query_reserved("looking for blocked sessions", text);
    let Some(row) = waiting.await?.pop() else {
        return Ok(false);
    };
    let [blocks_locally, has_citus]: [bool; 2] =
        [get(&row, "is_blocking")?, get(&row, "has_citus")?];
    Ok(blocks_locally || has_citus && is_blocking_on_shard(inner, pid).await)
}

/// Returns whether `pid` blocks a session on a Citus node. In case a node is down, errors count as
/// `false`, and the timeout is short because heartbeats share this connection.
async fn is_blocking_on_shard(inner: &Inner, pid: i32) -> bool {
    // A global pid is the local one plus an offset for its server.
    let text = format!(
        "SET LOCAL statement_timeout = '1s'; SET LOCAL jit = off; SELECT FROM pg_catalog.citus_lock_waits
        WHERE blocking_gpid = pg_catalog.citus_backend_gpid() - pg_backend_pid() + {pid}"
    );
    let waiting = inner.query_reserved("looking for blocked sessions", text);
    waiting.await.is_ok_and(|rows| !rows.is_empty())
}

/// Ends the session, unless it has moved on to another transaction.
async fn end_session(inner: &Inner, id: &TransactionId, sighting: &mut Sighting) {
    let pid = id.pid;
    let text = format!(
        "{AS_LOGIN_ROLE}; SELECT WHERE CASE WHEN EXISTS (
            SELECT FROM pg_locks WHERE pid = {pid} AND virtualtransaction = {}
        ) THEN pg_terminate_backend({pid}) END",
        literal(&id.virtual_id)
    );
    match inner.query_reserved("ending a session", text).await {
        Ok(ended) if ended.is_empty() => {}
        Ok(_) => tracing::warn!(
            pid,
            "rolled back the transaction of an unresponsive process"
        ),
        Err(_) if std::mem::replace(&mut sighting.has_warned, true) => {}
        Err(error) => tracing::warn!(
            pid,
            error = %format_args!("{error:#}"),
            "could not end the session of an unresponsive process: this needs pg_signal_backend, or a superuser for a superuser's session"
        ),
    }
}
