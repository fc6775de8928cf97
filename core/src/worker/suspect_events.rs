//! Rerunning the events that were being handled during a crash.
//!
//! One of them may have caused it, so a worker's consumers follow the rules of
//! [`suspect_lock`](crate::store::suspect_lock) among themselves. Unlike a job's, a running attempt
//! can't be refunded, because its transaction has locked the stored count. So once a counted last
//! attempt has started, the others wait for it. If another event is running first, a last attempt starts
//! alongside it, but isn't counted.

use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use tokio::time::{Instant, timeout};

use crate::engine::{ClaimProof, LONGEST_WAIT, Stamp, locked};
use crate::store::suspect_lock::{Suspect, SuspectGuard, SuspectLock};

/// Bounds the wait behind a last attempt that has no `run_limit`, and so may hang forever.
const MAX_WAIT: Duration = Duration::from_secs(60);

/// How often to look whether the running events have used up their time slices.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// Decides which of a worker's events may be rerun together.
#[derive(Debug, Default)]
pub(crate) struct SuspectEvents {
    lock: Arc<SuspectLock>,
    /// When to stop waiting for the counted last attempt that is running. Its handler may have blocked its thread.
    overdue_at: Mutex<Weak<Instant>>,
}

/// Permission for one attempt.
#[derive(Default)]
pub(super) struct Admission {
    _guard: Option<SuspectGuard>,
    _overdue_at: Option<Arc<Instant>>,
    /// Whether a last attempt goes uncounted, because another suspect is running too.
    pub(super) spares_last_attempt: bool,
}

/// Waits until the event at `offset` may be attempted. `allowed` is the longest that its handler may run.
pub(super) async fn admit(
    SuspectEvents { lock, overdue_at }: &SuspectEvents,
    stream: &str,
    offset: i64,
    attempts_left: i64,
    allowed: Option<Duration>,
) -> Admission {
    let suspect = Suspect {
        queue: stream.into(),
        id: offset,
        proof: ClaimProof::new(0, Stamp::default()),
        has_spare_attempt: attempts_left > 1,
        is_refunded: Arc::default(),
        prefers_isolation: true,
        starved_since: None,
    };
    let uncounted = Suspect {
        has_spare_attempt: true,
        ..suspect.clone()
    };
    let allowed = allowed.unwrap_or(MAX_WAIT).min(LONGEST_WAIT);
    loop {
        let now = Instant::now();
        for (suspect, spares_last_attempt) in [(&suspect, false), (&uncounted, true)] {
            if let Some(guard) = lock.try_acquire(suspect, now) {
                let deadline = (!suspect.has_spare_attempt).then(|| Arc::new(now + allowed));
                if let Some(deadline) = &deadline {
                    *locked(overdue_at) = Arc::downgrade(deadline);
                }
                return Admission {
                    _guard: Some(guard),
                    _overdue_at: deadline,
                    spares_last_attempt,
                };
            }
        }
        if locked(overdue_at).upgrade().is_some_and(|at| now >= *at) {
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
