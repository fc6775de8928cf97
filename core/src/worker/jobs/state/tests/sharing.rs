//! Which jobs a slot adds to its transaction.

use super::*;

/// Returns a state in which job 0 is running and the given jobs are prefetched.
fn running(slots: usize, others: impl IntoIterator<Item = Arrival<Key>>) -> State<Key> {
    let mut state = new_state(slots, 1, Prefetch::Jobs(9));
    claim(&mut state, [arrival(0)].into_iter().chain(others));
    state.admit(false, ms(0));
    assert_eq!(state.take_batch(None), Some(vec![key(0)]));
    state
}

#[test]
fn each_free_slot_is_left_a_job() {
    let mut state = running(3, [1, 2, 3].map(arrival));
    assert_eq!(state.take_to_share(key(0), at(0)), Some(key(1)));
    assert_eq!(state.take_to_share(key(0), at(0)), None);
}

#[test]
fn risky_jobs_run_alone() {
    let changes: [fn(&mut Arrival<Key>); 4] = [
        |job| job.may_have_run = true,
        |job| job.is_last_attempt = true,
        |job| job.is_limited = true,
        |job| job.expiry = Some(expiry(60)),
    ];
    for change in changes {
        let mut job = arrival(1);
        change(&mut job);
        let mut state = running(2, [job, arrival(2)]);
        assert_eq!(state.take_to_share(key(0), at(0)), None);
    }
    let mut job = arrival(1);
    job.expiry = Some(expiry(61));
    assert!(running(1, [job]).may_share(key(1), at(0)));
}

#[test]
fn a_stale_job_is_not_added() {
    let mut state = running(1, [arrival(1)]);
    assert_eq!(state.take_to_share(key(0), at(500)), None);
    assert_eq!(state.take_to_share(key(0), at(499)), Some(key(1)));
}

#[test]
fn a_stall_pauses_sharing() {
    let mut state = running(1, []);
    state.sharing_stalled(at(0));
    assert!(!state.may_share(key(0), at(9_999)));
    assert!(state.may_share(key(0), at(10_000)));
}

#[test]
fn shared_jobs_widen_the_prefetch_window() {
    let mut state = new_state(1, 1, Prefetch::Auto);
    state.window = Window::new(Prefetch::Auto, 1, ms(25));
    state.shared_jobs_finished(9);
    claim(&mut state, [arrival(0)]);
    assert_eq!(state.window.batches, 9);
}
