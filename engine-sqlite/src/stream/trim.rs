//! Deleting a stream's old events in short time slices.

use alkstore::engine::TrimStep;

use crate::budget::Budget;
use crate::error::SqlResult;
use crate::executor::{Executor, Row, values};
use crate::offsets::last_offset;

/// Keeps the last offset in `head`, so that no offset is used again after its event is trimmed.
const KEEP_LAST_OFFSET: &str =
    concat! { "UPDATE __alkstore_streams AS s SET head = ", last_offset!(), " WHERE s.name = ?1" };
pub(super) const TRIM: &str = concat! {
    "DELETE FROM __alkstore_events
     WHERE place > ", base!(), " AND place <= ", base!(), " + min(?2, 1099511627775)"
};
/// A consumer's error can quote its event.
const DELETE_FAILURES: &str =
    "DELETE FROM __alkstore_consumer_failures WHERE stream = ?1 AND event <= ?2";
/// Selects the offsets and payload sizes of the next events to trim.
const SIZES: &str = concat! {
    "SELECT place & 1099511627775, length(payload) FROM __alkstore_events
     WHERE place > ", base!(), " + max(?2, 0) AND place <= ", base!(), " + min(?3, 1099511627775)
     ORDER BY place LIMIT ?4"
};

/// Deletes events with offsets in `(after, up_to]`, until one time slice's budget is spent.
pub(super) async fn trim(
    conn: &mut Executor<'_>,
    stream: &str,
    mut after: i64,
    up_to: i64,
    mut budget: Budget,
) -> SqlResult<TrimStep> {
    let sized = |row: &Row<'_>| Ok((row.get::<i64>(0)?, row.get::<i64>(1)?));
    let mut trimmed = 0;
    while let Some(limit) = budget.next_limit() {
        let next = values![stream, after, up_to, limit];
        let events = conn.rows(SIZES, &next, sized).await?;
        let (offsets, sizes): (Vec<_>, Vec<_>) = events.into_iter().unzip();
        let taken = usize::try_from(budget.charge(&sizes)).unwrap_or(0);
        let Some(&last) = taken.checked_sub(1).and_then(|row| offsets.get(row)) else {
            break;
        };
        if trimmed == 0 {
            conn.execute(KEEP_LAST_OFFSET, &values![stream]).await?;
        }
        trimmed += conn.execute(TRIM, &values![stream, last]).await?.changes;
        after = last;
        if offsets.len() < usize::try_from(limit).unwrap_or(usize::MAX) {
            break;
        }
    }
    if trimmed > 0 {
        conn.execute(DELETE_FAILURES, &values![stream, after])
            .await?;
    }
    let next = budget.is_exhausted().then_some(after);
    Ok(TrimStep { trimmed, next })
}
