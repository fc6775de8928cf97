//! The rules about time, and the faults that break them.

use std::time::Duration;

use alkstore::engine::ClaimId;
use alkstore::{Job, JobState};

use super::Fault;

/// The time and the fault of one operation.
#[derive(Debug, Clone, Copy)]
pub(super) struct Rules {
    pub(super) now: i64,
    /// The second by which leases are judged.
    pub(super) leases: i64,
    /// The time since the second `now` began.
    pub(super) subsec: Duration,
    pub(super) fault: Option<Fault>,
}

impl Rules {
    pub(super) fn breaks(self, fault: Fault) -> bool {
        self.fault == Some(fault)
    }

    pub(super) fn now_us(self) -> i64 {
        self.now
            .saturating_mul(1_000_000)
            .saturating_add(self.subsec.subsec_micros().into())
    }

    /// Returns the time in `seconds`, or the greatest one.
    pub(super) fn after(self, seconds: i64) -> i64 {
        match self.fault {
            Some(Fault::OverflowWraps) => self.now.wrapping_add(seconds),
            _ => self.now.saturating_add(seconds),
        }
    }

    pub(super) fn is_ready(self, job: &Job) -> bool {
        match self.fault {
            Some(Fault::ClaimTakesUnready) => true,
            Some(Fault::ReadyExclusive) => job.run_at < self.now,
            Some(Fault::ReadyByClockAlone) => job.run_at <= self.now,
            // A job that was ready at its enqueue stays ready after the clock is set back.
            _ => {
                let from_the_start = job.run_at <= job.created_at && job.last_error.is_none();
                job.run_at <= self.now || from_the_start
            }
        }
    }

    pub(super) fn has_expired(self, job: &Job) -> bool {
        job.expires_at.is_some_and(|expiry| match self.fault {
            Some(Fault::ExpiryExclusive) => expiry < self.now,
            _ => expiry <= self.now,
        })
    }

    /// Returns `true` if the job has a lapsed claim. A claim still holds in the second of its
    /// deadline.
    pub(super) fn claim_lapsed(self, job: &Job) -> bool {
        job.claim_expires_at
            .is_some_and(|deadline| match self.fault {
                Some(Fault::ClaimLapsesEarly) => deadline <= self.now,
                Some(Fault::ClaimLapsesLate) => deadline < self.now.saturating_sub(1),
                _ => deadline < self.leases,
            })
    }

    pub(super) fn lock_lapsed(self, deadline: i64) -> bool {
        match self.fault {
            Some(Fault::LockLapsesEarly) => deadline <= self.now,
            Some(Fault::LockLapsesLate) => deadline < self.now.saturating_sub(1),
            _ => deadline < self.leases,
        }
    }

    /// Returns `true` if this claim holds the job.
    pub(super) fn holds(self, job: &Job, claim: &ClaimId<'_>) -> bool {
        job.queue == claim.queue
            && job.state == JobState::Processing
            && (job.claims == claim.claims || self.breaks(Fault::StaleHandleActs))
            && (!self.claim_lapsed(job) || self.breaks(Fault::LapsedHandleActs))
    }

    pub(super) fn is_due(self, boundary: i64) -> bool {
        match self.fault {
            Some(Fault::SnapshotExclusive) => boundary < self.now,
            _ => boundary <= self.now,
        }
    }

    /// Returns the number, or with this fault its low 32 bits.
    pub(super) fn narrowed(self, fault: Fault, number: i64) -> i64 {
        if self.breaks(fault) {
            number & 0xffff_ffff
        } else {
            number
        }
    }

    /// Returns the payload to store: the same bytes.
    pub(super) fn payload(self, payload: &[u8]) -> Vec<u8> {
        match self.fault {
            Some(Fault::PayloadReencoded) => reencoded(payload),
            Some(Fault::PayloadTruncated) => payload[..payload.len().min(65_535)].to_vec(),
            _ => payload.to_vec(),
        }
    }
}

/// Decodes and encodes a payload, like a database with a JSON type.
fn reencoded(payload: &[u8]) -> Vec<u8> {
    let value = serde_json::from_slice::<serde_json::Value>(payload);
    value.map_or_else(|_| payload.to_vec(), |value| value.to_string().into_bytes())
}

/// Replaces four-byte characters, like a column in MySQL's `utf8mb3`.
pub(super) fn without_wide_characters(text: &str) -> String {
    text.replace(|character: char| character.len_utf8() == 4, "?")
}
