//! Death notices: jobs that are enqueued when another job dies. See
//! [`Operate::put_death_notices`](super::Operate::put_death_notices).

use serde::{Deserialize, Serialize};

use crate::error::Error;
use crate::options::JobSettings;

/// The suffix that turns a queue's name into the name of its notice queue.
pub(crate) const NOTICES: &str = ":deaths";

/// A queue's configuration for *death notices*, the jobs enqueued when one of its jobs dies.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct DeathNotices {
    /// Stored name of the queue.
    pub queue: String,
    /// The job settings for the notices.
    pub settings: JobSettings,
}

impl DeathNotices {
    /// Creates the configuration for `queue`.
    #[must_use]
    pub fn new(queue: &str, settings: JobSettings) -> Self {
        let queue = queue.to_owned();
        Self { queue, settings }
    }
}

/// Returns the name of the queue that receives `queue`'s death notices.
///
/// ```
/// assert_eq!(alkstore::engine::notices_queue("charges"), "charges:deaths");
/// ```
#[must_use]
pub fn notices_queue(queue: &str) -> String {
    format!("{queue}{NOTICES}")
}

pub(crate) fn lacks_death_notices() -> Error {
    Error::unsupported(
        "enabling dead job notices failed",
        "the engine lacks dead job notices, see `Operate::has_death_notices`",
    )
}
