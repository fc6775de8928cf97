//! Administration: listings, pausing queues and database statistics.

mod activity;
mod bloat;
mod deaths;
mod facts;
mod vacuum;

use std::collections::BTreeMap;

use alkstore::engine::{
    ActivityRow, AttemptCounts, BloatedIndex, ConsumerFailure, ConsumerInfo, DeathNotices,
    JobCounts, JobList, JobPosition, LaggingVacuum, LockInfo, Operate, ScheduleInfo, Stamp,
    StreamInfo, Topic,
};
use alkstore::{Job, Result};
use sqlx::postgres::PgRow;

use crate::Postgres;
use crate::notify::{OperationWakes, notify_all};
use crate::queue::Page;
use crate::scheduler::row;
use crate::sql::get;
use crate::statement::{Arguments, Scope, Statement, arguments, reborrow};

#[derive(Debug)]
pub(crate) struct Statements {
    activity: activity::Statements,
    deaths: deaths::Statements,
    ping: Statement,
    facts: facts::Statements,
    large_indexes: Statement,
    churning_tables: Statement,
    /// Returns a row if a claimed job must not start, because its queue is paused or has a limit or
    /// rate that the claim wasn't checked against.
    is_stopped: Statement,
    pause: Statement,
    resume: Statement,
    streams: Statement,
    consumers: Statement,
    delete_consumer: Statement,
    locks: Statement,
    schedules: Statement,
}

impl Statements {
    pub(crate) fn new(schema: &str, name: &str, channel: &str) -> Self {
        let list = |parameters, text| Statement::reading("listing entries", parameters, text);
        let page = "WHERE name > $after ORDER BY name LIMIT $limit";
        let notify = notify_all(channel, "$wakes::text[]");
        let resume = format!(
            "WITH resumed AS (
                 DELETE FROM {schema}.paused_queues WHERE queue = $queue RETURNING queue
             )
             SELECT {notify} FROM resumed"
        );
        let pause = format!(
            "INSERT INTO {schema}.paused_queues VALUES ($queue) ON CONFLICT DO NOTHING RETURNING queue"
        );
        let delete_consumer = format!(
            "WITH failure AS (DELETE FROM {schema}.consumer_failures WHERE stream = $stream AND consumer = $consumer)
             DELETE FROM {schema}.offsets WHERE stream = $stream AND consumer = $consumer
             RETURNING \"offset\" > 0 OR registered AS existed"
        );
        Self {
            activity: activity::Statements::new(schema),
            deaths: deaths::Statements::new(schema),
            // Must use the pool: a worker pings to wait for a free connection before a limited claim.
            ping: Statement::reading("checking the database", "", "SELECT 1".to_owned()).with_any_planner(),
            facts: facts::Statements::new(schema, name),
            large_indexes: bloat::large_indexes(name),
            churning_tables: vacuum::churning_tables(name),
            is_stopped: Statement::reading(
                "reading a queue's settings", "queue, has_passed_limit",
                format!(
                    "SELECT FROM {schema}.paused_queues WHERE queue = $queue
                    UNION ALL SELECT FROM {schema}.policies WHERE queue = $queue AND coalesce(claim_limit, interval_us) IS NOT NULL AND NOT $has_passed_limit"
                ),
            )
            .replanned(),
            pause: Statement::new("pausing a queue", "queue", pause),
            resume: Statement::new("resuming a queue", "queue, wakes", resume),
            streams: list("after, limit", streams(schema)),
            consumers: list("stream, consumer, limit", format!(
                "SELECT stream, consumer, \"offset\", by_key,
                     CASE attempts_after WHEN \"offset\" THEN attempts ELSE 0 END AS attempts,
                     event, failed_attempts, since, error
                 FROM {schema}.offsets AS saved LEFT JOIN LATERAL (
                     SELECT event, attempts AS failed_attempts, since, error FROM {schema}.consumer_failures
                     WHERE stream = saved.stream AND consumer = saved.consumer AND after_offset = saved.\"offset\"
                     LIMIT 1
                 ) AS failure ON true
                 WHERE (stream, consumer) > ($stream, $consumer) AND (\"offset\" > 0 OR registered)
                 ORDER BY stream, consumer LIMIT $limit"
            )),
            delete_consumer: Statement::new("deleting a consumer", "stream, consumer", delete_consumer),
            locks: list("after, limit", format!(
                "SELECT name, owner, token, expires_at FROM {schema}.locks
                 WHERE expires_at IS NOT NULL AND name > $after ORDER BY name LIMIT $limit"
            )),
            schedules: list("after, limit", format!(
                "SELECT {} FROM {schema}.schedules {page}",
                row::COLUMNS
            )),
        }
    }
}

