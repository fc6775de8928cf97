//! Wakes and `NOTIFY`.
//!
//! The server serializes commits that have a `NOTIFY`. So a wake is part of its commit only while that delays
//! no other: the first for a topic in each debounce interval, and those of one transaction at a time. The
//! others are marked, and one sender notifies them after their commits.

mod operation;
mod sender;

use alkstore::engine::{Notify, Topic, TopicKind};
use alkstore::{Error, Result, WakeReceiver};
use sqlx::postgres::PgRow;
use sqlx::{Column as _, Row as _};

use crate::Postgres;
use crate::error::NOTIFY_QUEUE_FULL;
use crate::schema::{MAX_NAME, Schema};
use crate::statement::{Arguments, Scope, Statement};

pub(crate) use operation::OperationWakes;
pub(crate) use sender::{Notifier, REMINDER_INTERVAL, wake_deferred};

/// Smallest payload in bytes that the server refuses.
const PAYLOAD_LIMIT: usize = 8000;
const NOTIFYING: &str = "notifying";

/// The statements of this mechanism.
#[derive(Debug)]
pub(crate) struct Statements {
    notify: Statement,
    send_marked: Statement,
}

impl Statements {
    pub(crate) fn new(channel: &str) -> Self {
        let notify = format!(
            "SELECT CASE WHEN {HAS_ROOM} AND CASE WHEN $3 THEN {WAITS_FOR_QUEUE} ELSE true END
                THEN nullif(pg_notify($1, $2)::text, '') ELSE {TRANSACTION} END AS unsent"
        );
        Self {
            notify: Statement::new(NOTIFYING, notify),
            send_marked: sender::statement(channel),
        }
    }
}

/// A condition that the server's `NOTIFY` queue has room. If it is full, a commit with a `NOTIFY`
/// fails.
pub(crate) const HAS_ROOM: &str = "pg_notification_queue_usage() < 0.9";

/// A condition that is always true, and lets the commit wait for the lock of the `NOTIFY` queue. The lock
/// timeout of the engine's sessions is shorter than a few slow commits of other clients.
const WAITS_FOR_QUEUE: &str = "set_config('lock_timeout', '5s', true) IS NOT NULL";

/// The id of the current transaction.
const TRANSACTION: &str = "pg_current_xact_id()::text";

/// A condition that a wake is sent with its commit, which depends on its sender.
fn is_sent(channel: &str, wake: &str) -> String {
    format!(
        "CASE left({wake}, 8)
            WHEN '{GIVES_WAY:08x}' THEN pg_try_advisory_xact_lock(hashtextextended('{channel}', 0))
            WHEN '{NO_SENDER:08x}' THEN true
            ELSE {WAITS_FOR_QUEUE} END AND {HAS_ROOM}"
    )
}

/// The column `unsent`, which notifies the internal channel of each wake in an array. If they are not
/// sent, it has the id of the transaction.
pub(crate) fn notify_all(channel: &str, wakes: &str) -> String {
    let is_sent = is_sent(channel, "wakes[1]");
    format!(
        "(SELECT CASE WHEN cardinality(wakes) = 0 THEN NULL WHEN {is_sent}
            THEN (SELECT nullif(max(pg_notify('{channel}', wake)::text), '') FROM unnest(wakes) AS wake)
            ELSE {TRANSACTION} END FROM (SELECT {wakes} AS wakes OFFSET 0) AS given) AS unsent"
    )
}

/// The column of [`notify_all`] for the wakes in an array, if a condition is true.
pub(crate) fn notify_if(channel: &str, condition: &str, wakes: &str) -> String {
    notify_all(
        channel,
        &format!("CASE WHEN {condition} THEN {wakes} ELSE '{{}}' END"),
    )
}

