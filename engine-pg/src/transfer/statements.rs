//! Export and import statements. Imports take a JSON array, which the server converts to rows.

use alkstore::engine::EXPORT_PAGE_BYTES;

use crate::queue::IDS_PER_BLOCK;
use crate::queue::check::{NEW_CHECK, NO_GROUP};
use crate::queue::row::{
    JOINS_AT, KEPT, LIVE, NEVER, NEXT_RUN, NOT_IN_NEXT_RUN, SETTINGS, WAITING,
};
use crate::queue::suspensions;
use crate::queue::watermark::late_jobs;
use crate::sql::{last_value, literal, names, replacing, saturating_add, within_bytes};
use crate::statement::{Statement, TAG};

const IMPORTING: &str = "importing entries";

/// The JSON fields of a job or a unique job's rerun, excluding the settings.
const JOB: &str = "id bigint, queue text, priority bigint, run_at bigint, claims bigint, attempts bigint,
    worker_id text, claimed_at bigint, claim_expires_at bigint, created_at bigint, expires_at bigint,
    stored_headers text, unique_key text, last_error text, died_at bigint,
    \"group\" text, place bigint, joined_at bigint, state text, done_at bigint, kept_until bigint, value bytea,
    member_of bigint, fan_in bigint, run_id bigint, is_plain_requeue boolean, errors jsonb";

/// The sequences of job ids and of fencing tokens.
const SEQUENCES: [&str; 2] = ["jobs_id_seq", "locks_token_seq"];

/// The first schema version that can have a salt. Releases that only know lower ones would ignore it.
const SALT_VERSION: i64 = 33;

#[derive(Debug)]
pub(crate) struct Statements {
    pub(super) last_ids: Statement,
    pub(super) keys: Statement,
    pub(super) clear: Statement,
    pub(super) set_last_ids: Statement,
    pub(super) salt: Statement,
    pub(super) note_no_salt: Statement,
    pub(super) set_salt: Statement,
    pub(super) jobs: Statement,
    pub(super) dead_jobs: Statement,
    pub(super) done_jobs: Statement,
    pub(super) fan_ins: Statement,
    pub(super) ended_members: Statement,
    pub(super) requeued_runs: Statement,
    pub(super) steps: Statement,
    pub(super) suspensions: Statement,
    pub(super) signals: Statement,
    pub(super) unique_keys: Statement,
    pub(super) next_runs: Statement,
    pub(super) events: Statement,
    pub(super) streams: Statement,
    pub(super) trim: Statement,
    pub(super) offsets: Statement,
    pub(super) locks: Statement,
    pub(super) paused: Statement,
}

/// A table that entries are written to.
struct Table<'t> {
    name: &'t str,
    /// Columns of the primary key.
    key: &'t str,
    /// All columns, in the order of `values`.
    columns: &'t str,
    /// A SQL expression for each column, in terms of `fields`.
    values: &'t str,
    /// An entry's JSON fields and their SQL types.
    fields: &'t str,
    /// Whether each entry has a payload in `$payloads`.
    payloads: bool,
}

impl Table<'_> {
    fn import(&self, schema: &str) -> Statement {
        importing(self.upsert(schema))
    }

    fn upsert(&self, schema: &str) -> String {
        let Self {
            name,
            key,
            columns,
            values,
            ..
        } = self;
        let entries = entries(self.fields, self.payloads);
        let others = names(columns).filter(|column| names(key).all(|key| key != *column));
        let replace = match &*Vec::from_iter(others).join(", ") {
            "" => "NOTHING".to_owned(),
            others => format!("UPDATE SET {}", replacing(others)),
        };
        format!(
            "INSERT INTO {schema}.{name} ({columns}) OVERRIDING SYSTEM VALUE
             SELECT {values} FROM {entries}
             ON CONFLICT ({key}) DO {replace}"
        )
    }
}

