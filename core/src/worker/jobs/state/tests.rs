//! [`search`] checks the invariants in every order of events. The other modules check what the
//! invariants leave open: how much is claimed, and when things happen.

mod claims;
mod deadlines;
mod search;
mod sharing;
mod world;

use std::sync::LazyLock;

use super::*;

const BATCH_WAIT: Duration = ms(100);
const LEASE: Duration = ms(12_000);

const fn ms(milliseconds: u64) -> Duration {
    Duration::from_millis(milliseconds)
}

/// Returns the instant this many milliseconds after an arbitrary origin.
fn at(milliseconds: u64) -> Instant {
    static ORIGIN: LazyLock<Instant> = LazyLock::new(Instant::now);
    *ORIGIN + ms(milliseconds)
}

fn key(id: i64) -> Key {
    Key {
        id,
        claims: 1,
        stamp: 0,
    }
}

fn new_state(slots: usize, batch_size: usize, prefetch: Prefetch) -> State<Key> {
    let capacity = Capacity {
        slots,
        reserve: 0,
        overlap: 0,
        batch_size,
        batch_wait: BATCH_WAIT,
    };
    State::new(capacity, Window::new(prefetch, batch_size, ms(0)))
}

fn arrival(id: i64) -> Arrival<Key> {
    Arrival {
        key: key(id),
        job: key(id),
        lease: Lease::new(LEASE, at(0), 0.0),
        expiry: None,
        payload_bytes: 1,
        is_last_attempt: false,
        may_have_run: false,
        is_limited: false,
    }
}

fn expiry(second: u32) -> Expiry {
    let latest = at(1000 * u64::from(second));
    Expiry {
        second: second.into(),
        earliest: latest - ms(1000),
        latest,
    }
}

/// Runs a claim that returns these jobs, without admitting them.
fn claim(state: &mut State<Key>, jobs: impl IntoIterator<Item = Arrival<Key>>) -> ClaimPlan {
    state.woken();
    let plan = state.begin_claim(usize::MAX, at(0)).expect("room for jobs");
    state.claim_returned(jobs.into_iter().collect(), at(0));
    plan
}

fn released(state: &mut State<Key>) -> Vec<Key> {
    let releases = state.take_releases().unwrap_or_default();
    releases.iter().map(|release| release.job).collect()
}
