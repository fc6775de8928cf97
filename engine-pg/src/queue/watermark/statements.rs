//! SQL for counting late jobs and for surveys.

use crate::old_snapshot::{AGE, HOLDERS};
use crate::queue::claim::candidates;
use crate::queue::insert::IDS_PER_BLOCK;
use crate::queue::row::{JOB_EXPIRED_AT, LEASE_EXPIRED_AT, SAME_QUEUE_HASH};
use crate::sql::{MAX, MIN, NOW, literal};
use crate::statement::Statement;

use super::scans::{JobIndex, Origin, Scans, Start, check_id};
use super::tracker::MAX_LEVELS;

/// The name of the sequence that counts late jobs, as a literal.
pub(crate) fn late_jobs(schema: &str) -> String {
    literal(&format!("{schema}.late_jobs_seq"))
}

/// True if an insert was slow enough that its jobs' timestamps may be before a mark.
///
/// That means running at least 20 ms past the end of the second in which it started. Few statements
/// do.
pub(crate) const TOOK_LONG: &str = "floor(date_part('epoch', clock_timestamp() - interval '20 ms')) \
     > floor(date_part('epoch', statement_timestamp()))";

/// An output column for an insert. It increments the late job counter if `condition` is true or the
/// insert [took too long](TOOK_LONG).
pub(in crate::queue) fn count_late(schema: &str, condition: &str) -> String {
    let sequence = late_jobs(schema);
    format!("CASE WHEN {TOOK_LONG} OR {condition} THEN nextval({sequence}) END AS late")
}

/// Reads the late job counter. Sequences are visible regardless of the statement's snapshot.
pub(super) fn late(sequence: &str) -> String {
    format!("coalesce(pg_sequence_last_value({sequence}::regclass), 0)")
}

/// Time at which the server started, in milliseconds.
pub(super) const SERVER: &str = "(date_part('epoch', pg_postmaster_start_time()) * 1000)::bigint";

/// Reads a new mark, the open writing transactions, and queue `$2`'s first live position in each
/// index. `$3` and `$4` are the current watermarks.
pub(in crate::queue) fn survey(schema: &str) -> Statement {
    let scans = Scans::new(schema, Origin::Arguments(3));
    let watermark_ctes = scans.subqueries();
    let late = late(&late_jobs(schema));
    let heads_cte = |name: &str, index: JobIndex, key: &str| {
        let first = scans.first(index, key, "true", "1");
        let next = scans.first(index, key, &format!("priority < {name}.priority"), "1");
        format!(
            "{name} AS (({first}) UNION ALL SELECT below.* FROM {name} CROSS JOIN LATERAL ({next}) AS below),
            first_{name} AS MATERIALIZED (SELECT * FROM {name} LIMIT {MAX_LEVELS} + 1)"
        )
    };
    let ready_heads = heads_cte("heads", JobIndex::Ready, "priority, run_at, id");
    let opened_heads = heads_cte("turns", JobIndex::Opened, "priority, turn");
    let [due, deadline, expiry] =
        [Start::Due, Start::Deadline, Start::Expiry].map(|start| scans.start(start));
    // Ignore checks created under an older schema, which have random UUIDs instead of numbers.
    let is_numbered = format!("{SAME_QUEUE_HASH} AND id <= {}", check_id(MAX));
    let checks = scans.checks("id", &is_numbered, "first_due", "1");
    let delayed = candidates::delayed(schema);
    let [jobs, group_checks, ids] =
        ["jobs", "group_checks", "jobs_id_seq"].map(|name| literal(&format!("{schema}.{name}")));
    let text = format!(
        "WITH RECURSIVE {watermark_ctes} {ready_heads}, {opened_heads}
         SELECT
             -- Backdated, because an insert that has just started may not hold its table lock yet.
             floor(date_part('epoch', statement_timestamp() - interval '40 ms'))::bigint + $1
                 AS time,
             coalesce(pg_sequence_last_value({ids}::regclass) + {IDS_PER_BLOCK}, {MIN}) AS id,
             {late} AS late, {SERVER} AS server,
             ARRAY(
                 SELECT DISTINCT virtualtransaction FROM pg_locks
                 WHERE relation IN ({jobs}::regclass, {group_checks}::regclass) AND mode <> 'AccessShareLock' AND granted
                     AND database = (SELECT oid FROM pg_database WHERE datname = current_database())
                     AND pid IS DISTINCT FROM pg_backend_pid()
             ) AS writers,
             (SELECT run_at FROM {delayed} AND run_at <= {NOW}
                  AND run_at >= {due}
              ORDER BY run_at, priority, id LIMIT 1) AS due,
             (SELECT claim_expires_at FROM {schema}.jobs
              WHERE {SAME_QUEUE_HASH} AND {LEASE_EXPIRED_AT} {NOW}
                  AND claim_expires_at >= {deadline}
              ORDER BY claim_expires_at, id LIMIT 1) AS deadline,
             (SELECT expires_at FROM {schema}.jobs
              WHERE {SAME_QUEUE_HASH} AND {JOB_EXPIRED_AT} {NOW}
                  AND expires_at >= {expiry}
              ORDER BY expires_at, id LIMIT 1) AS expiry,
             (SELECT min(('x' || right(replace(id::text, '-', ''), 16))::bit(64)::bigint) FROM ({checks}) AS firsts) AS check_id,
             ARRAY(SELECT priority FROM first_turns ORDER BY priority DESC) AS turn_priorities,
             ARRAY(SELECT turn FROM first_turns ORDER BY priority DESC) AS turns,
             ARRAY(SELECT priority FROM first_heads ORDER BY priority DESC) AS priorities,
             ARRAY(SELECT run_at FROM first_heads ORDER BY priority DESC) AS run_ats,
             ARRAY(SELECT id FROM first_heads ORDER BY priority DESC) AS ids,
             EXISTS (
                 SELECT FROM pg_trigger
                 WHERE tgrelid = {jobs}::regclass AND tgname = 'late_job' AND tgenabled IN ('O', 'A')
             ) AS counts_late,
             (SELECT {AGE} FROM {HOLDERS}) AS oldest_snapshot,
             pg_stat_get_dead_tuples({jobs}::regclass) AS deleted"
    );
    Statement::reading("reading positions of live jobs", text)
}
