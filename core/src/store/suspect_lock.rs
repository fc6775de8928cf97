//! Decides which jobs may run together after a crash.
//!
//! A *suspect* is a job whose previous lease expired, so it may be what crashed its worker. The lock
//! has one invariant: a suspect without a spare attempt never runs alongside another suspect. A crash
//! uses an attempt of every running job, so either of the two could otherwise kill the other.
//!
//! Suspects must not keep each other waiting for long:
//!
//! - Once one has run for [`TIME_SLICE`], others may join it. A job that lacks a spare attempt needs
//!   a refund first, which the caller arranges. We never interrupt a job to make room, because its
//!   threads and child processes would carry on.
//! - A queue that keeps being refused, because another has many short suspects, can reserve the lock.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use rustc_hash::FxHashMap;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::engine::ClaimProof;
use crate::runtime::locked;

/// How long a suspect runs alone. Most jobs finish, or crash, within this time.
pub(crate) const TIME_SLICE: Duration = Duration::from_secs(2);

/// How long the lock waits for a starved queue, which claims its suspects again within three seconds.
const RESERVATION_TIMEOUT: Duration = Duration::from_secs(4);

/// A job that asks for the lock.
#[derive(Debug, Clone)]
pub(crate) struct Suspect {
    pub(crate) queue: Arc<str>,
    pub(crate) id: i64,
    pub(crate) proof: ClaimProof,
    /// Whether the job would survive a crash.
    pub(crate) has_spare_attempt: bool,
    /// Set once the engine has refunded its attempt.
    pub(crate) is_refunded: Arc<AtomicBool>,
    /// Whether it should run alone for a time slice, even with attempts to spare.
    pub(crate) prefers_isolation: bool,
    /// Set if its queue has been refused for a while. The earliest one may reserve the lock.
    pub(crate) starved_since: Option<Instant>,
}

#[derive(Debug, Default)]
pub(crate) struct SuspectLock {
    state: Mutex<State>,
    released: Notify,
}

#[derive(Debug, Default)]
struct State {
    /// By ticket, because a job that has lost its lease can be claimed again while it still runs.
    holders: FxHashMap<u64, Holder>,
    next_ticket: u64,
    reservation: Option<Reservation>,
}

#[derive(Debug, Clone, Copy)]
struct Reservation {
    starved_since: Instant,
    ends: Instant,
}

#[derive(Debug)]
struct Holder {
    suspect: Suspect,
    since: Instant,
}

impl Holder {
    fn is_long(&self, now: Instant) -> bool {
        self.since + TIME_SLICE <= now
    }

    fn excludes(&self, other: &Suspect, now: Instant) -> bool {
        let both_survive = self.suspect.has_spare_attempt && other.has_spare_attempt;
        let prefers_isolation = self.suspect.prefers_isolation || other.prefers_isolation;
        !both_survive || (prefers_isolation && !self.is_long(now))
    }
}

impl State {
    fn is_reserved_for_another(&self, suspect: &Suspect, now: Instant) -> bool {
        self.reservation.is_some_and(|reservation| {
            let came_later = |since| since > reservation.starved_since;
            now < reservation.ends && suspect.starved_since.is_none_or(came_later)
        })
    }

    fn in_the_way<'s>(
        &'s self,
        suspect: &'s Suspect,
        now: Instant,
    ) -> impl Iterator<Item = &'s Holder> {
        self.holders
            .values()
            .filter(move |holder| holder.excludes(suspect, now))
    }

    fn admits(&self, suspect: &Suspect, now: Instant) -> bool {
        !self.is_reserved_for_another(suspect, now)
            && self.in_the_way(suspect, now).next().is_none()
    }
}

impl SuspectLock {
    /// Takes the lock if `suspect` may run now.
    pub(crate) fn try_acquire(
        self: &Arc<Self>,
        suspect: &Suspect,
        now: Instant,
    ) -> Option<SuspectGuard> {
        let mut state = locked(&self.state);
        if state.admits(suspect, now) {
            state.reservation = None;
            state.next_ticket += 1;
            let ticket = state.next_ticket;
            let is_refunded = Arc::clone(&suspect.is_refunded);
            let suspect = suspect.clone();
            state.holders.insert(
                ticket,
                Holder {
                    suspect,
                    since: now,
                },
            );
            let lock = Arc::clone(self);
            return Some(SuspectGuard {
                lock,
                ticket,
                is_refunded,
            });
        }
        // Behind a long holder, a reservation would only hold up the others too.
        if let Some(starved_since) = suspect.starved_since
            && !state.is_reserved_for_another(suspect, now)
            && !state
                .in_the_way(suspect, now)
                .any(|holder| holder.is_long(now))
        {
            let ends = now + RESERVATION_TIMEOUT;
            state.reservation = Some(Reservation {
                starved_since,
                ends,
            });
        }
        None
    }

