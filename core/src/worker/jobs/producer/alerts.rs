//! Keeping slow or failing jobs from piling up on one worker.
//!
//! While idle workers [stand by](super::standby), one of them gets most jobs. That is only harmless if it
//! finishes them quickly: a broken host would use up their attempts, and a slow one would run out of cores.
//! The others can't detect this, because their own jobs may be fine. So a worker whose jobs are slow or fail
//! sends a notification, the *alert*, and all workers then race for every job until the alerts stop.
//!
//! Alerts are only hints. A lost one is soon repeated, and a spurious one only costs claims.

use std::time::Duration;

use tokio::time::{Instant, timeout};

use super::standby::MAX_PAUSE;
use crate::engine::{Engine, Scope, Topic};
use crate::error::Result;
use crate::name;
use crate::wake::WakeReceiver;
use crate::worker::catch_engine_panic;
use crate::worker::jobs::state::Next;
use crate::worker::jobs::tracker::{State, Tracker};

/// The shortest time between a worker's alerts.
const REPEAT_AFTER: Duration = Duration::from_secs(2);
/// How long an alert suppresses pauses. Its sender now gets fewer jobs, so it may take a while to
/// notice the problem again.
const LASTS_FOR: Duration = Duration::from_secs(10);
/// A busy period this long isn't explained by a scheduling delay.
const LOADED_AFTER: Duration = Duration::from_millis(100);

#[derive(Debug, Default)]
pub(super) struct AlertSender {
    /// The start of the current busy period, which ends when a claim returns and all earlier jobs have finished.
    busy_since: Option<Instant>,
    claimed_at: Option<Instant>,
    /// Whether the last two claims were close together. If wakes are rare, other workers' pauses
    /// end before the next one.
    others_may_pause: bool,
    is_needed: bool,
    sent_at: Option<Instant>,
}

impl AlertSender {
    /// `is_busy` says whether jobs from earlier claims are still running or waiting to start.
    pub(super) fn record_claim<E: Engine>(
        &mut self,
        tracker: &Tracker<E>,
        started_at: Instant,
        is_busy: bool,
        has_jobs: bool,
    ) {
        if !is_busy {
            self.busy_since = has_jobs.then(Instant::now);
        }
        // This detects a slow job before it ends, and many quick jobs that overlap.
        let is_loaded = (self.busy_since).is_some_and(|since| started_at >= since + LOADED_AFTER);
        let recent = &tracker.recent_attempts;
        let had_trouble = recent.take_failure() || (has_jobs && recent.are_slow());
        let previous = self.claimed_at.replace(started_at);
        self.others_may_pause = previous.is_some_and(|at| started_at < at + MAX_PAUSE);
        self.is_needed |= is_loaded || had_trouble;
    }

    pub(super) async fn send_if_due<E: Engine>(&mut self, tracker: &Tracker<E>) {
        // During a backlog no claim comes back empty, so nobody stands by.
        if !self.is_needed || !self.others_may_pause || tracker.read(State::next) != Next::AwaitJobs
        {
            return;
        }
        self.is_needed = false;
        let now = Instant::now();
        if self.sent_at.is_some_and(|at| now < at + REPEAT_AFTER) {
            return;
        }
        self.sent_at = Some(now);
        let channel = name::alerts(tracker.queue.shared_name());
        let send = catch_engine_panic(async {
            let engine = tracker.queue.engine_if_open()?;
            (engine.send_notify(Scope::AutoCommit, &channel, b"null")).await
        });
        // No job is claimed meanwhile, so this must not take longer than a pause.
        timeout(MAX_PAUSE, send).await.ok();
    }
}

#[derive(Debug, Default)]
pub(super) struct AlertReceiver {
    receiver: Option<WakeReceiver>,
    alert_until: Option<Instant>,
}

impl AlertReceiver {
    pub(super) async fn subscribe<E: Engine>(&mut self, tracker: &Tracker<E>) -> Result<()> {
        if self.receiver.is_none() {
            let channel = name::alerts(tracker.queue.shared_name());
            let engine = tracker.queue.engine_if_open()?;
            self.receiver = Some(engine.listen(Topic::channel(&channel)).await?);
            // We may have just missed an alert.
            self.alert_until = Some(Instant::now() + REPEAT_AFTER);
        }
        Ok(())
    }

    /// Returns as soon as an alert is in effect, or if alerts can't be received. Cancel safe.
    pub(super) async fn alerted(&mut self) {
        let Some(receiver) = &mut self.receiver else {
            return;
        };
        if self.alert_until.is_none_or(|end| Instant::now() >= end) {
            receiver.recv().await;
        } else if matches!(receiver.try_recv(), Ok(None)) {
            return;
        }
        self.alert_until = Some(Instant::now() + LASTS_FOR);
    }
}
