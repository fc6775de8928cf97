//! Whole rows of schedules. Those of cron and paused schedules are masked, see `schema/migrations/11_cron.sql`.

use alkstore::Result;
use alkstore::engine::{CatchUp, JobSettings, ScheduleInfo};
use sqlx::postgres::PgRow;

use crate::notify::notify_all;
use crate::sql::{get, set_lock_timeout};
use crate::statement::{Arguments, Statement};

/// All columns, in the order of [`arguments`].
pub(crate) const COLUMNS: &str = "name, spec, interval_s, next_at, masked_interval_s, masked_next_at, fired_at,
     queue, payload, priority, expires, visibility_timeout_s, max_attempts, backoff_base_s, backoff_max_s,
     dead_letter_retention_s, zone, catch_up, planned_at, is_paused";

/// Condition of the indexes of cron schedules.
pub(super) const IS_ACTIVE_CRON: &str = "zone IS NOT NULL AND NOT is_paused";

/// Locks the schedule `$1`.
pub(super) fn lock(schema: &str) -> Statement {
    let wait = set_lock_timeout(2);
    let text =
        format!("SELECT {COLUMNS} FROM {schema}.schedules WHERE name = $1 AND {wait} FOR UPDATE");
    Statement::waiting("locking a schedule", text)
}

/// Locks up to `$3` cron schedules that are due by `$1` or were planned after `$2`.
pub(super) fn lock_cron(schema: &str) -> Statement {
    let wait = set_lock_timeout(4);
    let text = format!(
        "SELECT {COLUMNS} FROM {schema}.schedules
         WHERE {IS_ACTIVE_CRON} AND (masked_next_at <= $1 OR planned_at > $2) AND {wait}
         ORDER BY masked_next_at, name LIMIT $3 FOR UPDATE"
    );
    Statement::waiting("locking cron schedules", text)
}

/// Stores a schedule from [`arguments`]. Returns no row if it keeps an existing one.
pub(crate) fn put(schema: &str, channel: &str) -> Statement {
    let (notify, wait) = (notify_all(channel, "$22::text[]"), set_lock_timeout(23));
    let others = COLUMNS.split(',').skip(1).map(str::trim);
    let replace: Vec<_> = others
        .map(|column| format!("{column} = excluded.{column}"))
        .collect();
    let replace = replace.join(", ");
    let text = format!(
        "WITH stored AS (
             INSERT INTO {schema}.schedules ({COLUMNS})
             SELECT $1, $2, $3, $4, $5, $6, $7, $8, $9, $10, $11, $12, $13, $14, $15, $16, $17, $18, $19, $20
             WHERE {wait}
             ON CONFLICT (name) DO UPDATE SET {replace} WHERE $21
             RETURNING name
         )
         SELECT name, {notify} FROM stored"
    );
    Statement::waiting("storing a schedule", text)
}

pub(crate) fn arguments(schedule: &ScheduleInfo, replace: bool, wakes: &[String]) -> Arguments {
    let (settings, is_masked) = (schedule.settings, schedule.is_extended());
    let visible = |value| if is_masked { i64::MAX } else { value };
    Arguments::default()
        .add(&*schedule.name)
        .add(&*schedule.spec)
        .add(visible(schedule.interval_s))
        .add(visible(schedule.next_at))
        .add(is_masked.then_some(schedule.interval_s))
        .add(is_masked.then_some(schedule.next_at))
        .add(schedule.fired_at)
        .add(&*schedule.queue)
        .add(&*schedule.payload)
        .add(schedule.priority)
        .add(schedule.expires)
        .add(settings.visibility_timeout_s)
        .add(settings.max_attempts)
        .add(settings.backoff_base_s)
        .add(settings.backoff_max_s)
        .add(settings.dead_letter_retention_s)
        .add(schedule.zone.as_deref())
        .add(schedule.catch_up.map(CatchUp::name))
        .add(schedule.planned_at)
        .add(schedule.is_paused)
        .add(replace)
        .add(wakes)
}

/// Reads a schedule with its real boundary and interval.
pub(crate) fn read(row: &PgRow) -> Result<ScheduleInfo> {
    let settings = JobSettings {
        visibility_timeout_s: get(row, "visibility_timeout_s")?,
        max_attempts: get(row, "max_attempts")?,
        backoff_base_s: get(row, "backoff_base_s")?,
        backoff_max_s: get(row, "backoff_max_s")?,
        dead_letter_retention_s: get(row, "dead_letter_retention_s")?,
    };
    let mut schedule = ScheduleInfo::new(get::<String>(row, "name")?, settings);
    schedule.spec = get(row, "spec")?;
    schedule.fired_at = get(row, "fired_at")?;
    schedule.queue = get(row, "queue")?;
    schedule.payload = get(row, "payload")?;
    schedule.priority = get(row, "priority")?;
    schedule.expires = get(row, "expires")?;
    schedule.zone = get(row, "zone")?;
    schedule.planned_at = get(row, "planned_at")?;
    schedule.is_paused = get(row, "is_paused")?;
    let catch_up: Option<String> = get(row, "catch_up")?;
    schedule.catch_up = catch_up.as_deref().and_then(CatchUp::from_name);
    (schedule.next_at, schedule.interval_s) = match get(row, "masked_next_at")? {
        Some(next_at) => (next_at, get(row, "masked_interval_s")?),
        None => (get(row, "next_at")?, get(row, "interval_s")?),
    };
    Ok(schedule)
}
