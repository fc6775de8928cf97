//! The sender of wakes that are not part of their commits.
//!
//! It is one task of the background runtime, which runs while any wake is marked. The wake of a transaction
//! is marked with the transaction's id, and the server tells whether that has committed. So it does not matter
//! who commits, or whether the commit is polled to its end.

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use alkstore::Result;
use alkstore::engine::{Backoff, Scope, Topic, locked};
use tokio::sync::Notify;
use tokio::time::{sleep, timeout, timeout_at};

use super::{GIVES_WAY, HAS_ROOM, NO_SENDER, NOTIFYING, WAITS_FOR_QUEUE, encode, queue_full};
use crate::database::Inner;
use crate::sql::get;
use crate::statement::{Arguments, Statement};

/// Interval at which other processes are told that a wake is still to come. The reminder wakes no receiver.
pub(crate) const REMINDER_INTERVAL: Duration = Duration::from_secs(1);
const REMINDER: &str = "pending";

/// Number of wakes in transactions that never give way, after a quiet time. A script may exit right after them.
const FIRST_WAKES: u32 = 4;

/// Shortest and longest time between two checks of open transactions.
const CHECKS: [Duration; 2] = [Duration::from_millis(5), Duration::from_millis(100)];

/// Time between two checks while at least this many transactions wait for each. Those between them that carry
/// their own `NOTIFY` keep the receivers awake.
const BUSY_CHECKS: (Duration, usize) = (Duration::from_millis(25), 3);

/// Pause before a failed `NOTIFY` is retried, at first and at most.
const RETRY_PAUSES: [Duration; 2] = [Duration::from_millis(50), Duration::from_secs(1)];

/// Time limit for [`Inner::flush_wakes`], which other operations wait for.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// Number of topics after which quiet ones are forgotten.
const MAX_TOPICS: usize = 1024;

/// Stands for the transaction of a change that has committed.
const COMMITTED: i64 = 0;

/// The wakes that this engine has sent and still has to send.
#[derive(Debug)]
pub(crate) struct Notifier {
    /// Identifies the wakes of this engine, which ignores them when they return.
    pub(crate) sender: u32,
    debounce: Duration,
    state: Mutex<State>,
    changed: Notify,
    /// Held during a statement, so that a flush waits for the wakes that are on their way.
    sending: tokio::sync::Mutex<()>,
}

#[derive(Debug, Default)]
struct State {
    /// End of the debounce interval of each wake.
    intervals: HashMap<String, Instant>,
    /// Wakes, each with the transaction that it waits for.
    marked: HashSet<(String, i64)>,
    due: Option<Instant>,
    is_running: bool,
    reminded: Option<Instant>,
    /// Earliest time of the next check of transactions.
    next_check: Option<Instant>,
    /// Time of the last wake in a transaction, and their number since a quiet time.
    in_transactions: Option<(Instant, u32)>,
}

impl Notifier {
    pub(crate) fn new(debounce: Duration) -> Self {
        Self {
            sender: fastrand::u32(NO_SENDER + 1..GIVES_WAY),
            debounce,
            state: Mutex::default(),
            changed: Notify::new(),
            sending: tokio::sync::Mutex::default(),
        }
    }

    /// Begins the debounce interval of wakes. Returns `false` if all are within one, or marked already.
    pub(super) fn begin_interval(&self, wakes: &[String]) -> bool {
        let (mut state, now) = (locked(&self.state), Instant::now());
        let is_busy = |wake: &String| {
            state.intervals.get(wake).is_some_and(|end| now < *end)
                || state.marked.contains(&(wake.clone(), COMMITTED))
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

    /// Ends the interval of wakes whose statement has changed nothing.
    pub(super) fn end_interval(&self, wakes: &[String]) {
        for wake in wakes {
            locked(&self.state).intervals.remove(wake);
        }
    }

    /// Returns the sender for a wake in a transaction.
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
            GIVES_WAY
        }
    }

    fn next_check(&self, after: Duration) -> Instant {
        let at = Instant::now() + after;
        locked(&self.state)
            .next_check
            .map_or(at, |earliest| earliest.max(at))
    }

    /// Takes the wakes to send, and returns the time since the last one in a transaction.
    fn take_marked(&self) -> (Vec<(String, i64)>, Duration) {
        let (mut state, now) = (locked(&self.state), Instant::now());
        state.due = None;
        let mut wakes: Vec<_> = state.marked.drain().collect();
        let committed = wakes.iter().filter(|(_, id)| *id == COMMITTED);
        state
            .intervals
            .extend(committed.map(|(wake, _)| (wake.clone(), now + self.debounce)));
        let transactions = wakes.iter().filter(|(_, id)| *id != COMMITTED).count();
        state.next_check = (transactions >= BUSY_CHECKS.1).then(|| now + BUSY_CHECKS.0);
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
                .map_or(CHECKS[1], |(last, _)| now - last),
        )
    }

    /// Wakes the sender, which ends if the store is closed.
    pub(crate) fn look_again(&self) {
        self.changed.notify_one();
    }
}