    /// Returns the jobs that need a spare attempt before `suspect` may run, ending with `suspect` if it
    /// does. Returns none if spare attempts wouldn't be enough yet.
    pub(crate) fn lacking_attempts(&self, suspect: &Suspect, now: Instant) -> Vec<Suspect> {
        let state = locked(&self.state);
        if state.is_reserved_for_another(suspect, now)
            || !state
                .in_the_way(suspect, now)
                .all(|holder| holder.is_long(now))
        {
            return Vec::new();
        }
        let holders = state.in_the_way(suspect, now).map(|holder| &holder.suspect);
        let lacking = holders
            .chain([suspect])
            .filter(|job| !job.has_spare_attempt);
        lacking.cloned().collect()
    }

    /// Records that a running job now has a spare attempt.
    pub(crate) fn note_spare_attempt(&self, job: &Suspect) {
        for Holder { suspect, .. } in locked(&self.state).holders.values_mut() {
            suspect.has_spare_attempt |= (suspect.id, suspect.proof) == (job.id, job.proof);
        }
    }

    /// Waits until `suspect` would be admitted. It only looks again when a holder leaves, so the
    /// caller needs a timeout.
    pub(crate) async fn available_for(&self, suspect: &Suspect) {
        loop {
            let released = self.released.notified();
            if locked(&self.state).admits(suspect, Instant::now()) {
                return;
            }
            released.await;
        }
    }
}

/// Releases the lock when dropped.
pub(crate) struct SuspectGuard {
    lock: Arc<SuspectLock>,
    ticket: u64,
    is_refunded: Arc<AtomicBool>,
}

impl SuspectGuard {
    pub(crate) fn is_refunded(&self) -> bool {
        self.is_refunded.load(Ordering::Acquire)
    }
}

impl Drop for SuspectGuard {
    fn drop(&mut self) {
        locked(&self.lock.state).holders.remove(&self.ticket);
        self.lock.released.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn last_attempt(id: i64) -> Suspect {
        Suspect {
            queue: "work".into(),
            id,
            proof: ClaimProof::new(3, Default::default()),
            has_spare_attempt: false,
            is_refunded: Arc::default(),
            prefers_isolation: true,
            starved_since: None,
        }
    }

    #[test]
    fn last_attempts_only_overlap_after_a_time_slice_and_refunds() {
        let lock = Arc::<SuspectLock>::default();
        let (first, mut second) = (last_attempt(1), last_attempt(2));
        let mut now = Instant::now();
        let _running = lock.try_acquire(&first, now).expect("the lock is free");
        assert!(lock.lacking_attempts(&second, now).is_empty());

        now += TIME_SLICE;
        let lacking = lock.lacking_attempts(&second, now);
        assert_eq!(Vec::from_iter(lacking.iter().map(|job| job.id)), [1, 2]);
        lock.note_spare_attempt(&first);
        assert!(lock.try_acquire(&second, now).is_none());
        second.has_spare_attempt = true;
        assert!(lock.try_acquire(&second, now).is_some());
    }

    #[test]
    fn a_starved_queue_can_reserve_the_lock_for_a_limited_time() {
        let lock = Arc::<SuspectLock>::default();
        let now = Instant::now();
        let starved = Suspect {
            starved_since: Some(now),
            ..last_attempt(0)
        };
        for comes_back in [true, false] {
            let short = lock.try_acquire(&last_attempt(1), now);
            assert!(lock.try_acquire(&starved, now).is_none());
            drop(short);
            assert!(lock.try_acquire(&last_attempt(2), now).is_none());
            if comes_back {
                assert!(lock.try_acquire(&starved, now).is_some());
            }
            let later = if comes_back {
                now
            } else {
                now + RESERVATION_TIMEOUT
            };
            assert!(lock.try_acquire(&last_attempt(2), later).is_some());
        }
    }
}
