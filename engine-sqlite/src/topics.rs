//! Topic versions, which carry wakes to other processes.
//!
//! SQLite has no `NOTIFY`. Instead, a sender increases the topic's version in `__alkstore_topics`,
//! and listeners compare it with the last version they saw. See `docs/decisions/wakes.md`.

use std::time::SystemTime;

use alkstore::engine::{Topic, TopicKind, TopicSet};
use const_format::formatcp;

use crate::error::SqlResult;
use crate::executor::{Executor, values};

/// Ends an insert into `__alkstore_topics`, so that an existing topic's version always rises.
pub(crate) const OR_RAISE_VERSION: &str =
    "ON CONFLICT (kind, name) DO UPDATE SET version = max(version + 1, excluded.version)";
const MARK_CHANGED: &str = formatcp!(
    "INSERT INTO __alkstore_topics (kind, name, version) VALUES (?1, ?2, ?3) {OR_RAISE_VERSION}"
);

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
