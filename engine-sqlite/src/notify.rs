//! Sending notifications and listening for them.
//!
//! SQLite has no `NOTIFY`. Instead, a sender increases the topic's version in `__alkstore_topics`,
//! and listeners compare it with the last version they saw. See `docs/decisions/wakes.md`.

use std::time::SystemTime;

use alkstore::engine::{Notify, Topic, TopicKind, TopicSet};
use alkstore::{Result, WakeReceiver};
use const_format::formatcp;

use crate::Sqlite;
use crate::error::{SqlError, SqlResult};
use crate::executor::{Executor, values};
use crate::scope::{Scope, Statements};
use crate::stale_rows::{self, RETENTION_S};

/// Ends an insert into `__alkstore_topics`, so that an existing topic's version always rises.
pub(crate) const OR_RAISE_VERSION: &str =
    "ON CONFLICT (kind, name) DO UPDATE SET version = max(version + 1, excluded.version)";
const MARK_CHANGED: &str = formatcp!(
    "INSERT INTO __alkstore_topics (kind, name, version) VALUES (?1, ?2, ?3) {OR_RAISE_VERSION}"
);

/// Deletes the version rows of channels that haven't been notified recently.
pub(crate) const OLD_CHANNELS: stale_rows::Statements = stale_rows::Statements {
    next: "SELECT name FROM __alkstore_topics WHERE kind = 1 AND name > ?1
         ORDER BY name LIMIT 1 OFFSET 63",
    delete: "DELETE FROM __alkstore_topics
         WHERE kind = 1 AND name > ?1 AND name <= ?2 AND version < ?3",
};

impl Notify for Sqlite {
    async fn send_notify(&self, scope: Scope<'_>, channel: &str, _payload: &[u8]) -> Result<()> {
        let topic = Topic::channel(channel);
        let database = self.database();
        let send = async |conn: &mut Executor<'_>, _| {
            // Clean up first. There is no savepoint, so a later failure couldn't undo the notify.
            let cutoff = oldest_version_in_use();
            database.old_channels.delete_some(conn, cutoff).await?;
            mark_changed(conn, topic).await
        };
        let operation = "sending a notification";
        database
            .write_in(scope, Statements::One, operation, send, |(), wake| {
                wake(topic);
            })
            .await
    }

    async fn listen(&self, topic: Topic<'_>) -> Result<WakeReceiver> {
        let database = self.database();
        database.start_watching()?;
        database
            .read("listening", async |conn, _| match conn {
                Executor::Sync(connection) => database.wake_versions.attach(connection, topic),
                Executor::Async(_) => {
                    Err(SqlError::new("cannot start listening inside a transaction"))
                }
            })
            .await
    }

    fn notify_limit(&self) -> Option<usize> {
        None
    }
}

/// Raises the version of a topic, so that other processes wake its receivers after the commit.
pub(crate) async fn mark_changed(conn: &mut Executor<'_>, topic: Topic<'_>) -> SqlResult<()> {
    let values = values![kind_id(topic.kind), topic.name, unix_micros()];
    conn.execute(MARK_CHANGED, &values).await.map(|_| ())
}

/// Wakes a queue after the commit: through its version for other processes, and `wakes` for ours.
pub(crate) async fn wake_queue(
    conn: &mut Executor<'_>,
    queue: &str,
    wakes: &mut TopicSet,
) -> SqlResult<()> {
    wakes.add(Topic::queue(queue));
    mark_changed(conn, Topic::queue(queue)).await
}

/// Returns the version below which a topic's row can be deleted. Versions are timestamps, so a
/// recreated row still gets a higher version than the deleted one.
pub(crate) fn oldest_version_in_use() -> i64 {
    unix_micros().saturating_sub(RETENTION_S * 1_000_000)
}

/// Returns the stored representation of a topic kind.
pub(crate) const fn kind_id(kind: TopicKind) -> i64 {
    match kind {
        TopicKind::Channel => 1,
        TopicKind::Queue => 2,
        TopicKind::Schedules => 3,
        TopicKind::Stream => 4,
    }
}

/// Returns the host's Unix time in microseconds. Versions ignore the test clock.
pub(crate) fn unix_micros() -> i64 {
    let since = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
    since.map_or(0, |since| {
        i64::try_from(since.as_micros()).unwrap_or(i64::MAX)
    })
}