/// Wakes the receivers of a topic after a commit without a `NOTIFY`: those of this process at once,
/// others at the end of the debounce interval.
pub(crate) fn wake_deferred(inner: &Arc<Inner>, topic: Topic<'_>) {
    inner.hub().wake(topic);
    let wake = encode(inner.notifier.sender, topic);
    let end = locked(&inner.notifier.state).intervals.get(&wake).copied();
    inner.mark([(wake, COMMITTED)], end.unwrap_or_else(Instant::now));
}

/// Notifies those of the wakes `$1` whose transactions `$2` have committed, and returns the open ones.
pub(super) fn statement(channel: &str) -> Statement {
    // The snapshot tells whether others see the commit, and the status fails for an id of a lost server.
    let text = format!(
        "WITH given AS MATERIALIZED (
            SELECT wake, id, CASE WHEN id = {COMMITTED} THEN 'committed'
                WHEN pg_visible_in_snapshot(id::text::xid8, (SELECT pg_current_snapshot()))
                THEN pg_xact_status(id::text::xid8) ELSE 'open' END AS status
            FROM unnest($1::text[], $2::bigint[]) AS given (wake, id)
        )
        SELECT ARRAY(SELECT id FROM given WHERE status = 'open') AS open,
            CASE WHEN {HAS_ROOM} AND {WAITS_FOR_QUEUE}
            THEN (SELECT count(pg_notify('{channel}', wake)) FROM given WHERE status = 'committed') END AS sent"
    );
    Statement::new(NOTIFYING, text)
}

impl Inner {
    /// Sends wakes if a transaction commits.
    pub(super) fn wake_after(
        self: &Arc<Self>,
        transaction: i64,
        wakes: impl IntoIterator<Item = String>,
    ) {
        self.mark(
            wakes.into_iter().map(|wake| (wake, transaction)),
            self.notifier.next_check(CHECKS[0]),
        );
    }

    /// Sends the marked wakes without waiting for the end of their intervals.
    pub(crate) async fn flush_wakes(self: &Arc<Self>) {
        let is_running = locked(&self.notifier.state).is_running;
        if is_running && let Ok(background) = self.pool.background.spawner() {
            let inner = Arc::clone(self);
            let flush = background.spawn(async move { inner.send_marked().await });
            background
                .run(async { timeout(FLUSH_TIMEOUT, flush).await })
                .await
                .ok();
        }
    }

    fn mark(self: &Arc<Self>, wakes: impl IntoIterator<Item = (String, i64)>, due: Instant) {
        let mut state = locked(&self.notifier.state);
        let before = state.marked.len();
        state.marked.extend(wakes);
        if state.marked.len() == before || self.live().is_err() {
            return;
        }
        if state.due.is_none_or(|known| due < known) {
            state.due = Some(due);
            self.notifier.look_again();
        }
        if !state.is_running
            && let Ok(background) = self.pool.background.spawner()
        {
            state.is_running = true;
            background.spawn(Arc::clone(self).run_sender());
        }
    }

    async fn run_sender(self: Arc<Self>) {
        let mut backoff = Backoff::new(RETRY_PAUSES[0], RETRY_PAUSES[1]);
        while self.live().is_ok() {
            let due = {
                let mut state = locked(&self.notifier.state);
                state.is_running = state.due.is_some();
                state.due
            };
            let Some(due) = due else { return };
            if timeout_at(due.into(), self.notifier.changed.notified())
                .await
                .is_ok()
            {
                continue;
            }
            match self.send_marked().await {
                Ok(()) => backoff.reset(),
                // The engine is closed or dropped.
                Err(_) if self.live().is_err() || Arc::strong_count(&self) == 1 => return,
                Err(error) => {
                    if backoff.should_warn() {
                        tracing::warn!(error = %format_args!("{error:#}"), "pending wakes were not sent, retrying");
                    }
                    sleep(backoff.pause()).await;
                }
            }
        }
    }

    /// Sends the marked wakes. Those of open transactions stay marked, and all after an error.
    async fn send_marked(self: &Arc<Self>) -> Result<()> {
        let _sending = self.notifier.sending.lock().await;
        let (mut wakes, quiet) = self.notifier.take_marked();
        if wakes.is_empty() {
            return Ok(());
        }
        let open = self.notify_committed(&wakes).await;
        if let Ok(open) = &open {
            wakes.retain(|(_, transaction)| open.contains(transaction));
        }
        self.mark(
            wakes,
            self.notifier
                .next_check((quiet / 10).clamp(CHECKS[0], CHECKS[1])),
        );
        open.map(drop)
    }

    async fn notify_committed(self: &Arc<Self>, wakes: &[(String, i64)]) -> Result<Vec<i64>> {
        let arguments = || {
            Arguments::default()
                .add_column(wakes, |(wake, _)| wake.as_str())
                .add_column(wakes, |(_, id)| *id)
        };
        let rows = self
            .run(
                Scope::AutoCommit,
                &self.statements.notify.send_marked,
                arguments,
            )
            .await?;
        match rows.first() {
            Some(row) if get::<Option<i64>>(row, "sent")?.is_some() => get(row, "open"),
            _ => Err(queue_full()),
        }
    }
}
