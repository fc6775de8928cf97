//! Storing schedules and advancing their ticks, which the engine traits call *boundaries*.
//!
//! The scheduler loop is in core. A frozen process can keep schedules locked after its lease has
//! expired, so the leader skips locked schedules and fires the others.

pub(crate) mod row;
#[cfg(test)]
mod snapshots;

use std::time::Duration;

use alkstore::Result;
use alkstore::engine::{
    Advance, NewSchedule, Results, ScheduleInfo, ScheduleOutlook, ScheduleSnapshot, Schedules,
    Topic,
};
use sqlx::postgres::PgRow;

use crate::Postgres;
use crate::notify::{OperationWakes, notify_all};
use crate::queue::row::add_settings;
use crate::sql::{
    CLOCK, NOW, READ_NOW, SAME_NOW, SUBSEC_US, add_duration, changed, get, parameters, replacing,
    saturating_add, set_lock_timeout,
};
use crate::statement::{Arguments, Scope, Statement, arguments, reborrow};
use row::{COLUMNS, FIRED, LIMIT_IDLE_TIME};

#[derive(Debug)]
pub(crate) struct Statements {
    upsert: Statement,
    delete: Statement,
    read: Statement,
    read_in_tx: Statement,
    reset: Statement,
    advance: Statement,
    outlook: Statement,
    lock: Statement,
    lock_cron: [(Statement, i64); 2],
    pub(crate) put: Statement,
}

impl Statements {
    pub(crate) fn new(schema: &str, channel: &str) -> Self {
        let lock_timeout = set_lock_timeout();
        let delete = format!(
            "DELETE FROM {schema}.schedules WHERE name = $name AND {lock_timeout} RETURNING name"
        );
        let reading = "reading the schedules";
        // Applications' transactions also run this, with a limit of 0, to read the clock.
        // `LIMIT_IDLE_TIME` is then never evaluated, so they keep their own idle timeout.
        let lock_due = snapshot(schema, LIMIT_IDLE_TIME, "FOR UPDATE SKIP LOCKED");
        Self {
            upsert: upsert(schema, channel),
            delete: Statement::waiting("deleting a schedule", "name", delete),
            read: Statement::reading(reading, "clock_offset, limit", snapshot(schema, "true", "")),
            read_in_tx: Statement::new(reading, "clock_offset, limit", lock_due).replanned(),
            reset: reset(schema),
            advance: advance(schema).replanned(),
            outlook: Statement::reading(reading, "clock_offset", outlook(schema)),
            lock: row::lock(schema),
            lock_cron: row::lock_cron(schema),
            put: row::put(schema, channel),
        }
    }
}

/// Inserts or replaces an interval schedule. Keeps the next tick if the spec is unchanged and the
/// tick is at most one interval away.
fn upsert(schema: &str, channel: &str) -> Statement {
    let next_at = saturating_add(SAME_NOW, "$interval_s");
    let notify = notify_all(channel, "$wakes::text[]");
    let lock_timeout = set_lock_timeout();
    let values = parameters(FIRED);
    let replace = replacing(FIRED);
    // The next tick may be at most one interval away. Read the clock for this cap after locking the
    // row, because the leader may have advanced the schedule since the statement began.
    let one_away = add_duration("now", "$interval_s");
    let cap = format!("(SELECT {one_away} FROM (SELECT {CLOCK} AS now) AS after_lock)");
    let kept = format!(
        "CASE WHEN known.spec = excluded.spec
         THEN least(known.next_at, known.masked_next_at, {cap}) ELSE excluded.next_at END"
    );
    let text = format!(
        "WITH {READ_NOW},
         stored AS (
             INSERT INTO {schema}.schedules AS known (name, interval_s, spec, next_at, {FIRED})
             SELECT $name, $interval_s, $spec, {next_at}, {values} WHERE {lock_timeout}
             ON CONFLICT (name) DO UPDATE SET
                 spec = excluded.spec,
                 interval_s = CASE WHEN known.is_paused THEN known.interval_s ELSE excluded.interval_s END,
                 masked_interval_s = CASE WHEN known.is_paused THEN excluded.interval_s END,
                 zone = NULL, catch_up = NULL, planned_at = NULL, skips_while_live = false,
                 {replace},
                 next_at = CASE WHEN known.is_paused THEN known.next_at ELSE {kept} END,
                 masked_next_at = CASE WHEN known.is_paused THEN {kept} END
             RETURNING coalesce(masked_next_at, next_at) AS next_at
         )
         SELECT next_at, {notify} FROM stored"
    );
    let parameters = format!("clock_offset, name, interval_s, spec, wakes, {FIRED}");
    Statement::waiting("storing a schedule", &parameters, text)
}

/// Selects the earliest tick of an unpaused interval schedule. Cron and paused schedules sort last,
/// so we only check the first row. Filtering before the limit could read all of them.
fn first_interval_tick(schema: &str) -> String {
    format!(
        "(SELECT CASE WHEN masked_next_at IS NULL THEN next_at END AS tick
         FROM {schema}.schedules ORDER BY next_at LIMIT 1)"
    )
}

