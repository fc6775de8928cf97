//! The background sender for wakes that weren't sent with their commit.
//!
//! Deferred wakes are added to a pending set. One task on the background runtime
//! sends them, and exits when the set is empty.
//!
//! A transaction's wake must not be sent before its changes are visible, or receivers would find
//! nothing and go back to sleep. So the wake is stored with the transaction id, and the sender
//! polls the server for that transaction's status. This works even if the application commits the
//! transaction itself or drops the commit future. A rollback discards the wake.
//!
//! See `docs/decisions/wakes.md`.

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use alkstore::Result;
use alkstore::engine::{Backoff, Scope, Topic, locked};
use tokio::sync::Notify;
use tokio::time::{sleep, timeout, timeout_at};

use super::{HAS_ROOM, NOTIFYING, WAITS_FOR_QUEUE, queue_full};
use crate::database::Inner;
use crate::sql::get;
use crate::statement::{Arguments, Statement};
use crate::wake::{DEFERRABLE, NO_SENDER, REMINDER_INTERVAL, encode};

/// The payload of a reminder; see [`REMINDER_INTERVAL`].
const REMINDER: &str = "pending";

/// After a quiet period, this many transactional wakes are sent with their commits regardless of
/// contention. A short script might exit before the background sender runs.
const FIRST_WAKES: u32 = 4;

/// Minimum and maximum interval for polling the status of open transactions.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(5);
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A slower polling interval, and the number of pending transactional wakes at which it applies.
/// Under such load, the transactions that do send their own `NOTIFY` keep receivers awake.
const BUSY_POLL_INTERVAL: Duration = Duration::from_millis(25);
const BUSY_WAKES: usize = 3;

/// Initial and maximum backoff after a failed `NOTIFY`.
const MIN_BACKOFF: Duration = Duration::from_millis(50);
const MAX_BACKOFF: Duration = Duration::from_secs(1);

/// Timeout for [`Inner::flush_wakes`], which delays `listen` and `close`.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// Expired debounce intervals are pruned once this many topics are tracked.
const MAX_TOPICS: usize = 1024;

/// A placeholder transaction id for a write that has already committed.
const COMMITTED: i64 = 0;

/// An engine's debounce state and pending wakes.
#[derive(Debug)]
pub(crate) struct Notifier {
    /// A random id that lets the listener ignore this engine's own wakes.
    pub(crate) sender: u32,
    debounce: Duration,
    state: Mutex<State>,
    changed: Notify,
    /// Held while sending, so that a flush also waits for wakes that are in flight.
    sending: tokio::sync::Mutex<()>,
}

#[derive(Debug, Default)]
struct State {
    /// End of the debounce interval of each wake.
    intervals: HashMap<String, Instant>,
    /// Pending wakes, each with the id of the transaction that must commit first.
    pending: HashSet<(String, i64)>,
    due: Option<Instant>,
    is_running: bool,
    reminded: Option<Instant>,
    /// The earliest time to poll transactions again; see [`BUSY_POLL_INTERVAL`].
    next_check: Option<Instant>,
    /// The time of the latest transactional wake, and the count since the last quiet period.
    in_transactions: Option<(Instant, u32)>,
}

impl Notifier {
    pub(crate) fn new(debounce: Duration) -> Self {
        Self {
            sender: fastrand::u32(NO_SENDER + 1..DEFERRABLE),
            debounce,
            state: Mutex::default(),
            changed: Notify::new(),
            sending: tokio::sync::Mutex::default(),
        }
    }

    /// Starts a debounce interval for `wakes`, and returns whether the caller should send them.
    /// Does nothing and returns `false` if each is already debounced or pending.
    pub(super) fn begin_interval(&self, wakes: &[String]) -> bool {
        let mut state = locked(&self.state);
        let now = Instant::now();
        let is_busy = |wake: &String| {
            state.intervals.get(wake).is_some_and(|end| now < *end)
                || state.pending.contains(&(wake.clone(), COMMITTED))
        };
        if wakes.iter().all(is_busy) {
            return false;
        }
        if state.intervals.len() >= MAX_TOPICS {
            state.intervals.retain(|_, end| now < *end);
        }
        state
            .intervals
            .extend(wakes.iter().map(|wake| (wake.clone(), now + self.debounce)));
        true
    }

