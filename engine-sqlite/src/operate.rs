//! Administration: listings, statistics, dead jobs, repairs and pausing queues.

mod activity;
pub(crate) mod deaths;
mod facts;

use std::collections::BTreeMap;

use alkstore::engine::{
    ActivityRow, AttemptCounts, ConsumerFailure, ConsumerInfo, DeathNotices, JobCounts, JobList,
    JobPosition, LockInfo, Operate, ScheduleInfo, StreamInfo,
};
use alkstore::{Job, Result};

use crate::Sqlite;
use crate::database::Time;
use crate::error::SqlResult;
use crate::executor::{Executor, Row, values};
use crate::queue::lease::SHORTEN;
use crate::queue::list::count::{count_jobs, list_queues};
use crate::queue::list::{NEWEST_DEAD, list_statements, page};
use crate::queue::policy::MAY_START;
use crate::queue::{history, take_dead};
use crate::read::LISTING;
use crate::scheduler::row;
use crate::scope::Scope;
use crate::topics::wake_queue;
use crate::write::Statements;

const PAUSE: &str = "INSERT OR IGNORE INTO __alkstore_paused_queues VALUES (?1)";
const RESUME: &str = "DELETE FROM __alkstore_paused_queues WHERE queue = ?1";
const STREAMS: &str = "SELECT name, (SELECT min(e.place) & 1099511627775 FROM __alkstore_events e
         WHERE e.place > (s.id << 40) AND e.place <= (s.id << 40) + 1099511627775),
         max(head, coalesce((SELECT max(e.place) FROM __alkstore_events e
             WHERE e.place > (s.id << 40) AND e.place <= (s.id << 40) + 1099511627775) & 1099511627775, 0))
     FROM __alkstore_streams s WHERE name > ?1 ORDER BY name LIMIT ?2";
const CONSUMERS: &str = "SELECT saved.stream, saved.consumer, \"offset\",
         CASE attempts_after WHEN \"offset\" THEN saved.attempts ELSE 0 END, by_key,
         failure.event, failure.attempts, failure.since, failure.error
     FROM __alkstore_offsets AS saved LEFT JOIN __alkstore_consumer_failures AS failure
         ON failure.stream = saved.stream AND failure.consumer = saved.consumer AND after_offset = \"offset\"
     WHERE (saved.stream, saved.consumer) > (?1, ?2) ORDER BY saved.stream, saved.consumer LIMIT ?3";
const DELETE_CONSUMER: &str = "DELETE FROM __alkstore_offsets WHERE stream = ?1 AND consumer = ?2";
const LOCKS: &str = "SELECT name, owner, token, expires_at FROM __alkstore_locks
     WHERE name > ?1 ORDER BY name LIMIT ?2";

impl Operate for Sqlite {
    async fn ping(&self) -> Result<()> {
        let database = self.database();
        database.check_files("checking the database")?;
        let version = async |conn: &mut Executor<'_>, _| conn.first::<i64>(facts::PAGES, &[]).await;
        database.read("checking the database", version).await?;
        Ok(())
    }