/// The column of [`notify_all`] for one wake. An empty one is not sent.
pub(crate) fn notify_one(channel: &str, wake: &str) -> String {
    let is_sent = is_sent(channel, wake);
    format!(
        "CASE WHEN {wake}::text = '' THEN NULL
            WHEN {is_sent} THEN nullif(pg_notify('{channel}', {wake})::text, '')
            ELSE {TRANSACTION} END AS unsent"
    )
}

/// Reads the column `unsent`. A row that has nothing to wake for has a null there too.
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

/// Returns the channel of the server that carries only this topic: a user's channel has one if the
/// server does not truncate its name.
pub(crate) fn notify_channel<'a>(topic: &Topic<'a>) -> Option<&'a str> {
    let has_own = topic.kind == TopicKind::Channel && topic.name.len() <= MAX_NAME;
    has_own.then_some(topic.name)
}

impl Notify for Postgres {
    async fn send_notify(&self, scope: Scope<'_>, channel: &str, payload: &[u8]) -> Result<()> {
        let (inner, statements) = (self.inner(), &self.inner().statements.notify);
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
        let arguments = || {
            Arguments::default()
                .add(channel)
                .add(payload)
                .add(auto_commit)
        };
        match unsent(&inner.run(scope, &statements.notify, arguments).await?) {
            Some(_) if auto_commit => return Err(queue_full()),
            // The transaction still commits, and the wake follows it.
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
        inner.live()?;
        // The new receiver must not be woken for earlier changes.
        inner.flush_wakes().await;
        // Attached during the LISTEN: the session unlistens channels without a receiver.
        let attached = inner.hub().attach(topic);
        inner.listener.listen(topic).await?;
        inner.live()?;
        let receiver = inner.hub().attach(topic);
        drop(attached);
        Ok(receiver)
    }

    fn notify_limit(&self) -> Option<usize> {
        Some(PAYLOAD_LIMIT)
    }
}

/// The sender of wakes for every process, the sending one included.
pub(crate) const NO_SENDER: u32 = 0;

/// Like [`NO_SENDER`], for a wake that gives way if another open transaction has one.
const GIVES_WAY: u32 = u32::MAX;

/// Encodes a wake for the internal channel. The sender's process ignores it, since it has woken its
/// own receivers.
pub(crate) fn encode(sender: u32, topic: Topic<'_>) -> String {
    let kind = match topic.kind {
        TopicKind::Channel => 'c',
        TopicKind::Stream => 's',
        TopicKind::Queue => 'q',
        TopicKind::Schedules => 't',
    };
    format!("{sender:08x}{kind}{}", topic.name)
}

/// Decodes a wake into its sender and topic.
pub(crate) fn decode(payload: &str) -> Option<(u32, Topic<'_>)> {
    let (sender, topic) = payload.split_at_checked(8)?;
    let sender = u32::from_str_radix(sender, 16).ok()?;
    let (kind, name) = topic.split_at_checked(1)?;
    let kind = match kind {
        "c" => TopicKind::Channel,
        "s" => TopicKind::Stream,
        "q" => TopicKind::Queue,
        "t" => TopicKind::Schedules,
        _ => return None,
    };
    Some((sender, Topic { kind, name }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_topic_is_decoded_as_it_was_encoded() {
        for topic in [
            Topic::channel("a: b"),
            Topic::stream("sé"),
            Topic::queue(""),
            Topic::SCHEDULES,
        ] {
            assert_eq!(decode(&encode(7, topic)), Some((7, topic)));
        }
        for garbage in [
            "",
            "0000000",
            "00000000",
            "00000000x",
            "zzzzzzzzq",
            "0000000éq",
        ] {
            assert_eq!(decode(garbage), None);
        }
    }

    #[test]
    fn only_a_short_user_channel_has_its_own_notify_channel() {
        assert!(notify_channel(&Topic::channel(&"a".repeat(63))).is_some());
        assert!(notify_channel(&Topic::channel(&"a".repeat(64))).is_none());
        assert!(notify_channel(&Topic::queue("a")).is_none());
    }
}
