//! Schedules.

pub(crate) mod row;

use std::time::Duration;

use alkstore::Result;
use alkstore::engine::{
    Advance, DueSchedule, JobSettings, NewSchedule, Results, ScheduleInfo, ScheduleOutlook,
    ScheduleSnapshot, Schedules, Scope, Topic,
};
use sqlx::SqliteConnection;

use crate::Sqlite;
use crate::error::SqlResult;
use crate::executor::{Executor, Row, values};
use crate::notify::mark_changed;
use crate::scope::Statements;

const UPSERT: &str = "INSERT INTO __alkstore_schedules (name, spec, interval_s, next_at, queue,
         priority, expires, max_attempts, visibility_timeout_s, backoff_base_s,
         dead_letter_retention_s, payload, backoff_max_s)
     VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7, ?8, ?9, ?10, ?11, ?12, ?13)
     ON CONFLICT (name) DO UPDATE SET
         next_at = CASE WHEN is_paused THEN next_at
             WHEN spec = excluded.spec THEN min(next_at, excluded.next_at) ELSE excluded.next_at END,
         masked_next_at = CASE WHEN NOT is_paused THEN NULL
             WHEN spec = excluded.spec THEN min(masked_next_at, excluded.next_at) ELSE excluded.next_at END,
         interval_s = CASE WHEN is_paused THEN interval_s ELSE excluded.interval_s END,
         masked_interval_s = CASE WHEN is_paused THEN excluded.interval_s END,
         zone = NULL, catch_up = NULL, planned_at = NULL,
         spec = excluded.spec, queue = excluded.queue,
         priority = excluded.priority, expires = excluded.expires,
         max_attempts = excluded.max_attempts,
         visibility_timeout_s = excluded.visibility_timeout_s,
         backoff_base_s = excluded.backoff_base_s, backoff_max_s = excluded.backoff_max_s,
         dead_letter_retention_s = excluded.dead_letter_retention_s,
         payload = excluded.payload
     RETURNING coalesce(masked_next_at, next_at)";
const DELETE: &str = "DELETE FROM __alkstore_schedules WHERE name = ?1";
const NEXT: &str = "SELECT min(next_at) FROM __alkstore_schedules WHERE masked_next_at IS NULL";
const OUTLOOK: &str = "SELECT
     (SELECT min(next_at) FROM __alkstore_schedules WHERE masked_next_at IS NULL),
     (SELECT min(masked_next_at) FROM __alkstore_schedules WHERE zone IS NOT NULL AND NOT is_paused),
     (SELECT max(planned_at) FROM __alkstore_schedules WHERE zone IS NOT NULL AND NOT is_paused)";
const DUE: &str = "SELECT name, interval_s, next_at, queue, priority, expires, max_attempts,
         visibility_timeout_s, backoff_base_s, dead_letter_retention_s, payload, backoff_max_s
     FROM __alkstore_schedules WHERE next_at <= ?1 ORDER BY next_at, name LIMIT ?2";
// A sum beyond the largest integer would be a float.
const RESET: &str = "UPDATE __alkstore_schedules SET next_at = ?1 + interval_s
     WHERE next_at > ?1 AND interval_s <= 9223372036854775807 - max(?1, 0)
         AND next_at > ?1 + interval_s";
const ADVANCE: &str = "UPDATE __alkstore_schedules SET next_at = ?3, fired_at = ?3 - interval_s
     WHERE name = ?1 AND next_at = ?2";

const READING: &str = "reading the schedules";

impl Schedules for Sqlite {
    async fn upsert_schedule(&self, schedule: &NewSchedule<'_>) -> Result<i64> {
        let upsert = async |x: &mut Executor<'_>, now| upsert(x, now, schedule).await;
        self.database()
            .write_and_wake("scheduling", upsert, |_, wake| wake(Topic::SCHEDULES))
            .await
    }

    fn schedules_keep_backoff_max(&self) -> bool {
        true
    }

    async fn delete_schedule(&self, name: &str) -> Result<bool> {
        let delete = async |x: &mut Executor<'_>, _| x.update(DELETE, &values![name]).await;
        self.database().write("unscheduling", delete).await
    }

    async fn read_schedules(
        &self,
        scope: Scope<'_, SqliteConnection>,
        limit: i64,
    ) -> Result<ScheduleSnapshot> {
        let instant = || self.database().settings.instant();
        let read = async |x: &mut Executor<'_>, _| read(x, instant(), limit).await;
        self.database().read_in(scope, READING, read).await
    }

    async fn schedule_outlook(&self) -> Result<ScheduleOutlook> {
        let read = async |x: &mut Executor<'_>, _| x.rows(OUTLOOK, &[], outlook).await;
        let mut outlook = self
            .database()
            .read(READING, read)
            .await?
            .pop()
            .unwrap_or_default();
        (outlook.intervals.now, outlook.intervals.subsec) = self.database().settings.instant();
        Ok(outlook)
    }

