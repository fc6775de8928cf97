//! The statements of enqueues.

use crate::notify::{notify_all, notify_one};
use crate::queue::watermark::count_late;
use crate::queue::{JOINS_AT, WAITING};
use crate::sql::{NOW, literal, saturating_add};
use crate::statement::Statement;

pub(in crate::queue) const ENQUEUEING: &str = "enqueueing";

/// The inserted columns, in the order of the arguments after the clock offset.
const COLUMNS: &str = "queue, payload, run_at, priority, created_at, expires_at, \
     visibility_timeout_s, max_attempts, backoff_base_s, dead_letter_retention_s";

/// The parts of the statements for values that most jobs lack. Without them an enqueue is faster.
pub(in crate::queue) struct Extra {
    columns: &'static str,
    values: &'static str,
    arrays: &'static str,
    names: &'static str,
}

impl Extra {
    pub(in crate::queue) const NONE: Self = Self {
        columns: "",
        values: "",
        arrays: "",
        names: "",
    };
    pub(in crate::queue) const ALL: Self = Self {
        columns: ", backoff_max_s, headers",
        values: ", $13::bigint, $14::text",
        arrays: ", $13::bigint[], $14::text[]",
        names: ", backoff_max, headers",
    };
}

/// The statements that insert jobs.
#[derive(Debug)]
pub(in crate::queue) struct Inserts {
    pub(super) one: Statement,
    pub(super) uniform: Statement,
    pub(super) any: Statement,
}

impl Inserts {
    pub(in crate::queue) fn new(schema: &str, channel: &str, extra: &Extra) -> Self {
        Self {
            one: insert_one(schema, channel, extra),
            uniform: insert_uniform(schema, channel, extra),
            any: insert_any(schema, channel, extra),
        }
    }
}

/// Number of ids that one draw reserves: the increment of the identity column.
pub(in crate::queue) const IDS_PER_DRAW: usize = 1000;

/// The values of [`COLUMNS`]. `$4` says whether `$5` counts from now. Sums are not checked: see
/// [`is_plain`](super::is_plain).
fn values(now: &str, payload: &str) -> String {
    format!(
        "$2::text, {payload}, CASE WHEN $4::bool THEN {now} + $5::bigint ELSE $5 END, $6::bigint,
         {now}, {now} + $7::bigint, $8::bigint, $9::bigint, $10::bigint, $11::bigint"
    )
}

/// Inserts one job with the payload `$3`. It is the most frequent enqueue and has the shortest
/// statement.
fn insert_one(schema: &str, channel: &str, extra: &Extra) -> Statement {
    let (columns, more) = (extra.columns, extra.values);
    let (values, notify) = (values(NOW, "$3::bytea"), notify_one(channel, "$12"));
    let late = count_late(schema, "run_at < created_at OR expires_at <= created_at");
    let text = format!(
        "INSERT INTO {schema}.jobs ({COLUMNS}{columns}) VALUES ({values}{more})
         RETURNING id, {notify}, {late}"
    );
    Statement::new(ENQUEUEING, text)
}

/// Inserts jobs that differ only in their payloads `$3`. Returns the first id of each block of
/// [`IDS_PER_DRAW`] jobs.
///
/// One id is drawn for each block, and all other values are sent once. `unnest` in the select list
/// streams the payloads in their order.
fn insert_uniform(schema: &str, channel: &str, extra: &Extra) -> Statement {
    let (columns, more) = (extra.columns, extra.values);
    // A subquery is evaluated once.
    let values = values(&format!("(SELECT {NOW})"), "payload");
    let notify = notify_one(channel, "$12");
    let sequence = literal(&format!("{schema}.jobs_id_seq"));
    let late = format!("$5 < CASE WHEN $4 THEN 0 ELSE {NOW} END OR $7 <= 0");
    let late = count_late(schema, &late);
    let text = format!(
        "WITH heads AS MATERIALIZED (
             SELECT nextval({sequence}) AS id
             FROM generate_series(0, (cardinality($3) - 1) / {IDS_PER_DRAW})
         ),
         inserted AS (
             INSERT INTO {schema}.jobs (id, {COLUMNS}{columns}) OVERRIDING SYSTEM VALUE
             SELECT (ARRAY(SELECT id FROM heads))[1 + nth / {IDS_PER_DRAW}] + nth % {IDS_PER_DRAW},
                 {values}{more}
             FROM (
                 SELECT unnest($3::bytea[]) AS payload,
                     generate_series(0, cardinality($3) - 1) AS nth
             ) AS given
         )
         SELECT id, {notify}, {late} FROM heads"
    );
    Statement::new(ENQUEUEING, text)
}

