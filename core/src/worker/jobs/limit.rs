//! The time limit of an attempt. It stands still while a step waits for the turn of its transaction, which `handle_tx` has before
//! its limit begins.

use std::sync::Mutex;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::engine::locked;

#[derive(Debug)]
pub(super) struct RunLimit {
    pub(super) time: Duration,
    used: Mutex<Used>,
}

#[derive(Debug, Default)]
struct Used {
    before: Duration,
    /// `None` while the limit stands still.
    since: Option<Instant>,
}

impl RunLimit {
    pub(super) fn new(time: Duration) -> Self {
        let used = Mutex::default();
        Self { time, used }
    }

    /// Begins with all of the time.
    pub(super) fn start(&self) {
        *locked(&self.used) = Used::default();
        self.resume();
    }

    pub(super) fn pause(&self) {
        let used = &mut *locked(&self.used);
        used.before += used.since.take().map_or(Duration::ZERO, |at| at.elapsed());
    }

    pub(super) fn resume(&self) {
        locked(&self.used).since = Some(Instant::now());
    }

    pub(super) fn left(&self) -> Duration {
        let used = locked(&self.used);
        let running = used.since.map_or(Duration::ZERO, |at| at.elapsed());
        self.time.saturating_sub(used.before + running)
    }

    pub(super) async fn reached(&self) {
        while !self.left().is_zero() {
            sleep(self.left()).await;
        }
    }
}
