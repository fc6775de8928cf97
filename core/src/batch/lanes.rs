//! Lanes: queues of calls that are waiting for a batch.
//!
//! One mutex protects all of a store's lanes. A waker can run application code, which could enter a
//! lane and deadlock on that mutex. So never wake, complete or drop a call that still has a caller
//! while the mutex is held.

use std::collections::VecDeque;
use std::mem;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use rustc_hash::FxHashMap;
use tokio::sync::{Notify, oneshot};

use super::host::{Id, Instant, Mutex, locked};
use super::owned::OwnedWrite;
use crate::background::cleanup::Cleanup;
use crate::engine::{Background, Backoff, Change, Results, Written};
use crate::error::{Error, Result};

/// The engine's lane number and, unless the engine is inline, the callers' runtime. Each runtime
/// has its own lanes because a batch's task dies with its runtime.
pub(super) type Key = (u64, Option<Id>);

/// Maximum number of writes in a batch.
const MAX_WRITES: usize = 1000;

/// Maximum payload bytes of a batch.
pub(super) const MAX_BYTES: usize = 4 << 20;

/// How long a holder has a lane to itself. After that another batch may start concurrently, in case
/// the holder is stuck or no longer polled.
pub(super) const SLOW: Duration = Duration::from_millis(50);

/// Maximum number of concurrent batches of a lane.
const MAX_IN_FLIGHT: usize = 4;

/// Initial and maximum backoff for a blocked lane.
const PAUSES: [Duration; 2] = [Duration::from_millis(4), Duration::from_millis(40)];

/// One call in this many yields first, to discover concurrent callers. Inline calls finish in one
/// poll, so on a single thread they would otherwise never overlap.
const PROBE_INTERVAL: u32 = 16;

/// A call that waits in a lane or is part of a batch.
#[derive(Debug)]
pub(super) struct Call {
    /// Boxed, because a call is moved a dozen times.
    pub(super) writes: Box<[OwnedWrite]>,
    /// Size of the payloads.
    pub(super) bytes: usize,
    pub(super) deadline: Instant,
    pub(super) outcome: oneshot::Sender<Outcome>,
    /// Set for claims. If the caller is dropped, this makes closing the store wait for the claim.
    pub(super) cleanup: Option<Cleanup>,
}

/// Outcome of a call for its caller.
#[derive(Debug)]
pub(super) enum Outcome {
    Done(Result<Results<Written>>),
    /// The batch wrote nothing, and the caller should retry outside the lane.
    RunAlone,
}

/// The lanes of a store.
#[derive(Debug, Default)]
pub(crate) struct Lanes {
    state: Mutex<State>,
    pub(super) background: Background,
    calls: AtomicU32,
    /// Whether the latest batch had several calls, in which case yielding is likely to pay off.
    is_concurrent: AtomicBool,
}

#[derive(Debug, Default)]
struct State {
    closed: bool,
    lanes: FxHashMap<Key, Lane>,
}

#[derive(Debug, Default)]
struct Lane {
    /// Number of guards that exist.
    in_flight: usize,
    /// When the newest guard was created. `None` once that guard has been dropped.
    taken: Option<Instant>,
    waiting: VecDeque<Call>,
    /// Signals that the lane is free. Allocated when a call first has to wait.
    is_free: Option<Arc<Notify>>,
    /// Why the lane is blocked, and the backoff for retries. Cleared when a batch succeeds.
    blocked: Option<Box<(Error, Backoff)>>,
}

impl Lanes {
    pub(crate) fn new(background: Background) -> Self {
        Self {
            background,
            ..Self::default()
        }
    }

    /// Takes the lane if no other call is running or waiting in it.
    pub(super) fn enter(self: &Arc<Self>, key: Key) -> Result<Option<LaneGuard>> {
        let mut state = locked(&self.state);
        let lane = state.open(key)?;
        Ok(if lane.is_idle() {
            lane.take(self, key)
        } else {
            None
        })
    }