/// Lists up to `$limit` streams whose names sort after `$after`. Staged events are counted as published
/// without being moved, so this works for read-only roles too.
fn streams(schema: &str) -> String {
    let next = |after: &str| {
        format!(
            "(SELECT stream FROM {schema}.staged_events WHERE stream > {after} ORDER BY stream LIMIT 1)"
        )
    };
    let first = next("$after");
    let next = next("name");
    format!(
        "WITH RECURSIVE staging (name) AS (
             SELECT {first} UNION ALL SELECT {next} FROM staging WHERE name IS NOT NULL
         ),
         page AS (
             SELECT name, id AS known, coalesce(head, 0) AS head, coalesce(staged_after, 0) AS start
             FROM (SELECT * FROM {schema}.streams WHERE name > $after ORDER BY name LIMIT $limit) AS published
             FULL JOIN (SELECT name FROM staging WHERE name IS NOT NULL LIMIT $limit) AS staged USING (name)
             ORDER BY name LIMIT $limit
         )
         SELECT name, head + staged AS head, coalesce(
             (SELECT \"offset\" FROM {schema}.events WHERE stream = known ORDER BY \"offset\" LIMIT 1),
             CASE WHEN staged > 0 THEN head + 1 END
         ) AS first
         FROM page CROSS JOIN LATERAL (
             SELECT count(*) AS staged FROM {schema}.staged_events WHERE stream = name AND id > start
         ) AS counted ORDER BY name"
    )
}

impl Operate for Postgres {
    async fn ping(&self) -> Result<()> {
        let inner = self.inner();
        let ping = &inner.statements.operate.ping;
        let pinged = inner.run(Scope::AutoCommit, ping, Arguments::default);
        pinged.await.map(drop)
    }