    async fn facts(&self) -> Result<BTreeMap<&'static str, i64>> {
        self.database().facts().await
    }

    async fn list_queues(&self, limit: i64) -> Result<Vec<String>> {
        let list = async |conn: &mut Executor<'_>, _| list_queues(conn, limit).await;
        self.database().read(LISTING, list).await
    }

    async fn count_jobs(&self, queues: &[&str], limit: i64) -> Result<Vec<JobCounts>> {
        let mut counts = Vec::with_capacity(queues.len());
        for queue in queues {
            let count =
                async |conn: &mut Executor<'_>, now| count_jobs(conn, now, queue, limit).await;
            counts.push(self.database().read("counting jobs", count).await?);
        }
        Ok(counts)
    }

    async fn list_jobs(
        &self,
        queue: &str,
        list: JobList,
        after: JobPosition,
        limit: i64,
    ) -> Result<Vec<Job>> {
        self.list_jobs_within(queue, list, after, limit, i64::MAX)
            .await
    }

    async fn list_jobs_within(
        &self,
        queue: &str,
        list: JobList,
        after: JobPosition,
        limit: i64,
        bytes: i64,
    ) -> Result<Vec<Job>> {
        let list = async |conn: &mut Executor<'_>, now| {
            page(conn, now, list_statements(list), queue, after, limit, bytes).await
        };
        self.database().read(LISTING, list).await
    }

    async fn list_newest_dead(
        &self,
        queue: &str,
        before: i64,
        limit: i64,
        bytes: i64,
    ) -> Result<Vec<Job>> {
        let list = async |conn: &mut Executor<'_>, now| {
            page(
                conn,
                now,
                &[NEWEST_DEAD],
                queue,
                [0, 0, before],
                limit,
                bytes,
            )
            .await
        };
        self.database().read(LISTING, list).await
    }

    async fn take_dead(&self, scope: Scope<'_>, queue: &str, ids: &[i64]) -> Result<Vec<Job>> {
        let is_requeue = matches!(scope, Scope::InTx(_));
        let run = async |conn: &mut Executor<'_>, time: Time, wakes: &mut _| {
            take_dead(conn, time.now, queue, ids, is_requeue, wakes).await
        };
        self.database()
            .write_with_wakes(scope, Statements::Several, "deleting dead jobs", run)
            .await
    }

    async fn pause_queue(&self, queue: &str, paused: bool) -> Result<bool> {
        let (sql, operation) = if paused {
            (PAUSE, "pausing a queue")
        } else {
            (RESUME, "resuming a queue")
        };
        let pause = async |conn: &mut Executor<'_>, _, wakes: &mut _| {
            let changed = conn.update(sql, &values![queue]).await?;
            if changed && !paused {
                wake_queue(conn, queue, wakes).await?;
            }
            Ok(changed)
        };
        self.database()
            .write_with_wakes(Scope::AutoCommit, Statements::Several, operation, pause)
            .await
    }

    fn has_death_notices(&self) -> bool {
        true
    }

    async fn put_death_notices(&self, notices: &DeathNotices) -> Result<()> {
        let put = async |conn: &mut Executor<'_>, _| deaths::put(conn, notices).await;
        self.database()
            .write("enabling dead job notices", put)
            .await
    }

    async fn delete_death_notices(&self, queue: &str) -> Result<bool> {
        let delete =
            async |conn: &mut Executor<'_>, _| conn.update(deaths::DELETE, &values![queue]).await;
        self.database()
            .write("disabling dead job notices", delete)
            .await
    }

    async fn list_death_notices(&self) -> Result<Vec<DeathNotices>> {
        let list = async |conn: &mut Executor<'_>, _| deaths::list(conn).await;
        self.database().read("listing dead job notices", list).await
    }

    async fn may_start_in(
        &self,
        scope: Scope<'_>,
        queue: &str,
        has_passed_limit: bool,
    ) -> Result<bool> {
        let values = values![queue, i64::from(has_passed_limit)];
        let read = async |conn: &mut Executor<'_>, _| conn.first::<bool>(MAY_START, &values).await;
        let may_start = self
            .database()
            .read_in(scope, "reading a queue's settings", read);
        Ok(may_start.await? == Some(true))
    }

    async fn shorten_claims(&self, queue: &str) -> Result<()> {
        let shorten = async |conn: &mut Executor<'_>, time: Time, wakes: &mut _| {
            if conn.update(SHORTEN, &values![queue, time.now]).await? {
                wake_queue(conn, queue, wakes).await?;
            }
            Ok(())
        };
        self.database()
            .write_with_wakes(Scope::AutoCommit, Statements::Several, "sweeping", shorten)
            .await
    }

    async fn list_streams(&self, after: &str, limit: i64) -> Result<Vec<StreamInfo>> {
        let read = |row: &Row<'_>| {
            let mut stream = StreamInfo::default();
            stream.name = row.get(0)?;
            stream.first = row.get(1)?;
            stream.head = row.get(2)?;
            Ok(stream)
        };
        self.list(STREAMS, after, limit, read).await
    }

    async fn list_consumers(
        &self,
        stream: &str,
        consumer: &str,
        limit: i64,
    ) -> Result<Vec<ConsumerInfo>> {
        let read = |row: &Row<'_>| {
            let mut saved = ConsumerInfo::default();
            saved.stream = row.get(0)?;
            saved.consumer = row.get(1)?;
            saved.offset = row.get(2)?;
            saved.attempts = row.get(3)?;
            saved.by_key = row.get(4)?;
            let failing_event: Option<i64> = row.get(5)?;
            if let Some(event) = failing_event {
                let mut failure = ConsumerFailure::default();
                failure.event = event;
                failure.attempts = row.get(6)?;
                failure.since = row.get(7)?;
                failure.error = row.get(8)?;
                saved.failure = Some(failure);
            }
            Ok(saved)
        };
        let list = async |conn: &mut Executor<'_>, _| {
            conn.rows(CONSUMERS, &values![stream, consumer, limit], read)
                .await
        };
        self.database().read(LISTING, list).await
    }

    async fn delete_consumer(&self, stream: &str, consumer: &str) -> Result<bool> {
        let delete = async |conn: &mut Executor<'_>, _| {
            conn.update(DELETE_CONSUMER, &values![stream, consumer])
                .await
        };
        self.database().write("deleting a consumer", delete).await
    }

    async fn list_locks(&self, after: &str, limit: i64) -> Result<Vec<LockInfo>> {
        let read = |row: &Row<'_>| {
            let mut lock = LockInfo::default();
            lock.name = row.get(0)?;
            lock.owner = row.get(1)?;
            lock.token = row.get(2)?;
            lock.expires_at = row.get(3)?;
            Ok(lock)
        };
        self.list(LOCKS, after, limit, read).await
    }

    async fn list_schedules(&self, after: &str, limit: i64) -> Result<Vec<ScheduleInfo>> {
        self.list(row::LIST, after, limit, row::read).await
    }

    async fn record_activity(&self, worker: &str, queues: &[(&str, AttemptCounts)]) -> Result<()> {
        let record =
            async |conn: &mut Executor<'_>, now| activity::record(conn, now, worker, queues).await;
        self.database().write("recording activity", record).await
    }

    async fn list_activity(&self, limit: i64) -> Result<Vec<ActivityRow>> {
        let list = async |conn: &mut Executor<'_>, now| activity::list(conn, now, limit).await;
        self.database().read(LISTING, list).await
    }

    async fn active_workers(&self, queue: &str, max_age_s: i64) -> Result<Vec<String>> {
        let list = async |conn: &mut Executor<'_>, now: i64| {
            activity::active_workers(conn, queue, now.saturating_sub(max_age_s)).await
        };
        self.database().read(LISTING, list).await
    }

    fn has_erasure(&self) -> bool {
        true
    }

    async fn delete_history(&self, queue: &str, ids: &[i64]) -> Result<Vec<i64>> {
        let delete = async |conn: &mut Executor<'_>, time: Time, wakes: &mut _| {
            history::delete(conn, time.now, queue, ids, wakes).await
        };
        self.database()
            .write_with_wakes(
                Scope::AutoCommit,
                Statements::Several,
                "deleting history",
                delete,
            )
            .await
    }

    async fn delete_reserved_key(&self, queue: &str, key: &str) -> Result<bool> {
        let delete = async |conn: &mut Executor<'_>, _| {
            conn.update(history::DELETE_KEY, &values![queue, key]).await
        };
        self.database().write("freeing a key", delete).await
    }

    async fn list_unswept_queues(&self, min_age_s: i64) -> Result<Vec<String>> {
        let list = async |conn: &mut Executor<'_>, now: i64| {
            history::unswept_queues(conn, now.saturating_sub(min_age_s)).await
        };
        self.database().read(LISTING, list).await
    }
}

impl Sqlite {
    async fn list<T>(
        &self,
        sql: &'static str,
        after: &str,
        limit: i64,
        read: impl Fn(&Row<'_>) -> SqlResult<T> + Copy + Send + Sync,
    ) -> Result<Vec<T>> {
        let list =
            async |conn: &mut Executor<'_>, _| conn.rows(sql, &values![after, limit], read).await;
        self.database().read(LISTING, list).await
    }
}
