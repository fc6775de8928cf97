//! Timers that any thread can bring forward, and that the background thread waits on.

use std::sync::Mutex;
use std::time::Instant;

use tokio::sync::Notify;
use tokio::time::timeout_at;

use super::state::Alarm;
use crate::engine::locked;

/// One timer for each kind of [`Alarm`], shared by all queues of a worker.
///
/// A timer is never postponed or cleared, so finishing a job costs nothing here. When a timer
/// fires, its task looks at the real deadlines and sets it again.
#[derive(Debug, Default)]
pub(super) struct Alarms([Timer; 4]);

#[derive(Debug, Default)]
struct Timer {
    at: Mutex<Option<Instant>>,
    changed: Notify,
}

impl Alarms {
    /// Makes the alarm fire no later than `at`.
    pub(super) fn set(&self, alarm: Alarm, at: Instant) {
        let timer = &self.0[alarm as usize];
        let mut current = locked(&timer.at);
        if current.is_none_or(|current| at < current) {
            *current = Some(at);
            timer.changed.notify_one();
        }
    }

    /// Calls `check` whenever the alarm fires. It returns when it wants to be called next.
    pub(super) async fn serve<F>(&self, alarm: Alarm, check: impl Fn() -> F)
    where
        F: Future<Output = Option<Instant>>,
    {
        let timer = &self.0[alarm as usize];
        loop {
            let Some(at) = *locked(&timer.at) else {
                timer.changed.notified().await;
                continue;
            };
            let changed = timeout_at(at.into(), timer.changed.notified()).await;
            if changed.is_ok() {
                continue;
            }
            // Cleared before the check, so that a deadline added during the check isn't lost.
            *locked(&timer.at) = None;
            if let Some(next) = check().await {
                self.set(alarm, next);
            }
        }
    }
}
