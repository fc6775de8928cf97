//! Timers, heartbeats, run limits and expiry.

use super::*;

/// Returns a state whose only slot is running job 0.
fn running(jobs: impl IntoIterator<Item = Arrival<Key>>) -> State<Key> {
    let mut state = new_state(1, 1, Prefetch::Jobs(9));
    claim(&mut state, jobs);
    state.admit(false, ms(0));
    state.take_batch(None);
    state.actions.clear();
    state
}

#[test]
fn a_partial_batch_waits_from_its_first_job() {
    let mut state = new_state(1, 3, Prefetch::Jobs(0));
    for (id, now) in [(0, 10), (1, 50)] {
        claim(&mut state, [arrival(id)]);
        state.admit(true, ms(now));
    }
    state.timer_fired(ms(109));
    assert_eq!(state.filling_batch(), Some((vec![key(0), key(1)], ms(110))));
    state.timer_fired(ms(110));
    assert_eq!(state.take_batch(None), Some(vec![key(0), key(1)]));
}

#[test]
fn prefetched_jobs_are_released_when_handlers_slow_down() {
    for (claim_time, deadline) in [(1, 210), (40, 330)] {
        let mut state = new_state(1, 1, Prefetch::Auto);
        state.window.batches = 1;
        state.begin_claim(usize::MAX, at(0));
        state.claim_returned(vec![arrival(0), arrival(1)], at(claim_time));
        state.admit(false, ms(10));
        state.take_batch(None);
        assert_eq!(state.next_timer(), Some(ms(deadline)));
        state.timer_fired(ms(deadline - 1));
        assert_eq!(released(&mut state), []);
        state.timer_fired(ms(deadline));
        assert_eq!(released(&mut state), [key(1)]);
        assert_eq!(state.window.batches, 0);
    }
}

#[test]
fn a_job_that_has_waited_obeys_a_recheck() {
    // Whether the job is live, the queue paused, the queue limited, and the claim limited.
    for (facts, may_start) in [
        ([true, false, false, false], true),
        ([true, false, true, true], true),
        ([false, false, false, false], false),
        ([true, true, false, false], false),
        ([true, false, true, false], false),
    ] {
        let [is_live, is_paused, is_limited, was_limited] = facts;
        let mut job = arrival(0);
        job.is_limited = was_limited;
        let mut state = running([job]);
        assert!(!state.is_stale(key(0), at(499)));
        assert!(state.is_stale(key(0), at(500)));
        state.rechecked(
            key(0),
            is_live,
            Rules {
                is_paused,
                is_limited,
            },
            at(500),
        );
        assert!(!state.is_stale(key(0), at(999)));
        assert_eq!(state.try_start(key(0)), may_start, "{facts:?}");
    }
}

#[test]
fn heartbeats_are_retried_sooner_as_the_lease_runs_out() {
    assert_eq!(Lease::new(LEASE, at(0), 0.0).renew_at, at(3000));
    assert_eq!(Lease::new(LEASE, at(0), 0.75).renew_at, at(3750));
    for (renewal, sent, next) in [
        (Renewal::Renewed, 4000, Some(7000)),
        (Renewal::Refused, 4000, None),
        (Renewal::Failed, 4000, Some(5000)),
        (Renewal::Failed, 11_000, Some(11_500)),
        (Renewal::Failed, 11_900, Some(12_000)),
        (Renewal::Failed, 12_000, None),
        (Renewal::RowLocked, 11_000, Some(11_250)),
        (Renewal::RowLocked, 13_000, Some(13_125)),
        (Renewal::ExpiryPaused, 13_000, Some(13_050)),
    ] {
        let mut state = running([arrival(0)]);
        state.heartbeat_returned(key(0), renewal, at(sent), at(sent));
        assert_eq!(state.has_lease(key(0)), next.is_some());
        let expected = next.map(|next| (at(next), LEASE));
        assert_eq!(state.next_heartbeat(at(sent)), expected, "{renewal:?}");
    }
}

#[test]
fn heartbeats_and_steps_extend_the_lease() {
    let mut state = running([arrival(0)]);
    state.heartbeat_returned(key(0), Renewal::Renewed, at(3000), at(3500));
    assert_eq!(state.first_lease_expiry(at(3500)), Some(at(15_000)));
    state.step_saved(key(0), at(14_000));
    assert_eq!(state.first_lease_expiry(at(14_000)), Some(at(20_000)));
}

#[test]
fn a_heartbeat_sent_before_a_cancel_notification_is_repeated() {
    let mut state = running([arrival(0)]);
    state.renew_now(key(0), at(20));
    assert_eq!(state.actions, [Action::SetAlarm(Alarm::Heartbeat, at(20))]);
    state.heartbeat_returned(key(0), Renewal::Renewed, at(10), at(30));
    assert_eq!(state.next_heartbeat(at(30)), Some((at(20), LEASE)));
    state.heartbeat_returned(key(0), Renewal::Renewed, at(20), at(30));
    assert_eq!(state.next_heartbeat(at(30)), Some((at(3020), LEASE)));
}

#[test]
fn a_run_limit_fires_once_and_heartbeats_stop_later() {
    let mut state = running([arrival(0)]);
    state.set_run_limit(key(0), Some(at(100)), ms(50));
    let alarm = Action::SetAlarm(Alarm::RunLimit, at(100));
    assert_eq!(state.take_actions().last(), Some(alarm));
    assert_eq!(state.enforce_run_limits(at(99)), Some(at(100)));
    assert_eq!(state.enforce_run_limits(at(100)), None);
    assert_eq!(state.enforce_run_limits(at(101)), None);
    assert_eq!(state.actions, [Action::TimeOut(key(0))]);
    assert_eq!(state.jobs_to_renew(LEASE, at(149)), [key(0)]);
    assert_eq!(state.jobs_to_renew(LEASE, at(150)), []);
}

#[test]
fn jobs_expire_even_if_the_database_is_unreachable() {
    let expiring = |id, second| Arrival {
        expiry: Some(expiry(second)),
        ..arrival(id)
    };
    let mut state = running([expiring(0, 5), expiring(1, 7)]);
    state.database_time_unknown(at(4999));
    assert_eq!(state.next_expiry(), Some(5));
    state.database_time_unknown(at(5000));
    assert_eq!(state.next_expiry(), Some(7));
    state.cancelled(0, Revoked::Withdrawn);
    assert_eq!(state.revoked(key(0)), Some(Revoked::Expired));
}

#[test]
fn a_claim_stalls_when_it_is_no_longer_polled() {
    let mut state = new_state(1, 1, Prefetch::Auto);
    state.begin_claim(1, at(0));
    let alarm = Action::SetAlarm(Alarm::StalledClaim, at(250));
    assert_eq!(state.actions, [alarm]);
    state.claim_polled(at(100));
    assert_eq!(state.claim_stalls_at(), Some(at(350)));
    state.claim_returned(Vec::new(), at(200));
    assert_eq!(state.claim_stalls_at(), None);
}
