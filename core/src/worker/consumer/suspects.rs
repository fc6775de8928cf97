//! Rerunning the events that were being handled during a crash.
//!
//! One of them may have caused it, so a worker's consumers follow the rules of
//! [`suspect_lock`](crate::store::suspect_lock) among themselves. Unlike a job's, a running attempt
//! can't be refunded, because its transaction has locked the stored count. So a last attempt that has
//! started runs alone. A last attempt that would have to wait joins the running event
//! instead, and isn't counted.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, timeout};

use crate::store::suspect_lock::{Suspect, SuspectGuard, SuspectLock};

/// Bounds the wait behind a last attempt that has no `run_limit`, and so may hang forever.
const MAX_WAIT: Duration = Duration::from_secs(60);

/// How often to look whether the running events have used up their time slices.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// Decides which of a worker's events may be rerun together.
#[derive(Debug, Default)]
pub(crate) struct SuspectEvents {
    lock: Arc<SuspectLock>,
    /// Cloned by each running last attempt that has no `run_limit`.
    unlimited: Arc<()>,
}

/// Permission for one attempt.
#[derive(Default)]
pub(super) struct Admission {
    _guard: Option<SuspectGuard>,
    _unlimited: Option<Arc<()>>,
    /// Whether a last attempt goes uncounted, because another suspect is running too.
    pub(super) spares_last_attempt: bool,
}

/// Waits until the event at `offset` may be attempted.
pub(super) async fn admit(
    SuspectEvents { lock, unlimited }: &SuspectEvents,
    stream: &str,
    offset: i64,
    attempts_left: i64,
    has_run_limit: bool,
) -> Admission {
    let suspect = Suspect {
        queue: stream.into(),
        id: offset,
        claims: 0,
        has_spare_attempt: attempts_left > 1,
        is_refunded: Arc::default(),
        prefers_isolation: true,
        starved_since: None,
    };
    let uncounted = Suspect {
        has_spare_attempt: true,
        ..suspect.clone()
    };
    let deadline = Instant::now() + MAX_WAIT;
    loop {
        let now = Instant::now();
        for (suspect, spares_last_attempt) in [(&suspect, false), (&uncounted, true)] {
            if let Some(guard) = lock.try_acquire(suspect, now) {
                let _guard = Some(guard);
                return Admission {
                    _guard,
                    _unlimited: (!has_run_limit && !suspect.has_spare_attempt)
                        .then(|| Arc::clone(unlimited)),
                    spares_last_attempt,
                };
            }
        }
        if now >= deadline && Arc::strong_count(unlimited) > 1 {
            return Admission {
                spares_last_attempt: true,
                ..Admission::default()
            };
        }
        timeout(CHECK_INTERVAL, lock.available_for(&suspect))
            .await
            .ok();
    }
}
