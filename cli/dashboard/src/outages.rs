//! Finding the jobs that keep failing, grouping them by error, and repairing them in bulk.
//!
//! Nothing here is redacted, so callers must apply [`Privacy`](crate::privacy::Privacy).

mod bulk;
mod cursor;
mod failing;
mod group_id;
mod groups;
mod scan;

pub use bulk::{Bulk, FirstIds, Progress, Repair, Selection};
pub use cursor::Cursor;
pub(crate) use failing::Tries;
pub use failing::{Failing, failed_step, is_polling};
pub use group_id::GroupId;
pub(crate) use groups::Tally;
pub use groups::{ErrorGroup, Groups, dead_groups, retrying_groups};
pub(crate) use scan::visit_retrying;
pub use scan::{Depth, Retrying, RetryingPage, retrying};