/// Inserts any jobs. All arguments but `$1` and the wakes `$12` are arrays with one value for each.
fn insert_any(schema: &str, channel: &str, extra: &Extra) -> Statement {
    let (columns, arrays, names) = (extra.columns, extra.arrays, extra.names);
    let run_at = saturating_add("now", "run_at");
    let expires_at = saturating_add("now", "expires");
    let notify = notify_all(channel, "$12::text[]");
    let late = count_late(schema, "is_late");
    // The sort makes the ids follow the order of the jobs.
    let text = format!(
        "WITH clock AS MATERIALIZED (SELECT {NOW} AS now),
         given AS (
             SELECT * FROM unnest(
                 $2::text[], $3::bytea[], $4::bool[], $5::bigint[], $6::bigint[],
                 $7::bigint[], $8::bigint[], $9::bigint[], $10::bigint[], $11::bigint[]{arrays}
             ) WITH ORDINALITY AS given (
                 queue, payload, is_relative, run_at, priority,
                 expires, visibility, attempts, backoff, retention{names}, ordinal
             )
         ),
         inserted AS (
             INSERT INTO {schema}.jobs ({COLUMNS}{columns})
             SELECT queue, payload, CASE WHEN is_relative THEN {run_at} ELSE run_at END, priority,
                 now, {expires_at}, visibility, attempts, backoff, retention{names}
             FROM given CROSS JOIN clock
             ORDER BY ordinal
             RETURNING id, run_at < created_at OR expires_at <= created_at AS is_late
         )
         SELECT id, {notify}, {late} FROM inserted ORDER BY id"
    );
    Statement::new(ENQUEUEING, text)
}

/// Inserts jobs as [`insert_any`] does. Those with a group `$15` wait there, as after the function `join_group`.
pub(in crate::queue) fn insert_grouped(schema: &str, channel: &str) -> Statement {
    let (run_at, expires_at) = (
        saturating_add("now", "run_at"),
        saturating_add("now", "expires"),
    );
    let (notify, late) = (
        notify_all(channel, "$12::text[]"),
        count_late(schema, "is_late"),
    );
    let text = format!(
        "WITH clock AS MATERIALIZED (SELECT {NOW} AS now), inserted AS (
            INSERT INTO {schema}.jobs ({COLUMNS}, backoff_max_s, headers, group_key, place, claim_expires_at, joins_at)
            SELECT *, CASE WHEN group_key IS NOT NULL THEN {WAITING} END,
                CASE WHEN group_key IS NOT NULL THEN {JOINS_AT} END
            FROM (
                SELECT queue, payload, CASE WHEN is_relative THEN {run_at} ELSE run_at END AS run_at, priority,
                    now AS created_at, {expires_at}, visibility, attempts, backoff, retention, backoff_max, headers,
                    group_key, place
                FROM clock, unnest(
                    $2::text[], $3::bytea[], $4::bool[], $5::bigint[], $6::bigint[], $7::bigint[], $8::bigint[],
                    $9::bigint[], $10::bigint[], $11::bigint[], $13::bigint[], $14::text[], $15::text[], $16::bigint[]
                ) WITH ORDINALITY AS given (
                    queue, payload, is_relative, run_at, priority, expires, visibility, attempts, backoff, retention,
                    backoff_max, headers, group_key, place, ordinal
                ) ORDER BY ordinal
            ) AS resolved
            RETURNING id, queue, group_key, joins_at, greatest(run_at, created_at) AS since,
                run_at < created_at OR expires_at <= created_at AS is_late
        ), checks AS (
            INSERT INTO {schema}.group_checks SELECT DISTINCT queue, group_key, joins_at, since FROM inserted
            WHERE group_key IS NOT NULL AND (SELECT {schema}.require_policies())
        )
        SELECT id, {notify}, {late} FROM inserted ORDER BY id"
    );
    Statement::new(ENQUEUEING, text)
}
