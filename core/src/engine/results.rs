//! The results of calls with many items, and how many items a call takes.

use smallvec::SmallVec;

use crate::error::{Error, Result};

/// One result per input item. A single result is stored without allocating.
///
/// ```
/// use alkstore::engine::Results;
///
/// let ids: Results<i64> = [7].into_iter().collect();
/// assert!(!ids.spilled());
/// ```
pub type Results<T> = SmallVec<[T; 1]>;

/// Returns the result of a call with one item.
#[inline]
pub(crate) fn only<T: Copy>(results: Results<T>) -> Result<T> {
    match results.first() {
        Some(result) => Ok(*result),
        None => Err(no_result()),
    }
}

#[cold]
fn no_result() -> Error {
    Error::database("the engine broke its contract", "no result for an item")
}

/// The maximum number of jobs swept in one commit. It is also the usual limit for a
/// [trim](super::Streams::trim_events). An engine should process fewer if that many would delay other writers.
pub const MAX_PER_STEP: i64 = 1000;

/// The size in bytes at which an export page is full.
pub const EXPORT_PAGE_BYTES: i64 = 4 << 20;
