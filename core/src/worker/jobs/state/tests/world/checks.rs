//! The invariants that must hold in every reachable [`World`].

use super::*;

impl World {
    pub(crate) fn check(&self, events: &[Event]) {
        if self.shutdown == Shutdown::Finished {
            return;
        }
        self.check_ownership();
        self.check_slots();
        self.check_leases();
        self.check_producer_is_woken(events);
        if !events.iter().any(|event| matches!(event, Event::Step(_))) {
            self.check_at_rest();
        }
    }

    pub(super) fn check_start(&self, key: Key) {
        assert_eq!(self.shutdown, Shutdown::NotBegun, "start during shutdown");
        assert!(!self.cancelled_here.contains(&key.id), "start after cancel");
        assert!(!self.held[&key].must_not_start, "start after revocation");
    }

    /// Each claimed job is in exactly one place until it ends, so it ends exactly once.
    fn check_ownership(&self) {
        let state = &self.state;
        let mut owned = self.releases.clone();
        owned.extend(&state.arrived);
        let prefetched = state.waiting.iter().chain(&state.filling);
        owned.extend(prefetched.map(|(key, _)| key));
        owned.extend(state.releases.iter().map(|release| release.job));
        owned.extend(self.writes.keys());
        for slot in &self.slots {
            match slot {
                Slot::Free => {}
                Slot::AtGate(jobs) | Slot::InHandler(jobs) => owned.extend(jobs),
                Slot::Committing(key) => owned.push(*key),
            }
        }
        owned.sort();
        assert!(owned.iter().eq(self.held.keys()), "owners: {owned:?}");
        assert_eq!(owned, state.keys());
        assert!(state.expiring.iter().all(|(_, key)| state.holds(*key)));

        let acks = self.writes.values().filter(|deletes| **deletes).count();
        assert_eq!(state.has_acks(), acks > 0);
        assert_eq!(
            state.has_only_acks(),
            acks == owned.len() && self.slots.is_empty()
        );
        assert_eq!(state.is_claim_in_flight(), self.is_claim_in_flight());
    }

    fn check_slots(&self) {
        let state = &self.state;
        assert_eq!(state.slot_tasks, self.slots.len());
        assert!(state.slot_tasks <= SLOTS, "too many slots");
        let is_busy = |slot: &&Slot| matches!(slot, Slot::AtGate(_) | Slot::InHandler(_));
        let busy = self.slots.iter().filter(is_busy).count();
        assert_eq!(state.busy_slots.len(), busy, "a slot has leaked");
        assert!(busy <= state.capacity.slots, "too many handlers");
        if self.scenario.has_last_attempts {
            assert!(busy + state.waiting.len() <= SLOTS, "a last attempt waits");
        }
        if self.shutdown == Shutdown::Grace {
            let unstarted = state.arrived.len() + state.filling.len() + state.waiting.len();
            assert_eq!(unstarted, 0, "shutdown keeps an unstarted job");
        }
    }

    fn check_leases(&self) {
        let renewed = self.state.jobs_to_renew(TICK, self.now);
        for (key, held) in &self.held {
            let has_overrun = held.started_at.is_some_and(|at| at + TICK <= self.now);
            assert_eq!(renewed.contains(key), !held.has_lost_lease && !has_overrun);
            assert_eq!(self.state.has_lease(*key), !held.has_lost_lease);
            if held.started_at.is_some() {
                assert_eq!(held.is_interrupted, held.must_be_interrupted);
            }
        }
        if !renewed.is_empty() {
            let (due_at, _) = self.state.next_heartbeat(self.now).expect("a heartbeat");
            let alarm = self.heartbeat_alarm.expect("an alarm for the heartbeat");
            assert!(alarm <= due_at, "the heartbeat would be late");
        }
    }

    /// No reply or timer announces these steps, so the state has to ask for the producer.
    fn check_producer_is_woken(&self, events: &[Event]) {
        use Step::{CheckCancels, ReleaseOrphans, SendReleases};

        let has_work = events.iter().any(|event| match event {
            Event::Step(Step::Producer) => self.producer == Producer::Idle,
            Event::Step(ReleaseOrphans | SendReleases | CheckCancels) => true,
            _ => false,
        });
        if has_work || self.shutdown == Shutdown::Grace {
            assert!(self.state.needs_producer(), "the producer sleeps on work");
        }
    }

    /// The worker is only waiting for handlers and blocked writes, so nothing else may be undone.
    fn check_at_rest(&self) {
        let state = &self.state;
        assert!(self.leased().all(|key| state.holds(key)), "a stranded job");
        for (key, held) in &self.held {
            if held.started_at.is_some() && self.cancelled_elsewhere.contains(&key.id) {
                assert!(held.is_interrupted, "a cancel went unnoticed");
            }
        }
        if self.shutdown == Shutdown::Grace {
            assert_eq!(state.next(), Next::Stop);
        } else {
            assert!(!state.needs_producer(), "the producer is woken for nothing");
            let has_work = self.has_ready_job() || !state.waiting.is_empty();
            let slots = state.capacity.slots;
            assert!(!has_work || self.slots.len() == slots, "an idle slot");
        }
        if self.slots.is_empty() && self.writes.is_empty() {
            assert!(self.held.is_empty(), "a job never ends");
        }
    }
}
