//! Versions of the topics that receivers of this process listen to.
//!
//! A topic has changed when its version in the database differs from the last one seen here. The
//! commit itself and the watcher both compare, and the first to see a new version wakes the
//! receivers, so that a change wakes them once.

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Mutex};

use alkstore::WakeReceiver;
use alkstore::engine::locked;
use alkstore::engine::{Topic, TopicKind, WakeHub};
use rusqlite::Connection;

use crate::error::SqlResult;
use crate::executor::{Executor, Row, Value, complete, values};
use crate::notify::kind_id;
use crate::stream::LAST_OFFSET;

const VERSION: &str = "SELECT version FROM __alkstore_topics WHERE kind = ?1 AND name = ?2";
/// Selects the id of the newest job of all queues.
const NEWEST_JOB: &str = "SELECT coalesce(max(id), 0) FROM __alkstore_jobs";
/// Selects the greatest id that any job ever had.
const LAST_JOB_ID: &str = "SELECT max((SELECT coalesce(max(id), 0) FROM __alkstore_jobs),
     (SELECT coalesce(max(id), 0) FROM __alkstore_last_job))";
const JOBS_AFTER: &str = "SELECT id, queue FROM __alkstore_jobs WHERE id > ?1 ORDER BY id LIMIT ?2";
/// Number of new jobs that one statement reads.
const JOBS_PER_READ: i64 = 1000;

/// State of a topic, which has changed if the numbers differ.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
struct Version {
    /// Number that grows with each commit that changes the topic, 0 before the first. For a queue
    /// only commits that return a job to it count.
    number: i64,
    /// For a queue, its newest job. So an enqueue writes nothing but its job.
    newest_job: i64,
}

impl Version {
    fn read(connection: &mut Connection, topic: Topic<'_>, known: i64) -> SqlResult<Self> {
        let newest_job = match topic.kind {
            TopicKind::Queue => newest_job(connection)?,
            _ => 0,
        };
        let number = number(connection, topic, known)?;
        Ok(Self { number, newest_job })
    }

    /// Stores the version that was read, and tells whether it is a change. A lower number is one,
    /// too: the database was restored to an earlier state, or the clock was set back.
    fn advance(&mut self, read: Self) -> bool {
        let changed = read.number != self.number || read.newest_job > self.newest_job;
        self.number = read.number;
        self.newest_job = self.newest_job.max(read.newest_job);
        changed
    }
}

/// Reads the number of a topic's [`Version`]. Returns `known` if the topic has none: the rows of
/// topics that have not changed for long are deleted, which is no change.
fn number(connection: &mut Connection, topic: Topic<'_>, known: i64) -> SqlResult<i64> {
    if topic.kind == TopicKind::Stream {
        let offset = first(connection, LAST_OFFSET, &values![topic.name])?;
        return Ok(offset.unwrap_or(0));
    }
    let number = values![kind_id(topic.kind), topic.name];
    Ok(first(connection, VERSION, &number)?.unwrap_or(known))
}

