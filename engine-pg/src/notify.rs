//! Sending wakes with `NOTIFY`.
//!
//! A *wake* tells a topic's receivers to read again. Postgres serializes commits that contain a
//! `NOTIFY`, so notifying on every write would serialize all writers. Only these wakes are sent as
//! part of the write:
//!
//! - In auto-commit mode, the first wake for a topic in each debounce interval.
//! - In transactions, the first few after a quiet period, and then those of whichever transaction
//!   holds a schema-wide advisory lock.
//!
//! The background [`sender`] sends all others after their commits. It also takes over when the
//! server's notification queue is nearly full, so that the write can still commit. A statement
//! reports that it skipped its `NOTIFY` by returning its transaction id in the `unsent` column.
//!
//! See `docs/decisions/wakes.md`.

mod operation;
mod sender;

use alkstore::engine::{Notify, Topic};
use alkstore::{Error, Result, WakeReceiver};
use sqlx::postgres::PgRow;
use sqlx::{Column as _, Row as _};

use crate::Postgres;
use crate::error::NOTIFY_QUEUE_FULL;
use crate::schema_name::Schema;
use crate::statement::{Scope, Statement, arguments};
use crate::wake::{DEFERRABLE, NO_SENDER, encode, notify_channel};

pub(crate) use operation::OperationWakes;
pub(crate) use sender::{Notifier, wake_deferred};

/// Postgres rejects payloads of this many bytes or more.
const PAYLOAD_LIMIT: usize = 8000;
const NOTIFYING: &str = "notifying";

#[derive(Debug)]
pub(crate) struct Statements {
    notify: Statement,
    send_pending: Statement,
}

impl Statements {
    pub(crate) fn new(channel: &str) -> Self {
        let notify = format!(
            "SELECT CASE WHEN {HAS_ROOM} AND CASE WHEN $auto_commit THEN {WAITS_FOR_QUEUE} ELSE true END
                THEN nullif(pg_notify($channel, $payload)::text, '') ELSE {TRANSACTION} END AS unsent"
        );
        Self {
            notify: Statement::new(NOTIFYING, "channel, payload, auto_commit", notify),
            send_pending: sender::statement(channel).outliving_pool(),
        }
    }
}

/// A SQL condition that is true if the server's notification queue has room. Committing a `NOTIFY`
/// fails when the queue is full.
pub(crate) const HAS_ROOM: &str = "pg_notification_queue_usage() < 0.9";

/// An always-true SQL condition that raises `lock_timeout`, so that the commit can wait for the
/// notification lock. A few slow commits by other clients would exceed our usual timeout.
const WAITS_FOR_QUEUE: &str = "set_config('lock_timeout', '5s', true) IS NOT NULL";

/// The id of the current transaction.
const TRANSACTION: &str = "pg_current_xact_id()::text";

/// A SQL condition that decides, from the sender id in `wake`, whether to notify in this commit.
fn is_sent(channel: &str, wake: &str) -> String {
    format!(
        "CASE left({wake}, 8)
            WHEN '{DEFERRABLE:08x}' THEN pg_try_advisory_xact_lock(hashtextextended('{channel}', 0))
            WHEN '{NO_SENDER:08x}' THEN true
            ELSE {WAITS_FOR_QUEUE} END AND {HAS_ROOM}"
    )
}

/// Builds the `unsent` column, which sends each wake in the array `wakes` on the internal channel.
/// Its value is the transaction id if sending was skipped, and null otherwise.
pub(crate) fn notify_all(channel: &str, wakes: &str) -> String {
    let is_sent = is_sent(channel, "wakes[1]");
    format!(
        "(SELECT CASE WHEN cardinality(wakes) = 0 THEN NULL WHEN {is_sent}
            THEN (SELECT nullif(max(pg_notify('{channel}', wake)::text), '') FROM unnest(wakes) AS wake)
            ELSE {TRANSACTION} END FROM (SELECT {wakes} AS wakes OFFSET 0) AS given) AS unsent"
    )
}

/// Like [`notify_all`], but only if `condition` is true.
pub(crate) fn notify_if(channel: &str, condition: &str, wakes: &str) -> String {
    notify_all(
        channel,
        &format!("CASE WHEN {condition} THEN {wakes} ELSE '{{}}' END"),
    )
}

/// Like [`notify_all`], for a single wake. An empty string sends nothing.
pub(crate) fn notify_one(channel: &str, wake: &str) -> String {
    let is_sent = is_sent(channel, wake);
    format!(
        "CASE WHEN {wake}::text = '' THEN NULL
            WHEN {is_sent} THEN nullif(pg_notify('{channel}', {wake})::text, '')
            ELSE {TRANSACTION} END AS unsent"
    )
}

/// Returns the transaction id if the statement skipped its wakes. Every row must be checked,
/// because `unsent` is also null in rows that had nothing to send.
fn unsent(rows: &[PgRow]) -> Option<i64> {
    let column = rows.first()?.try_column("unsent").ok()?.ordinal();
    let unsent = |row| PgRow::try_get::<Option<&str>, _>(row, column).ok()?;
    rows.iter().find_map(unsent)?.parse().ok()
}

fn queue_full() -> Error {
    Error::transient("notifying failed", NOTIFY_QUEUE_FULL)
}

/// Returns the internal channel of a schema. It carries the wakes of all topics without a channel
/// of their own.
pub(crate) fn internal_channel(schema: &Schema) -> String {
    format!("__alkstore_{:016x}", schema.hash())
}

impl Notify for Postgres {
    async fn send_notify(&self, scope: Scope<'_>, channel: &str, payload: &[u8]) -> Result<()> {
        let inner = self.inner();
        let statements = &inner.statements.notify;
        let auto_commit = matches!(scope, Scope::AutoCommit);
        let topic = Topic::channel(channel);
        let wake = encode(NO_SENDER, topic);
        let (channel, payload) = match notify_channel(&topic) {
            Some(channel) => (
                channel,
                std::str::from_utf8(payload)
                    .map_err(|error| Error::database("the payload is not UTF-8", error))?,
            ),
            None => (inner.listener.channel(), wake.as_str()),
        };
        let arguments = || arguments![channel, payload, auto_commit];
        match unsent(&inner.run(scope, &statements.notify, arguments).await?) {
            Some(_) if auto_commit => return Err(queue_full()),
            // The notification queue is full. Let the transaction commit, and send a wake later.
            Some(transaction) => inner.wake_after(transaction, [wake]),
            None => {}
        }
        if auto_commit && !inner.listener.is_enabled() {
            inner.hub().wake(topic);
        }
        Ok(())
    }

    async fn listen(&self, topic: Topic<'_>) -> Result<WakeReceiver> {
        let inner = self.inner();
        inner.check_accepting_work()?;
        // The new receiver must not be woken for earlier changes.
        inner.flush_wakes().await;
        // Attach a temporary receiver, or the listener could drop the channel as unused. The real
        // one is attached afterwards, so that it sees no earlier wakes.
        let attached = inner.hub().attach(topic);
        inner.listener.listen(topic).await?;
        inner.check_accepting_work()?;
        let receiver = inner.hub().attach(topic);
        drop(attached);
        // A worker listens for as long as it runs, even while it has nothing to write.
        inner.watch_for_frozen();
        Ok(receiver)
    }

    fn notify_limit(&self) -> Option<usize> {
        Some(PAYLOAD_LIMIT)
    }
}
