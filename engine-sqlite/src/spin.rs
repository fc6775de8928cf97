//! Waiting for sqlx's thread without putting the caller's thread to sleep.
//!
//! Waking the caller's thread takes about as long as a short statement, and its transaction holds the write
//! lock meanwhile. So we *spin*: we keep polling for a moment. If the statement is slow or the cores are
//! busy, the reply doesn't come in time, which is a *miss*. After misses, most waits don't spin.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use tokio::task::coop::poll_proceed;

/// Enough to wake sqlx's thread and commit a few pages.
const MAX_SPIN: Duration = Duration::from_micros(100);
/// Tokio's cooperative budget has 128 units, so a task spins for at most 16 waits before it yields.
const BUDGET_UNITS: u32 = 8;
/// If spinning never helps, only one wait in this many tries it.
const MAX_SKIPS: u32 = 1024;

/// Shared by all stores, because misses depend mainly on the host's CPU load.
static MISSES: Misses = Misses::new();

/// Awaits a reply from sqlx's thread. Cancel safe if `reply` is.
pub(crate) async fn spinning<F: Future>(reply: F) -> F::Output {
    let mut reply = pin!(reply);
    let mut may_spin = MISSES.allow_try() && charge_budget();
    poll_fn(|cx| {
        if !std::mem::take(&mut may_spin) {
            return reply.as_mut().poll(cx);
        }
        let started = Instant::now();
        loop {
            let polled = reply.as_mut().poll(cx);
            let is_late = started.elapsed() > MAX_SPIN;
            if polled.is_ready() || is_late {
                MISSES.record(is_late);
                return polled;
            }
            // Each poll takes a lock that the other thread needs for its reply.
            (0..32).for_each(|_| std::hint::spin_loop());
        }
    })
    .await
}

/// Returns `false` if the task has used up Tokio's budget. It then waits without spinning, which lets other tasks run.
fn charge_budget() -> bool {
    let charge =
        || poll_proceed(&mut Context::from_waker(Waker::noop())).map(|unit| unit.made_progress());
    (0..BUDGET_UNITS).all(|_| charge() == Poll::Ready(()))
}

/// Backoff state for spinning. Updates can race, which is harmless because it only affects speed.
struct Misses {
    skips_left: AtomicU32,
    /// The number of skips after the next miss.
    penalty: AtomicU32,
}

impl Misses {
    const fn new() -> Self {
        Self {
            skips_left: AtomicU32::new(0),
            penalty: AtomicU32::new(0),
        }
    }

    fn allow_try(&self) -> bool {
        let skipped = self
            .skips_left
            .fetch_update(Relaxed, Relaxed, |skips| skips.checked_sub(1));
        skipped.is_err()
    }

    /// A miss wastes about as much as eight hits gain. So a miss doubles the penalty, and eight
    /// hits halve it: (11/12)⁸ ≈ 1/2.
    fn record(&self, is_miss: bool) {
        let penalty = self.penalty.load(Relaxed);
        if is_miss {
            self.skips_left.store(penalty, Relaxed);
            self.penalty.store(MAX_SKIPS.min(2 * penalty + 8), Relaxed);
        } else {
            self.penalty.store(penalty * 11 / 12, Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns how many of 10,000 waits spin if every `period`th try misses.
    fn tries(period: u32) -> u32 {
        let (misses, mut tries) = (Misses::new(), 0);
        for _ in 0..10_000 {
            if misses.allow_try() {
                tries += 1;
                misses.record(tries % period == 0);
            }
        }
        tries
    }

    #[test]
    fn spinning_stops_unless_it_mostly_helps() {
        assert!(tries(1) < 20 && tries(4) < 200);
        assert!(tries(50) > 9000);
    }

    #[tokio::test]
    async fn a_task_that_spins_still_yields() {
        assert!(!(0..100).all(|_| charge_budget()));
    }
}