/// The `$entries` as rows, with the column `payload` from `$payloads`.
fn entries(fields: &str, payloads: bool) -> String {
    let names = fields
        .split(',')
        .filter_map(|field| field.split_whitespace().next());
    let names: Vec<_> = names.collect();
    let names = names.join(", ");
    let rows = format!("json_to_recordset($entries::json) AS ({fields})");
    if payloads {
        format!("ROWS FROM ({rows}, unnest($payloads::bytea[])) AS given ({names}, payload)")
    } else {
        format!("ROWS FROM ({rows}) AS given ({names})")
    }
}

fn importing(text: String) -> Statement {
    Statement::new(IMPORTING, "entries, payloads", text)
}

impl Statements {
    pub(crate) fn new(schema: &str) -> Self {
        let purge_at = saturating_add("died_at", "dead_letter_retention_s");
        let of_fields = |columns: &str| {
            columns
                .replace("group_key", "\"group\"")
                .replace("released", "claims - attempts")
                .replace("headers", "stored_headers")
        };
        let kept = format!("{KEPT}, last_error");
        let values = of_fields(&kept);
        let jobs = Table {
            name: "jobs",
            key: "id",
            columns: &format!("{kept}, claim_expires_at, joins_at, joined_at, progress, member_of, fan_in, has_begun"),
            values: &format!(
                "{values}, CASE state WHEN 'waiting' THEN {WAITING} ELSE claim_expires_at END,
                CASE WHEN state <> 'waiting' OR \"group\" IS NULL THEN NULL WHEN fan_in IS NULL THEN {JOINS_AT} ELSE {NEVER} END,
                joined_at, value, member_of, fan_in,
                nullif(run_id IS NOT NULL AND is_plain_requeue IS NOT TRUE AND (run_id <> id OR claims > 0), false)"
            ),
            fields: &format!("{JOB}, {} bigint", SETTINGS.replace(',', " bigint,")),
            payloads: true,
        };
        let dead_jobs = Table {
            name: "dead_jobs",
            columns: &format!("{kept}, died_at, purge_at, progress, fan_in"),
            values: &format!("{values}, died_at, {purge_at}, value, fan_in"),
            ..jobs
        };
        let done_jobs = Table {
            name: "done_jobs",
            columns: &format!("{kept}, done_at, kept_until, output, is_cancelled"),
            values: &format!(
                "{values}, done_at, kept_until, value, nullif(state = 'cancelled', false)"
            ),
            ..jobs
        };
        let next_runs = Table {
            name: "next_runs",
            key: "queue, key",
            columns: &format!("{NEXT_RUN}, key"),
            values: &(of_fields(NEXT_RUN) + ", unique_key"),
            ..jobs
        };
        let plain = |name, key, columns, fields| Table {
            name,
            key,
            columns,
            values: columns,
            fields,
            payloads: false,
        };
        let key =
            "queue text, key text, job bigint, unique_for_s bigint, free_at bigint, next_run json";
        let unique_keys = Table {
            values: "queue, key, job, unique_for_s, free_at, coalesce(json_typeof(next_run) = 'object', false)",
            ..plain(
                "unique_keys",
                "queue, key",
                "queue, key, job, unique_for_s, free_at, runs_again",
                key,
            )
        };
        let offsets = Table {
            name: "offsets",
            key: "stream, consumer",
            columns: "stream, consumer, \"offset\", registered, attempts, attempts_after, by_key",
            values: "stream, consumer, \"offset\", true, coalesce(attempts, 0), \"offset\", by_key IS TRUE",
            fields: "stream text, consumer text, \"offset\" bigint, attempts bigint, by_key boolean",
            payloads: false,
        };
        let fan_in =
            "id bigint, job bigint, members bigint, queue text, member_queue text, run_id bigint";
        let fan_ins = plain(
            "fan_ins",
            "id",
            "id, job, members, queue, member_queue, run_id",
            fan_in,
        );
        let ended_members = Table {
            name: "ended_members",
            key: "fan_in, job",
            columns: "fan_in, job, how, error, output, payload",
            // `payload` carries a done member's output, or any other member's payload. Neither can
            // be empty, so empty bytes stand for null.
            values: "fan_in, id, \"end\", error, CASE WHEN \"end\" = 'done' THEN nullif(payload, '') END,
                CASE WHEN \"end\" <> 'done' THEN nullif(payload, '') END",
            fields: "fan_in bigint, id bigint, \"end\" text, error text",
            payloads: true,
        };
        let requeued_runs = Table {
            values: "run_id, id, CASE WHEN is_plain THEN id END",
            ..plain(
                "requeued_runs",
                "id",
                "id, job, plain_job",
                "run_id bigint, id bigint, is_plain boolean",
            )
        };
        let steps = Table {
            name: "steps",
            key: "run_id, number",
            columns: "run_id, number, name, kind, deadline, ended_at, fan_in, suspended_by, value",
            values: "run_id, number, name, kind, deadline, ended_at, fan_in, suspended_by, nullif(payload, '')",
            fields: "run_id bigint, number bigint, name text, kind text, deadline bigint, ended_at bigint, fan_in bigint,
                suspended_by bigint",
            payloads: true,
        };
        let signals = Table {
            name: "signals",
            columns: "run_id, number, queue, name, sent_at, value",
            values: "run_id, number, queue, name, sent_at, payload",
            fields: "run_id bigint, number bigint, queue text, name text, sent_at bigint",
            ..steps
        };
        let wait =
            "run_id bigint, number bigint, name text, suspended_by bigint, suspended_at bigint";
        let lock = "name text, owner text, token bigint, expires_at bigint";
        Self {
            last_ids: last_ids(schema),
            keys: keys(schema),
            clear: clear(schema),
            set_last_ids: set_last_ids(schema),
            salt: salt(schema),
            note_no_salt: note_no_salt(schema),
            set_salt: set_salt(schema),
            jobs: count_late(schema, &jobs.upsert(schema)),
            dead_jobs: without_notices(&dead_jobs.upsert(schema)),
            done_jobs: done_jobs.import(schema),
            fan_ins: with_checks(schema, &fan_ins.upsert(schema), "id", "fan_in"),
            ended_members: ended_members.import(schema),
            requeued_runs: requeued_runs.import(schema),
            steps: steps.import(schema),
            suspensions: importing(suspensions::import(schema, &entries(wait, false))).replanned(),
            signals: with_checks(schema, &signals.upsert(schema), "run_id", "run_id"),
            unique_keys: unique_keys.import(schema),
            next_runs: next_runs.import(schema),
            events: events(schema),
            streams: streams(schema),
            trim: trim(schema),
            offsets: offsets.import(schema),
            locks: plain("locks", "name", "name, owner, token, expires_at", lock).import(schema),
            paused: plain("paused_queues", "queue", "queue", "queue text").import(schema),
        }
    }
}