    async fn lock_schedule(
        &self,
        scope: Scope<'_, SqliteConnection>,
        name: &str,
    ) -> Result<Option<ScheduleInfo>> {
        let read =
            async |x: &mut Executor<'_>, _| x.rows(row::ONE, &values![name], row::read).await;
        Ok(self.database().read_in(scope, READING, read).await?.pop())
    }

    async fn lock_cron_schedules(
        &self,
        scope: Scope<'_, SqliteConnection>,
        due_by: i64,
        planned_after: i64,
        limit: i64,
    ) -> Result<Vec<ScheduleInfo>> {
        let read = async |x: &mut Executor<'_>, _| {
            x.rows(
                row::DUE_CRON,
                &values![due_by, planned_after, limit],
                row::read,
            )
            .await
        };
        self.database().read_in(scope, READING, read).await
    }

    async fn put_schedule(
        &self,
        scope: Scope<'_, SqliteConnection>,
        schedule: &ScheduleInfo,
        replace: bool,
    ) -> Result<bool> {
        let put = async |x: &mut Executor<'_>, _| {
            mark_changed(x, Topic::SCHEDULES).await?;
            row::put(x, schedule, replace).await
        };
        self.database()
            .write_in(
                scope,
                Statements::Several,
                "storing a schedule",
                put,
                |_, wake| wake(Topic::SCHEDULES),
            )
            .await
    }

    async fn reset_boundaries(&self) -> Result<()> {
        let reset = async |x: &mut Executor<'_>, now: i64| x.update(RESET, &values![now]).await;
        let operation = "resetting boundaries that were set by a clock ahead";
        self.database().write(operation, reset).await.map(|_| ())
    }

    async fn advance_schedules(
        &self,
        scope: Scope<'_, SqliteConnection>,
        steps: &[Advance<'_>],
    ) -> Result<Results<bool>> {
        if steps.is_empty() {
            return Ok(Results::new());
        }
        let statements = Statements::for_items(steps.len());
        let advance = async |x: &mut Executor<'_>, _| advance(x, steps).await;
        let operation = "advancing schedules";
        self.database()
            .write_in(scope, statements, operation, advance, |_, _| {})
            .await
    }
}

async fn upsert(x: &mut Executor<'_>, now: i64, schedule: &NewSchedule<'_>) -> SqlResult<i64> {
    let first = now.saturating_add(schedule.interval_s);
    let values = values![
        schedule.name,
        schedule.spec,
        schedule.interval_s,
        first,
        schedule.queue,
        schedule.priority,
        schedule.expires,
        schedule.settings.max_attempts,
        schedule.settings.visibility_timeout_s,
        schedule.settings.backoff_base_s,
        schedule.settings.dead_letter_retention_s,
        schedule.payload,
        schedule.settings.backoff_max_s,
    ];
    let next = x.first(UPSERT, &values).await?;
    mark_changed(x, Topic::SCHEDULES).await?;
    Ok(next.unwrap_or(first))
}

async fn read(
    x: &mut Executor<'_>,
    (now, subsec): (i64, Duration),
    limit: i64,
) -> SqlResult<ScheduleSnapshot> {
    let due = x.rows(DUE, &values![now, limit], due).await?;
    // The first due schedule has the earliest boundary of all.
    let next_at = match due.first() {
        Some(earliest) => Some(earliest.next_at),
        None => x.first(NEXT, &[]).await?.flatten(),
    };
    Ok(ScheduleSnapshot {
        now,
        subsec,
        next_at,
        due,
    })
}

fn outlook(row: &Row<'_>) -> SqlResult<ScheduleOutlook> {
    let mut outlook = ScheduleOutlook::default();
    outlook.intervals.next_at = row.get(0)?;
    outlook.cron_next_at = row.get(1)?;
    outlook.cron_planned_at = row.get(2)?;
    Ok(outlook)
}

fn due(row: &Row<'_>) -> SqlResult<DueSchedule> {
    Ok(DueSchedule {
        name: row.get("name")?,
        interval_s: row.get("interval_s")?,
        next_at: row.get("next_at")?,
        queue: row.get("queue")?,
        priority: row.get("priority")?,
        expires: row.get("expires")?,
        settings: JobSettings {
            max_attempts: row.get("max_attempts")?,
            visibility_timeout_s: row.get("visibility_timeout_s")?,
            backoff_base_s: row.get("backoff_base_s")?,
            backoff_max_s: row.get("backoff_max_s")?,
            dead_letter_retention_s: row.get("dead_letter_retention_s")?,
        },
        payload: row.get("payload")?,
    })
}

async fn advance(x: &mut Executor<'_>, steps: &[Advance<'_>]) -> SqlResult<Results<bool>> {
    let mut advanced = Results::with_capacity(steps.len());
    for step in steps {
        let advance = values![step.name, step.from, step.to];
        advanced.push(x.update(ADVANCE, &advance).await?);
    }
    Ok(advanced)
}
