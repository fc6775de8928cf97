//! Reading and writing rows of the `schedules` table.
//!
//! - Cron and paused schedules are *masked*, so that the queries for due intervals never find them.
//!   `next_at` and `interval_s` hold `i64::MAX`, and the real values are in the `masked_*` columns.
//!   With a second table, no primary key could keep names unique.
//! - 0.1.9 stores some cron schedules *shifted* into the far future, also during a rolling deploy.
//!   We read such rows, but never write them. See `ScheduleInfo::unshifted`.

use alkstore::Result;
use alkstore::engine::{CatchUp, ScheduleInfo};
use const_format::formatcp;
use sqlx::postgres::PgRow;

use crate::notify::notify_all;
use crate::queue::row::{SETTINGS, add_settings, settings};
use crate::sql::{MAX, MIN, get, parameters, replacing, set_lock_timeout};
use crate::statement::{Arguments, Statement, arguments};

/// The columns that describe the job to enqueue on each tick.
pub(super) const FIRED: &str = formatcp!("queue, payload, priority, expires, {SETTINGS}");

/// All columns, in the order of [`arguments()`].
pub(crate) const COLUMNS: &str = formatcp!(
    "name, spec, interval_s, next_at, masked_interval_s, masked_next_at, fired_at,
    zone, catch_up, planned_at, is_paused, skips_while_live, {FIRED}"
);

/// The predicate of the partial indexes on cron schedules.
const IS_ACTIVE_CRON: &str = "zone IS NOT NULL AND NOT is_paused";
const SHIFT: i64 = ScheduleInfo::SHIFT;
const IS_SHIFTED: &str = formatcp!("masked_next_at >= {}", SHIFT / 2);
const PLANNED_IS_SHIFTED: &str = formatcp!("planned_at <= -{}", SHIFT / 2);

/// Builds the `cron_next_at` and `cron_planned_at` columns, covering shifted and unshifted rows.
pub(super) fn cron_outlook(schema: &str) -> String {
    let from = format!("FROM {schema}.schedules WHERE {IS_ACTIVE_CRON}");
    // For a small table, the planner may compute `min` and `max` by reading every row.
    let first = |rows| format!("(SELECT masked_next_at {from} AND {rows} ORDER BY 1 LIMIT 1)");
    let last = |rows| format!("(SELECT planned_at {from} AND {rows} ORDER BY 1 DESC LIMIT 1)");
    format!(
        "least({}, {} - {SHIFT}) AS cron_next_at, greatest({}, {} + {SHIFT}) AS cron_planned_at",
        first("true"),
        first(IS_SHIFTED),
        last("planned_at IS NOT NULL"),
        last(PLANNED_IS_SHIFTED)
    )
}

/// An always-true SQL condition that makes the server end the session if this transaction goes idle
/// for as long as the scheduler's lease.
///
/// Otherwise a process that freezes or loses its network would keep its schedules locked, and they
/// would never fire. A shorter timeout that is already in effect is kept.
pub(super) const LIMIT_IDLE_TIME: &str = "(SELECT CASE
     WHEN current_setting('idle_in_transaction_session_timeout')::interval BETWEEN '1ms' AND '15s' THEN true
     ELSE set_config('idle_in_transaction_session_timeout', '15s', true) IS NOT NULL END)";

/// Locks the schedule `$name`.
pub(super) fn lock(schema: &str) -> Statement {
    let lock_timeout = set_lock_timeout();
    let text = format!(
        "SELECT {COLUMNS} FROM {schema}.schedules
         WHERE name = $name AND {lock_timeout} AND {LIMIT_IDLE_TIME} FOR UPDATE"
    );
    Statement::waiting("locking a schedule", "name", text)
}