    /// Queues a call, at the front if the caller already `holds` the lane.
    ///
    /// Returns the signal to wait on. Also returns a guard if the lane is free and no other call is
    /// waiting, since the previous holder may have left before there was anyone to wake.
    pub(super) fn add(
        self: &Arc<Self>,
        key: Key,
        call: Call,
        holds: bool,
    ) -> Result<(Arc<Notify>, Option<LaneGuard>)> {
        let mut state = locked(&self.state);
        let lane = state.open(key)?;
        let takes = !holds && lane.waiting.is_empty();
        match holds {
            true => lane.waiting.push_front(call),
            false => lane.waiting.push_back(call),
        }
        let guard = takes.then(|| lane.take(self, key)).flatten();
        Ok((Arc::clone(lane.is_free.get_or_insert_default()), guard))
    }

    /// Returns the signal that wakes a waiting call when a lane is free.
    pub(super) fn free_signal(&self, key: Key) -> Arc<Notify> {
        self.with(key, |lane| Arc::clone(lane.is_free.get_or_insert_default()))
    }

    /// Takes the lane if it is free and has waiting calls.
    pub(super) fn take(self: &Arc<Self>, key: Key) -> Option<LaneGuard> {
        self.with(key, |lane| {
            lane.waiting
                .front()
                .is_some()
                .then(|| lane.take(self, key))?
        })
    }

    /// Returns the error that first blocked the lane, unless a batch has succeeded since.
    pub(super) fn blocked_by(&self, key: Key) -> Option<Error> {
        self.with(key, |lane| {
            lane.blocked.as_ref().map(|blocked| blocked.0.share())
        })
    }

    pub(super) fn remove_dropped(&self, key: Key) {
        self.leave(key, |lane| {
            lane.waiting.retain(|call| !call.outcome.is_closed())
        });
    }

    /// Fails all waiting calls, and rejects new ones.
    pub(crate) fn close(&self) {
        let mut state = locked(&self.state);
        state.closed = true;
        let waiting: Vec<_> = state
            .lanes
            .values_mut()
            .flat_map(|lane| lane.waiting.drain(..))
            .collect();
        drop(state);
        fail(waiting, &Error::store_closed());
    }

    /// Returns `true` if this call should let other tasks run before it starts.
    pub(super) fn expects_others(&self) -> bool {
        self.is_concurrent()
            || self.calls.fetch_add(1, Ordering::Relaxed) % PROBE_INTERVAL == PROBE_INTERVAL - 1
    }

    pub(super) fn is_concurrent(&self) -> bool {
        self.is_concurrent.load(Ordering::Relaxed)
    }

    /// Returns `true` if no call is in any lane.
    #[cfg(all(test, not(alkstore_loom)))]
    pub(super) fn is_idle(&self) -> bool {
        locked(&self.state).lanes.values().all(Lane::is_idle)
    }

    /// Applies `change` for a departing call or guard, then wakes one waiter if the lane is free.
    fn leave(&self, key: Key, change: impl FnOnce(&mut Lane)) {
        let signal = self.with(key, |lane| {
            change(lane);
            let wakes = lane.taken.is_none() && !lane.waiting.is_empty();
            lane.is_free.as_ref().filter(|_| wakes).cloned()
        });
        signal.inspect(|signal| signal.notify_one());
    }

    fn with<T>(&self, key: Key, apply: impl FnOnce(&mut Lane) -> T) -> T {
        let mut state = locked(&self.state);
        let lane = state.lanes.entry(key).or_default();
        let result = apply(lane);
        // Runtimes come and go, so keeping their idle lanes would leak memory.
        if key.1.is_some() && lane.is_idle() {
            state.lanes.remove(&key);
        }
        result
    }
}

impl State {
    fn open(&mut self, key: Key) -> Result<&mut Lane> {
        match self.closed {
            true => Err(Error::store_closed()),
            false => Ok(self.lanes.entry(key).or_default()),
        }
    }
}

impl Lane {
    fn is_idle(&self) -> bool {
        self.in_flight == 0 && self.waiting.is_empty()
    }

