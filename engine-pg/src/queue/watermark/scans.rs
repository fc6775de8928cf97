//! Scans that begin at watermarks.

use super::statements::{SERVER, late, late_jobs};
use crate::queue::claim::candidates;
use crate::queue::row::HAS_TURN;
use crate::sql::{MAX, MIN, NOW};

/// The columns of a level. The levels partition the priorities, in the order of claims. Each has a range of priorities, and
/// one priority below it with the first positions that may be live.
const LEVEL: [&str; 6] = ["lowest", "highest", "priority", "run_at", "id", "turn"];

/// The id of a check with this number. Checks draw their numbers from the ids of jobs.
pub(super) fn check_id(number: &str) -> String {
    format!("lpad(to_hex(({number})::bigint), 32, '0')::uuid")
}

/// The source of the positions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::queue) enum Origin {
    /// There are none: the scans begin with the first entry.
    Beginning,
    /// The two arguments that [`Starts`](super::Starts) adds, the first with this number. The statement begins with
    /// [`Scans::subqueries`].
    Arguments(usize),
    /// The variables `starts`, `levels` and `first_check` of a function that has done [`Scans::validation`].
    Variables,
}

/// A position that is the same for all priorities, by its index in the first argument.
#[derive(Debug, Clone, Copy)]
pub(in crate::queue) enum Start {
    Due = 4,
    Deadline = 5,
    Expiry = 6,
    Check = 7,
}

/// Jobs that have an index in the order of claims.
#[derive(Debug, Clone, Copy)]
pub(in crate::queue) enum Line {
    /// Those of [`candidates::ready`].
    Ready,
    /// Those that their groups have opened.
    Opened,
}

/// Scans of the indexes of the queue `$2`.
#[derive(Debug, Clone, Copy)]
pub(in crate::queue) struct Scans<'s> {
    pub(in crate::queue) schema: &'s str,
    pub(in crate::queue) origin: Origin,
}

impl<'s> Scans<'s> {
    pub(in crate::queue) fn new(schema: &'s str, origin: Origin) -> Self {
        Self { schema, origin }
    }

    /// A condition that there was no late job since these starts, and that the server has not restarted.
    fn holds(starts: &str, sequence: &str) -> String {
        let late = late(sequence);
        format!(
            "coalesce({starts}::bigint[] <> '{{}}' AND {starts}[1] = {late} AND {starts}[2] = {SERVER} AND {starts}[3] <= {NOW}, false)"
        )
    }

    /// The subquery `valid`, for the beginning of a `WITH`. It has the arguments, or nulls if they do not hold.
    pub(in crate::queue) fn subqueries(self) -> String {
        let Origin::Arguments(starts) = self.origin else {
            return String::new();
        };
        let holds = Self::holds(&format!("${starts}"), &late_jobs(self.schema));
        let levels = starts + 1;
        format!(
            "valid AS MATERIALIZED (SELECT ${starts}::bigint[] AS starts, ${levels}::bigint[] AS levels WHERE {holds}),
            levels AS MATERIALIZED ({}),",
            Self::levels_of("(SELECT levels FROM valid)")
        )
    }

    /// The statement of a function that drops positions which do not hold.
    pub(in crate::queue) fn validation() -> String {
        format!(
            "IF NOT {} THEN
        starts := NULL;
        levels := NULL;
    END IF;
    first_check := {}",
            Self::holds("starts", "{late_jobs}"),
            check_id(&format!("coalesce(starts[{}], 0)", Start::Check as u8))
        )
    }

    /// Selects the levels of an array. Without one, there is a range of all priorities.
    fn levels_of(array: &str) -> String {
        let width = LEVEL.len();
        let columns =
            std::iter::zip(1.., LEVEL).map(|(n, name)| format!("numbers[at + {n}] AS {name}"));
        format!(
            "SELECT {} FROM coalesce({array}, ARRAY[{MIN}, {MAX}]) AS numbers, generate_series(0, cardinality(numbers) - 1, {width}) AS at",
            Vec::from_iter(columns).join(", ")
        )
    }

    /// The first value that may be live.
    pub(in crate::queue) fn start(self, start: Start) -> String {
        let (at, is_check) = (start as u8, matches!(start, Start::Check));
        let value = match self.origin {
            Origin::Variables if is_check => return "first_check".to_owned(),
            Origin::Variables => format!("starts[{at}]"),
            Origin::Arguments(_) => format!("(SELECT starts[{at}] FROM valid)"),
            Origin::Beginning => "NULL".to_owned(),
        };
        match is_check {
            true => check_id(&format!("coalesce({value}, 0)")),
            false => format!("coalesce({value}, {MIN})"),
        }
    }

    /// A further condition on a column of times: that it is not before its start.
    pub(in crate::queue) fn start_bound(self, column: &str, start: Start) -> String {
        match self.origin {
            Origin::Beginning => String::new(),
            _ => format!("AND {column} >= {}", self.start(start)),
        }
    }

    /// Selects columns of the first jobs of a line that satisfy a condition on their priority, in the order of claims.
    pub(in crate::queue) fn first(
        self,
        line: Line,
        columns: &str,
        condition: &str,
        limit: &str,
    ) -> String {
        let (jobs, key, start) = match line {
            Line::Ready => (
                candidates::ready(self.schema),
                "run_at, id",
                "levels.run_at, levels.id",
            ),
            Line::Opened => (
                format!("{}.jobs WHERE queue = $2 AND {HAS_TURN}", self.schema),
                "turn",
                "levels.turn",
            ),
        };
        let (jobs, order) = (
            format!("SELECT {columns} FROM {jobs} AND {condition}"),
            format!("ORDER BY priority DESC, {key} LIMIT {limit}"),
        );
        let levels = match self.origin {
            Origin::Beginning => return format!("{jobs} {order}"),
            Origin::Arguments(_) => "levels".to_owned(),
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

    /// Selects columns of checks that are due `until` a time, in the order of their indexes, and up to `limit` from each of
    /// three ranges. A range begins at `first_due`, one of the times that checks have if they are due from their insert.
    pub(in crate::queue) fn checks(
        self,
        columns: &str,
        condition: &str,
        until: &str,
        limit: &str,
    ) -> String {
        let (schema, first_check) = (self.schema, self.start(Start::Check));
        format!(
            "SELECT found.* FROM (VALUES ({MIN}, -1), (0, 0), (1, {MAX})) AS ranges (first_due, last_due) CROSS JOIN LATERAL (
                SELECT {columns} FROM {schema}.group_checks WHERE {condition}
                    AND (due_at, id) >= (first_due, {first_check}) AND due_at <= least(last_due, {until})
                ORDER BY due_at, id LIMIT {limit}
            ) AS found"
        )
    }
}
