//! Whole rows of schedules. Those of cron and paused schedules are masked, see `schema/migrations/08_cron.sql`.

use alkstore::engine::{CatchUp, JobSettings, ScheduleInfo};

use crate::error::SqlResult;
use crate::executor::{Executor, Row, values};

macro_rules! columns {
    () => {
        "name, spec, interval_s, next_at, masked_interval_s, masked_next_at, fired_at,
         queue, payload, priority, expires, visibility_timeout_s, max_attempts, backoff_base_s, backoff_max_s,
         dead_letter_retention_s, zone, catch_up, planned_at, is_paused"
    };
}

pub(crate) const LIST: &str = concat!(
    "SELECT ",
    columns!(),
    " FROM __alkstore_schedules WHERE name > ?1 ORDER BY name LIMIT ?2"
);
pub(super) const ONE: &str = concat!(
    "SELECT ",
    columns!(),
    " FROM __alkstore_schedules WHERE name = ?1"
);
pub(super) const DUE_CRON: &str = concat!(
    "SELECT ",
    columns!(),
    " FROM __alkstore_schedules
     WHERE zone IS NOT NULL AND NOT is_paused AND (masked_next_at <= ?1 OR planned_at > ?2)
     ORDER BY masked_next_at, name LIMIT ?3"
);
const PUT: &str = concat!("INSERT OR REPLACE INTO __alkstore_schedules (", columns!(), ")
     SELECT ?1, ?2, ?3, ?4, ?5, ?6, ?7, ?8, ?9, ?10, ?11, ?12, ?13, ?14, ?15, ?16, ?17, ?18, ?19, ?20
     WHERE ?21 OR NOT EXISTS (SELECT 1 FROM __alkstore_schedules WHERE name = ?1)");

/// Stores a schedule. Returns `false` if it exists and `replace` is not set.
pub(crate) async fn put(
    x: &mut Executor<'_>,
    schedule: &ScheduleInfo,
    replace: bool,
) -> SqlResult<bool> {
    let (settings, is_masked) = (schedule.settings, schedule.is_extended());
    let visible = |value| if is_masked { i64::MAX } else { value };
    let values = values![
        &*schedule.name,
        &*schedule.spec,
        visible(schedule.interval_s),
        visible(schedule.next_at),
        is_masked.then_some(schedule.interval_s),
        is_masked.then_some(schedule.next_at),
        schedule.fired_at,
        &*schedule.queue,
        &*schedule.payload,
        schedule.priority,
        schedule.expires,
        settings.visibility_timeout_s,
        settings.max_attempts,
        settings.backoff_base_s,
        settings.backoff_max_s,
        settings.dead_letter_retention_s,
        schedule.zone.as_deref(),
        schedule.catch_up.map(CatchUp::name),
        schedule.planned_at,
        i64::from(schedule.is_paused),
        i64::from(replace)
    ];
    x.update(PUT, &values).await
}

/// Reads a schedule with its real boundary and interval.
pub(crate) fn read(row: &Row<'_>) -> SqlResult<ScheduleInfo> {
    let settings = JobSettings {
        visibility_timeout_s: row.get("visibility_timeout_s")?,
        max_attempts: row.get("max_attempts")?,
        backoff_base_s: row.get("backoff_base_s")?,
        backoff_max_s: row.get("backoff_max_s")?,
        dead_letter_retention_s: row.get("dead_letter_retention_s")?,
    };
    let mut schedule = ScheduleInfo::new(row.get::<String>("name")?, settings);
    schedule.spec = row.get("spec")?;
    schedule.fired_at = row.get("fired_at")?;
    schedule.queue = row.get("queue")?;
    schedule.payload = row.get("payload")?;
    schedule.priority = row.get("priority")?;
    schedule.expires = row.get("expires")?;
    schedule.zone = row.get("zone")?;
    schedule.planned_at = row.get("planned_at")?;
    schedule.is_paused = row.get("is_paused")?;
    let catch_up: Option<String> = row.get("catch_up")?;
    schedule.catch_up = catch_up.as_deref().and_then(CatchUp::from_name);
    (schedule.next_at, schedule.interval_s) = match row.get("masked_next_at")? {
        Some(next_at) => (next_at, row.get("masked_interval_s")?),
        None => (row.get("next_at")?, row.get("interval_s")?),
    };
    Ok(schedule)
}
