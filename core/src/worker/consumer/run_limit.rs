//! A consumer's `run_limit`.
//!
//! A handler that blocks its thread can't be dropped when it times out. As with a job, we then stop
//! renewing its transaction or lock, so that another instance takes over.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use tokio::time::timeout;

use crate::engine::{LONGEST_WAIT, locked};
use crate::worker::{Failure, Outcome};

/// When to give up on the handler call that is running, if it has a limit.
#[derive(Debug, Clone, Default)]
pub(crate) struct Deadline(Arc<Mutex<Option<Instant>>>);

impl Deadline {
    /// Returns a check that other threads can call. It is `false` while a call is overdue.
    pub(super) fn is_kept(&self) -> impl Fn() -> bool + Send + Sync + use<> {
        let deadline = self.clone();
        move || locked(&deadline.0).is_none_or(|at| Instant::now() < at)
    }

    /// Runs a handler call. It is overdue `abort_after` past its limit.
    pub(super) async fn enforce(
        &self,
        limit: Duration,
        abort_after: Duration,
        call: impl Future<Output = Result<Outcome, Failure>>,
    ) -> Result<Outcome, Failure> {
        let allowed = limit.saturating_add(abort_after).min(LONGEST_WAIT);
        *locked(&self.0) = Some(Instant::now() + allowed);
        let _clear = Clear(self);
        let result = timeout(limit, call).await;
        result.map_err(|_| format!("timed out after {limit:?}"))?
    }
}

struct Clear<'d>(&'d Deadline);

impl Drop for Clear<'_> {
    fn drop(&mut self) {
        *locked(&self.0.0) = None;
    }
}
