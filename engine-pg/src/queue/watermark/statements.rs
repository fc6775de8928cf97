//! SQL for counting late jobs and for surveys.

use crate::old_snapshot::{AGE, HOLDERS};
use crate::queue::insert::IDS_PER_BLOCK;
use crate::queue::row::{DELAYED, READY, SAME_QUEUE_HASH};
use crate::sql::{MAX, MIN, NOW, last_value, literal};
use crate::statement::Statement;
use crate::template::template;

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

/// Reads a new mark, the open writing transactions, and `$queue`'s first live position in each
/// index. `$starts` and `$levels` are the current watermarks.
pub(in crate::queue) fn survey(schema: &str) -> Statement {
    let relation = |name: &str| literal(&format!("{schema}.{name}"));
    let text = template!(
        "survey.sql",
        schema = schema,
        jobs = relation("jobs"),
        group_checks = relation("group_checks"),
        // These fail if the role can't read the sequences. It then gets no watermarks, so the
        // scans needn't check its privileges.
        last_job_id = last_value(&relation("jobs_id_seq")),
        last_late_job = last_value(&late_jobs(schema)),
        late_jobs = late_jobs(schema),
        now = NOW,
        min = MIN,
        max = MAX,
        ids_per_block = IDS_PER_BLOCK,
        max_levels = MAX_LEVELS,
        same_queue_hash = SAME_QUEUE_HASH,
        ready = READY,
        delayed = DELAYED,
        oldest_age = AGE,
        snapshot_holders = HOLDERS,
    );
    Statement::reading(
        "reading positions of live jobs",
        "clock_offset, queue, starts, levels",
        text,
    )
}
