//! Reading and writing schedule rows.
//!
//! - Cron and paused schedules are *masked*, so that the queries for due intervals never find them.
//!   `next_at` and `interval_s` hold `i64::MAX`, and the real values are in the `masked_` columns.
//! - 0.1.9 stores some cron schedules *shifted* into the far future, also during a rolling deploy.
//!   We read such rows, but never write them. See `ScheduleInfo::unshifted`.

use alkstore::engine::{CatchUp, ScheduleInfo};
use const_format::formatcp;

use crate::error::SqlResult;
use crate::executor::{Executor, Row, values};
use crate::queue::row::{SETTINGS, parameters, settings, settings_values};

const COLUMNS: &str = formatcp!(
    "name, spec, interval_s, next_at, masked_interval_s, masked_next_at, fired_at,
     queue, payload, priority, expires, zone, catch_up, planned_at, is_paused, skips_while_live, {SETTINGS}"
);
const SELECT: &str = formatcp!("SELECT {COLUMNS} FROM __alkstore_schedules");

pub(crate) const LIST: &str = formatcp!("{SELECT} WHERE name > ?1 ORDER BY name LIMIT ?2");
pub(super) const ONE: &str = formatcp!("{SELECT} WHERE name = ?1");
pub(super) const DUE: &str =
    formatcp!("{SELECT} WHERE next_at <= ?1 ORDER BY next_at, name LIMIT +?2");

const SHIFT: i64 = ScheduleInfo::SHIFT;
const SHIFT_THRESHOLD: i64 = SHIFT / 2;
const ACTIVE_CRON: &str = "zone IS NOT NULL AND NOT is_paused";
const IS_SHIFTED: &str = formatcp!("masked_next_at >= {SHIFT_THRESHOLD}");

/// Selects the cron schedules that are due at `?1`, then those planned after `?2`. With an `OR`,
/// SQLite would read every schedule. The arguments narrow the two index ranges.
macro_rules! due_cron {
    ($due:literal, $planned:literal) => {
        formatcp!(
            "{SELECT} WHERE {ACTIVE_CRON} AND masked_next_at <= ?1 {}
             UNION ALL {SELECT} INDEXED BY __alkstore_schedules_cron_planned
             WHERE {ACTIVE_CRON} AND masked_next_at > ?1 AND planned_at > ?2 {}
             ORDER BY masked_next_at, name LIMIT ?3",
            formatcp!($due),
            formatcp!($planned)
        )
    };
}

/// Queries for due cron schedules, each paired with the shift applied to its rows' times.
pub(super) const DUE_CRON: [(&str, i64); 2] = [
    (due_cron!("", ""), 0),
    (
        due_cron!(
            "AND {IS_SHIFTED}",
            "AND {IS_SHIFTED} AND planned_at <= -{SHIFT_THRESHOLD}"
        ),
        SHIFT,
    ),
];
/// The earliest next tick and the latest `planned_at` among active cron schedules.
pub(super) const CRON_OUTLOOK: &str = formatcp!(
    "(SELECT min(at) FROM (SELECT min(masked_next_at) AS at {FROM}
         UNION ALL SELECT min(masked_next_at) - {SHIFT} {FROM} AND {IS_SHIFTED})) AS cron_next_at,
     (SELECT max(at) FROM (SELECT max(planned_at) AS at {FROM}
         UNION ALL SELECT max(planned_at) + {SHIFT} {FROM} AND planned_at <= -{SHIFT_THRESHOLD})) AS cron_planned_at",
    FROM = formatcp!("FROM __alkstore_schedules WHERE {ACTIVE_CRON}"),
);
const PUT: &str = formatcp!(
    "INSERT OR REPLACE INTO __alkstore_schedules ({COLUMNS}) SELECT {}
     WHERE ? OR NOT EXISTS (SELECT 1 FROM __alkstore_schedules WHERE name = ?)",
    parameters!(COLUMNS)
);

/// What [`put`] does if a schedule with the same name exists.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum IfExists {
    Replace,
    Keep,
}

/// Stores a schedule. Returns `false` if an existing one was kept instead.
pub(crate) async fn put(
    conn: &mut Executor<'_>,
    schedule: &ScheduleInfo,
    if_exists: IfExists,
) -> SqlResult<bool> {
    let settings = settings_values(schedule.settings);
    let is_masked = schedule.is_extended();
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
        schedule.zone.as_deref(),
        schedule.catch_up.map(CatchUp::name),
        schedule.planned_at,
        i64::from(schedule.is_paused),
        i64::from(schedule.skips_while_live),
    ];
    let replace = if_exists == IfExists::Replace;
    let condition = values![i64::from(replace), &*schedule.name];
    let values = [&values[..], &settings, &condition].concat();
    conn.update(PUT, &values).await
}

/// Decodes a schedule, undoing any masking and shifting.
pub(crate) fn read(row: &Row<'_>) -> SqlResult<ScheduleInfo> {
    let mut schedule = ScheduleInfo::new(row.get::<String>("name")?, settings(row)?);
    schedule.spec = row.get("spec")?;
    schedule.fired_at = row.get("fired_at")?;
    schedule.queue = row.get("queue")?;
    schedule.payload = row.get("payload")?;
    schedule.priority = row.get("priority")?;
    schedule.expires = row.get("expires")?;
    schedule.zone = row.get("zone")?;
    schedule.planned_at = row.get("planned_at")?;
    schedule.is_paused = row.get("is_paused")?;
    schedule.skips_while_live = row.get("skips_while_live")?;
    let catch_up: Option<String> = row.get("catch_up")?;
    schedule.catch_up = catch_up.as_deref().and_then(CatchUp::from_name);
    (schedule.next_at, schedule.interval_s) = match row.get("masked_next_at")? {
        Some(next_at) => (next_at, row.get("masked_interval_s")?),
        None => (row.get("next_at")?, row.get("interval_s")?),
    };
    Ok(schedule.unshifted())
}
