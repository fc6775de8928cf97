//! Pausing a busy store's writes, so that other connections get SQLite's write lock.
//!
//! SQLite doesn't queue writers. Its default busy handler polls, up to 100 ms apart, and rarely hits
//! the microseconds between two transactions of a store that works off a backlog. But it can't miss
//! a gap of more than 100 ms. We can't see whether anyone is waiting, so a saturated store leaves
//! such a gap once per [`PERIOD`].
//!
//! Other stores that share the backlog must not fill the gap, and agree on it without communicating:
//!
//! - Periods follow the host's clock, so they begin at the same time in every process.
//! - Waiting for the lock counts as using it, so competing stores are all saturated.
//! - A store starts its pause when it finds the lock free, so all pauses start when the same
//!   transaction ends, however long that takes.
//!
//! Lease renewals never pause. A store also postpones its pause after waiting for one of the
//! application's long transactions; see [`crate::first_gap`] and `docs/decisions/sqlite.md`.

use std::sync::Mutex;
use std::time::{Duration, Instant, UNIX_EPOCH};

use alkstore::engine::locked;
use rusqlite::Connection;
use tokio::time::sleep;

use crate::backoff::Backoff;
use crate::first_gap::{BRIEF_WAIT, LONG_WAIT, Wait, read_marker};
use crate::probe::{data_version, is_locked};
use crate::writer_lock::{Priority, WriterGuard};

#[cfg(test)]
mod tests;

/// Three pauses fit in the usual busy timeout of 5 s, and take about 8% of the time. Stores with
/// different values would fill each other's gaps, so keep this the same across releases.
const PERIOD: Duration = Duration::from_millis(1600);
/// The longest sleep of SQLite's busy handler, plus 10 ms in case it wakes late.
const MIN_PAUSE: Duration = Duration::from_millis(110);
/// The pause of a write that hasn't been waiting for another connection. A write that has
/// been waiting resumes sooner, so that stores take turns.
const MAX_PAUSE: Duration = Duration::from_millis(130);
/// Usage is averaged over at least this long, so that a short burst doesn't cause a pause.
const MIN_SAMPLE: Duration = Duration::from_millis(400);

/// Decides when a store pauses.
#[derive(Debug)]
pub(crate) struct Fairness(Mutex<State>);

#[derive(Debug)]
struct State {
    sample: Sample,
    /// When the latest pause began, until a write has slept through it.
    paused_at: Option<Instant>,
    /// The end of the last wait that was added to a sample. Concurrent waits only count once.
    blocked_until: Instant,
    /// No write pauses before this time. It applies to the whole store, so that writes queued
    /// behind the one that found a gap can use that gap too.
    postponed_until: Instant,
    /// The clocks when a write last took the writer lock.
    previous: Reading,
    /// When a long write of this store last ended.
    long_write_at: Option<Instant>,
}

/// The store's use of the write lock since its last pause, or its last decision against one.
#[derive(Debug)]
struct Sample {
    period: u128,
    started: Instant,
    /// [`Reading::held`] at the start.
    held_before: Duration,
    /// Time spent waiting for other connections.
    blocked: Duration,
}

/// The clocks at one moment.
#[derive(Debug, Clone, Copy)]
struct Reading {
    now: Instant,
    /// The number of periods since the Unix epoch.
    period: u128,
    /// How long the store has held its writer lock in total.
    held: Duration,
}

impl Reading {
    fn now(held: Duration) -> Self {
        Self {
            now: Instant::now(),
            period: UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() / PERIOD.as_millis(),
            held,
        }
    }

    fn start_sample(self) -> Sample {
        Sample {
            period: self.period,
            started: self.now,
            held_before: self.held,
            blocked: Duration::ZERO,
        }
    }
}

/// What a write must do before it takes SQLite's write lock.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Step {
    Write,
    /// A pause is due, but can't start until another connection's transaction ends.
    Retry,
    Pause {
        started: Instant,
    },
}

impl State {
    fn new(reading: Reading) -> Self {
        Self {
            sample: reading.start_sample(),
            paused_at: None,
            blocked_until: reading.now,
            postponed_until: reading.now,
            previous: reading,
            long_write_at: None,
        }
    }

    fn add_wait(&mut self, since: Instant, now: Instant) {
        let since = since.max(self.blocked_until).max(self.sample.started);
        self.sample.blocked += now.saturating_duration_since(since);
        self.blocked_until = now;
    }

    /// Whether the lock was in use for three quarters of the sample. With less, a busy handler soon
    /// finds it free, and a pause would only add latency.
    fn is_saturated(&self, reading: Reading) -> bool {
        let sample = &self.sample;
        let used = reading.held.saturating_sub(sample.held_before) + sample.blocked;
        let elapsed = reading.now.saturating_duration_since(sample.started);
        used >= elapsed.max(MIN_SAMPLE) * 3 / 4
    }

