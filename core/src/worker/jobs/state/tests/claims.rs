//! The size and timing of claims.

use super::demand::Demand;
use super::prefetch::Sample;
use super::*;

const MIB: usize = 1 << 20;

#[test]
fn demand_fills_the_slots_and_the_window() {
    let demand = |busy_slots, waiting_jobs, filling_jobs| {
        let demand = Demand {
            slots: 3,
            batch_size: 10,
            prefetch: 4,
            slack: 2,
            busy_slots,
            waiting_jobs,
            filling_jobs,
        };
        (demand.jobs(), demand.jobs_with_a_slot())
    };
    assert_eq!(demand(0, 0, 0), (70, 30));
    assert_eq!(demand(1, 1, 3), (47, 7));
    assert_eq!(demand(3, 10, 0), (30, 0));
    assert_eq!(demand(3, 11, 0), (0, 0), "within the slack");
    assert_eq!(demand(3, 90, 4), (6, 0), "a batch may always fill");
}

#[test]
fn slots_never_exceed_the_transaction_permits() {
    let capacity = |slots, permits, may_prefetch| {
        let capacity = new_state(slots, 1, Prefetch::Auto).capacity;
        let capacity = capacity.with_permits(permits, may_prefetch);
        (capacity.slots, capacity.reserve)
    };
    assert_eq!(capacity(4, 20, true), (4, 0));
    assert_eq!(capacity(50, 20, true), (20, 0));
    assert_eq!(capacity(50, 1, true), (1, 7));
    assert_eq!(capacity(50, 1, false), (1, 0));
}

#[test]
fn a_claim_waits_until_the_reserve_and_half_the_window_are_used() {
    let mut state = new_state(1, 1, Prefetch::Auto);
    state.capacity.reserve = 3;
    state.window.batches = 4;
    assert!(state.has_quick_handlers());
    assert_eq!(claim(&mut state, (0..8).map(arrival)).jobs, 8);
    state.admit(false, ms(0));
    for id in 0..6 {
        assert_eq!(state.begin_claim(usize::MAX, at(0)), None);
        assert_eq!(state.take_batch(Some(ms(1))), Some(vec![key(id)]));
        state.succeeded(key(id));
    }
    assert_eq!(claim(&mut state, [arrival(8)]).jobs, 6);
    assert_eq!(state.window.batches, 0, "handlers are slower than claims");
    assert!(!state.has_quick_handlers());
}

#[test]
fn the_window_follows_the_speed_and_size_of_jobs() {
    let sample = Sample {
        claim_time: ms(10),
        largest_payload: 1,
        jobs: 20,
        last_attempts: 0,
    };
    let resized = |sample, calls, call_time| {
        let mut window = Window::new(Prefetch::Auto, 2, ms(24));
        window.batches = 3;
        (0..calls).for_each(|_| window.record_call(ms(call_time)));
        window.resize(sample, 4, 2);
        window.batches
    };
    let with_time = |time| Sample {
        claim_time: ms(time),
        ..sample
    };
    assert_eq!(resized(sample, 500, 8), 30, "six claims' worth");
    assert_eq!(resized(with_time(0), 500, 8), 12, "the minimum work");
    assert_eq!(resized(with_time(900), 500, 100), 12, "a blocked claim");
    assert_eq!(resized(sample, 5, 0), 8, "gradual growth");
    assert_eq!(resized(sample, 500, 0), 100, "200 jobs");
    let large = Sample {
        largest_payload: MIB,
        ..sample
    };
    assert_eq!(resized(large, 500, 0), 4, "8 MiB");
    let mixed = Sample {
        last_attempts: 15,
        ..sample
    };
    assert_eq!(resized(mixed, 500, 0), 5, "twice the ordinary jobs");

    let mut fixed = Window::new(Prefetch::Jobs(5), 2, ms(0));
    fixed.resize(sample, 4, 2);
    assert_eq!((fixed.batches, fixed.slack()), (3, 0));
    assert_eq!((fixed.hold_time(), fixed.max_bytes(1)), (None, None));
}

