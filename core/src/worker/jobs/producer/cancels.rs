//! Noticing `cancel_running` calls from other processes.
//!
//! Such a call sends a notification that doesn't name the job, so we ask the database which of our
//! jobs are gone. A plain `cancel` sends nothing; the gate or the next heartbeat finds that one.
//! Cancels through our own store reach the [`Tracker`] directly.

use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::sleep;

use super::wakes;
use crate::engine::deaths::NOTICES;
use crate::engine::{Engine, Topic};
use crate::error::Error;
use crate::name;
use crate::worker::jobs::reads;
use crate::worker::jobs::state::Revoked;
use crate::worker::jobs::tracker::{State, Tracker};

/// After a check we pause in proportion to the jobs that it read, and merge the notifications that
/// arrive meanwhile. A stream of cancels then costs about the same however many jobs are running.
const PAUSE_PER_JOB: Duration = Duration::from_millis(1);

/// Bounds how long that pause can delay an interrupt.
const MAX_PAUSE: Duration = Duration::from_secs(1);

/// Forwards notifications to the state until the store is closed.
pub(super) async fn listen<E: Engine>(tracker: &Tracker<E>, subscribed: &Notify) -> Error {
    let channel = name::cancellations(tracker.queue.shared_name());
    let mut receiver = match wakes::subscribe(tracker, Topic::channel(&channel)).await {
        Ok(receiver) => receiver,
        Err(error) => return error,
    };
    // If subscribing was slow, we have claimed jobs already and may have missed their cancels.
    tracker.update(State::cancel_notified);
    subscribed.notify_one();
    let is_notice_queue = tracker.queue.shared_name().ends_with(NOTICES);
    loop {
        // Reconnecting after a failover wakes this receiver too.
        if is_notice_queue && tracker.shared.may_lack_death_notices(None) {
            tracker.shared.restore_death_notices().await;
        }
        if receiver.recv().await.is_none() {
            return Error::Closed;
        }
        tracker.update(State::cancel_notified);
    }
}

/// Never returns.
pub(super) async fn check_when_notified<E: Engine>(tracker: &Tracker<E>) {
    loop {
        let keys = tracker.wait_for(State::take_cancel_check).await;
        if keys.is_empty() {
            continue;
        }
        let gone = reads::gone(tracker, &keys).await;
        let now = tracker.shared.now();
        tracker.update(|state| {
            for &key in &keys {
                match &gone {
                    Some(gone) if gone.contains(&key.id) => state.revoke(key, Revoked::Lost),
                    Some(_) => {}
                    // The read failed or the engine lacks it. A heartbeat finds out too.
                    None => state.renew_now(key, now),
                }
            }
        });
        let jobs = u32::try_from(keys.len()).unwrap_or(u32::MAX);
        sleep(MAX_PAUSE.min(PAUSE_PER_JOB * jobs)).await;
    }
}