/// Reads the server's time, the earliest tick and up to `$limit` due interval schedules. If none is
/// due, it still returns one row with the times.
fn snapshot(schema: &str, condition: &str, lock: &str) -> String {
    let first_at = first_interval_tick(schema);
    format!(
        "WITH clock AS MATERIALIZED (SELECT {NOW} AS now, {SUBSEC_US} AS subsec_us),
         due AS MATERIALIZED (
             SELECT {COLUMNS} FROM {schema}.schedules
             WHERE next_at <= (SELECT now FROM clock) AND {condition}
             ORDER BY next_at, name
             LIMIT $limit
             {lock}
         )
         SELECT now, subsec_us, due.*,
             {first_at} AS first_at
         FROM clock LEFT JOIN due ON true
         ORDER BY due.next_at, due.name"
    )
}

/// Reads the server's time and the earliest interval and cron ticks.
fn outlook(schema: &str) -> String {
    let first_at = first_interval_tick(schema);
    let cron = row::cron_outlook(schema);
    format!(
        "SELECT {NOW} AS now, {SUBSEC_US} AS subsec_us,
             {first_at} AS first_at,
             {cron}"
    )
}

/// Resets ticks that are more than one interval away, as happens after the clock ran ahead. Skips
/// locked schedules, because another operation is already setting their next tick.
///
/// This compares with the current time ([`CLOCK`]), not the statement's start time ([`NOW`]).
/// Otherwise a tick that another runner stored just after the start could look too far away.
fn reset(schema: &str) -> Statement {
    let one_away = add_duration("clock.now", "schedules.interval_s");
    let text = format!(
        "WITH clock AS MATERIALIZED (SELECT {CLOCK} AS now),
         distant AS MATERIALIZED (
             SELECT schedules.name, {one_away} AS next_at
             FROM {schema}.schedules, clock
             WHERE schedules.next_at > {one_away}
                 AND (schedules.catch_up IS NULL OR schedules.next_at - 1 > {one_away})
             FOR UPDATE OF schedules SKIP LOCKED
         )
         UPDATE {schema}.schedules SET next_at = distant.next_at
         FROM distant WHERE schedules.name = distant.name"
    );
    Statement::new(
        "resetting schedules after a clock change",
        "clock_offset",
        text,
    )
}

/// Advances each schedule in `$names` to its tick in `$to`, provided that its stored tick still matches
/// `$from`. This keeps a tick from firing twice. Returns the 1-based positions of those advanced.
fn advance(schema: &str) -> Statement {
    let lock_timeout = set_lock_timeout();
    let text = format!(
        "WITH held AS MATERIALIZED (
             SELECT schedules.name, given.next_at, ordinal
             FROM unnest($names::text[], $from::bigint[], $to::bigint[])
                 WITH ORDINALITY AS given (name, from_at, next_at, ordinal)
             JOIN {schema}.schedules ON schedules.name = given.name
                 AND schedules.next_at = given.from_at
             WHERE {lock_timeout}
             ORDER BY schedules.next_at, schedules.name
             FOR UPDATE OF schedules
         ),
         first AS MATERIALIZED (SELECT DISTINCT ON (name) * FROM held ORDER BY name, ordinal),
         moved AS (
             UPDATE {schema}.schedules
             SET next_at = first.next_at, fired_at = first.next_at - interval_s
             FROM first WHERE schedules.name = first.name
         )
         SELECT ordinal FROM first"
    );
    Statement::waiting("advancing schedules", "names, from, to", text)
}

impl Schedules for Postgres {
    async fn upsert_schedule(&self, schedule: &NewSchedule<'_>) -> Result<i64> {
        let inner = self.inner();
        let upsert = &inner.statements.schedule.upsert;
        let wakes = OperationWakes::new(inner, &Scope::AutoCommit, [Topic::SCHEDULES]);
        let arguments = |wakes: &[String]| {
            let arguments = arguments![inner.arguments();
                name = schedule.name, interval_s = schedule.interval_s, spec = schedule.spec,
                wakes, queue = schedule.queue, payload = schedule.payload,
                priority = schedule.priority, expires = schedule.expires];
            add_settings(arguments, schedule.settings)
        };
        let rows = wakes.run(Scope::AutoCommit, &[upsert], arguments).await?;
        rows.first().map_or(Ok(0), |row| get(row, "next_at"))
    }

    fn schedules_keep_backoff_max(&self) -> bool {
        true
    }

    fn schedules_keep_rules(&self) -> bool {
        true
    }

    async fn delete_schedule(&self, name: &str) -> Result<bool> {
        let inner = self.inner();
        let delete = &inner.statements.schedule.delete;
        let arguments = || arguments![name];
        inner
            .returns_row(Scope::AutoCommit, delete, arguments)
            .await
    }

    async fn read_schedules(&self, scope: Scope<'_>, limit: i64) -> Result<ScheduleSnapshot> {
        let (mut snapshot, due) = self.read_due(scope, limit).await?;
        snapshot.due.extend(due.into_iter().map(Into::into));
        Ok(snapshot)
    }

