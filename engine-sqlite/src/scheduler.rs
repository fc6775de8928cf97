//! Storage for interval and cron schedules.

pub(crate) mod row;

use std::time::Duration;

use alkstore::Result;
use alkstore::engine::{
    Advance, DueSchedule, NewSchedule, Results, ScheduleInfo, ScheduleOutlook, ScheduleSnapshot,
    Schedules, Topic,
};
use const_format::formatcp;

use crate::Sqlite;
use crate::columns::{Columns, position};
use crate::error::SqlResult;
use crate::executor::{Executor, Row, values};
use crate::scope::Scope;
use crate::topics::mark_changed;
use crate::write::Statements;

const DELETE: &str = "DELETE FROM __alkstore_schedules WHERE name = ?1";
const NEXT: &str =
    "SELECT min(next_at) FROM __alkstore_schedules INDEXED BY __alkstore_schedules_unmasked
     WHERE masked_next_at IS NULL";
const OUTLOOK: &str = formatcp!("SELECT ({NEXT}) AS interval_next_at, {}", row::CRON_OUTLOOK);
// Pulls back ticks that were set while the clock was ahead. The bound on `interval_s` prevents an
// overflow, which SQLite would turn into a float.
const RESET: &str = "UPDATE __alkstore_schedules SET next_at = ?1 + interval_s
     WHERE next_at > ?1 AND interval_s <= 9223372036854775807 - max(?1, 0)
         AND next_at - (catch_up IS NOT NULL) > ?1 + interval_s";
const ADVANCE: &str = "UPDATE __alkstore_schedules SET next_at = ?3, fired_at = ?3 - interval_s
     WHERE name = ?1 AND next_at = ?2";

const READING: &str = "reading the schedules";

impl Schedules for Sqlite {
    async fn upsert_schedule(&self, schedule: &NewSchedule<'_>) -> Result<i64> {
        let upsert = async |conn: &mut Executor<'_>, now| upsert(conn, now, schedule).await;
        self.database()
            .write_and_wake("scheduling", upsert, |_, wake| wake(Topic::SCHEDULES))
            .await
    }

    fn schedules_keep_backoff_max(&self) -> bool {
        true
    }

    fn schedules_keep_rules(&self) -> bool {
        true
    }

    async fn delete_schedule(&self, name: &str) -> Result<bool> {
        let delete = async |conn: &mut Executor<'_>, _| conn.update(DELETE, &values![name]).await;
        self.database().write("unscheduling", delete).await
    }

    async fn read_schedules(&self, scope: Scope<'_>, limit: i64) -> Result<ScheduleSnapshot> {
        let instant = || self.database().settings.instant();
        let read = async |conn: &mut Executor<'_>, _| read(conn, instant(), limit).await;
        self.database().read_in(scope, READING, read).await
    }