    fn take(&mut self, lanes: &Arc<Lanes>, key: Key) -> Option<LaneGuard> {
        let since = Instant::now();
        let is_held = self
            .taken
            .is_some_and(|at| since.saturating_duration_since(at) < SLOW);
        if is_held || self.in_flight >= MAX_IN_FLIGHT {
            return None;
        }
        self.in_flight += 1;
        self.taken = Some(since);
        Some(LaneGuard {
            lanes: Arc::clone(lanes),
            key,
            since,
        })
    }
}

/// Permission to run one call or batch in a lane. Dropping it frees the lane.
#[derive(Debug)]
pub(super) struct LaneGuard {
    pub(super) lanes: Arc<Lanes>,
    pub(super) key: Key,
    since: Instant,
}

impl LaneGuard {
    /// Lets other tasks run, and returns `true` if one of them has entered the lane.
    pub(super) async fn others_arrive(&self) -> bool {
        tokio::task::yield_now().await;
        let arrived = self.lanes.with(self.key, |lane| !lane.waiting.is_empty());
        self.lanes
            .is_concurrent
            .fetch_and(arrived, Ordering::Relaxed);
        arrived
    }

    /// Dequeues the next batch: the first call, plus every compatible call that fits within the
    /// size limits. The remaining calls keep their order.
    pub(super) fn gather(&self, can_share: &dyn Fn(&Change<'_>, &Change<'_>) -> bool) -> Vec<Call> {
        let (mut writes, mut bytes) = (0, 0);
        let batch = self.lanes.with(self.key, |lane| {
            let mut batch = Vec::<Call>::with_capacity(lane.waiting.len());
            for _ in 0..lane.waiting.len() {
                let Some(call) = lane.waiting.pop_front() else {
                    break;
                };
                let first = batch.first().and_then(|first| first.writes.first());
                let joins = first.map(OwnedWrite::borrow).is_none_or(|first| {
                    writes + call.writes.len() <= MAX_WRITES
                        && bytes + call.bytes <= MAX_BYTES
                        && call
                            .writes
                            .iter()
                            .all(|write| can_share(&first, &write.borrow()))
                });
                if joins {
                    (writes, bytes) = (writes + call.writes.len(), bytes + call.bytes);
                    batch.push(call);
                } else {
                    lane.waiting.push_back(call);
                }
            }
            batch
        });
        self.lanes
            .is_concurrent
            .store(batch.len() > 1, Ordering::Relaxed);
        batch
    }

    pub(super) fn take_all(&self) -> VecDeque<Call> {
        self.lanes
            .with(self.key, |lane| mem::take(&mut lane.waiting))
    }

    /// Puts a blocked batch's calls back at the front of the lane. Returns how long to back off.
    pub(super) fn block(&self, calls: Vec<Call>, reason: Error) -> Duration {
        let mut state = locked(&self.lanes.state);
        let Ok(lane) = state.open(self.key) else {
            drop(state);
            fail(calls, &Error::store_closed());
            return Duration::ZERO;
        };
        let alive = calls.into_iter().filter(|call| !call.outcome.is_closed());
        alive.rev().for_each(|call| lane.waiting.push_front(call));
        let first = || Box::new((reason, Backoff::new(PAUSES[0], PAUSES[1])));
        lane.blocked.get_or_insert_with(first).1.pause()
    }

    pub(super) fn unblock(&self) {
        self.lanes.with(self.key, |lane| lane.blocked = None);
    }
}

impl Drop for LaneGuard {
    fn drop(&mut self) {
        self.lanes.leave(self.key, |lane| {
            lane.in_flight -= 1;
            // A slow holder must not free the lane if a newer guard has taken it since.
            lane.taken.take_if(|newest| *newest == self.since);
        });
    }
}

/// Sends the error to each call.
pub(super) fn fail(calls: impl IntoIterator<Item = Call>, error: &Error) {
    for call in calls {
        // A dropped call needs no result.
        call.outcome.send(Outcome::Done(Err(error.share()))).ok();
    }
}