    /// Cancels the debounce interval after a statement that changed nothing.
    pub(super) fn end_interval(&self, wakes: &[String]) {
        for wake in wakes {
            locked(&self.state).intervals.remove(wake);
        }
    }

    /// Counts a transactional wake. Returns `NO_SENDER` if it must be sent with the commit, or
    /// `DEFERRABLE` if it may be sent later.
    pub(super) fn sender_in_transaction(&self) -> u32 {
        let mut state = locked(&self.state);
        let recent = state
            .in_transactions
            .filter(|(last, _)| last.elapsed() < REMINDER_INTERVAL);
        let before = recent.map_or(0, |(_, wakes)| wakes);
        state.in_transactions = Some((Instant::now(), before.saturating_add(1)));
        if before < FIRST_WAKES {
            NO_SENDER
        } else {
            DEFERRABLE
        }
    }

    fn next_check(&self, after: Duration) -> Instant {
        let at = Instant::now() + after;
        locked(&self.state)
            .next_check
            .map_or(at, |earliest| earliest.max(at))
    }

    /// Takes the pending wakes, adding a reminder if one is due. Also returns the time since the
    /// latest transactional wake.
    fn take_pending(&self) -> (Vec<(String, i64)>, Duration) {
        let mut state = locked(&self.state);
        let now = Instant::now();
        state.due = None;
        let mut wakes: Vec<_> = state.pending.drain().collect();
        let committed = wakes.iter().filter(|(_, id)| *id == COMMITTED);
        state
            .intervals
            .extend(committed.map(|(wake, _)| (wake.clone(), now + self.debounce)));
        let transactions = wakes.iter().filter(|(_, id)| *id != COMMITTED).count();
        state.next_check = (transactions >= BUSY_WAKES).then(|| now + BUSY_POLL_INTERVAL);
        if transactions > 0
            && state
                .reminded
                .is_none_or(|at| now - at >= REMINDER_INTERVAL)
        {
            state.reminded = Some(now);
            wakes.push((REMINDER.to_owned(), COMMITTED));
        }
        (
            wakes,
            state
                .in_transactions
                .map_or(MAX_POLL_INTERVAL, |(last, _)| now - last),
        )
    }

    /// Makes the sender task recheck its deadline, and exit if the store is closed.
    pub(crate) fn wake_sender(&self) {
        self.changed.notify_one();
    }
}

/// Wakes a topic after a commit that had no `NOTIFY`. Local receivers are woken immediately, and
/// other processes when the debounce interval ends.
pub(crate) fn wake_deferred(inner: &Arc<Inner>, topic: Topic<'_>) {
    inner.hub().wake(topic);
    let wake = encode(inner.features.notifier.sender, topic);
    let end = locked(&inner.features.notifier.state)
        .intervals
        .get(&wake)
        .copied();
    inner.schedule([(wake, COMMITTED)], end.unwrap_or_else(Instant::now));
}

/// Sends each wake in `$wakes` whose transaction in `$transactions` has committed, and returns the ids of the
/// transactions that are still open.
pub(super) fn statement(channel: &str) -> Statement {
    // Check the snapshot first. It shows whether other sessions can see the commit yet, and
    // `pg_xact_status` can fail for an id issued by a server that has since been lost.
    let text = format!(
        "WITH given AS MATERIALIZED (
            SELECT wake, id, CASE WHEN id = {COMMITTED} THEN 'committed'
                WHEN pg_visible_in_snapshot(id::text::xid8, (SELECT pg_current_snapshot()))
                THEN pg_xact_status(id::text::xid8) ELSE 'open' END AS status
            FROM unnest($wakes::text[], $transactions::bigint[]) AS given (wake, id)
        )
        SELECT ARRAY(SELECT id FROM given WHERE status = 'open') AS open,
            CASE WHEN {HAS_ROOM} AND {WAITS_FOR_QUEUE}
            THEN (SELECT count(pg_notify('{channel}', wake)) FROM given WHERE status = 'committed') END AS sent"
    );
    Statement::new(NOTIFYING, "wakes, transactions", text)
}

