//! The time limit of an attempt, which a step can put off while it waits for its transaction.

use std::sync::Mutex;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::engine::locked;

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

    pub(super) async fn reached(&self) {
        while !self.left().is_zero() {
            sleep(self.left()).await;
        }
    }
}
