//! The comment that starts each auto-commit statement, which tells other processes how long the
//! statement may wait for its client. Other releases read it, so the format must not change.

use std::time::Duration;

use crate::statement::Statement;

const START: &str = "/* alkstore limit=";

/// Returns `text` with the tag. A read gets no limit, because it holds no row locks.
pub(crate) fn tagged(text: &str, statement: &Statement, idle_limit: Duration) -> String {
    if statement.reads_only {
        return format!("{START}none */ {text}");
    }
    // Slow progress looks the same as none, so allow more than for an idle transaction.
    format!("{START}{} */ {text}", 2 * idle_limit.as_secs())
}

/// SQL for whether the `query` of a row in `pg_stat_activity` has a tag.
pub(crate) fn is_present() -> String {
    format!("starts_with(query, '{START}')")
}

/// SQL for the limit in such a tag, as an interval. It is null for a read.
pub(crate) fn limit() -> String {
    let from = START.len() + 1;
    format!("substring(substr(query, {from}) FROM '^[0-9]{{1,9}}')::int * interval '1 second'")
}