/// Extends a job import to bump the late-job counter and add checks for waiting groups. Imported
/// jobs keep their ids and times, so they may lie behind the watermarks where claims start
/// scanning.
fn count_late(schema: &str, upsert: &str) -> Statement {
    let sequence = late_jobs(schema);
    importing(format!(
        "WITH imported AS ({upsert} {TAG} RETURNING queue, group_key, joins_at, created_at), checks AS (
            INSERT INTO {schema}.group_checks SELECT queue, group_key, joins_at, min(created_at) FROM imported
            WHERE joins_at IS NOT NULL GROUP BY 1, 2, 3 ORDER BY 4
        )
        SELECT nextval({sequence}) FROM imported LIMIT 1"
    ))
}

/// Extends an import to add checks, which make the next claim re-examine a fan-in or workflow. An
/// imported fan-in may already be complete, and an imported signal may resume its workflow.
///
/// The imported column `id` is copied to the column `checked` in `group_checks`.
fn with_checks(schema: &str, upsert: &str, id: &str, checked: &str) -> Statement {
    importing(format!(
        "WITH imported AS ({upsert} {TAG} RETURNING queue, {id})
        INSERT INTO {schema}.group_checks (queue, group_key, due_at, since, {checked})
        SELECT DISTINCT queue, {NO_GROUP}, {NEW_CHECK}, {NEVER}, {id} FROM imported"
    ))
}