fn first(
    connection: &mut Connection,
    sql: &'static str,
    values: &[Value<'_>],
) -> SqlResult<Option<i64>> {
    complete(Executor::Sync(connection).first(sql, values))
}

fn newest_job(connection: &mut Connection) -> SqlResult<i64> {
    Ok(first(connection, NEWEST_JOB, &[])?.unwrap_or(0))
}

/// Receivers of this process, and the versions for which they were last woken.
#[derive(Debug, Default)]
pub(crate) struct WakeVersions {
    hub: WakeHub,
    seen: Mutex<SeenVersions>,
}

#[derive(Debug, Default)]
struct SeenVersions {
    versions: HashMap<TopicKind, HashMap<Arc<str>, Version>>,
    /// Newest job that was checked, of all queues.
    newest_job: i64,
    /// Number of topics at which those without receivers are removed.
    cleanup_at: usize,
}

impl WakeVersions {
    pub(crate) fn hub(&self) -> &WakeHub {
        &self.hub
    }

    /// Creates a receiver of the commits from now on.
    pub(crate) fn attach(
        &self,
        connection: &mut Connection,
        topic: Topic<'_>,
    ) -> SqlResult<WakeReceiver> {
        if topic.kind == TopicKind::Queue {
            while self.check_new_jobs(connection)? {}
        }
        // No receiver is woken while this is locked. So each commit is either in the version that
        // is read here, or wakes the new receiver.
        let mut seen = locked(&self.seen);
        if seen.get_mut(topic).is_some() {
            self.check_topic(&mut seen, connection, topic)?;
        } else {
            let version = Version::read(connection, topic, 0)?;
            seen.insert(topic, version, &self.hub);
        }
        Ok(self.hub.attach(topic))
    }

    /// Wakes the receivers of a topic after a commit, unless the watcher has done so.
    pub(crate) fn committed(&self, connection: &mut Connection, topic: Topic<'_>) {
        let mut seen = locked(&self.seen);
        let Some(known) = seen.get_mut(topic) else {
            return;
        };
        let read = Version::read(connection, topic, known.number);
        // If the version cannot be read, an unneeded wake does no harm.
        if read.map_or(true, |read| known.advance(read)) {
            self.hub.wake(topic);
        }
    }

    /// Checks each topic that has receivers, and wakes those of changed topics. The lock is
    /// released between topics, so that it delays no commit of this process for long.
    pub(crate) fn check(&self, connection: &mut Connection) -> SqlResult<()> {
        for (kind, name, known) in self.known() {
            let topic = Topic { kind, name: &name };
            if number(connection, topic, known.number)? != known.number {
                // Reads the number again: a commit of this process may have woken for it meanwhile.
                self.check_topic(&mut locked(&self.seen), connection, topic)?;
            }
        }
        while self.check_new_jobs(connection)? {}
        self.check_restored_jobs(connection)
    }

    fn known(&self) -> Vec<(TopicKind, Arc<str>, Version)> {
        let seen = locked(&self.seen);
        let mut all = Vec::with_capacity(seen.len());
        for (kind, names) in &seen.versions {
            let names = names.iter();
            all.extend(names.map(|(name, known)| (*kind, Arc::clone(name), *known)));
        }
        all
    }

    /// Wakes the receivers of a topic if its number has changed.
    fn check_topic(
        &self,
        seen: &mut SeenVersions,
        connection: &mut Connection,
        topic: Topic<'_>,
    ) -> SqlResult<()> {
        if let Some(known) = seen.get_mut(topic) {
            let number = number(connection, topic, known.number)?;
            if known.advance(Version { number, ..*known }) {
                self.hub.wake(topic);
            }
        }
        Ok(())
    }

    /// Marks all jobs up to the newest as checked if `all_woken` then tells that their queues were
    /// woken for them. Returns its result.
    pub(crate) fn skip_jobs(
        &self,
        connection: &mut Connection,
        all_woken: impl FnOnce(&mut Connection) -> SqlResult<bool>,
    ) -> SqlResult<bool> {
        let newest = newest_job(connection)?;
        let all_woken = all_woken(connection)?;
        if all_woken {
            let mut seen = locked(&self.seen);
            seen.newest_job = seen.newest_job.max(newest);
        }
        Ok(all_woken)
    }

    /// Wakes the queues of some jobs that are newer than the last check; `false` if there are no
    /// more.
    fn check_new_jobs(&self, connection: &mut Connection) -> SqlResult<bool> {
        let Some(newest) = self.newest_job() else {
            return Ok(false);
        };
        let job = |row: &Row<'_>| Ok((row.get(0)?, row.get(1)?));
        let after = values![newest, JOBS_PER_READ];
        let jobs = complete(Executor::Sync(connection).rows(JOBS_AFTER, &after, job));
        let jobs: Vec<(i64, String)> = jobs?;
        let mut seen = locked(&self.seen);
        for (id, queue) in &jobs {
            let topic = Topic::queue(queue);
            if let Some(known) = seen.get_mut(topic)
                && known.advance(Version {
                    newest_job: *id,
                    ..*known
                })
            {
                self.hub.wake(topic);
            }
        }
        if let Some((id, _)) = jobs.last() {
            seen.newest_job = seen.newest_job.max(*id);
        }
        Ok(i64::try_from(jobs.len()) == Ok(JOBS_PER_READ))
    }

    /// Wakes all queues if job ids have gone down, because the database was restored to an earlier
    /// state: any queue may have new jobs below the newest one that was checked.
    fn check_restored_jobs(&self, connection: &mut Connection) -> SqlResult<()> {
        let last_id = |connection: &mut _| first(connection, LAST_JOB_ID, &[]);
        let newest = self.newest_job();
        if newest.is_none() || last_id(connection)? >= newest {
            return Ok(());
        }
        let mut seen = locked(&self.seen);
        let newest = last_id(connection)?.unwrap_or(0);
        seen.newest_job = newest;
        for (queue, known) in seen.versions.entry(TopicKind::Queue).or_default() {
            known.newest_job = newest;
            self.hub.wake(Topic::queue(queue));
        }
        Ok(())
    }

    /// Returns the newest job that was checked, if any queue has receivers.
    pub(crate) fn newest_job(&self) -> Option<i64> {
        let seen = locked(&self.seen);
        let queues = seen.versions.get(&TopicKind::Queue);
        queues.map(|_| seen.newest_job)
    }
}

impl SeenVersions {
    /// Minimum number of topics for a cleanup.
    const MIN_CLEANUP: usize = 64;

    fn get_mut(&mut self, topic: Topic<'_>) -> Option<&mut Version> {
        self.versions.get_mut(&topic.kind)?.get_mut(topic.name)
    }

    /// Returns the number of topics.
    fn len(&self) -> usize {
        self.versions.values().map(HashMap::len).sum()
    }

    fn insert(&mut self, topic: Topic<'_>, version: Version, hub: &WakeHub) {
        if self.len() >= self.cleanup_at.max(Self::MIN_CLEANUP) {
            let in_use: HashSet<_> = hub.topics().into_iter().collect();
            for (kind, names) in &mut self.versions {
                names.retain(|name, _| in_use.contains(&(*kind, Arc::clone(name))));
            }
            // So the cost of a cleanup is shared by as many inserts as it checks topics.
            self.cleanup_at = self.len().saturating_mul(2);
        }
        let names = self.versions.entry(topic.kind).or_default();
        if topic.kind == TopicKind::Queue && names.is_empty() {
            // Without receivers, older jobs were not checked.
            self.newest_job = version.newest_job;
        }
        names.insert(topic.name.into(), version);
    }
}