    async fn facts(&self) -> Result<BTreeMap<&'static str, i64>> {
        self.read_facts().await
    }

    async fn list_bloated_indexes(&self) -> Result<Vec<BloatedIndex>> {
        self.find_bloated_indexes().await
    }

    async fn list_lagging_vacuums(&self) -> Result<Vec<LaggingVacuum>> {
        self.find_lagging_vacuums().await
    }

    async fn list_queues(&self, limit: i64) -> Result<Vec<String>> {
        self.queue_names(limit).await
    }

    async fn count_jobs(&self, queues: &[&str], limit: i64) -> Result<Vec<JobCounts>> {
        self.count(queues, limit).await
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
        let page = Page {
            queue,
            after,
            limit,
            bytes,
        };
        self.read_list(list, page).await
    }

    async fn list_newest_dead(
        &self,
        queue: &str,
        before: i64,
        limit: i64,
        bytes: i64,
    ) -> Result<Vec<Job>> {
        let page = Page {
            queue,
            after: [0, 0, before],
            limit,
            bytes,
        };
        self.read_newest_dead(page).await
    }

    async fn take_dead(&self, scope: Scope<'_>, queue: &str, ids: &[i64]) -> Result<Vec<Job>> {
        self.delete_dead(scope, queue, ids).await
    }

    async fn pause_queue(&self, queue: &str, paused: bool) -> Result<bool> {
        let inner = self.inner();
        let statements = &inner.statements.operate;
        if paused {
            let arguments = || arguments![queue];
            let pause = inner.returns_row(Scope::AutoCommit, &statements.pause, arguments);
            return pause.await;
        }
        let wakes = OperationWakes::new(inner, &Scope::AutoCommit, [Topic::queue(queue)]);
        let arguments = |wakes: &[String]| arguments![queue, wakes];
        let resume = [&statements.resume];
        let resumed = wakes.run(Scope::AutoCommit, &resume, arguments);
        Ok(!resumed.await?.is_empty())
    }

    async fn server_stamp(&self) -> Result<Stamp> {
        self.read_stamp().await
    }

    fn has_death_notices(&self) -> bool {
        true
    }

    async fn put_death_notices(&self, notices: &DeathNotices) -> Result<()> {
        self.store_notices(Scope::AutoCommit, notices).await
    }

    async fn delete_death_notices(&self, queue: &str) -> Result<bool> {
        self.delete_notices(queue).await
    }

    async fn list_death_notices(&self) -> Result<Vec<DeathNotices>> {
        self.list_notices().await
    }

    async fn may_start_in(
        &self,
        mut scope: Scope<'_>,
        queue: &str,
        has_passed_limit: bool,
    ) -> Result<bool> {
        let inner = self.inner();
        let arguments = || arguments![queue, has_passed_limit];
        let is_stopped = inner
            .returns_row(
                reborrow(&mut scope),
                &inner.statements.operate.is_stopped,
                arguments,
            )
            .await?;
        if let Scope::InTx(connection) = scope {
            // The handler may set the isolation level, which Postgres only allows before a
            // transaction's first query.
            crate::tx::restart(connection, &inner.settings).await?;
        }
        Ok(!is_stopped)
    }

    async fn shorten_claims(&self, queue: &str) -> Result<()> {
        self.shorten(queue).await
    }

    async fn list_streams(&self, after: &str, limit: i64) -> Result<Vec<StreamInfo>> {
        let streams = &self.inner().statements.operate.streams;
        self.list(streams, after, limit, |row| {
            let mut stream = StreamInfo::default();
            stream.name = get(row, "name")?;
            stream.head = get(row, "head")?;
            stream.first = get(row, "first")?;
            Ok(stream)
        })
        .await
    }

    async fn list_consumers(
        &self,
        stream: &str,
        consumer: &str,
        limit: i64,
    ) -> Result<Vec<ConsumerInfo>> {
        let inner = self.inner();
        let consumers = &inner.statements.operate.consumers;
        let arguments = || arguments![stream, consumer, limit];
        let rows = inner.run(Scope::AutoCommit, consumers, arguments).await?;
        let read = |row| {
            let mut saved = ConsumerInfo::default();
            saved.stream = get(row, "stream")?;
            saved.consumer = get(row, "consumer")?;
            saved.offset = get(row, "offset")?;
            saved.attempts = get(row, "attempts")?;
            saved.by_key = get(row, "by_key")?;
            if let Some(event) = get::<Option<i64>>(row, "event")? {
                let mut failure = ConsumerFailure::default();
                failure.event = event;
                failure.attempts = get(row, "failed_attempts")?;
                failure.since = get(row, "since")?;
                failure.error = get(row, "error")?;
                saved.failure = Some(failure);
            }
            Ok(saved)
        };
        rows.iter().map(read).collect()
    }

    async fn delete_consumer(&self, stream: &str, consumer: &str) -> Result<bool> {
        let inner = self.inner();
        let statements = &inner.statements.operate;
        let arguments = || arguments![stream, consumer];
        let delete = &statements.delete_consumer;
        let rows = inner.run(Scope::AutoCommit, delete, arguments).await?;
        // Reading an offset in a transaction leaves a placeholder row, which doesn't count as an
        // existing consumer.
        rows.first().map_or(Ok(false), |row| get(row, "existed"))
    }

    async fn list_locks(&self, after: &str, limit: i64) -> Result<Vec<LockInfo>> {
        let locks = &self.inner().statements.operate.locks;
        self.list(locks, after, limit, |row| {
            let mut lock = LockInfo::default();
            lock.name = get(row, "name")?;
            lock.owner = get(row, "owner")?;
            lock.token = get(row, "token")?;
            lock.expires_at = get(row, "expires_at")?;
            Ok(lock)
        })
        .await
    }

    async fn list_schedules(&self, after: &str, limit: i64) -> Result<Vec<ScheduleInfo>> {
        let schedules = &self.inner().statements.operate.schedules;
        self.list(schedules, after, limit, row::read).await
    }

    async fn record_activity(&self, worker: &str, queues: &[(&str, AttemptCounts)]) -> Result<()> {
        self.add_activity(worker, queues).await
    }

    async fn list_activity(&self, limit: i64) -> Result<Vec<ActivityRow>> {
        self.read_activity(limit).await
    }

    async fn active_workers(&self, queue: &str, max_age_s: i64) -> Result<Vec<String>> {
        self.read_active_workers(queue, max_age_s).await
    }

    fn has_erasure(&self) -> bool {
        true
    }

    async fn delete_history(&self, queue: &str, ids: &[i64]) -> Result<Vec<i64>> {
        self.delete_kept(queue, ids).await
    }

    async fn delete_reserved_key(&self, queue: &str, key: &str) -> Result<bool> {
        self.delete_key(queue, key).await
    }

    async fn list_unswept_queues(&self, min_age_s: i64) -> Result<Vec<String>> {
        self.read_unswept(min_age_s).await
    }
}

impl Postgres {
    async fn list<T>(
        &self,
        statement: &Statement,
        after: &str,
        limit: i64,
        read: impl Fn(&PgRow) -> Result<T> + Send,
    ) -> Result<Vec<T>> {
        let arguments = || arguments![after, limit];
        let rows = self.inner().run(Scope::AutoCommit, statement, arguments);
        rows.await?.iter().map(read).collect()
    }
}
