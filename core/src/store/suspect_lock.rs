//! Decides which jobs may run together after a crash.
//!
//! A *suspect* is a job whose previous lease expired, so it may be what crashed its worker. The lock
//! has one invariant: a suspect on its last attempt never runs alongside another suspect. A crash
//! uses an attempt of every running job, so either of the two could otherwise kill the other.
//!
//! A long suspect must not keep the others waiting. Once it has run for [`TIME_SLICE`], a waiting
//! suspect joins it if both have an attempt to spare. Otherwise the running one is *preempted*: its
//! handler is interrupted, and the job is released without using an attempt.
//!
//! Preemption loses work, and two long jobs could take turns forever. So a preempted job lets new
//! suspects go first, and waits for other preempted jobs however long they run. A job that crashes
//! the process slowly therefore also gets to use up its attempts.
//!
//! Many short suspects must not keep the others waiting either. A queue that has been refused for a
//! while therefore gets the next turn.

use std::fmt;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use rustc_hash::FxHashMap;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::runtime::locked;

/// How long a suspect runs undisturbed. Most jobs finish, or crash, within this time.
pub(crate) const TIME_SLICE: Duration = Duration::from_secs(2);

/// How long a preempted job waits before it takes the lock back from a new suspect. That suspect has
/// then proved to be long as well, and the job that came first shouldn't wait for all of it.
const LONG_TIME_SLICE: Duration = Duration::from_secs(60);

/// Ensures that a job finishes even if new suspects keep arriving.
const MAX_PREEMPTIONS: u32 = 5;

/// How long a refused suspect keeps its precedence over preempted jobs. Its worker normally asks
/// again sooner, but another process may have claimed the job.
const RESERVATION: Duration = Duration::from_secs(10);

/// How long the lock waits for a starved queue, which claims its suspects again within three seconds.
const TURN_TIMEOUT: Duration = Duration::from_secs(4);

/// A job that asks for the lock.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Suspect {
    pub(crate) id: i64,
    pub(crate) is_last_attempt: bool,
    /// Whether it should run alone for a time slice, even with attempts to spare.
    pub(crate) prefers_isolation: bool,
    /// Whether it could start at once. Otherwise, stopping other jobs wouldn't help it.
    pub(crate) has_slot: bool,
    /// Set if its queue has been refused for a while. The earliest gets the next turn.
    pub(crate) starved_since: Option<Instant>,
}

/// Interrupts a holder's handler.
type Preempt = Box<dyn FnOnce() + Send>;

pub(crate) enum Admission {
    Admitted(SuspectGuard),
    Refused,
    /// Refused for now, but the jobs in its way have been told to stop.
    Preempting,
}

#[derive(Default)]
pub(crate) struct SuspectLock {
    state: Mutex<State>,
    released: Notify,
}

#[derive(Default)]
struct State {
    /// By ticket, because a job that has lost its lease can be claimed again while it still runs.
    holders: FxHashMap<u64, Holder>,
    next_ticket: u64,
    /// How often each job has been preempted.
    preemptions: FxHashMap<i64, u32>,
    /// The end of each waiting job's [`RESERVATION`].
    reservations: FxHashMap<i64, Instant>,
    next_turn: Option<Turn>,
}

/// A starved queue's claim to the lock.
#[derive(Clone, Copy)]
struct Turn {
    starved_since: Instant,
    ends: Instant,
}

struct Holder {
    suspect: Suspect,
    since: Instant,
    /// `None` once it has been called.
    preempt: Option<Preempt>,
}

impl Holder {
    fn excludes(&self, other: Suspect, now: Instant) -> bool {
        let prefers_isolation = self.suspect.prefers_isolation || other.prefers_isolation;
        self.suspect.is_last_attempt
            || other.is_last_attempt
            || (prefers_isolation && now < self.since + TIME_SLICE)
    }
}

impl State {
    fn preemptions_of(&self, suspect: Suspect) -> u32 {
        self.preemptions.get(&suspect.id).copied().unwrap_or(0)
    }