    async fn lock_due_intervals(
        &self,
        scope: Scope<'_>,
        limit: i64,
    ) -> Result<(i64, Vec<ScheduleInfo>)> {
        let read = async |conn: &mut Executor<'_>, now: i64| {
            Ok((
                now,
                conn.rows(row::DUE, &values![now, limit], row::read).await?,
            ))
        };
        self.database().read_in(scope, READING, read).await
    }

    fn clock_subsec(&self) -> Option<Duration> {
        Some(self.database().settings.instant().1)
    }

    fn clock_is_stopped(&self) -> bool {
        self.database().settings.clock.stands_at().is_some()
    }

    async fn schedule_outlook(&self) -> Result<ScheduleOutlook> {
        let read = async |conn: &mut Executor<'_>, _| conn.rows(OUTLOOK, &[], outlook).await;
        let mut outlook = self
            .database()
            .read(READING, read)
            .await?
            .pop()
            .unwrap_or_default();
        (outlook.intervals.now, outlook.intervals.subsec) = self.database().settings.instant();
        Ok(outlook)
    }

    async fn lock_schedule(&self, scope: Scope<'_>, name: &str) -> Result<Option<ScheduleInfo>> {
        let read =
            async |conn: &mut Executor<'_>, _| conn.rows(row::ONE, &values![name], row::read).await;
        Ok(self.database().read_in(scope, READING, read).await?.pop())
    }

    async fn lock_cron_schedules(
        &self,
        scope: Scope<'_>,
        due_by: i64,
        planned_after: i64,
        limit: i64,
    ) -> Result<Vec<ScheduleInfo>> {
        let read = async |conn: &mut Executor<'_>, _| {
            let mut due = Vec::new();
            let mut remaining = limit;
            for (sql, shift) in row::DUE_CRON {
                let due_by = due_by.saturating_add(shift);
                let values = values![due_by, planned_after.saturating_sub(shift), remaining];
                let rows = conn.rows(sql, &values, row::read).await?;
                remaining -= i64::try_from(rows.len()).unwrap_or(remaining);
                due.extend(rows);
            }
            Ok(due)
        };
        self.database().read_in(scope, READING, read).await
    }

    async fn put_schedule(
        &self,
        scope: Scope<'_>,
        schedule: &ScheduleInfo,
        replace: bool,
    ) -> Result<bool> {
        let put = async |conn: &mut Executor<'_>, _| {
            mark_changed(conn, Topic::SCHEDULES).await?;
            let if_exists = if replace {
                row::IfExists::Replace
            } else {
                row::IfExists::Keep
            };
            row::put(conn, schedule, if_exists).await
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
        let reset =
            async |conn: &mut Executor<'_>, now: i64| conn.update(RESET, &values![now]).await;
        let operation = "resetting schedules after a clock change";
        self.database().write(operation, reset).await.map(|_| ())
    }

    async fn advance_schedules(
        &self,
        scope: Scope<'_>,
        steps: &[Advance<'_>],
    ) -> Result<Results<bool>> {
        if steps.is_empty() {
            return Ok(Results::new());
        }
        let statements = Statements::for_items(steps.len());
        let advance = async |conn: &mut Executor<'_>, _| advance(conn, steps).await;
        let operation = "advancing schedules";
        self.database()
            .write_in(scope, statements, operation, advance, |_, _| {})
            .await
    }
}

async fn upsert(conn: &mut Executor<'_>, now: i64, new: &NewSchedule<'_>) -> SqlResult<i64> {
    let mut schedule = ScheduleInfo::new(new.name, new.settings);
    schedule.spec = new.spec.into();
    schedule.interval_s = new.interval_s;
    schedule.queue = new.queue.into();
    schedule.payload = new.payload.into();
    schedule.priority = new.priority;
    schedule.expires = new.expires;
    schedule.next_at = now.saturating_add(new.interval_s);
    if let Some(existing) = conn.row(row::ONE, &values![new.name], row::read).await? {
        schedule.fired_at = existing.fired_at;
        schedule.is_paused = existing.is_paused;
        if existing.spec == new.spec {
            schedule.next_at = schedule.next_at.min(existing.next_at);
        }
    }
    row::put(conn, &schedule, row::IfExists::Replace).await?;
    mark_changed(conn, Topic::SCHEDULES).await?;
    Ok(schedule.next_at)
}

async fn read(
    conn: &mut Executor<'_>,
    (now, subsec): (i64, Duration),
    limit: i64,
) -> SqlResult<ScheduleSnapshot> {
    let due = conn.rows(row::DUE, &values![now, limit], row::read).await?;
    let due = Vec::from_iter(due.into_iter().map(DueSchedule::from));
    // `due` is sorted by time, so its first entry has the earliest tick of all.
    let next_at = match due.first() {
        Some(earliest) => Some(earliest.next_at),
        None => conn.first(NEXT, &[]).await?.flatten(),
    };
    Ok(ScheduleSnapshot {
        now,
        subsec,
        next_at,
        due,
    })
}

fn outlook(row: &Row<'_>) -> SqlResult<ScheduleOutlook> {
    const LISTS: [Columns; 1] = [Columns::of(OUTLOOK)];
    let mut outlook = ScheduleOutlook::default();
    outlook.intervals.next_at = row.get(position!(LISTS, "interval_next_at"))?;
    outlook.cron_next_at = row.get(position!(LISTS, "cron_next_at"))?;
    outlook.cron_planned_at = row.get(position!(LISTS, "cron_planned_at"))?;
    Ok(outlook)
}

async fn advance(conn: &mut Executor<'_>, steps: &[Advance<'_>]) -> SqlResult<Results<bool>> {
    let mut advanced = Results::with_capacity(steps.len());
    for step in steps {
        let advance = values![step.name, step.from, step.to];
        advanced.push(conn.update(ADVANCE, &advance).await?);
    }
    Ok(advanced)
}