    fn clock_subsec(&self) -> Option<Duration> {
        Some(self.inner().settings.clock.stands_at()?.1)
    }

    fn clock_is_stopped(&self) -> bool {
        self.inner().settings.clock.stands_at().is_some()
    }

    async fn lock_due_intervals(
        &self,
        scope: Scope<'_>,
        limit: i64,
    ) -> Result<(i64, Vec<ScheduleInfo>)> {
        let (snapshot, due) = self.read_due(scope, limit).await?;
        Ok((snapshot.now, due))
    }

    async fn schedule_outlook(&self) -> Result<ScheduleOutlook> {
        let inner = self.inner();
        let read = &inner.statements.schedule.outlook;
        let rows = inner
            .run(Scope::AutoCommit, read, || inner.arguments())
            .await?;
        let mut outlook = ScheduleOutlook::default();
        if let Some(row) = rows.first() {
            read_times(row, &mut outlook.intervals)?;
            outlook.cron_next_at = get(row, "cron_next_at")?;
            outlook.cron_planned_at = get(row, "cron_planned_at")?;
        }
        Ok(outlook)
    }

    async fn lock_schedule(&self, scope: Scope<'_>, name: &str) -> Result<Option<ScheduleInfo>> {
        let inner = self.inner();
        let lock = &inner.statements.schedule.lock;
        let arguments = || arguments![name];
        let rows = inner.run(scope, lock, arguments).await?;
        rows.first().map(row::read).transpose()
    }

    async fn lock_cron_schedules(
        &self,
        mut scope: Scope<'_>,
        due_by: i64,
        planned_after: i64,
        limit: i64,
    ) -> Result<Vec<ScheduleInfo>> {
        let inner = self.inner();
        let mut due = Vec::new();
        let mut left = limit;
        for (lock, shift) in &inner.statements.schedule.lock_cron {
            let arguments = || {
                arguments![
                    due_by = due_by.saturating_add(*shift),
                    planned_after = planned_after.saturating_sub(*shift),
                    limit = left
                ]
            };
            let rows = inner.run(reborrow(&mut scope), lock, arguments).await?;
            left -= i64::try_from(rows.len()).unwrap_or(left);
            due.extend(rows);
        }
        due.iter().map(row::read).collect()
    }

    async fn put_schedule(
        &self,
        scope: Scope<'_>,
        schedule: &ScheduleInfo,
        replace: bool,
    ) -> Result<bool> {
        let inner = self.inner();
        let put = &inner.statements.schedule.put;
        let wakes = OperationWakes::new(inner, &scope, [Topic::SCHEDULES]);
        let arguments = |wakes: &[String]| row::arguments(schedule, replace, wakes);
        Ok(!wakes.run(scope, &[put], arguments).await?.is_empty())
    }

    async fn reset_boundaries(&self) -> Result<()> {
        let inner = self.inner();
        let reset = &inner.statements.schedule.reset;
        let arguments = || inner.arguments();
        let done = inner.run(Scope::AutoCommit, reset, arguments).await;
        done.map(drop)
    }

    async fn advance_schedules(
        &self,
        scope: Scope<'_>,
        steps: &[Advance<'_>],
    ) -> Result<Results<bool>> {
        if steps.is_empty() {
            return Ok(Results::new());
        }
        let inner = self.inner();
        let advance = &inner.statements.schedule.advance;
        let arguments = || {
            let arguments = Arguments::default().add_column("names", steps, |step| step.name);
            let arguments = arguments.add_column("from", steps, |step| step.from);
            arguments.add_column("to", steps, |step| step.to)
        };
        let rows = inner.run(scope, advance, arguments).await?;
        changed(&rows, steps.len())
    }
}

impl Postgres {
    /// Returns the due interval schedules, and a snapshot with only its times filled in.
    async fn read_due(
        &self,
        scope: Scope<'_>,
        limit: i64,
    ) -> Result<(ScheduleSnapshot, Vec<ScheduleInfo>)> {
        let inner = self.inner();
        let statements = &inner.statements.schedule;
        let statement = match scope {
            Scope::AutoCommit => &statements.read,
            Scope::InTx(_) => &statements.read_in_tx,
        };
        let arguments = || arguments![inner.arguments(); limit];
        let rows = inner.run(scope, statement, arguments).await?;
        let mut snapshot = ScheduleSnapshot::default();
        let mut due = Vec::new();
        for row in &rows {
            read_times(row, &mut snapshot)?;
            if get::<Option<String>>(row, "name")?.is_some() {
                due.push(row::read(row)?);
            }
        }
        Ok((snapshot, due))
    }
}

fn read_times(row: &PgRow, snapshot: &mut ScheduleSnapshot) -> Result<()> {
    snapshot.now = get(row, "now")?;
    snapshot.next_at = get(row, "first_at")?;
    let micros: i64 = get(row, "subsec_us")?;
    snapshot.subsec = Duration::from_micros(u64::try_from(micros).unwrap_or(0));
    Ok(())
}
