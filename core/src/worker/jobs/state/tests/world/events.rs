//! The events that can happen next in a [`World`].

use super::*;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Event {
    Step(Step),
    /// A handler can take any amount of time, so the worker must not depend on this.
    HandlerSucceeds(usize),
    /// The same goes for a write that may be blocked by a row lock.
    WriteReturns(Key),
    ShutdownAdvances,
    Disturbance(Disturbance),
}

/// Something that is certain to happen soon.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Step {
    Wake,
    Producer,
    ReleaseOrphans,
    Slot(usize),
    SendReleases,
    ReleasesReturn,
    CheckCancels,
    Heartbeat,
    BatchTimer,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Disturbance {
    /// Before the claim commits, or after, in which case its reply is lost.
    ClaimFails,
    HandlerFails(usize),
    CommitFails(usize),
    WriteFails(Key),
    ReleasesFailOrBlock,
    CancelHere(i64),
    CancelRunningElsewhere(i64),
    Pause,
    SetLimit,
    LeaseExpires(i64),
    JobExpires,
    TimePasses,
    HeartbeatFails,
    PrefetchTimer,
}

impl World {
    pub(crate) fn events(&self) -> Vec<Event> {
        if self.shutdown == Shutdown::Finished {
            return Vec::new();
        }
        let mut events = Vec::from_iter(self.steps().map(Event::Step));
        for (index, slot) in self.slots.iter().enumerate() {
            events.push(match slot {
                Slot::InHandler(_) => Event::HandlerSucceeds(index),
                _ => Event::Step(Step::Slot(index)),
            });
        }
        let writes = self.writes.keys().copied();
        events.extend(writes.map(Event::WriteReturns));
        events.push(Event::ShutdownAdvances);
        if self.disturbances_left > 0 {
            events.extend(self.disturbances().into_iter().map(Event::Disturbance));
        }
        events
    }

    fn steps(&self) -> impl Iterator<Item = Step> {
        let state = &self.state;
        let claim_loop = match state.next() {
            _ if self.producer != Producer::Idle => Some(Step::Producer),
            Next::Claim => Some(Step::Producer),
            Next::FindOrphans => Some(Step::ReleaseOrphans),
            // An idle producer asks the engine when the next job is due.
            Next::AwaitJobs if self.has_wake || self.has_ready_job() => Some(Step::Wake),
            Next::AwaitCapacityOrWake if self.has_wake => Some(Step::Wake),
            _ => None,
        };
        let steps = [
            claim_loop,
            (self.releases.is_empty() && !state.releases.is_empty()).then_some(Step::SendReleases),
            (!self.releases.is_empty()).then_some(Step::ReleasesReturn),
            state.is_cancel_check_due.then_some(Step::CheckCancels),
            self.is_heartbeat_due().then_some(Step::Heartbeat),
            (!state.filling.is_empty()).then_some(Step::BatchTimer),
        ];
        steps.into_iter().flatten()
    }

    fn disturbances(&self) -> Vec<Disturbance> {
        use Disturbance::*;

        let has_prefetch_timer = self.state.filling.is_empty() && self.state.next_timer().is_some();
        let general = [
            self.is_claim_in_flight().then_some(ClaimFails),
            (!self.releases.is_empty()).then_some(ReleasesFailOrBlock),
            (!self.is_paused).then_some(Pause),
            (!self.is_limited).then_some(SetLimit),
            self.rows.contains_key(&EXPIRING).then_some(JobExpires),
            Some(TimePasses),
            self.is_heartbeat_due().then_some(HeartbeatFails),
            has_prefetch_timer.then_some(PrefetchTimer),
        ];
        let mut all = Vec::from_iter(general.into_iter().flatten());
        for (index, slot) in self.slots.iter().enumerate() {
            match slot {
                Slot::InHandler(_) => all.push(HandlerFails(index)),
                Slot::Committing(_) => all.push(CommitFails(index)),
                Slot::Free | Slot::AtGate(_) => {}
            }
        }
        for &id in self.rows.keys() {
            all.extend([CancelHere(id), CancelRunningElsewhere(id)]);
        }
        all.extend(self.leased().map(|key| LeaseExpires(key.id)));
        all.extend(self.writes.keys().copied().map(WriteFails));
        all
    }

    pub(super) fn is_claim_in_flight(&self) -> bool {
        matches!(
            self.producer,
            Producer::Sent(_) | Producer::Committed { .. }
        )
    }

    fn is_heartbeat_due(&self) -> bool {
        self.heartbeat_alarm.is_some_and(|at| at <= self.now)
    }
}
