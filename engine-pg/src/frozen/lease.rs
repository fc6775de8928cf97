//! Leases on transactions.
//!
//! A leased transaction holds a shared advisory lock, its [`Mark`], which other sessions can see in
//! `pg_locks`. The lease starts with the transaction. Most transactions end long before it expires,
//! so they need nothing else.
//!
//! For longer ones, the process writes the current time to a row in `locks` that is named after the
//! mark. These rows have no expiry, so lists and exports take them for released locks and skip them.
//! Times come from the server's own clock, because a test clock's jumps must not end transactions.

use std::collections::{HashMap, HashSet};
use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use alkstore::Result;
use alkstore::engine::{Backoff, locked};
use tokio::time::{Instant, sleep};

use crate::database::Inner;
use crate::mark::{MAX_SECONDS, Mark};
use crate::schema_name::Schema;
use crate::sql::get;

/// How often to look for leases that need renewal, and so how soon a failed renewal is retried.
const TICK: Duration = Duration::from_millis(500);

/// Renewals delete the rows that are older than any lease.
const KEEP_ROWS_MS: u64 = MAX_SECONDS * 1000;

const ROW_PREFIX: &str = "__alkstore_transaction:";
const NOW_MS: &str = "(extract(epoch FROM clock_timestamp()) * 1000)::bigint";

/// An open transaction that has a mark.
struct Holder {
    mark: Mark,
    /// When the lease began or was last renewed.
    renewed_at: Instant,
    /// Whether a handler's job still has its own lease.
    is_leased: Option<Box<dyn Fn() -> bool + Send + Sync>>,
}

impl Holder {
    fn is_wanted(&self) -> bool {
        self.is_leased.as_ref().is_none_or(|is_leased| is_leased())
    }
}

impl fmt::Debug for Holder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.mark.fmt(f)
    }
}

/// The leases of this store's open transactions.
#[derive(Debug)]
pub(crate) struct Leases {
    /// The first key of every mark's advisory lock. It differs between schemas, because each has
    /// its own renewals.
    pub(super) class: u64,
    table: String,
    /// By ticket, because two transactions may draw the same mark.
    open: Mutex<HashMap<u64, Holder>>,
    next_ticket: AtomicU64,
}

impl Leases {
    pub(super) fn new(schema: &Schema) -> Self {
        Self {
            class: schema.hash() >> 33,
            table: format!("{}.locks", schema.quoted()),
            open: Mutex::default(),
            next_ticket: AtomicU64::new(0),
        }
    }

    /// Returns a statement, with a leading separator, that calls an advisory lock function on a mark
    /// and selects no rows.
    pub(crate) fn call(&self, function: &str, mark: Mark) -> String {
        format!("; SELECT WHERE {function}({}) IS NULL", self.keys(mark))
    }

    pub(super) fn is_empty(&self) -> bool {
        locked(&self.open).is_empty()
    }

    /// Returns the keys of a mark's advisory lock, as SQL arguments.
    pub(crate) fn keys(&self, mark: Mark) -> String {
        format!("{}, {}", self.class, mark.0)
    }

    /// Returns whether this process keeps the lease renewed.
    pub(super) fn renews(&self, mark: Mark) -> bool {
        let open = locked(&self.open);
        (open.values()).any(|holder| holder.mark == mark && holder.is_wanted())
    }

    fn due(&self) -> Vec<Mark> {
        let open = locked(&self.open);
        let due = open.values().filter(|holder| {
            holder.renewed_at.elapsed() >= holder.mark.lease_while_blocking() / 3
                && holder.is_wanted()
        });
        Vec::from_iter(due.map(|holder| holder.mark).collect::<HashSet<_>>())
    }

