//! Noticing that a consumer's thread has been blocked beyond its `run_limit`.
//!
//! A handler that blocks its thread can't be dropped when it times out, and it may also block other
//! consumers. As with a job, we then stop renewing their transactions and locks, so that another
//! instance takes over.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use tokio::time::sleep;

use crate::engine::{LONGEST_WAIT, locked};
use crate::times::SECOND;

/// Much shorter than the lease that has to expire afterwards.
const INTERVAL: Duration = SECOND;

/// The time by which the consumer's task must be polled again, if there is a limit.
#[derive(Debug, Clone, Default)]
pub(crate) struct Pulse(Arc<Mutex<Option<Instant>>>);

impl Pulse {
    /// Returns a check that other threads can call.
    pub(super) fn is_responsive(&self) -> impl Fn() -> bool + Send + Sync + use<> {
        let pulse = self.clone();
        move || locked(&pulse.0).is_none_or(|deadline| Instant::now() < deadline)
    }

    /// Keeps postponing the deadline, which allows the task to be blocked for `allowed`. Never returns.
    pub(super) async fn beat(&self, allowed: Duration) {
        loop {
            *locked(&self.0) = Some(Instant::now() + INTERVAL + allowed.min(LONGEST_WAIT));
            sleep(INTERVAL).await;
        }
    }
}
