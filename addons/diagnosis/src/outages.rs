//! Finding the jobs that keep failing, and grouping them by error.
//!
//! Nothing here is redacted, so callers must apply [`Privacy`](crate::privacy::Privacy).

mod failing;
mod group_id;
mod groups;
mod scan;

use alkstore::{Job, Step};

use crate::sagas;

pub use crate::scan::Cursor;
pub use alkstore::__tools::{
    blamed_step, failed_step, is_refused_change, refused_since, replayed_failure, suspected_failure,
};
pub(crate) use failing::most_telling;
pub use failing::{Failing, Tries, cause_of_death, is_polling, waits};
pub use group_id::GroupId;
pub(crate) use groups::dead_groups_without;
pub use groups::{ErrorGroup, Groups, Tally, dead_groups, find_failed_steps, retrying_groups};
pub use scan::{Depth, Retrying, RetryingPage, retrying};
pub(crate) use scan::{overdue_retries, visit_retrying};

/// Returns the failed `try_step` or `call` that a dead workflow would replay after a requeue.
pub(crate) fn failed_step_or_call<'s>(job: &Job, steps: &'s [Step]) -> Option<&'s Step> {
    let call = || replayed_failure(job, steps).filter(|_| !sagas::is_rolled_back(job));
    failed_step(job, steps).or_else(call)
}
