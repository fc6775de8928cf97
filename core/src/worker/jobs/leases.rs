//! Acts on the deadlines of all of a worker's jobs, from the store's background thread.
//!
//! The deadlines themselves are in each queue's state. This module has one loop for each kind,
//! so that a heartbeat waiting for the database can't delay a run limit or an expiry.

mod expiry;
mod heartbeat;

use std::sync::{Arc, Mutex};
use std::time::Instant;

use super::alarms::Alarms;
use super::slot_usage::SlotUsage;
use super::state::Alarm;
use super::tracker::{State, Tracker, Verdicts};
use crate::backoff::Backoff;
use crate::engine::{Engine, locked};
use crate::error::Result;
use crate::queue::Queue;
use crate::times::SECOND;
use crate::worker::Shared;

pub(crate) struct Leases<E: Engine> {
    pub(crate) shared: Arc<Shared<E>>,
    trackers: Mutex<Vec<Arc<Tracker<E>>>>,
    alarms: Arc<Alarms>,
    /// Only used to limit warnings. Each lease schedules its own retries.
    warnings: Mutex<Backoff>,
}

impl<E: Engine> Leases<E> {
    pub(crate) fn new(shared: &Arc<Shared<E>>) -> Arc<Self> {
        Arc::new(Self {
            shared: Arc::clone(shared),
            trackers: Mutex::default(),
            alarms: Arc::default(),
            warnings: Mutex::new(Backoff::new(SECOND, SECOND)),
        })
    }

    /// Creates a queue's tracker and starts watching its deadlines.
    pub(super) fn track(&self, queue: &Queue<E>, state: State) -> (Arc<Tracker<E>>, Verdicts) {
        let alarms = Arc::clone(&self.alarms);
        let (tracker, verdicts) = Tracker::new(&self.shared, queue, state, alarms);
        let mut trackers = locked(&self.trackers);
        // A drain creates a tracker for every claim, so forget those that are finished.
        trackers.retain(|old| Arc::strong_count(old) > 1 || !old.read(State::keys).is_empty());
        trackers.push(Arc::clone(&tracker));
        (tracker, verdicts)
    }

    /// Starts the loops. They run until the returned future is dropped, whether or not it is
    /// polled. It only resolves if the background thread fails.
    pub(crate) fn start(self: &Arc<Self>) -> impl Future<Output = Result<()>> + use<E> {
        let this = Arc::clone(self);
        self.shared.background.run(async move {
            let alarms = &this.alarms;
            tokio::join!(
                alarms.serve(Alarm::Heartbeat, || this.send_heartbeat()),
                alarms.serve(Alarm::RunLimit, || async { this.enforce_run_limits() }),
                alarms.serve(Alarm::Expiry, || this.expire_jobs()),
                alarms.serve(Alarm::StalledClaim, || this.renew_stalled_claims()),
            );
        })
    }

    fn enforce_run_limits(&self) -> Option<Instant> {
        let now = self.shared.now();
        self.trackers()
            .iter()
            .filter_map(|tracker| tracker.update(|state| state.enforce_run_limits(now)))
            .min()
    }

    /// Returns what the queue's claims have shown since the previous call, if it is being handled.
    pub(crate) fn take_slot_usage(&self, queue: &Queue<E>) -> Option<SlotUsage> {
        let trackers = self.trackers();
        let name = queue.shared_name();
        let tracker = trackers.iter().find(|t| t.queue.shared_name() == name)?;
        Some(std::mem::take(&mut locked(&tracker.slot_usage)))
    }

    pub(crate) fn count_claims(&self) -> usize {
        let trackers = self.trackers();
        trackers
            .iter()
            .map(|tracker| tracker.read(State::keys).len())
            .sum()
    }

    pub(super) fn trackers(&self) -> Vec<Arc<Tracker<E>>> {
        locked(&self.trackers).clone()
    }

    /// Returns the earliest deadline of one kind across all queues.
    fn earliest<T: Ord>(&self, deadline: impl Fn(&State) -> Option<T>) -> Option<T> {
        self.trackers()
            .iter()
            .filter_map(|tracker| tracker.read(&deadline))
            .min()
    }
}