    fn renewal(&self, marks: &[Mark]) -> String {
        let table = &self.table;
        let names = names(marks);
        // A crash of the server ends the transactions too, so the rows needn't be durable. That
        // keeps renewals going while a synchronous standby is away.
        format!(
            "SET TRANSACTION ISOLATION LEVEL READ COMMITTED; SET LOCAL synchronous_commit = off;
            INSERT INTO {table} (name, owner, token, lease_end) SELECT unnest(ARRAY[{names}]), '', 0, {NOW_MS}
                ON CONFLICT (name) DO UPDATE SET lease_end = excluded.lease_end;
            DELETE FROM {table} WHERE name = ANY (ARRAY(
                SELECT name FROM {table} WHERE name BETWEEN '{ROW_PREFIX}' AND '{ROW_PREFIX}~'
                    AND lease_end < {NOW_MS} - {KEEP_ROWS_MS} FOR UPDATE SKIP LOCKED
            ))"
        )
    }
}

/// Keeps a transaction's lease renewed until it is dropped.
#[derive(Debug)]
pub(crate) struct Lease {
    inner: Arc<Inner>,
    ticket: u64,
}

impl Lease {
    pub(crate) fn start(inner: &Arc<Inner>, mark: Mark) -> Self {
        let leases = &inner.features.watchdog.leases;
        let ticket = leases.next_ticket.fetch_add(1, Ordering::Relaxed);
        let holder = Holder {
            mark,
            renewed_at: Instant::now(),
            is_leased: None,
        };
        locked(&leases.open).insert(ticket, holder);
        inner.watch_for_frozen();
        let inner = Arc::clone(inner);
        Self { inner, ticket }
    }

    /// Suspends the renewals whenever `is_leased` returns `false`.
    pub(crate) fn keep_while(&self, is_leased: Box<dyn Fn() -> bool + Send + Sync>) {
        if let Some(holder) =
            locked(&self.inner.features.watchdog.leases.open).get_mut(&self.ticket)
        {
            holder.is_leased = Some(is_leased);
        }
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        locked(&self.inner.features.watchdog.leases.open).remove(&self.ticket);
    }
}

pub(super) async fn renew_forever(store: &Weak<Inner>) {
    let mut warnings = Backoff::new(TICK, TICK);
    loop {
        sleep(TICK).await;
        let Some(inner) = store.upgrade() else { return };
        let leases = &inner.features.watchdog.leases;
        let due = leases.due();
        if due.is_empty() {
            continue;
        }
        let sent_at = Instant::now();
        let renewed = inner.query_reserved("renewing transactions' leases", leases.renewal(&due));
        if let Err(error) = renewed.await {
            if warnings.should_warn() {
                let error = format!("{error:#}");
                tracing::warn!(error, "renewing a transaction's lease failed, retrying");
            }
        } else {
            warnings.reset();
            let mut open = locked(&leases.open);
            for holder in open
                .values_mut()
                .filter(|holder| due.contains(&holder.mark))
            {
                holder.renewed_at = sent_at.max(holder.renewed_at);
            }
        }
    }
}

/// Returns the time since each lease's latest renewal, omitting those that have none.
pub(super) async fn since_renewal(
    inner: &Inner,
    marks: &[Mark],
) -> Result<HashMap<Mark, Duration>> {
    if marks.is_empty() {
        return Ok(HashMap::new());
    }
    let text = format!(
        "SELECT split_part(name, ':', 2)::bigint AS mark, greatest({NOW_MS} - lease_end, 0) AS age_ms
        FROM {} WHERE name IN ({})",
        inner.features.watchdog.leases.table,
        names(marks)
    );
    let rows = inner.query_reserved("reading transactions' leases", text);
    let read = |row| {
        let [mark, age_ms]: [i64; 2] = [get(row, "mark")?, get(row, "age_ms")?];
        let age = Duration::from_millis(age_ms.unsigned_abs());
        Ok((Mark(mark.unsigned_abs()), age))
    };
    rows.await?.iter().map(read).collect()
}

fn names(marks: &[Mark]) -> String {
    Vec::from_iter(marks.iter().map(|mark| format!("'{ROW_PREFIX}{}'", mark.0))).join(", ")
}