#[test]
fn a_claim_that_reaches_its_byte_limit_is_followed_by_another() {
    let mut state = new_state(4, 1, Prefetch::Auto);
    assert_eq!(claim(&mut state, []).max_bytes, None);
    state.window.batches = 1;
    let mut large = arrival(0);
    large.payload_bytes = 8 * MIB;
    assert_eq!(claim(&mut state, [large]).max_bytes, Some(8 * MIB));
    assert_eq!(state.next(), Next::Claim);
    assert_eq!(claim(&mut state, []).max_bytes, Some(40 * MIB));
    assert_eq!(state.next(), Next::AwaitJobs);
}

#[test]
fn a_short_claim_is_repeated_only_if_it_may_have_met_a_last_attempt() {
    let after = |jobs, is_last_attempt| {
        let mut state = new_state(2, 1, Prefetch::Jobs(2));
        let job = |id| Arrival {
            is_last_attempt,
            ..arrival(id)
        };
        claim(&mut state, (0..jobs).map(job));
        state.admit(false, ms(0));
        state
    };
    assert_eq!(after(1, true).next(), Next::AwaitJobs);
    assert_eq!(after(2, true).next(), Next::AwaitCapacityOrWake);
    assert_eq!(after(3, false).next(), Next::AwaitJobs);
    assert_eq!(after(4, false).next(), Next::AwaitCapacity);

    let mut state = after(2, true);
    claim(&mut state, [arrival(2)]);
    assert_eq!(state.next(), Next::AwaitCapacityOrWake);

    let mut state = after(2, false);
    assert_eq!(state.next(), Next::AwaitJobs);
    claim(&mut state, []);
    assert_eq!(state.next(), Next::AwaitCapacityOrWake);
}

#[test]
fn a_last_attempt_without_a_slot_is_released_with_the_jobs_behind_it() {
    let mut state = new_state(2, 1, Prefetch::Jobs(3));
    let mut jobs = Vec::from_iter((0..5).map(arrival));
    jobs[3].is_last_attempt = true;
    claim(&mut state, jobs);
    state.admit(false, ms(0));
    assert_eq!(released(&mut state), [key(3), key(4)]);
}

#[test]
fn a_limit_turns_prefetch_off() {
    let mut state = new_state(2, 1, Prefetch::Jobs(1));
    assert!(!state.is_limited());
    let limited = |id| Arrival {
        is_limited: true,
        ..arrival(id)
    };
    claim(&mut state, (0..3).map(limited));
    assert!(state.is_limited());
    assert_eq!(state.surplus(), [key(2)]);
    state.reject(key(2), 7);
    state.reject(key(2), 0);
    let release = Release {
        job: key(2),
        delay_s: 7,
    };
    assert_eq!(state.take_releases(), Some(vec![release]));

    let mut state = new_state(2, 1, Prefetch::Jobs(1));
    state.set_limited(true);
    assert_eq!(claim(&mut state, []).jobs, 2);
}

#[test]
fn acks_are_taken_in_bounded_batches() {
    let mut state = new_state(1, 1, Prefetch::Auto);
    state.return_acks((0..300).map(key).collect());
    assert_eq!(state.take_acks().len(), 256);
    assert_eq!(state.take_acks().len(), 44);
}

#[test]
fn a_claim_that_a_failover_repeats_runs_once() {
    let mut state = new_state(2, 1, Prefetch::Jobs(0));
    claim(&mut state, [arrival(0)]);
    state.admit(false, ms(0));
    state.take_batch(None);
    claim(&mut state, [arrival(0)]);
    state.admit(false, ms(0));
    state.succeeded(key(0));
    assert_eq!(state.take_acks(), [key(0)]);
    assert_eq!(state.room_in_slots(), 2);
}

#[test]
fn slow_transactions_get_a_smaller_reserve() {
    for (call_time, jobs) in [(1, 8), (50, 3), (400, 1)] {
        let mut state = new_state(1, 1, Prefetch::Auto);
        state.capacity.reserve = 7;
        state.window.record_call(ms(call_time));
        state.window.reset();
        assert_eq!(claim(&mut state, []).jobs, jobs);
    }
}
