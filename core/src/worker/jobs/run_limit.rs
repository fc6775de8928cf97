//! The timer behind `run_limit`, on the application's runtime.
//!
//! The background thread keeps the same deadline, in case the handler blocks this runtime.

use std::sync::Mutex;
use std::time::Duration;

use tokio::time::{Instant, sleep_until};

use crate::engine::{LONGEST_WAIT, locked};
use crate::stop::StopToken;

#[derive(Debug)]
pub(super) struct RunLimit {
    pub(super) duration: Duration,
    deadline: Mutex<Instant>,
    /// A child of the job's token. A timeout cancels only the child, so that a job whose batch
    /// timed out can be rerun with a new one.
    token: Mutex<StopToken>,
}

impl RunLimit {
    pub(super) fn new(duration: Duration, parent: &StopToken) -> Self {
        let duration = duration.min(LONGEST_WAIT);
        Self {
            duration,
            deadline: Mutex::new(Instant::now() + duration),
            token: Mutex::new(parent.child()),
        }
    }

    pub(super) fn token(&self) -> StopToken {
        locked(&self.token).clone()
    }

    pub(super) fn replace_token(&self, parent: &StopToken) {
        *locked(&self.token) = parent.child();
    }

    pub(super) fn remaining(&self) -> Duration {
        *locked(&self.deadline) - Instant::now()
    }

    pub(super) fn overdue_by(&self) -> Duration {
        Instant::now() - *locked(&self.deadline)
    }

    pub(super) fn set_remaining(&self, remaining: Duration) {
        *locked(&self.deadline) = Instant::now() + remaining;
    }

    /// Waits for the deadline, which may be postponed in the meantime.
    pub(super) async fn reached(&self) {
        while !self.remaining().is_zero() {
            let deadline = *locked(&self.deadline);
            sleep_until(deadline).await;
        }
    }
}