    fn use_first_gap(&mut self, now: Instant) {
        self.postponed_until = now + MAX_PAUSE;
    }

    /// Records whether the writer lock's previous holder kept it for long.
    fn record_last_write(&mut self, reading: Reading) {
        let last_write = reading.held.saturating_sub(self.previous.held);
        if last_write > LONG_WAIT {
            self.long_write_at = Some(self.previous.now + last_write);
        }
        self.previous = reading;
    }

    fn next_step(&mut self, reading: Reading, is_locked: impl FnOnce() -> bool) -> Step {
        if reading.now < self.postponed_until {
            return Step::Write;
        }
        if let Some(started) = self.paused_at.filter(|at| reading.now < *at + MAX_PAUSE) {
            return Step::Pause { started };
        }
        if reading.period == self.sample.period {
            return Step::Write;
        }
        if !self.is_saturated(reading) {
            self.sample = reading.start_sample();
            return Step::Write;
        }
        if is_locked() {
            return Step::Retry;
        }
        let started = reading.now;
        self.paused_at = Some(started);
        self.sample = reading.start_sample();
        self.sample.started += MAX_PAUSE;
        Step::Pause { started }
    }
}

impl Fairness {
    pub(crate) fn new() -> Self {
        Self(Mutex::new(State::new(Reading::now(Duration::ZERO))))
    }

    /// Decides what a write that has just taken the writer lock must do.
    pub(crate) fn next_step(&self, guard: &WriterGuard, backoff: &mut Backoff) -> Step {
        let reading = Reading::now(guard.held_before);
        let mut state = locked(&self.0);
        state.record_last_write(reading);
        let mut was_locked = None;
        if let Some(since) = backoff.blocked_since() {
            state.add_wait(since, reading.now);
            if reading.now > since + BRIEF_WAIT
                && let Some(connection) = &guard.writer().connection
            {
                // Check the lock first, or a commit between the two checks would start a pause.
                was_locked = Some(is_locked(connection));
                if let Ok(version) = data_version(connection)
                    && backoff
                        .commits
                        .observe(version, reading.now, || read_marker(connection))
                {
                    state.use_first_gap(reading.now);
                }
            }
        }
        if backoff.priority == Priority::LeaseRenewal {
            return Step::Write;
        }
        state.next_step(reading, || {
            was_locked.unwrap_or_else(|| guard.writer().connection.as_ref().is_some_and(is_locked))
        })
    }

    /// Returns what remains of the current pause.
    pub(crate) fn remaining_pause(&self) -> Option<Duration> {
        (locked(&self.0).paused_at? + MAX_PAUSE).checked_duration_since(Instant::now())
    }

    /// Returns whether a write that has just begun must update the marker, because the transaction
    /// before it may have been long without doing so.
    pub(crate) fn needs_marker(&self, wait: &Wait, connection: &Connection) -> bool {
        let long_write_at = locked(&self.0).long_write_at.take();
        long_write_at.is_some_and(|at| at.elapsed() < LONG_WAIT)
            || wait.ended_in_rollback(connection)
    }

    /// Sleeps until `length` after the start of the pause.
    pub(crate) async fn sit_out(&self, started: Instant, length: Duration) {
        sleep(length.saturating_sub(started.elapsed())).await;
        // End the pause explicitly: this write may resume early, or Tokio's clock may be paused.
        locked(&self.0).paused_at.take_if(|at| *at == started);
    }
}

/// Returns how long a write pauses after it has waited `blocked` for other connections. Returns
/// `None` if the write must not pause, because it could time out.
fn pause_length(blocked: Option<Duration>, remaining: Duration) -> Option<Duration> {
    // A write that keeps losing the lock to others uses the last gap before its deadline.
    let reserve = blocked.map_or(2 * MAX_PAUSE, |_| PERIOD);
    let urgency = blocked.unwrap_or_default().div_duration_f64(2 * PERIOD);
    let head_start = MAX_PAUSE
        .saturating_sub(MIN_PAUSE)
        .mul_f64(urgency.min(1.0));
    (remaining > reserve).then(|| MAX_PAUSE.saturating_sub(head_start))
}

/// Returns the [`pause_length`] for the write that `backoff` belongs to.
pub(crate) fn pause_for(backoff: &Backoff, busy_timeout: Duration) -> Option<Duration> {
    let blocked = backoff.blocked_since().map(|since| since.elapsed());
    // Use the busy timeout for batches too, because each of their calls is limited by it.
    let remaining = busy_timeout.saturating_sub(blocked.unwrap_or_default());
    pause_length(blocked, remaining.min(backoff.remaining()))
}
