use rstest::rstest;

use super::*;

const fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

/// A store's state, with a clock that starts at the beginning of a period.
struct Store {
    origin: Instant,
    state: State,
}

impl Store {
    fn new() -> Self {
        let origin = Instant::now();
        let state = State::new(reading(origin, 0, 0));
        Self { origin, state }
    }

    fn step(&mut self, at_ms: u64, held_ms: u64, is_locked: bool) -> Step {
        let reading = reading(self.origin, at_ms, held_ms);
        self.state.next_step(reading, || is_locked)
    }

    fn wait(&mut self, from_ms: u64, to_ms: u64) {
        self.state
            .add_wait(self.origin + ms(from_ms), self.origin + ms(to_ms));
    }

    fn pause(&self, at_ms: u64) -> Step {
        let started = self.origin + ms(at_ms);
        Step::Pause { started }
    }
}

fn reading(origin: Instant, at_ms: u64, held_ms: u64) -> Reading {
    Reading {
        now: origin + ms(at_ms),
        period: u128::from(at_ms) / PERIOD.as_millis(),
        held: ms(held_ms),
    }
}

#[test]
fn a_saturated_store_pauses_once_per_period() {
    let mut store = Store::new();
    assert_eq!(store.step(1599, 1599, false), Step::Write);
    assert_eq!(store.step(1610, 1610, false), store.pause(1610));
    assert_eq!(store.step(1700, 1610, false), store.pause(1610));
    assert_eq!(store.step(1740, 1610, false), Step::Write);
    assert_eq!(store.step(3199, 3000, false), Step::Write);
    assert_eq!(store.step(3200, 3001, false), store.pause(3200));
}

#[test]
fn moderate_use_and_short_bursts_cause_no_pause() {
    let mut store = Store::new();
    assert_eq!(store.step(1600, 1100, false), Step::Write);
    assert_eq!(store.step(15_900, 1100, false), Step::Write);
    assert_eq!(store.step(16_000, 1200, false), Step::Write);
}

#[test]
fn a_waiting_store_pauses_when_the_other_transaction_ends() {
    let mut store = Store::new();
    store.wait(0, 1600);
    assert_eq!(store.step(1600, 0, true), Step::Retry);
    store.wait(0, 3500);
    assert_eq!(store.step(3500, 0, false), store.pause(3500));
}

#[test]
fn concurrent_waits_count_once() {
    let mut store = Store::new();
    store.wait(0, 1000);
    store.wait(0, 1001);
    assert_eq!(store.step(1600, 0, false), Step::Write);
}

#[rstest]
#[case::the_last_holder(None, 5000, Some(MAX_PAUSE))]
#[case::waiting_for_a_period(Some(PERIOD), 3400, Some(ms(120)))]
#[case::waiting_for_long(Some(ms(60_000)), 60_000, Some(MIN_PAUSE))]
#[case::the_last_gap_before_the_deadline(Some(ms(3500)), 1500, None)]
#[case::a_short_timeout(None, 200, None)]
fn writes_that_have_waited_resume_first(
    #[case] blocked: Option<Duration>,
    #[case] remaining_ms: u64,
    #[case] expected: Option<Duration>,
) {
    assert_eq!(pause_length(blocked, ms(remaining_ms)), expected);
}

#[test]
fn only_the_first_commit_after_a_long_wait_is_a_first_gap() {
    let (origin, mut wait) = (Instant::now(), Wait::New);
    let mut observe = |version, at_ms| wait.observe(version, origin + ms(at_ms), || None);
    assert!(!observe(1, 0) && !observe(2, 200) && !observe(3, 400));
    assert!(!observe(3, 2000));
    assert!(observe(4, 3000));
    assert!(!observe(5, 6000));
}

#[test]
fn a_marked_commit_is_no_first_gap_however_late_it_is_seen() {
    let (origin, mut wait) = (Instant::now(), Wait::New);
    assert!(!wait.observe(1, origin, || None));
    assert!(!wait.observe(2, origin + ms(9000), || Some(1)));
    assert!(wait.observe(3, origin + ms(9300), || Some(1)));
}

#[test]
fn the_first_gap_postpones_the_pause_even_after_a_long_write() {
    let mut store = Store::new();
    store
        .state
        .record_last_write(reading(store.origin, 500, 500));
    store.wait(500, 3000);
    assert_eq!(store.step(2999, 500, true), Step::Retry);
    store.state.use_first_gap(store.origin + ms(3000));
    assert_eq!(store.step(3000, 500, false), Step::Write);
    assert_eq!(store.step(3130, 500, false), store.pause(3130));
}