impl Inner {
    /// Schedules `wakes` to be sent once `transaction` commits.
    pub(super) fn wake_after(
        self: &Arc<Self>,
        transaction: i64,
        wakes: impl IntoIterator<Item = String>,
    ) {
        self.schedule(
            wakes.into_iter().map(|wake| (wake, transaction)),
            self.features.notifier.next_check(MIN_POLL_INTERVAL),
        );
    }

    /// Sends pending wakes without waiting for their debounce intervals to end.
    pub(crate) async fn flush_wakes(self: &Arc<Self>) {
        let is_running = locked(&self.features.notifier.state).is_running;
        if is_running && let Ok(background) = self.pool.background.spawner() {
            let inner = Arc::clone(self);
            let flush = background.spawn(async move { inner.send_pending().await });
            background
                .run(async { timeout(FLUSH_TIMEOUT, flush).await })
                .await
                .ok();
        }
    }

    fn schedule(self: &Arc<Self>, wakes: impl IntoIterator<Item = (String, i64)>, due: Instant) {
        let mut state = locked(&self.features.notifier.state);
        let before = state.pending.len();
        state.pending.extend(wakes);
        if state.pending.len() == before || self.check_open().is_err() {
            return;
        }
        if state.due.is_none_or(|known| due < known) {
            state.due = Some(due);
            self.features.notifier.wake_sender();
        }
        if !state.is_running
            && let Ok(background) = self.pool.background.spawner()
        {
            state.is_running = true;
            background.spawn(Arc::clone(self).run_sender());
        }
    }

    async fn run_sender(self: Arc<Self>) {
        let mut backoff = Backoff::new(MIN_BACKOFF, MAX_BACKOFF);
        // Open transactions can still commit after the application has closed its pool.
        while self.check_open().is_ok() {
            let due = {
                let mut state = locked(&self.features.notifier.state);
                state.is_running = state.due.is_some();
                state.due
            };
            let Some(due) = due else { return };
            if timeout_at(due.into(), self.features.notifier.changed.notified())
                .await
                .is_ok()
            {
                // The deadline moved or the store closed.
                continue;
            }
            match self.send_pending().await {
                Ok(()) => backoff.reset(),
                // The engine is closed or dropped.
                Err(_) if self.check_open().is_err() || Arc::strong_count(&self) == 1 => {
                    return;
                }
                Err(error) => {
                    if backoff.should_warn() {
                        tracing::warn!(error = %format_args!("{error:#}"), "could not send pending wake-up notifications, retrying");
                    }
                    sleep(backoff.pause()).await;
                }
            }
        }
    }

    /// Sends pending wakes, keeping those whose transaction is still open. On error, keeps them
    /// all.
    async fn send_pending(self: &Arc<Self>) -> Result<()> {
        let _sending = self.features.notifier.sending.lock().await;
        let (mut wakes, quiet) = self.features.notifier.take_pending();
        if wakes.is_empty() {
            return Ok(());
        }
        let open = self.notify_committed(&wakes).await;
        if let Ok(open) = &open {
            wakes.retain(|(_, transaction)| open.contains(transaction));
        }
        let interval = if self.pool.is_closed_by_application() {
            // Each poll now needs a new connection, so poll only as often as reminders are due.
            REMINDER_INTERVAL
        } else {
            (quiet / 10).clamp(MIN_POLL_INTERVAL, MAX_POLL_INTERVAL)
        };
        self.schedule(wakes, self.features.notifier.next_check(interval));
        open.map(drop)
    }

    async fn notify_committed(self: &Arc<Self>, wakes: &[(String, i64)]) -> Result<Vec<i64>> {
        let arguments = || {
            Arguments::default()
                .add_column("wakes", wakes, |(wake, _)| wake.as_str())
                .add_column("transactions", wakes, |(_, id)| *id)
        };
        let rows = self
            .run(
                Scope::AutoCommit,
                &self.statements.notify.send_pending,
                arguments,
            )
            .await?;
        match rows.first() {
            Some(row) if get::<Option<i64>>(row, "sent")?.is_some() => get(row, "open"),
            _ => Err(queue_full()),
        }
    }
}
