//! Recognizing claims and events that a failover has lost.
//!
//! An asynchronous standby can lack the last commits, so claim counts and offsets are used again after it is promoted.
//! A *stamp* says which server issued one. See `docs/decisions/lost-commits.md`.
//!
//! # Packed claims
//!
//! [`ClaimId`] is exhaustive, so it can't get a field for the stamp. If [`Backend::checks_claim_stamps`] returns
//! `true`, the store packs the stamp into [`ClaimId::claims`] instead:
//!
//! | Bits | Contents |
//! |---|---|
//! | 63 | Always 1, so a packed value is negative. A non-negative value is a plain count. |
//! | 49 to 62 | The number of the workflow step that was completed last, or 0. |
//! | 0 to 48 | The stamp XOR the claim count. |
//!
//! # What an engine must check
//!
//! - A packed claim only holds if its low 49 bits match the stamp and count in the job's row. Never store the
//!   packed value.
//! - Ignore the step's number on the server that made the claim. On any other server, the claim only holds if that
//!   step is stored and has ended.
//! - A join's value may describe lost commits too. So if another server made the claim, and the join is saved
//!   outside a transaction, act as if it had no value. If the result is `SavedStep::Joined`, the worker tries again
//!   in a transaction.
//! - Refuse another server's claim for a continuation or a pivot's start, unless all the workflow's children have
//!   succeeded. The worker then releases the job.

use super::{Backend, ClaimId, Job, StreamEvent};

/// Identifies the server that made a claim or assigned an event's offset. Only engines whose database can lose commits
/// while the store is open need it. See [`Backend::checks_claim_stamps`].
///
/// The value is below 2⁴⁹, and 0 means that there is no stamp. All stamps compare equal, so that they don't affect
/// comparisons of jobs or events.
///
/// ```
/// let mut job = alkstore::Job::new(7, "mail", Vec::new());
/// job.stamp = alkstore::engine::Stamp(42);
/// assert_eq!(job, alkstore::Job::new(7, "mail", Vec::new()));
/// ```
#[derive(Debug, Clone, Copy, Default, Eq)]
pub struct Stamp(pub i64);

impl Stamp {
    /// The width of a stamp, and of the lowest field in a packed claim.
    #[doc(hidden)]
    pub const BITS: u32 = 49;
    /// The width of the step's number in a packed claim.
    #[doc(hidden)]
    pub const STEP_BITS: u32 = 14;
}

impl PartialEq for Stamp {
    fn eq(&self, _other: &Self) -> bool {
        true
    }
}

/// An event that a reader has seen. It is *lost* if its offset is beyond the stream's last one, or
/// now belongs to an event with another stamp. A trimmed event isn't lost.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct EventId {
    /// The event's offset.
    pub offset: i64,
    /// The value of its [`Stamp`].
    pub stamp: i64,
}

impl EventId {
    pub(crate) fn of(event: &StreamEvent) -> Self {
        Self {
            offset: event.offset,
            stamp: event.stamp.0,
        }
    }

    pub(crate) fn unstamped(offset: i64) -> Self {
        Self { offset, stamp: 0 }
    }

    pub(crate) fn is_stamped(self) -> bool {
        self.stamp != 0
    }
}

/// What a write presents as its [`ClaimId::claims`]: a plain count, or a [packed claim](self#packed-claims).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct ClaimProof(i64);

impl ClaimProof {
    #[inline]
    pub(crate) fn new(count: i64, Stamp(stamp): Stamp) -> Self {
        // Only an import can produce a count that doesn't fit.
        if stamp == 0 || (stamp | count) >> Stamp::BITS != 0 {
            return Self(count);
        }
        Self(i64::MIN | (stamp ^ count))
    }

    #[inline]
    pub(crate) fn of(job: &Job) -> Self {
        Self::new(job.claims, job.stamp)
    }

    /// Also requires that the step with this number has ended, unless it is 0. Call this at most once.
    #[inline]
    pub(crate) fn after_step(self, number: i64) -> Self {
        if self.is_stamped() && number >> Stamp::STEP_BITS == 0 {
            return Self(self.0 | (number << Stamp::BITS));
        }
        self
    }

    #[inline]
    pub(crate) fn is_stamped(self) -> bool {
        self.0 < 0
    }

    #[inline]
    pub(crate) fn claim_id(self, queue: &str, id: i64) -> ClaimId<'_> {
        let claims = self.0;
        ClaimId { queue, id, claims }
    }
}

impl ClaimId<'_> {
    pub(crate) fn is_stamped(&self) -> bool {
        ClaimProof(self.claims).is_stamped()
    }
}

impl Job {
    /// Call this on every claimed job. An engine that wraps another passes its stamps on, but may rely on plain counts.
    #[inline]
    pub(crate) fn keep_stamp_if_checked(&mut self, engine: &impl Backend) {
        if self.stamp.0 != 0 && !engine.checks_claim_stamps() {
            self.stamp = Stamp::default();
        }
    }
}
