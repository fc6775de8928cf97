//! The time limit of an attempt, which a step can put off while it waits for its transaction.

use std::sync::Mutex;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

use crate::engine::locked;

/// Interval at which a wait puts off the limit.
const BIT: Duration = Duration::from_millis(100);
/// Time for which another task may block the thread of a wait, before the heartbeats take that for its handler.
const BLOCKED: Duration = Duration::from_secs(30);

#[derive(Debug)]
pub(super) struct RunLimit {
    pub(super) time: Duration,
    /// The time that was left at an instant.
    left: Mutex<(Duration, Instant)>,
}

impl RunLimit {
    pub(super) fn new(time: Duration) -> Self {
        let left = Mutex::new((time, Instant::now()));
        Self { time, left }
    }

    pub(super) fn set_left(&self, left: Duration) {
        *locked(&self.left) = (left, Instant::now());
    }

    pub(super) fn left(&self) -> Duration {
        let (left, at) = *locked(&self.left);
        left.saturating_sub(at.elapsed())
    }

    /// Waits without using time. The limit is put off bit by bit, so that it goes on if the wait is no longer polled.
    pub(super) async fn put_off<T>(
        &self,
        mut wait: impl Future<Output = T> + Unpin,
        tell_heartbeats: impl Fn(Duration),
    ) -> T {
        let before = Restore {
            limit: self,
            left: self.left(),
            tell_heartbeats,
        };
        loop {
            self.set_left(before.left.saturating_add(2 * BIT));
            (before.tell_heartbeats)(before.left.saturating_add(BLOCKED));
            if let Ok(result) = timeout(BIT, &mut wait).await {
                self.set_left(before.left);
                return result;
            }
        }
    }

    pub(super) async fn reached(&self) {
        while !self.left().is_zero() {
            sleep(self.left()).await;
        }
    }
}

/// Takes back the time that a wait has added in advance.
struct Restore<'l, F: Fn(Duration)> {
    limit: &'l RunLimit,
    left: Duration,
    tell_heartbeats: F,
}

impl<F: Fn(Duration)> Drop for Restore<'_, F> {
    fn drop(&mut self) {
        let left = self.left.min(self.limit.left());
        self.limit.set_left(left);
        (self.tell_heartbeats)(left);
    }
}