    fn is_out_of_turn(&self, suspect: Suspect, now: Instant) -> bool {
        self.next_turn.is_some_and(|turn| {
            now < turn.ends
                && suspect
                    .starved_since
                    .is_none_or(|since| since > turn.starved_since)
        })
    }

    /// Keeps further suspects out if only recent arrivals exclude `waiter`. Behind a long holder, that
    /// would just hold up the others too.
    fn book_turn(&mut self, waiter: Suspect, now: Instant) {
        let is_long = |it: &Holder| it.excludes(waiter, now) && it.since + TIME_SLICE <= now;
        if let Some(starved_since) = waiter.starved_since
            && !self.holders.values().any(is_long)
        {
            let ends = now + TURN_TIMEOUT;
            self.next_turn = Some(Turn {
                starved_since,
                ends,
            });
        }
    }

    fn admits(&self, suspect: Suspect, now: Instant) -> bool {
        let must_defer =
            self.preemptions_of(suspect) > 0 && self.reservations.values().any(|end| now < *end);
        !must_defer
            && !self.is_out_of_turn(suspect, now)
            && !self.holders.values().any(|it| it.excludes(suspect, now))
    }

    fn may_preempt(&self, waiter: Suspect, holder: &Holder, now: Instant) -> bool {
        let preemptions = self.preemptions_of(holder.suspect);
        if self.preemptions_of(waiter) == 0 {
            preemptions < MAX_PREEMPTIONS && holder.since + TIME_SLICE <= now
        } else {
            preemptions == 0 && holder.since + LONG_TIME_SLICE <= now
        }
    }

    /// Preempts all holders that exclude `waiter`, or none if one of them would stay anyway.
    fn preempt_for(&mut self, waiter: Suspect, now: Instant) -> Vec<Preempt> {
        let is_in_the_way = |it: &Holder| it.preempt.is_some() && it.excludes(waiter, now);
        let must_stay = |it: &Holder| is_in_the_way(it) && !self.may_preempt(waiter, it, now);
        if self.holders.values().any(must_stay) {
            return Vec::new();
        }
        let mut calls = Vec::new();
        for holder in self.holders.values_mut().filter(|it| is_in_the_way(it)) {
            *self.preemptions.entry(holder.suspect.id).or_default() += 1;
            calls.extend(holder.preempt.take());
        }
        calls
    }
}

impl SuspectLock {
    /// Takes the lock if `suspect` may run now. `preempt` is called if it must later give way.
    pub(crate) fn try_acquire(
        self: &Arc<Self>,
        suspect: Suspect,
        now: Instant,
        preempt: impl FnOnce() + Send + 'static,
    ) -> Admission {
        let mut state = locked(&self.state);
        if state.admits(suspect, now) {
            state.reservations.remove(&suspect.id);
            state.next_turn = None;
            state.next_ticket += 1;
            let ticket = state.next_ticket;
            let holder = Holder {
                suspect,
                since: now,
                preempt: Some(Box::new(preempt)),
            };
            state.holders.insert(ticket, holder);
            let lock = Arc::clone(self);
            return Admission::Admitted(SuspectGuard { lock, ticket });
        }
        if !suspect.has_slot || state.is_out_of_turn(suspect, now) {
            return Admission::Refused;
        }
        if state.preemptions_of(suspect) == 0 {
            state.reservations.retain(|_, end| now < *end);
            state.reservations.insert(suspect.id, now + RESERVATION);
            state.book_turn(suspect, now);
        }
        let calls = state.preempt_for(suspect, now);
        // A call may drop its job's guard, which locks the state.
        drop(state);
        if calls.is_empty() {
            return Admission::Refused;
        }
        for call in calls {
            call();
        }
        Admission::Preempting
    }

    /// Waits until `suspect` would be admitted. It only looks again when a holder leaves, so the
    /// caller needs a timeout.
    pub(crate) async fn available_for(&self, suspect: Suspect) {
        loop {
            let released = self.released.notified();
            if locked(&self.state).admits(suspect, Instant::now()) {
                return;
            }
            released.await;
        }
    }
}

