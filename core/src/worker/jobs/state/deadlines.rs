//! Events of the background thread: heartbeats, run limits, job expiry and stalled claims.

use std::time::{Duration, Instant};

use super::{Action, Claim, Key, Lease, Renewal, Revoked, State};

/// A claim that hasn't been polled for this long is stalled. The shortest lease is one second, so
/// there is still time to find the claim's jobs and renew them.
pub(crate) const STALLED_AFTER: Duration = Duration::from_millis(250);

/// The kinds of deadline that the background thread watches.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Alarm {
    Heartbeat,
    RunLimit,
    Expiry,
    StalledClaim,
}

/// When a job expires. A claim reports the database's clock only to the second, so the local time
/// of the expiry is known only as a range.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct Expiry {
    /// Unix time on the database's clock.
    pub(crate) second: i64,
    pub(crate) earliest: Instant,
    pub(crate) latest: Instant,
}

impl<J: Clone> State<J> {
    pub(crate) fn has_lease(&self, key: Key) -> bool {
        let entry = self.jobs.get(&key);
        entry.is_some_and(|entry| entry.lease.is_some())
    }

    /// Returns whether the job is still ours, and heartbeats renew its lease.
    pub(crate) fn keeps_lease(&self, key: Key, now: Instant) -> bool {
        let lease = self.jobs.get(&key).and_then(|entry| entry.lease.as_ref());
        lease.is_some_and(|lease| !lease.is_abandoned(now))
            && self.revoked(key) != Some(Revoked::Lost)
    }

    fn lease_mut(&mut self, key: Key) -> Option<&mut Lease> {
        self.jobs.get_mut(&key)?.lease.as_mut()
    }

    /// Returns the leases that should be kept alive.
    fn leases(&self, now: Instant) -> impl Iterator<Item = (Key, &Lease)> {
        self.jobs
            .iter()
            .filter_map(|(key, entry)| Some((*key, entry.lease.as_ref()?)))
            .filter(move |(_, lease)| !lease.is_abandoned(now))
    }

    /// Returns when the next heartbeat is due, and for which lease duration.
    pub(crate) fn next_heartbeat(&self, now: Instant) -> Option<(Instant, Duration)> {
        self.leases(now)
            .map(|(_, lease)| (lease.renew_at, lease.duration))
            .min()
    }

    pub(crate) fn first_lease_expiry(&self, now: Instant) -> Option<Instant> {
        self.leases(now).map(|(_, lease)| lease.expires_at).min()
    }

    /// Returns all jobs with this lease duration, due or not, so that they share one heartbeat.
    pub(crate) fn jobs_to_renew(&self, duration: Duration, now: Instant) -> Vec<Key> {
        self.leases(now)
            .filter(|(_, lease)| lease.duration == duration)
            .map(|(key, _)| key)
            .collect()
    }

    /// If the lease is lost, returns the job and the time until which it was leased.
    pub(crate) fn heartbeat_returned(
        &mut self,
        key: Key,
        renewal: Renewal,
        sent_at: Instant,
        now: Instant,
    ) -> Option<(J, Instant)> {
        let entry = self.jobs.get_mut(&key)?;
        let lost = entry
            .lease
            .take_if(|lease| !lease.apply(renewal, sent_at, now))?;
        let job = entry.job.clone();
        self.revoke(key, Revoked::Lost);
        Some((job, lost.expires_at))
    }

    /// Brings a job's next heartbeat forward, to find out whether its claim still holds.
    pub(crate) fn renew_now(&mut self, key: Key, now: Instant) {
        if let Some(lease) = self.lease_mut(key) {
            lease.renew_at = lease.renew_at.min(now);
            lease.doubted_at = Some(now);
            self.actions.push(Action::SetAlarm(Alarm::Heartbeat, now));
        }
    }

    /// A workflow step was saved. Steps lock the job's row, so heartbeats may keep skipping it;
    /// the engine makes up for that by leaving at least half of the lease after each step.
    pub(crate) fn step_saved(&mut self, key: Key, sent_at: Instant) {
        if let Some(lease) = self.lease_mut(key) {
            lease.expires_at = lease.expires_at.max(sent_at + lease.duration / 2);
        }
    }

    /// Sets or moves the run limit of a handler call, or clears it when the call has ended.
    pub(crate) fn set_run_limit(&mut self, key: Key, at: Option<Instant>, abort_after: Duration) {
        let Some(lease) = self.lease_mut(key) else {
            return;
        };
        lease.time_out_at = at;
        lease.abandon_at = at.map(|at| at + abort_after);
        // If the lease had been abandoned, the background thread has no alarm for it any more.
        let heartbeat = Action::SetAlarm(Alarm::Heartbeat, lease.renew_at);
        self.actions.push(heartbeat);
        let run_limit = at.map(|at| Action::SetAlarm(Alarm::RunLimit, at));
        self.actions.extend(run_limit);
    }

    /// Times out the handlers that have reached their run limit, and returns the next limit.
    pub(crate) fn enforce_run_limits(&mut self, now: Instant) -> Option<Instant> {
        let remaining = self.jobs.values_mut().filter_map(|entry| {
            let limit = &mut entry.lease.as_mut()?.time_out_at;
            if limit.take_if(|at| *at <= now).is_some() {
                self.actions.push(Action::TimeOut(entry.job.clone()));
            }
            *limit
        });
        remaining.min()
    }

    /// Returns the second on the database's clock at which the next job expires.
    pub(crate) fn next_expiry(&self) -> Option<i64> {
        self.expiring.first().map(|(second, _)| *second)
    }

    /// The database's clock has reached this second.
    pub(crate) fn database_time_reached(&mut self, second: i64) {
        while self.next_expiry().is_some_and(|at| at <= second)
            && let Some((_, key)) = self.expiring.pop_first()
        {
            self.revoke(key, Revoked::Expired);
        }
    }

    /// The database's clock can't be read. Revokes the jobs that must have expired by now.
    pub(crate) fn database_time_unknown(&mut self, now: Instant) {
        let expiries = self.jobs.values().filter_map(|entry| entry.expiry);
        let passed = expiries.filter(|expiry| expiry.latest <= now);
        if let Some(second) = passed.map(|expiry| expiry.second).max() {
            self.database_time_reached(second);
        }
    }

    /// The producer has polled the claim in flight, so its runtime isn't blocked.
    pub(crate) fn claim_polled(&mut self, now: Instant) {
        if let Claim::InFlight(claim) = &mut self.claim {
            claim.polled_at = now;
            let alarm = Action::SetAlarm(Alarm::StalledClaim, now + STALLED_AFTER);
            self.actions.push(alarm);
        }
    }

    /// Returns the time from which the claim in flight counts as stalled.
    pub(crate) fn claim_stalls_at(&self) -> Option<Instant> {
        match &self.claim {
            Claim::InFlight(claim) => Some(claim.polled_at + STALLED_AFTER),
            Claim::Idle | Claim::Unknown => None,
        }
    }
}