/// Locks up to `$limit` cron schedules that are due by `$due_by` or whose next tick was computed after `$planned_after`.
///
/// There is one statement for unshifted rows and one for shifted rows. Each is paired with the
/// shift that the caller must apply to the time arguments.
pub(super) fn lock_cron(schema: &str) -> [(Statement, i64); 2] {
    let lock_timeout = set_lock_timeout();
    let active = format!(
        "SELECT {COLUMNS} FROM {schema}.schedules
         WHERE {IS_ACTIVE_CRON} AND {lock_timeout} AND {LIMIT_IDLE_TIME}"
    );
    [("true", "true", 0), (IS_SHIFTED, PLANNED_IS_SHIFTED, SHIFT)].map(|(rows, planned, shift)| {
        // Each range is read from its own index. With both bounds hidden in subqueries, the planner
        // expects few rows whatever the statistics say. `coalesce` keeps `planned_ahead` from
        // using the index on `masked_next_at`.
        let text = format!(
            "WITH due AS (
                 {active} AND {rows} AND masked_next_at BETWEEN (SELECT {MIN}) AND (SELECT $due_by)
                 ORDER BY masked_next_at, name LIMIT $limit FOR UPDATE SKIP LOCKED
             ), planned_ahead AS (
                 {active} AND {planned} AND planned_at > (SELECT $planned_after) AND planned_at <= (SELECT {MAX})
                     AND coalesce({rows} AND masked_next_at > $due_by, false)
                 ORDER BY planned_at DESC LIMIT $limit FOR UPDATE SKIP LOCKED
             )
             SELECT * FROM due UNION ALL SELECT * FROM planned_ahead
             ORDER BY masked_next_at, name LIMIT $limit"
        );
        let lock = Statement::waiting("locking cron schedules", "due_by, planned_after, limit", text);
        (lock.replanned(), shift)
    })
}

/// Stores a schedule from [`arguments()`]. Returns no row if it exists and `$replace` is false.
pub(crate) fn put(schema: &str, channel: &str) -> Statement {
    let values = parameters(COLUMNS);
    let replace = replacing(COLUMNS);
    let lock_timeout = set_lock_timeout();
    let notify = notify_all(channel, "$wakes::text[]");
    let text = format!(
        "WITH stored AS (
             INSERT INTO {schema}.schedules ({COLUMNS}) SELECT {values} WHERE {lock_timeout}
             ON CONFLICT (name) DO UPDATE SET {replace} WHERE $replace
             RETURNING name
         )
         SELECT name, {notify} FROM stored"
    );
    Statement::waiting(
        "storing a schedule",
        &format!("replace, wakes, {COLUMNS}"),
        text,
    )
}

pub(crate) fn arguments(schedule: &ScheduleInfo, replace: bool, wakes: &[String]) -> Arguments {
    let settings = schedule.settings;
    let is_masked = schedule.is_extended();
    let visible = |value| if is_masked { i64::MAX } else { value };
    let arguments = arguments![replace, wakes]
        .add("name", &*schedule.name)
        .add("spec", &*schedule.spec)
        .add("interval_s", visible(schedule.interval_s))
        .add("next_at", visible(schedule.next_at))
        .add(
            "masked_interval_s",
            is_masked.then_some(schedule.interval_s),
        )
        .add("masked_next_at", is_masked.then_some(schedule.next_at))
        .add("fired_at", schedule.fired_at)
        .add("zone", schedule.zone.as_deref())
        .add("catch_up", schedule.catch_up.map(CatchUp::name))
        .add("planned_at", schedule.planned_at)
        .add("is_paused", schedule.is_paused)
        .add("skips_while_live", schedule.skips_while_live)
        .add("queue", &*schedule.queue)
        .add("payload", &*schedule.payload)
        .add("priority", schedule.priority)
        .add("expires", schedule.expires);
    add_settings(arguments, settings)
}

/// Decodes a schedule, undoing any masking and shifting.
pub(crate) fn read(row: &PgRow) -> Result<ScheduleInfo> {
    let mut schedule = ScheduleInfo::new(get::<String>(row, "name")?, settings(row)?);
    schedule.spec = get(row, "spec")?;
    schedule.fired_at = get(row, "fired_at")?;
    schedule.queue = get(row, "queue")?;
    schedule.payload = get(row, "payload")?;
    schedule.priority = get(row, "priority")?;
    schedule.expires = get(row, "expires")?;
    schedule.zone = get(row, "zone")?;
    schedule.planned_at = get(row, "planned_at")?;
    schedule.is_paused = get(row, "is_paused")?;
    schedule.skips_while_live = get(row, "skips_while_live")?;
    let catch_up: Option<String> = get(row, "catch_up")?;
    schedule.catch_up = catch_up.as_deref().and_then(CatchUp::from_name);
    (schedule.next_at, schedule.interval_s) = match get(row, "masked_next_at")? {
        Some(next_at) => (next_at, get(row, "masked_interval_s")?),
        None => (get(row, "next_at")?, get(row, "interval_s")?),
    };
    Ok(schedule.unshifted())
}
