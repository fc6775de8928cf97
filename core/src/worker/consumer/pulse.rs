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

#[derive(Debug, Clone, Default)]
pub(crate) struct Pulse(Arc<Mutex<Deadlines>>);

/// Both are `None` without a limit.
#[derive(Debug, Default)]
struct Deadlines {
    /// For polling the consumer's task again, which other code on its thread can prevent too.
    poll: Option<Instant>,
    /// For the handler call that is running.
    call: Option<Instant>,
}

impl Pulse {
    /// Returns a check that other threads can call.
    pub(super) fn is_responsive(&self) -> impl Fn() -> bool + Send + Sync + use<> {
        let pulse = self.clone();
        move || {
            let Deadlines { poll, call } = *locked(&pulse.0);
            poll.into_iter().chain(call).all(|at| Instant::now() < at)
        }
    }

    /// Keeps postponing the deadline, which allows the task to be blocked for `allowed`. Never returns.
    pub(super) async fn beat(&self, allowed: Duration) {
        loop {
            locked(&self.0).poll = Some(Instant::now() + INTERVAL + allowed.min(LONGEST_WAIT));
            sleep(INTERVAL).await;
        }
    }

    /// Gives a handler call `allowed` in total, however late it starts to block. Keep the guard until it returns.
    pub(super) fn watch_call(&self, allowed: Duration) -> CallGuard<'_> {
        locked(&self.0).call = Some(Instant::now() + allowed.min(LONGEST_WAIT));
        CallGuard(self)
    }
}

pub(super) struct CallGuard<'p>(&'p Pulse);

impl Drop for CallGuard<'_> {
    fn drop(&mut self) {
        locked(&self.0.0).call = None;
    }
}
