//! What a [drain](super::drain) learns from running a part.

use std::time::Duration;

/// The result of running one of the worker's parts once.
pub(crate) enum PartStatus {
    Worked,
    /// There is nothing to do before this time has passed.
    Idle(Option<Duration>),
    /// An event failed, or was delayed for this long. Its consumer sits out the rest of the pass.
    Stopped(Option<Duration>),
}

impl PartStatus {
    pub(crate) fn of(has_worked: bool) -> Self {
        if has_worked {
            Self::Worked
        } else {
            Self::Idle(None)
        }
    }
}