impl fmt::Debug for SuspectLock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SuspectLock").finish_non_exhaustive()
    }
}

/// Releases the lock when dropped.
pub(crate) struct SuspectGuard {
    lock: Arc<SuspectLock>,
    ticket: u64,
}

impl Drop for SuspectGuard {
    fn drop(&mut self) {
        let mut state = locked(&self.lock.state);
        if let Some(holder) = state.holders.remove(&self.ticket)
            && holder.preempt.is_some()
        {
            state.preemptions.remove(&holder.suspect.id);
        }
        drop(state);
        self.lock.released.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use super::Admission::{Admitted, Preempting, Refused};
    use super::*;

    const HOUR: Duration = Duration::from_secs(3600);

    fn suspect(id: i64) -> Suspect {
        Suspect {
            id,
            is_last_attempt: true,
            prefers_isolation: true,
            has_slot: true,
            starved_since: None,
        }
    }

    fn ask(lock: &Arc<SuspectLock>, id: i64, now: Instant) -> Admission {
        lock.try_acquire(suspect(id), now, || {})
    }

    #[test]
    fn a_starved_queue_gets_the_next_turn_but_cannot_keep_it() {
        let lock = Arc::default();
        let now = Instant::now();
        let starved = Suspect {
            starved_since: Some(now),
            ..suspect(0)
        };
        for comes_back in [true, false] {
            let short = ask(&lock, 1, now);
            assert!(matches!(lock.try_acquire(starved, now, || {}), Refused));
            drop(short);
            assert!(matches!(ask(&lock, 2, now), Refused));
            if comes_back {
                assert!(matches!(lock.try_acquire(starved, now, || {}), Admitted(_)));
            }
            let later = if comes_back { now } else { now + TURN_TIMEOUT };
            assert!(matches!(ask(&lock, 2, later), Admitted(_)));
        }
    }

    /// Lets job `id` preempt `holder` and take its place.
    fn replace(lock: &Arc<SuspectLock>, holder: Admission, id: i64, now: Instant) -> Admission {
        assert!(matches!(ask(lock, id, now), Preempting));
        assert!(matches!(ask(lock, id, now), Refused));
        drop(holder);
        let admission = ask(lock, id, now);
        assert!(matches!(admission, Admitted(_)));
        admission
    }

    #[test]
    fn two_long_jobs_stop_preempting_each_other() {
        let lock = Arc::default();
        let mut now = Instant::now();
        let first = ask(&lock, 1, now);
        assert!(matches!(ask(&lock, 2, now), Refused));
        now += TIME_SLICE;
        let second = replace(&lock, first, 2, now);
        assert!(matches!(ask(&lock, 1, now + TIME_SLICE), Refused));
        now += LONG_TIME_SLICE;
        let _first = replace(&lock, second, 1, now);
        assert!(matches!(ask(&lock, 2, now + HOUR), Refused));
    }

    #[test]
    fn a_preempted_job_lets_waiting_jobs_go_first() {
        let lock = Arc::default();
        let mut now = Instant::now();
        let long = ask(&lock, 1, now);
        assert!(matches!(ask(&lock, 3, now), Refused));
        now += TIME_SLICE;
        drop(replace(&lock, long, 2, now));
        assert!(matches!(ask(&lock, 1, now), Refused));
        // Job 3 never comes back.
        assert!(matches!(ask(&lock, 1, now + RESERVATION), Admitted(_)));
    }

    #[test]
    fn new_suspects_cannot_preempt_a_job_forever() {
        let lock = Arc::default();
        let mut now = Instant::now();
        for id in 1..=MAX_PREEMPTIONS {
            let long = ask(&lock, 0, now);
            now += HOUR;
            drop(replace(&lock, long, id.into(), now));
        }
        let _long = ask(&lock, 0, now);
        assert!(matches!(ask(&lock, -1, now + HOUR), Refused));
    }
}