/// Suppresses death notices for imported dead jobs. Setting the flag in `RETURNING` is early
/// enough, because the trigger runs after the statement.
fn without_notices(upsert: &str) -> Statement {
    importing(format!(
        "{upsert} {TAG} RETURNING set_config('alkstore.imports', 'yes', true)"
    ))
}

fn last_values(schema: &str) -> [String; 2] {
    SEQUENCES.map(|sequence| last_value(&literal(&format!("{schema}.{sequence}"))))
}

fn last_ids(schema: &str) -> Statement {
    let [job, token] = last_values(schema);
    let text = format!(
        "SELECT coalesce({job} + {IDS_PER_BLOCK} - 1, 0) AS job, coalesce({token}, 0) AS lock_token"
    );
    Statement::reading("reading the last ids", "", text)
}

/// Advances the job id and lock token sequences past the given values.
///
/// Only the owner may set the sequences. So we record the values in `reserved_ids` as if another
/// database had issued them, and call `reserve_ids` to skip past them.
fn set_last_ids(schema: &str) -> Statement {
    let entries = entries("job bigint, lock_token bigint", false);
    let [jobs, tokens] = SEQUENCES;
    let [job, token] = last_values(schema);
    importing(format!(
        "INSERT INTO {schema}.reserved_ids AS known (reached, reserved, sequence, origin)
         SELECT max(id), max(id), sequence, 'import' FROM {entries},
             LATERAL (VALUES ('{jobs}', job, {job}), ('{tokens}', lock_token, {token})) AS ids (sequence, id, drawn)
         WHERE id > coalesce(drawn, 0) GROUP BY sequence
         ON CONFLICT (sequence, origin) DO UPDATE SET reserved = greatest(known.reserved, excluded.reserved)
         RETURNING {schema}.reserve_ids() IS NULL"
    ))
}

/// Returns one row: the distinct salts, and what tells a lost salt from one that never existed.
///
/// Logical replication or a data-only restore can leave two databases' version rows. If the schema was
/// installed with a salt, the lower row is from a database whose workflows have keys without one. Only a
/// migrated schema has `raise_version`, and any salt in it is the restored one.
fn salt(schema: &str) -> Statement {
    let leftover = literal(&format!("{schema}.raise_version()"));
    let text = format!(
        "SELECT ARRAY(
                 SELECT DISTINCT salt FROM {schema}.step_key_salt
                 WHERE lowest IS NULL OR lowest >= {SALT_VERSION}
                     OR highest >= {SALT_VERSION} AND to_regprocedure({leftover}) IS NOT NULL
             ) AS salts,
             coalesce(lowest >= {SALT_VERSION}, false) AS needs_row,
             (SELECT true FROM {schema}.steps LIMIT 1) IS NOT NULL AS has_steps
         FROM (SELECT min(version) AS lowest, max(version) AS highest FROM {schema}.schema_version) AS versions"
    );
    Statement::reading("reading the step key salt", "", text)
}

/// Records that an emptied database has no salt, so that its next steps don't suggest a lost one.
fn note_no_salt(schema: &str) -> Statement {
    let text = format!(
        "INSERT INTO {schema}.step_key_salt (salt) SELECT NULL
         WHERE NOT EXISTS (SELECT FROM {schema}.step_key_salt) ON CONFLICT DO NOTHING"
    );
    Statement::new("recording that there is no step key salt", "", text)
}

/// Stores the salt, and raises the schema version. There can be several version rows.
fn set_salt(schema: &str) -> Statement {
    let text = format!(
        "WITH older AS (DELETE FROM {schema}.schema_version WHERE version < {SALT_VERSION} RETURNING revision),
         raised AS (
             INSERT INTO {schema}.schema_version (version, revision)
             SELECT {SALT_VERSION}, max(revision) FROM older HAVING count(*) > 0 ON CONFLICT DO NOTHING
         ),
         replaced AS (DELETE FROM {schema}.step_key_salt)
         INSERT INTO {schema}.step_key_salt (salt) VALUES ($salt)"
    );
    Statement::new(IMPORTING, "salt", text)
}

