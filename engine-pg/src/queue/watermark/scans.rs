//! SQL fragments for index scans that start at watermarks.
//!
//! Watermarks may have become invalid since the survey, so every statement validates them on the
//! server and falls back to scanning from the start.
//!
//! `survey.sql` has the same scans written out, which is the easiest place to read them.

use super::statements::late_jobs;
use crate::queue::check::{BLOCKED_CHECK, CLEANUP_CHECK, NEW_CHECK};
use crate::queue::claim::candidates;
use crate::queue::row::IN_ROUND_ROBIN;
use crate::sql::{MAX, MIN, NOW};

/// The columns of a *level*. Together the levels cover every possible priority, highest first.
///
/// `lowest..=highest` is a range of priorities without watermarks, which is scanned in full.
/// `priority` is the known priority just below that range. Its watermarks are `(run_at, id)` for
/// ready jobs and `turn` for opened jobs.
const LEVEL: [&str; 6] = ["lowest", "highest", "priority", "run_at", "id", "turn"];

/// Reads the late job counter. Sequences are visible regardless of the statement's snapshot.
fn late(sequence: &str) -> String {
    format!("coalesce(pg_sequence_last_value({sequence}::regclass), 0)")
}

/// Converts a check's number, which comes from the job id sequence, to its UUID.
fn check_id(number: &str) -> String {
    format!("lpad(to_hex(({number})::bigint), 32, '0')::uuid")
}

/// Where a statement gets its watermarks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::queue) enum Origin {
    /// No watermarks. Scans start at the first index entry.
    Beginning,
    /// From `$starts` and `$levels`, bound by [`Watermarks`](super::Watermarks). The
    /// statement must begin with [`Scans::subqueries`].
    Arguments,
    /// From a function's `starts`, `levels` and `first_check` variables. The function must run
    /// [`Scans::validation`] first.
    Variables,
}

/// A watermark shared by all priorities. The value is its one-based index in the `starts` array.
#[derive(Debug, Clone, Copy)]
pub(in crate::queue) enum Start {
    Due = 4,
    Deadline = 5,
    Expiry = 6,
    Check = 7,
}

/// An index in claim order, with a watermark for each priority.
#[derive(Debug, Clone, Copy)]
pub(in crate::queue) enum JobIndex {
    /// Immediately ready jobs without an expiry. See [`candidates::ready`].
    Ready,
    /// Jobs admitted by their groups, in round-robin order.
    Opened,
}

/// Builds index scans for `$queue`.
#[derive(Debug, Clone, Copy)]
pub(in crate::queue) struct Scans<'s> {
    pub(in crate::queue) schema: &'s str,
    pub(in crate::queue) origin: Origin,
}

impl<'s> Scans<'s> {
    pub(in crate::queue) fn new(schema: &'s str, origin: Origin) -> Self {
        Self { schema, origin }
    }

    /// Declares a statement's `own` parameters, followed by the watermarks if it takes them.
    pub(in crate::queue) fn parameters(self, own: &str) -> String {
        match self.origin {
            Origin::Arguments => format!("{own}, starts, levels"),
            Origin::Beginning | Origin::Variables => own.to_owned(),
        }
    }

    /// A condition that the watermarks are still valid: there has been no late job or server
    /// restart, and the clock isn't behind the mark.
    fn are_valid(starts: &str, sequence: &str, server: &str) -> String {
        let late = late(sequence);
        format!(
            "coalesce({starts}::bigint[] <> '{{}}' AND {starts}[1] = {late} AND {starts}[2] IN ({server}) AND {starts}[3] <= {NOW}, false)"
        )
    }

    /// The `valid` and `levels` CTEs, for the start of a `WITH`. If the watermarks are invalid,
    /// `valid` is empty and reading from it gives null.
    pub(in crate::queue) fn subqueries(self) -> String {
        if self.origin != Origin::Arguments {
            return String::new();
        }
        let server = format!("{}.server_stamp()", self.schema);
        let are_valid = Self::are_valid("$starts", &late_jobs(self.schema), &server);
        format!(
            "valid AS MATERIALIZED (SELECT $starts::bigint[] AS starts, $levels::bigint[] AS levels WHERE {are_valid}),
            levels AS MATERIALIZED ({}),",
            Self::levels_of("(SELECT levels FROM valid)")
        )
    }

    /// PL/pgSQL that clears invalid watermarks and sets `first_check`.
    pub(in crate::queue) fn validation() -> String {
        format!(
            "IF NOT {} THEN
        starts := NULL;
        levels := NULL;
    END IF;
    first_check := {}",
            Self::are_valid("starts", "{late_jobs}", "{schema}.server_stamp()"),
            check_id(&format!("coalesce(starts[{}], 0)", Start::Check as u8))
        )
    }

    /// Unpacks an array into [`LEVEL`] rows. A null array gives one range covering all priorities.
    fn levels_of(array: &str) -> String {
        let width = LEVEL.len();
        let columns =
            std::iter::zip(1.., LEVEL).map(|(n, name)| format!("numbers[at + {n}] AS {name}"));
        format!(
            "SELECT {} FROM coalesce({array}, ARRAY[{MIN}, {MAX}]) AS numbers, generate_series(0, cardinality(numbers) - 1, {width}) AS at",
            Vec::from_iter(columns).join(", ")
        )
    }

