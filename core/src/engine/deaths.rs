//! The queues whose deaths leave notices, see [`Operate::put_death_notices`](super::Operate::put_death_notices).

use serde::{Deserialize, Serialize};

use crate::error::Error;
use crate::options::JobSettings;

/// The end of the name of a queue of notices.
pub(crate) const NOTICES: &str = ":deaths";

/// A queue whose deaths leave notices.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct DeathNotices {
    /// Stored name of the queue.
    pub queue: String,
    /// Settings of the notices.
    pub settings: JobSettings,
}

impl DeathNotices {
    /// Creates the entry of a queue.
    #[must_use]
    pub fn new(queue: &str, settings: JobSettings) -> Self {
        let queue = queue.to_owned();
        Self { queue, settings }
    }
}

/// Returns the name of the queue that gets the notices of a queue.
///
/// ```
/// assert_eq!(alkstore::engine::notices_queue("charges"), "charges:deaths");
/// ```
#[must_use]
pub fn notices_queue(queue: &str) -> String {
    format!("{queue}{NOTICES}")
}

pub(crate) fn lacks_death_notices() -> Error {
    Error::database(
        "storing notices of deaths failed",
        "the engine lacks them, see `Operate::has_death_notices`",
    )
}