fn keys(schema: &str) -> Statement {
    let text = format!(
        "SELECT key, job, unique_for_s, free_at, runs_again, {LIVE}
         FROM {schema}.unique_keys LEFT JOIN {schema}.next_runs USING (queue, key), (SELECT {NOT_IN_NEXT_RUN}) AS others
         WHERE (queue, key) > ($queue, $key) ORDER BY queue, key LIMIT $limit"
    );
    let bytes = EXPORT_PAGE_BYTES.to_string();
    let text = within_bytes(&text, "queue, key", "octet_length(payload)", &bytes);
    Statement::reading("reading unique keys", "queue, key, limit", text)
}

fn clear(schema: &str) -> Statement {
    let tables = [
        "jobs",
        "dead_jobs",
        "death_notices",
        "done_jobs",
        "ended_members",
        "fan_ins",
        "group_rates",
        "requeued_runs",
        "steps",
        "signals",
        "early_signals",
        "suspensions",
        "rated_groups",
        "policies",
        "workflow_policies",
        "group_checks",
        "bookmarks",
        "unique_keys",
        "next_runs",
        "offsets",
        "consumer_failures",
        "locks",
        "schedules",
    ];
    let deletes = tables.map(|table| format!("{table} AS (DELETE FROM {schema}.{table})"));
    let text = format!(
        "WITH {}, salt AS (UPDATE {schema}.step_key_salt SET salt = NULL),
         no_salt AS (INSERT INTO {schema}.step_key_salt (salt) SELECT NULL WHERE NOT EXISTS (SELECT FROM {schema}.step_key_salt))
         DELETE FROM {schema}.paused_queues WHERE queue <> $paused",
        deletes.join(", ")
    );
    Statement::new("deleting all entries", "paused", text)
}

/// Creates streams or raises their last offsets. `heads` is a query for names and offsets.
fn set_heads(schema: &str, heads: &str) -> String {
    format!(
        "INSERT INTO {schema}.streams AS known (name, head) {heads}
         ON CONFLICT (name) DO UPDATE SET head = greatest(known.head, excluded.head)"
    )
}

fn streams(schema: &str) -> Statement {
    let entries = entries("name text, head bigint", false);
    importing(set_heads(
        schema,
        &format!("SELECT name, head FROM {entries}"),
    ))
}

fn events(schema: &str) -> Statement {
    let fields = "stream text, \"offset\" bigint, key text, created_at bigint, stored_headers text";
    let entries = entries(fields, true);
    let heads = "SELECT stream, max(\"offset\") FROM entries GROUP BY stream";
    let heads = set_heads(schema, heads);
    importing(format!(
        "WITH entries AS MATERIALIZED (SELECT * FROM {entries}),
         heads AS ({heads} RETURNING id, name)
         INSERT INTO {schema}.events (stream, \"offset\", key, created_at, headers, payload)
         SELECT heads.id, \"offset\", key, created_at, stored_headers, payload
         FROM entries JOIN heads ON heads.name = entries.stream
         ON CONFLICT (stream, \"offset\") DO UPDATE
         SET (key, created_at, headers, payload)
             = ROW(excluded.key, excluded.created_at, excluded.headers, excluded.payload)"
    ))
}

/// Deletes each imported stream's events before offset `first`, or all of them if `first` is null.
fn trim(schema: &str) -> Statement {
    let entries = entries("name text, first bigint", false);
    importing(format!(
        "DELETE FROM {schema}.events USING {entries} JOIN {schema}.streams USING (name)
         WHERE events.stream = streams.id
             AND \"offset\" < coalesce(first, 9223372036854775807)"
    ))
}