    /// An expression for a watermark, or for the lowest possible value if there is none.
    pub(in crate::queue) fn start(self, start: Start) -> String {
        let at = start as u8;
        let is_check = matches!(start, Start::Check);
        let value = match self.origin {
            Origin::Variables if is_check => return "first_check".to_owned(),
            Origin::Variables => format!("starts[{at}]"),
            Origin::Arguments => format!("(SELECT starts[{at}] FROM valid)"),
            Origin::Beginning => "NULL".to_owned(),
        };
        if is_check {
            check_id(&format!("coalesce({value}, 0)"))
        } else {
            format!("coalesce({value}, {MIN})")
        }
    }

    /// An `AND` clause that starts a scan of a timestamp column at its watermark.
    pub(in crate::queue) fn start_bound(self, column: &str, start: Start) -> String {
        match self.origin {
            Origin::Beginning => String::new(),
            _ => format!("AND {column} >= {}", self.start(start)),
        }
    }

    /// Selects the first `limit` jobs whose priority satisfies `condition`, in claim order.
    pub(in crate::queue) fn first(
        self,
        index: JobIndex,
        columns: &str,
        condition: &str,
        limit: &str,
    ) -> String {
        let (jobs, key, start) = match index {
            JobIndex::Ready => (
                candidates::ready(self.schema),
                "run_at, id",
                "levels.run_at, levels.id",
            ),
            JobIndex::Opened => (
                format!(
                    "{}.jobs WHERE queue = $queue AND {IN_ROUND_ROBIN}",
                    self.schema
                ),
                "turn",
                "levels.turn",
            ),
        };
        let jobs = format!("SELECT {columns} FROM {jobs} AND {condition}");
        let order = format!("ORDER BY priority DESC, {key} LIMIT {limit}");
        let levels = match self.origin {
            Origin::Beginning => return format!("{jobs} {order}"),
            Origin::Arguments => "levels".to_owned(),
            Origin::Variables => format!("({}) AS levels", Self::levels_of("levels")),
        };
        // A lateral join keeps the order of the levels.
        format!(
            "SELECT first.* FROM {levels} CROSS JOIN LATERAL (
                ({jobs} AND priority >= levels.lowest AND priority <= levels.highest {order})
                UNION ALL
                ({jobs} AND priority = levels.priority AND ({key}) >= ({start}) ORDER BY {key} LIMIT {limit})
            ) AS first LIMIT {limit}"
        )
    }

    /// Selects the checks due by `until` in index order. An `until` of `NULL` means no time limit.
    ///
    /// Immediately due checks have one of three [constant](crate::queue::check) `due_at` values. Dead
    /// entries pile up at each, so we scan three ranges and apply the watermark at the start of
    /// each one. `limit` applies per range.
    pub(in crate::queue) fn checks(
        self,
        columns: &str,
        condition: &str,
        until: &str,
        limit: &str,
    ) -> String {
        let schema = self.schema;
        let first_check = self.start(Start::Check);
        format!(
            "SELECT found.* FROM (VALUES ({NEW_CHECK}, -1), ({BLOCKED_CHECK}, {BLOCKED_CHECK}), ({CLEANUP_CHECK}, {MAX})) AS ranges (first_due, last_due) CROSS JOIN LATERAL (
                SELECT {columns} FROM {schema}.group_checks WHERE {condition}
                    AND (due_at, id) >= (first_due, {first_check}) AND due_at <= least(last_due, {until})
                ORDER BY due_at, id LIMIT {limit}
            ) AS found"
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::queue::row::{JOB_EXPIRED_AT, LEASE_EXPIRED_AT, SAME_QUEUE_HASH};
    use crate::queue::watermark::statements::survey;
    use crate::sql::last_value;
    use crate::sql_snapshot::single_line;
    use crate::statement::number_parameters;

    /// If the survey missed a row that claims look for, a watermark could move past that row.
    #[test]
    fn the_survey_scans_the_same_rows_as_claims() {
        let scans = Scans::new("alkstore", Origin::Arguments);
        let ready =
            |condition| scans.first(JobIndex::Ready, "priority, run_at, id", condition, "1");
        let opened = |condition| scans.first(JobIndex::Opened, "priority, turn", condition, "1");
        let from_deadline = scans.start_bound("claim_expires_at", Start::Deadline);
        let from_expiry = scans.start_bound("expires_at", Start::Expiry);
        let is_numbered = format!("{SAME_QUEUE_HASH} AND id <= {}", check_id(MAX));
        let survey = single_line(&survey(scans.schema).text);
        let parameters = scans.parameters("clock_offset, queue");
        for fragment in [
            scans.subqueries(),
            format!(
                "coalesce({}, 0) AS late",
                last_value(&late_jobs(scans.schema))
            ),
            "alkstore.server_stamp() AS server".to_owned(),
            ready("true"),
            ready("priority < heads.priority"),
            opened("true"),
            opened("priority < turns.priority"),
            candidates::due(scans),
            format!("{LEASE_EXPIRED_AT} {NOW} {from_deadline}"),
            format!("{JOB_EXPIRED_AT} {NOW} {from_expiry}"),
            scans.checks("id", &is_numbered, "first_due", "1"),
        ] {
            let fragment = single_line(&number_parameters(&parameters, &fragment));
            assert!(survey.contains(&fragment), "survey.sql lacks: {fragment}");
        }
    }
}
